"""The environment variables in which the options of `gossip run` reach `join` and the callbacks."""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path

from gossip.errors import SpecError
from gossip.loop.launch.trackers import resolve_ticket

PREFIX = "GOSSIP_"
KEPT_FOR_THE_PROGRAM = "GOSSIP_OWN_DATA"
NAME_CHARS_MAX = 64  # of a run, as in swarm/description.py
STARTED_IN = "GOSSIP_STARTED_IN"  # PID:FOLDER, which programs/startup/sitecustomize.py sets


@dataclass(frozen=True, slots=True)
class Launch:
    """Defaults for `join`. Each field is the variable GOSSIP_<FIELD>, and "" if that is not set.

    Raises:
        SpecError: If `open_port`, `fresh`, `run_name`, `scaling` or `steps` is invalid.
    """

    run: str = ""  # the command that `gossip run` has started
    join: str = ""  # a ticket; with `secret_file`, HOST:PORT of the first member
    secret_file: str = ""
    listen: str = ""
    advertise: str = ""
    meet: str = ""  # separated by commas
    open_port: str = ""  # "1" or "0"
    upload: str = ""
    run_dir: str = ""
    own_data: str = ""
    scaling: str = ""
    owner: str = ""  # the public key, in hexadecimal, that may command a new swarm
    fresh: str = ""  # "1" or "0"
    reason_file: str = ""  # see failures.py
    pending_file: str = ""  # exists until a process joins; see programs/startup/gossip_join_check.py
    steps: str = ""  # the length of a loop with Accelerate
    run_name: str = ""
    local_folder: str = ""  # set by `gossip run --nodes`, with the member's number from 1; see loop/local_swarm.py
    local_number: str = ""
    look_file: str = ""  # set by `gossip plan`, with the look's duration; see loop/look.py
    look_seconds: str = ""

    def __post_init__(self) -> None:
        for name, choices in ("open_port", ("1", "0")), ("fresh", ("1", "0")), ("scaling", ("members", "none")):
            if (value := getattr(self, name)) and value not in choices:
                raise SpecError(f"{PREFIX}{name.upper()}={value}: expected {' or '.join(choices)}")
        if self.steps and not (self.steps.isdecimal() and int(self.steps)):
            raise SpecError(f"{PREFIX}STEPS={self.steps}: expected a whole number above 0")
        if not re.fullmatch(r"([A-Za-z0-9][A-Za-z0-9._-]*)?", self.run_name) or len(self.run_name) > NAME_CHARS_MAX:
            raise SpecError(
                f"the run's name {self.run_name!r:.80}: expected up to {NAME_CHARS_MAX} letters, digits, '.', '_' and "
                "'-', beginning with a letter or digit"
            )

    @classmethod
    def read(cls, variables: Mapping[str, str]) -> Launch:
        launch = cls(*(variables.get(PREFIX + field.name.upper(), "").strip() for field in fields(cls)))
        return replace(launch, join=resolve_ticket(launch.join))

    def variables(self) -> dict[str, str]:
        """Return the variables that are set."""
        return {PREFIX + name.upper(): value for name, value in asdict(self).items() if value}


_claimed: Launch | None = None


def current() -> Launch:
    """Return this process's defaults."""
    return _claimed or Launch.read(os.environ)


def claim() -> Launch:
    """Return the defaults for a member that joins now. Under `gossip run`, its later child processes get none."""
    global _claimed
    launch = current()
    if launch.run:
        _claimed = launch
        if launch.pending_file:
            with suppress(OSError):  # another rank was first
                Path(launch.pending_file).unlink()
        for name in launch.variables().keys() - {KEPT_FOR_THE_PROGRAM}:
            os.environ.pop(name, None)
    return launch


def runs_folder() -> Path:
    """Return the parent of new run folders. Under `gossip run`, a program's `chdir` does not move it."""
    pid, _, folder = os.environ.get(STARTED_IN, "").partition(":")
    return (Path(folder) if pid == str(os.getpid()) else Path.cwd()) / "runs"


def is_claimed() -> bool:
    """Return whether this process has called `join` under `gossip run`."""
    return _claimed is not None
