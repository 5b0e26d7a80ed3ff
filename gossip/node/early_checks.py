"""Finds what would stop a user's program from joining, before it spends minutes on loading its data.

The protocol's modules take a quarter of a second to import, so they are loaded only to explain a problem.
"""

import socket
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from gossip.errors import GossipError, writing_to
from gossip.node.machine import MachineSettings
from gossip.swarm.net.addresses import NONE


def check_machine(listen: str, folder: Path | None, *, joins: bool, fresh: bool) -> None:
    """Raise GossipError if a node cannot listen, or cannot write its run folder. See NodeOptions for the arguments."""
    if folder is not None:
        with writing_to(folder, "choose another --run-dir"):
            tempfile.TemporaryFile(dir=next(path for path in (folder, *folder.parents) if path.exists())).close()
    endpoint = MachineSettings().with_overrides(listen=listen).endpoint
    if (joins and not listen) or endpoint == NONE or endpoint.endswith(":0") or _is_free(endpoint):
        return
    from gossip.node import start
    from gossip.swarm.net.ledger import Ledger
    from gossip.swarm.net.security import KeyPair
    from gossip.swarm.net.transport import ZmqTransport

    may_resume = not fresh and any(map(_is_stopped, [folder] if folder else Path("runs").glob("*")))
    with closing(ZmqTransport(KeyPair.new(), Ledger())) as transport:
        start.listen(transport, endpoint, is_resuming=may_resume)


def _is_free(endpoint: str) -> bool:
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    with suppress(OSError, ValueError), socket.socket() as probe:
        probe.bind((host.strip("*"), int(port)))
        return True
    return False


def _is_stopped(folder: Path) -> bool:
    from gossip.node.folder import RunFolder
    from gossip.node.pidfile import running_pid

    with suppress(GossipError):
        return (folder / "swarm.json").exists() and not (RunFolder(folder).is_finished or running_pid(folder))
    return False
