"""Runs `gossip run --nodes`: several members of one swarm on this machine.

The first member is an ordinary one. It chooses or continues the run, and writes the program's files. The others join it
(loop/local_swarm.py), and write to private views. If the first fails, the files of one of them take its place.
"""

import os
import shutil
import signal
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from gossip.commands.programs.local_member import LOG_NAME, LocalMember, share_of_machine
from gossip.commands.programs.private_files import PrivateFiles
from gossip.deploy.ssh.remote.gpus import visible_gpus
from gossip.errors import GossipError, cause
from gossip.loop.launch.environment import Launch
from gossip.loop.launch.invitation import invite_to_program
from gossip.loop.local_swarm import START_LOCK, read_invitation
from gossip.node.folder import RunFolder
from gossip.node.history import abbreviate_names
from gossip.node.loss_plot import PICTURE_NAME
from gossip.node.naming import NAME_VARIABLE, host_name
from gossip.platforms.files import open_descriptor
from gossip.platforms.limits import training_cores
from gossip.platforms.locks import Lock
from gossip.platforms.signals import on_signals
from gossip.swarm.protocol.interface.messages import NAME_CHARS_MAX
from gossip.ui.formats import format_count
from gossip.ui.program_console import ProgramConsole, result_lines

LOOPBACK = "127.0.0.1:0"
START_POLL_S, POLL_S = 0.02, 0.1
# Members that fail for one reason do so at about the same time. The first one's output shows that reason anyway.
SAME_ERROR_WITHIN_S = 2.0


def with_local_defaults(launch: Launch) -> Launch:
    """Return the first member's options. It listens on loopback, unless an option concerns other machines."""
    is_open = launch.join or launch.secret_file or launch.advertise or launch.meet or launch.open_port == "1"
    return launch if launch.listen or is_open else replace(launch, listen=LOOPBACK)


class LocalLauncher:
    """Starts `count` members with this command, and watches them to their end."""

    def __init__(self, command: Sequence[str], launch: Launch, count: int) -> None:
        self._command, self._launch, self._count = command, launch, count
        self._console = ProgramConsole(format_count(count, "member"))
        self._gpus = visible_gpus({})
        hardware = format_count(len(self._gpus), "GPU") if self._gpus else format_count(training_cores(), "core")
        self._shared = hardware if len(self._gpus) < count else ""
        self._members: list[LocalMember] = []
        self._has_begun = self._has_announced_stop = False
        self._signals: list[int] = []
        self._failed_at: dict[LocalMember, float] = {}  # until the failure is shown
        self._shown_errors: set[str] = set()

    def run(self) -> int:
        """Return the exit status: 0 if the program's files are those of a member that has succeeded.

        Raises:
            GossipError: If the members cannot be started, or the files cannot be moved into place.
        """
        began_at = time.perf_counter()
        with ExitStack() as stack:
            stop_signals = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGHUP")]
            stack.enter_context(on_signals(lambda number, _: self._signals.append(number), *stop_signals))
            folder = Path(stack.enter_context(self._new_folder()))
            try:
                with self._console:
                    self._start_and_watch(folder, stack)
            finally:
                for member in self._members:
                    member.kill()
            return self._finish(time.perf_counter() - began_at)

    @staticmethod
    def _new_folder() -> tempfile.TemporaryDirectory[str]:
        try:
            return tempfile.TemporaryDirectory(prefix="gossip-nodes-")
        except OSError as error:
            raise GossipError(f"no temporary file can be made ({cause(error)}); set TMPDIR to a folder") from error

    def _start_and_watch(self, folder: Path, stack: ExitStack) -> None:
        # The views come first, so that they show nothing of what the first member writes.
        views = [stack.enter_context(PrivateFiles(self._command, [folder])) for _ in range(self._count - 1)]
        with ExitStack() as start:
            start.callback(Lock(open_descriptor(folder / START_LOCK, os.O_RDWR | os.O_CREAT)).release)
            for number, files in enumerate([None, *views], 1):
                machine = share_of_machine(number, self._count, self._gpus).items()
                variables = {name: value for name, value in machine if name not in self._launch.variables()}
                variables |= self._launch_of(number, folder).variables()
                name = f"{(os.environ.get(NAME_VARIABLE) or host_name())[: NAME_CHARS_MAX - 4]}-{number}"
                self._members.append(LocalMember(name, self._command, variables, folder / f"{number}.log", files))
            while not all(member.is_ready for member in self._members):
                self._find_folders(folder)
                self._update(START_POLL_S)
            self._has_begun = self._first.status is None or self._first.has_finished_run
        while any(member.status is None for member in self._members):
            self._update(POLL_S)
        self._show_failures(float("inf"))

    def _launch_of(self, number: int, folder: Path) -> Launch:
        launch = replace(self._launch, local_folder=str(folder), local_number=str(number))
        if number == 1:
            return launch
        host, _, port = launch.listen.rpartition(":")
        listen = f"{host}:0" if host and port.isdecimal() else "tcp://*:0"
        others = dict.fromkeys(("join", "secret_file", "advertise", "open_port", "run_dir", "reason_file"), "")
        return replace(launch, listen=listen, **others)

    @property
    def _first(self) -> LocalMember:
        return self._members[0]

    def _find_folders(self, folder: Path) -> None:
        if self._first.folder is None and (invitation := read_invitation(folder)):
            for number, member in enumerate(self._members, 1):
                member.folder = invitation.folder_of(number)
            launch = self._launch
            hardware = f"on {self._shared}" if self._shared else "with a GPU each"
            self._say(f"{format_count(self._count, 'member')} {hardware}, in {_short(invitation.folder_of(1))}")
            if launch.listen != LOOPBACK and not (launch.join or launch.secret_file):
                invite_to_program(invitation.ticket, launch, invitation.folder_of(1))

    def _update(self, wait_s: float) -> None:
        time.sleep(wait_s)
        for member in [member for member in self._members if member.status is None]:
            output = member.update()
            if member is self._first:
                self._console.on_output(output)
            if member.status == -signal.SIGTERM and member is self._first and not self._signals:  # `gossip stop`
                self._signals.append(signal.SIGTERM)
            elif member.has_failed:
                self._failed_at[member] = time.perf_counter()
        self._console.on_members([member.history for member in self._members])
        self._show_failures(time.perf_counter() - SAME_ERROR_WITHIN_S)
        if self._signals and not self._has_announced_stop:
            self._has_announced_stop = True
            self._say("stopping; the members save their work (Ctrl-C again ends them at once)")
        if self._signals or (self._first.status is not None and not self._has_begun):
            for member in self._members:
                member.ask_to_stop()
                if len(self._signals) > 1:
                    member.kill()

    def _show_failures(self, before: float) -> None:
        """Show the failures up to a time. An error that the console has shown is not repeated."""
        if not self._failed_at or min(self._failed_at.values()) > before:
            return
        go_on = "; the others go on" if any(member.status is None for member in self._members) else ""
        for member in [member for member in self._members if member in self._failed_at]:
            lines = member.error_lines() or [f"exit status {member.status}"]
            is_new = lines[-1] not in self._shown_errors
            self._shown_errors.add(lines[-1])
            is_shown = not is_new or (member is self._first and (member.status or 0) > 0)
            if go_on or not is_shown:
                again = "" if is_new else " in the same way"
                self._say(f"{member.name} has failed{again}{go_on}. Its output is in {_short(_lasting_log(member))}")
            if not is_shown:
                self._console.say("\n".join(f"  {line}" for line in lines))
        self._failed_at.clear()

    def _finish(self, seconds: float) -> int:
        first = self._first
        finished = [member for member in self._members if member.status == 0 and member.has_finished_run]
        if not finished:
            if first.folder is not None and (self._signals or self._has_begun) and not first.has_finished_run:
                self._say(f"the run is unfinished, and the same command continues it from {_short(first.folder)}")
            return 128 + self._signals[0] if self._signals else _exit_status(first)
        writer = finished[0]
        assert first.folder is not None
        written = next((member.files.written() for member in finished if member.files), [])
        if writer.files is not None:
            self._take_over(writer, writer.files)
        lines = result_lines([member.history for member in self._members], seconds, self._shared)
        if names := _top_names(written):
            lines.append(f"files       {abbreviate_names(names)}")
        if (picture := first.folder / PICTURE_NAME).exists():
            lines.append(f"picture     {_short(picture)}")
        lines.append(f"run folder  {_short(first.folder)}, with each member's {LOG_NAME}")
        self._say("\n  ".join(lines))
        # An error after the training is the program's own, such as a failed upload, and must not be hidden.
        return max(0, first.status or 0) if first.has_finished_run else 0

    def _take_over(self, writer: LocalMember, files: PrivateFiles) -> None:
        """Let a member's files and result stand for those of the first, which has failed."""
        first, survivor = RunFolder(self._first.folder or Path()), RunFolder(writer.folder or Path())
        try:
            files.keep()
        except OSError as error:
            raise GossipError(
                f"the files of {writer.name} cannot be moved into place ({cause(error)}); the final model is in "
                f"{survivor.path}"
            ) from error
        self._say(f"the program's files are those of {writer.name}. Its output is in {_short(writer.log)}")
        first.note(result=survivor.notes()["result"])  # or the same command would continue the run
        for path in [*survivor.path.glob("final.*"), survivor.path / PICTURE_NAME]:
            with suppress(OSError):
                shutil.copy(path, first.path)

    def _say(self, line: str) -> None:
        with suppress(OSError):  # the terminal has gone, and the members must still be stopped
            self._console.say(f"gossip: {line}")


def _exit_status(member: LocalMember) -> int:
    status = member.status or 0
    return 128 - status if status < 0 else status


def _lasting_log(member: LocalMember) -> Path:
    """Return the member's log. One that has no run folder yet is copied out of the launcher's temporary folder."""
    if member.log.name == LOG_NAME:
        return member.log
    descriptor, path = tempfile.mkstemp(prefix="gossip-", suffix=".log")
    os.close(descriptor)
    return Path(shutil.copyfile(member.log, path))


def _short(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def _top_names(files: Sequence[Path]) -> list[str]:
    """Return where another member's files are among the first's: in which of the project's entries, or folders."""
    found = [_short(path) for path in files if path.exists()]
    inside = {path.parts[0] + "/" * (len(path.parts) > 1) for path in found if not path.is_absolute()}
    outside = {path.parent for path in found if path.is_absolute()}
    return sorted(inside) + sorted(f"{path}/" for path in outside if outside.isdisjoint(path.parents))
