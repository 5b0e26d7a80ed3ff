"""Calls the agent in remote/ on hosts, over OpenSSH.

Each host has one connection, which is kept open for later calls. ssh never asks the user a question. A call sends the
agent to the host's Python, and talks to it over standard input and output. This module is only the transport.
"""

import contextlib
import hashlib
import json
import os
import random
import re
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Any

from gossip.deploy.ssh.failures import WRONG_SHELL_EXIT_STATUS, ClosedBeforeLoginError, HostError, explain_ssh_failure
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.remote import agent_source
from gossip.deploy.ssh.remote.files import COPY_BYTES, file_hash
from gossip.deploy.ssh.remote.replies import REPLY_PREFIX
from gossip.errors import GossipError, SpecError
from gossip.util.units import format_bytes

CONNECT_TIMEOUT_S = 10
IDLE_CONNECTION_TIMEOUT_S = 60  # an unused connection is closed after this time
ANSWER_TIMEOUT_S = 60.0  # a call fails after this long without a message; long actions send heartbeats

# The most logins in progress at one time. By default, sshd starts refusing connections when 10 are unauthenticated
# (MaxStartups 10:30:100 in sshd_config(5)), and all connections through a jump host share that host's sshd.
CONCURRENT_LOGINS_MAX = 8
# After waiting this long for a login slot, a connection proceeds without one. Logins that hold a slot for longer are
# waiting for machines that are switched off, so they put no load on any sshd.
LOGIN_SLOT_TIMEOUT_S = 3.0
RETRY_DELAYS_S = (0.5, 1.0, 2.0, 4.0, 8.0)  # back-off after an sshd has refused a connection

# Python code that reads the agent from standard input and runs it, if the host's Python is new enough. It is valid in
# Python 2 too. It is one line without single quotes, so that it can be single-quoted as one argument in any shell. It
# skips the first line of standard input, which is an `exit` command. That line protects hosts whose login script starts
# another shell instead of our command (`exec fish` in .bashrc): that shell exits, instead of running the Python source
# as a shell script.
BOOTSTRAP = (
    'import sys; f = getattr(sys.stdin, "buffer", sys.stdin); f.readline(); s = f.read(int(f.readline())); '
    'eval(compile(s, "remote.py", "exec")) if sys.version_info >= (3, 11) else '
    'sys.stdout.write("\\n@gossip " + __import__("json").dumps({"error": "old python", "text": '
    '"its Python is %d.%d, expected 3.11 or newer; name another one there with --python or python= (this is " '
    '% sys.version_info[:2] + sys.executable + ")"}) + "\\n")'
)

DEFAULTS = (
    "BatchMode=yes",
    f"ConnectTimeout={CONNECT_TIMEOUT_S}",
    "StrictHostKeyChecking=accept-new",
    "ServerAliveInterval=10",
    "ServerAliveCountMax=3",
    "ControlMaster=auto",
    f"ControlPersist={IDLE_CONNECTION_TIMEOUT_S}",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "RequestTTY=no",
    "RemoteCommand=none",
    "LogLevel=ERROR",
)

# Options for a connection that is not kept open. Only with them does ssh print the errors of a jump host, such as a
# changed key or a refused login.
NO_CONNECTION_REUSE = ("ControlMaster=no", "ControlPersist=no")


@dataclass(frozen=True, slots=True)
class Upload:
    """A file that is sent after a request."""

    path: Path
    name: str  # its path within the host's folder
    sha256: str

    @classmethod
    def of(cls, path: Path, folder: Path) -> Upload:
        """Describe a file inside `folder`, the local counterpart of the host's folder. Raises SpecError."""
        try:
            return cls(path, path.relative_to(folder).as_posix(), file_hash(path))
        except OSError as error:
            raise SpecError(f"{path}: cannot be read ({error.strerror})") from error

    def header(self) -> list[Any]:
        """Return [name, size in bytes, SHA-256], which announces the file in the request."""
        return [self.name, self.path.stat().st_size, self.sha256]


ProgressCallback = Callable[[str], None]  # takes a line of progress
Read = Callable[[int], bytes]  # reads up to n bytes from the host; raises TimeoutError
DataCallback = Callable[[dict[str, Any], Read], None]  # handles a data message, and reads its payload


class Ssh:
    """OpenSSH's client, with the user's own configuration. Safe to use from several threads."""

    def __init__(self, options: Sequence[str] = (), command: str = "ssh") -> None:
        """Use the user's `ssh -o` options. They precede DEFAULTS, because ssh takes an option's first value."""
        for option in options:
            if not re.fullmatch(r"[A-Za-z]+[= ].+", option):
                raise SpecError(f"--ssh-option {option!r}: expected Name=value, as after ssh -o")
        self._options = tuple(options)
        self._command = command
        self._running_processes: set[subprocess.Popen[bytes]] = set()
        self._lock = threading.Lock()
        self._login_slots = threading.BoundedSemaphore(CONCURRENT_LOGINS_MAX)
        self._is_closed = threading.Event()
        self._control_socket_folder = _socket_folder(options)
        self._agent_source = agent_source()

    def command_args(self, host: Host, keep_open: bool = True) -> list[str]:
        """Return the ssh arguments up to the host name. With `keep_open`, later calls reuse the connection."""
        argv = [self._command, "-T"]
        for option in (*host.ssh_options, *self._options, *(() if keep_open else NO_CONNECTION_REUSE), *DEFAULTS):
            argv += ["-o", option]
        if self._control_socket_folder:
            argv += ["-o", f"ControlPath={self._control_socket_folder}/%C"]
        if host.port:
            argv += ["-p", str(host.port)]
        return [*argv, "--", host.target]

    def call(
        self,
        host: Host,
        python: str,
        request: dict[str, Any],
        *,
        uploads: Sequence[Upload] = (),
        on_progress: ProgressCallback = lambda text: None,
        on_data: DataCallback = lambda message, read: None,
        is_local: bool = False,
    ) -> dict[str, Any]:
        """Send a request to a host and return the agent's answer.

        If an sshd refuses the connection because too many clients log in at once, the call is retried. Alternate
        attempts and the last attempt disable connection reuse, because only then does ssh print a jump host's errors.

        Args:
            host: The host.
            python: The Python executable on the host.
            request: The action and its fields.
            uploads: Files to send after the request.
            on_progress: Called with each line of progress.
            on_data: Called with each data message, such as a log line or a file's header.
            is_local: Run the agent on this machine, on the local copy of a deleted host's folders.

        Raises:
            HostError: If the host cannot be reached, or the action fails.
        """
        attempt = partial(self._call_once, host, python, request, uploads, on_progress, on_data)
        if is_local:
            return attempt([sys.executable, "-c", BOOTSTRAP])
        remote = f"{shell_word(python)} -c {shlex.quote(BOOTSTRAP)}"
        for attempt_index, delay_s in enumerate(RETRY_DELAYS_S):
            with contextlib.suppress(ClosedBeforeLoginError):
                return attempt([*self.command_args(host, keep_open=attempt_index % 2 == 0), remote])
            on_progress("an sshd refused the connection: retrying")
            # Random jitter keeps the refused connections from all retrying at the same time.
            self._is_closed.wait(delay_s * random.uniform(0.5, 1.5))
        return attempt([*self.command_args(host, keep_open=False), remote])

    def _call_once(
        self,
        host: Host,
        python: str,
        request: dict[str, Any],
        uploads: Sequence[Upload],
        on_progress: ProgressCallback,
        on_data: DataCallback,
        command: Sequence[str],
    ) -> dict[str, Any]:
        source = self._agent_source
        head = (
            f"exit {WRONG_SHELL_EXIT_STATUS}\n{len(source)}\n".encode() + source + json.dumps(request).encode() + b"\n"
        )
        with (
            self._login_slot() as login_slot,
            # Use a file: the background ssh process of a reusable connection would keep a pipe open.
            tempfile.TemporaryFile() as error_output,
            self._ssh_process(command, error_output) as (process, stdin, stdout),
        ):
            # With "follow", the host's agent streams a log until its standard input closes.
            keeps_stdin_open = request.get("follow", False)
            with contextlib.suppress(ConnectionError):  # ssh's exit status, checked below, explains the failure better
                stdin.sendall(head)
            if not uploads and not keeps_stdin_open:
                stdin.close()  # if a shell such as fish runs instead of Python, it may wait for end of input
            is_ready = False
            other_output = deque[str](maxlen=1)
            for message in _read_messages(stdout, other_output):
                if "ready" in message:
                    is_ready = True
                    login_slot.close()
                    if uploads:
                        with stdin, contextlib.suppress(ConnectionError):
                            _send_uploads(stdin, uploads, on_progress)
                elif "answer" in message:
                    return message["answer"]
                elif "error" in message:
                    raise HostError(message["error"], message["text"])
                elif "news" in message:  # a progress message
                    on_progress(message["news"])
                elif "alive" not in message:  # "alive" marks a heartbeat
                    on_data(message, stdout.read)
            status = process.wait(ANSWER_TIMEOUT_S)
            error_output.seek(0)
            text = error_output.read().decode(errors="replace")
        if self._is_closed.is_set():
            raise HostError("interrupted", "interrupted")
        # Status 255 is an error of ssh itself. Otherwise, a shell that refuses logins may say so on standard output.
        if status != 255 and not text.strip():
            text = "".join(other_output)
        failure = explain_ssh_failure(host, python, status, text, (*host.ssh_options, *self._options))
        if is_ready and failure.code == "unreachable":
            raise HostError("unreachable", "the connection was lost; run the same command again")
        raise failure

    def close(self) -> None:
        """End every call in progress, and refuse new ones. Called from another thread."""
        with self._lock:
            self._is_closed.set()
            for process in self._running_processes:
                process.kill()

    def hang_up(self, hosts: Sequence[Host]) -> None:
        """Close the connections that were kept open to these hosts."""
        for host in hosts:
            argv = self.command_args(host)  # the last two arguments are "--" and the host name
            with contextlib.suppress(OSError, subprocess.SubprocessError):
                subprocess.run([*argv[:-2], "-O", "exit", *argv[-2:]], capture_output=True, timeout=5, check=False)

    def _login_slot(self) -> contextlib.ExitStack:
        """Acquire one of the slots that limit concurrent logins. Closing the returned stack releases it."""
        slot = contextlib.ExitStack()
        if self._login_slots.acquire(timeout=LOGIN_SLOT_TIMEOUT_S):
            slot.callback(self._login_slots.release)
        return slot

    @contextlib.contextmanager
    def _ssh_process(
        self, command: Sequence[str], error_output: IO[bytes]
    ) -> Iterator[tuple[subprocess.Popen[bytes], socket.socket, IO[bytes]]]:
        """Start ssh, and yield its process, stdin and stdout.

        The streams are sockets, because pipes have no timeout.
        """
        stdin, child_stdin = socket.socketpair()
        stdout, child_stdout = socket.socketpair()
        stdin.settimeout(ANSWER_TIMEOUT_S)
        stdout.settimeout(ANSWER_TIMEOUT_S)
        with stdin, stdout, stdout.makefile("rb") as output:
            with self._lock, child_stdin, child_stdout:
                if self._is_closed.is_set():
                    raise HostError("interrupted", "interrupted")
                try:
                    process = subprocess.Popen(
                        command,
                        stdin=child_stdin.fileno(),
                        stdout=child_stdout.fileno(),
                        stderr=error_output,
                        env=os.environ | {"LC_ALL": "C", "SSH_ASKPASS_REQUIRE": "never"},
                        start_new_session=True,  # without a terminal ssh asks nothing, and Ctrl-C does not reach it
                    )
                except OSError as error:
                    raise GossipError(
                        f"cannot run {self._command} ({error.strerror}); install the OpenSSH client"
                    ) from error
                self._running_processes.add(process)
            try:
                yield process, stdin, output
            except (TimeoutError, subprocess.TimeoutExpired) as error:
                process.kill()
                raise HostError(
                    "no answer",
                    f"no answer in {ANSWER_TIMEOUT_S:.0f} s; either the host hangs, or your ssh agent is "
                    "waiting for you: check both, then run the same command again",
                ) from error
            finally:
                for stream in (stdin, output, stdout):  # close these first, so that ssh exits by itself
                    stream.close()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(2.0)
                with self._lock:
                    self._running_processes.remove(process)
                process.kill()
                process.wait()


def _send_uploads(stdin: socket.socket, uploads: Sequence[Upload], on_progress: ProgressCallback) -> None:
    total = sum(upload.path.stat().st_size for upload in uploads)
    sent = 0
    for upload in uploads:
        with upload.path.open("rb") as file:
            while data := file.read(COPY_BYTES):
                stdin.sendall(data)
                sent += len(data)
                on_progress(f"copying, {format_bytes(sent)} of {format_bytes(total)}")


def _read_messages(stream: IO[bytes], other_output: deque[str]) -> Iterator[dict[str, Any]]:
    """Yield the messages of the host's agent. Other output, such as a login's greeting, goes to `other_output`."""
    while line := stream.readline(1 << 20):
        if line.startswith(REPLY_PREFIX.encode()):
            with contextlib.suppress(ValueError):
                yield json.loads(line[len(REPLY_PREFIX) :])
        elif line.strip():
            other_output.append(line.decode(errors="replace"))


def shell_word(command: str) -> str:
    """Quote a command as one argument for any shell, but let it expand a leading ~, ~USER or $HOME."""
    match = re.fullmatch(r"(~(?:[A-Za-z_][A-Za-z0-9._-]*)?|\$HOME|\$\{HOME\})/(.+)", command, re.ASCII | re.DOTALL)
    if match is None:
        return shlex.quote(command)
    home, rest = match.groups()
    return f"{home if home[0] == '~' else '~'}/{shlex.quote(rest)}"


def _socket_folder(options: Sequence[str]) -> str:
    """Return the folder for ssh's control sockets, which let calls reuse a connection, or "" to set no ControlPath.

    Its path is short, because the path of a socket has 104 characters at most. Each set of options has its own folder:
    a connection made with another key must not be reused.
    """
    if any(option.lower().startswith("controlpath") for option in options):
        return ""
    folder = Path(f"/tmp/gossip-ssh-{os.getuid()}", hashlib.sha256(repr(options).encode()).hexdigest()[:8])
    try:
        for path in (folder.parent, folder):
            path.mkdir(mode=0o700, exist_ok=True)
            info = path.lstat()
            if info.st_uid != os.getuid() or info.st_mode & 0o077 or path.is_symlink():
                return ""  # it belongs to another user, or others can open it
    except OSError:
        return ""
    return str(folder)
