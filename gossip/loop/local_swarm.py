"""How the members that `gossip run --nodes` has started find each other, and begin together.

They share a private folder. The first member leaves its ticket and the path of its run folder there. All pause before
their first step for as long as the launcher holds a lock. See commands/programs/local_launcher.py.
"""

import time
from dataclasses import replace
from pathlib import Path

import msgspec

from gossip.errors import NetworkError
from gossip.loop.launch import environment
from gossip.loop.options import LoopOptions
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import read_swarm_file
from gossip.platforms.file_view import share
from gossip.platforms.locks import is_locked
from gossip.swarm.net.tickets import parse_ticket
from gossip.util.atomic_files import write_atomically

START_LOCK, INVITATION = "start.lock", "invitation.json"
POLL_S = 0.02


class Invitation(msgspec.Struct, frozen=True):
    ticket: str
    run_folder: str

    def folder_of(self, number: int) -> Path:
        """Return the run folder of the member with this number, which counts from 1."""
        return Path(self.run_folder) / "nodes" / str(number) if number > 1 else Path(self.run_folder)


def read_invitation(folder: Path) -> Invitation | None:
    """Return what the first member has left in the launcher's folder, or None until it has."""
    try:
        return msgspec.json.decode((folder / INVITATION).read_bytes(), type=Invitation)
    except FileNotFoundError:
        return None


def is_starting() -> bool:
    """Return whether this member has a launcher that still waits for others."""
    if not (folder := environment.current().local_folder):
        return False
    try:
        with (Path(folder) / START_LOCK).open("rb") as file:
            return is_locked(file.fileno())
    except FileNotFoundError:
        return False


def invite_others(ticket: str, run_folder: Path) -> None:
    """Let the launcher's other members join, if this is its first."""
    launch = environment.current()
    if launch.local_number == "1":
        invitation = Invitation(ticket, str(run_folder.absolute()))
        write_atomically(Path(launch.local_folder) / INVITATION, msgspec.json.encode(invitation), durable=False)


def wait_for_first_member() -> Invitation | None:
    """Return the invitation, or None at once unless this member needs one. Raises NetworkError if none will come."""
    launch = environment.current()
    if launch.local_number in ("", "1"):
        return None
    while (invitation := read_invitation(Path(launch.local_folder))) is None:
        if not is_starting():
            raise NetworkError("the first member has not started")
        time.sleep(POLL_S)
    return invitation


def with_invitation(options: LoopOptions) -> LoopOptions:
    """Wait for the launcher's first member, and return the options with which to join it. Others' stay as they are.

    The program's own ticket, folder and address are the first member's, so they are replaced.

    Raises:
        NetworkError: If the launcher has given up.
    """
    if (invitation := wait_for_first_member()) is None:
        return options
    launch = environment.current()
    folder = invitation.folder_of(int(launch.local_number))
    share(invitation.run_folder)
    swarm = read_swarm_file(folder)
    is_other_run = swarm is None or swarm.swarm_id != parse_ticket(invitation.ticket).swarm_id.hex()
    saved = options.resume_from
    return replace(
        options,
        ticket=invitation.ticket,
        listen=launch.listen,
        advertise="",
        open_port=False,
        run_dir=folder,
        fresh=is_other_run or RunFolder(folder).is_finished,
        resume_from=saved if saved and str(folder) == saved.folder else None,
    )
