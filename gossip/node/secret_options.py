"""Applies a shared secret (net/shared_secret.py) to the options of a user's loop, for `gossip run --secret`."""

import itertools
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from gossip.errors import GossipError, RunIsFinishedError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.options import NodeOptions
from gossip.node.start import read_secret_and_ticket
from gossip.node.swarmfile import read_swarm_file


def with_secret[Options: NodeOptions](options: Options, secret_file: Path) -> Options:
    """Return the options of a member that has the swarm's secret. A ticket replaces the first member's HOST:PORT.

    The first member gets a folder of this swarm's, so that it never resumes another secret's run. It is named after the
    run, as the others' are, or without a name after the swarm.

    Raises:
        RunIsFinishedError: If the secret's run has ended on this machine. A restarted container must not repeat it.
        GossipError: If the secret or the address is invalid, or the named folder belongs to another swarm.
    """
    options = replace(options, secret_file=secret_file)
    secret, ticket = read_secret_and_ticket(options, founds_swarm=True)
    assert secret is not None
    swarm_id = secret.swarm_id.hex()
    run_dir = options.run_dir
    if not options.fresh:
        for folder in [run_dir] if run_dir else options.runs.glob("*"):
            if _has_finished(folder, swarm_id):
                raise RunIsFinishedError(
                    f"{folder}: the run of this secret is finished; for a new run give all members a new --name"
                )
        if run_dir is None and ticket is None:
            name = options.run_name or f"swarm-{swarm_id[:8]}"
            run_dir = _first_members_folder(options.runs, name, secret.first_node.public.hex(), swarm_id)
    if run_dir and (swarm := read_swarm_file(run_dir)) and swarm.swarm_id != swarm_id:
        raise SpecError(f"{run_dir}: holds a run that is not this secret's; choose another folder, or remove it")
    return replace(options, ticket=ticket.text() if ticket else "", run_dir=run_dir)


def _first_members_folder(runs: Path, name: str, key: str, swarm_id: str) -> Path:
    """Return the folder among NAME, NAME-2, ... that this member has had in this swarm, or else the first free one."""
    for folder in sorted(runs.glob(f"{name}*"), key=lambda folder: (len(folder.name), folder.name), reverse=True):
        with suppress(GossipError, OSError):
            if (swarm := read_swarm_file(folder)) and (swarm.swarm_id, swarm.key) == (swarm_id, key):
                return folder
    folders = (runs / (f"{name}-{number}" if number > 1 else name) for number in itertools.count(1))
    return next(folder for folder in folders if not folder.exists())


def _has_finished(folder: Path, swarm_id: str) -> bool:
    with suppress(GossipError, OSError):  # a damaged folder, or another user's
        swarm = read_swarm_file(folder)
        return swarm is not None and swarm.swarm_id == swarm_id and RunFolder(folder).is_finished
    return False
