"""The options of one node, with any trainer."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gossip.errors import SpecError
from gossip.swarm.net.addresses import normalise_meeting_points
from gossip.swarm.net.dialing import Detour
from gossip.swarm.net.join import JOIN_TIMEOUT_S


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """How a node finds its swarm and its folder. Each trainer has a subclass with its further options."""

    # The address to listen at. "" reuses the address of the previous start. On a first start, "" means any free port if
    # there is a ticket, and the machine's setting otherwise.
    listen: str = ""
    advertise: str = ""
    meet: tuple[str, ...] = ()  # HOST:PORT of meeting points in addition to the ticket's; ("none",) disables all
    open_port: bool | None = None  # ask the router for a port; None keeps the previous start's choice, if any
    ticket: str = ""  # "" starts a new swarm; with a secret, HOST:PORT of its first node
    secret_file: Path | None = None  # a file with a secret that all members share, as an alternative to tickets
    run_name: str = ""  # the run that a member must be in, if any. With a secret, each name is a swarm of its own.
    upload: str = ""
    run_dir: Path | None = None
    name: str = ""  # "" keeps the previous start's name, or else leaves it to naming.py
    runs: Path = Path("runs")  # the parent of a new folder
    fresh: bool = False  # start a new run, even if an unfinished run could be resumed
    # Called with each notice for the user, such as how peers can reach the node.
    on_notice: Callable[[str], object] = lambda line: None
    swarm_key: bytes = field(default=b"", repr=False)  # 32 bytes agreed in advance for a new swarm; b"" for random
    join_within_s: float = JOIN_TIMEOUT_S  # how long to keep dialing members that do not answer yet
    detour: Detour | None = None  # a route to members that this machine cannot reach directly


def router_options(meet: str | Sequence[str] | None, open_port: bool | None) -> dict[str, Any]:
    """Convert arguments of the Python API to NodeOptions fields. Notices go to standard error. Raises SpecError."""
    if open_port is not None and not isinstance(open_port, bool):
        raise SpecError(f"open_port={open_port!r}: expected True or False; `listen` chooses the port")
    return {
        "meet": normalise_meeting_points(meet or (), "meet"),
        "open_port": open_port,
        "on_notice": lambda line: print(f"gossip: {line}", file=sys.stderr),
    }
