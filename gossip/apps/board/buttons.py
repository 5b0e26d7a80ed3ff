"""Sends a command to a run's nodes when the user clicks a button in the web dashboard."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossip.errors import SpecError
from gossip.node.find_swarm import FoundSwarm, swarm_of_run
from gossip.node.folder import RunFolder
from gossip.node.owner_client import check_command, connect_client, find_owner_key, send_owner_command
from gossip.node.pidfile import running_pid

COMMANDS = ("pause", "resume", "stop", "set lr", "set samples", "set steps")


def send_command(run: Path, name: str, value: str = "", others: Sequence[Path] = ()) -> dict[str, Any]:
    """Send an owner command to all nodes of a run.

    Args:
        run: The run's folder, which holds the owner's key.
        name: One of COMMANDS.
        value: The new value, for "set" commands.
        others: The run's other folders, which may know members that have joined since the owner's has left.

    Returns:
        The number of "members", and how many of them are "missing" because they did not confirm. A "note" says what
        the command means for a user's program.

    Raises:
        GossipError: If the command is invalid, cannot be followed, or cannot be sent.
    """
    if name not in COMMANDS:
        raise SpecError(f"{name!r}: expected one of {', '.join(COMMANDS)}")
    check_command(name, value)
    swarm = swarm_of_folders([run, *others])
    key = find_owner_key(swarm, None)
    if swarm.permit is None:
        raise SpecError("this run's folder has no swarm.json, so none of its nodes can be contacted")
    with connect_client(swarm) as client:
        result = send_owner_command(client, key, name, value)
    return {"members": result.members, "missing": len(result.missing)} | ({"note": result.note} if result.note else {})


def swarm_of_folders(folders: Sequence[Path]) -> FoundSwarm:
    """Return the swarm of the first folder, with the members that any of the folders knows. Raises SpecError."""
    swarms = [swarm_of_run(RunFolder(folder)) for folder in folders]
    running_first = sorted(swarms, key=lambda swarm: not (swarm.run and running_pid(swarm.run.path)))
    endpoints = dict.fromkeys(endpoint for swarm in running_first for endpoint in swarm.endpoints)
    return replace(swarms[0], endpoints=tuple(endpoints))


def has_owner_key(run: Path) -> bool:
    """Return whether the run's folder contains the owner's key."""
    return (run / "owner.key").is_file()
