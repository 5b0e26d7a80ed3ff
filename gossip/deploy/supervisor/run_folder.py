"""Prepares a member's run folder for each start of its program, and tidies it at the end."""

import shutil
import time

from gossip.deploy.ssh.remote.folders import NodeFolder
from gossip.errors import GossipError
from gossip.node.find_swarm import mint_run_ticket, swarm_of_run
from gossip.node.folder import RunFolder
from gossip.node.history import KEEP_REQUEST, SAVED_MEMBER
from gossip.node.swarmfile import read_swarm_file
from gossip.swarm.net.tickets import VALID_FOR_S, parse_ticket


def prepare_run_folder(node: NodeFolder, ticket: str) -> None:
    """Reopen a run with a saved model. Empty any other, unless the ticket leads back to it, but keep the key."""
    run, swarm = RunFolder(node.run), read_swarm_file(node.run)
    is_same_swarm = swarm is not None and ticket and parse_ticket(ticket).swarm_id.hex() == swarm.swarm_id
    if node.has_saved_model():
        run.note(result=None)
    elif node.is_run_over():
        raise GossipError("the run is over, and its model is not here; for a new run, add --fresh")
    elif not is_same_swarm:
        for path in set(run.path.glob("*")) - {run.node_key}:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    run.path.mkdir(parents=True, exist_ok=True)
    (run.path / KEEP_REQUEST).touch()


def delete_checkpoint(node: NodeFolder) -> None:
    """Delete what a finished member has kept in order to continue."""
    for path in (node.run / SAVED_MEMBER, *node.run.glob("*.weights"), *node.run.glob("*.optimizer")):
        path.unlink(missing_ok=True)


def own_ticket(node: NodeFolder) -> str:
    """Return a new ticket to the swarm of the run folder, or "" if it names no address."""
    run = RunFolder(node.run)
    endpoints = swarm_of_run(run).endpoints
    return mint_run_ticket(run, endpoints, VALID_FOR_S, time.time()).text() if endpoints else ""
