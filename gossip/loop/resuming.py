"""Finds the member that a run folder is of, so that a loop that is started again goes on in the same swarm.

A notebook's cell that runs again, or a script after a restart, is the same member: others find it where it was, and the
tickets that name it stay good. Its folder holds its keys and the members that it knew, but no model.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from gossip.errors import GossipError, SpecError
from gossip.identity.owner import load_owner_key
from gossip.live.find_swarm import RUNS
from gossip.live.node_folder import NodeOptions
from gossip.loop.saved_member import SavedMember
from gossip.loop.user_model import without_external_tensors
from gossip.net.security import load_keys
from gossip.net.tickets import parse_ticket
from gossip.observe import read_events
from gossip.platforms import shell
from gossip.runs import RunFolder, RunLock
from gossip.runs.swarmfile import read_swarm_file
from gossip.spec import Experiment

ModelMatcher = Callable[[tuple[str, ...]], bool]  # whether these are our model's names, but for what is frozen


def find_resumable_member(
    options: NodeOptions, experiment: Experiment, matches_model: ModelMatcher
) -> tuple[SavedMember, RunLock] | None:
    """The member of an unfinished run of this model, with the lock on its folder; None where a new run is to begin.

    It is of the ticket's swarm or, without a ticket, of one that was begun with the same `experiment`. Searches the
    folder that the options name, or else all of runs/. Raises GossipError.
    """
    if options.fresh:
        return None
    swarm_id = parse_ticket(options.ticket).swarm_id.hex() if options.ticket else ""
    locked_folder = None
    newest_first = [] if options.run_dir else sorted(RUNS.glob("*/swarm.json"), key=lambda file: -file.stat().st_mtime)
    for folder in [options.run_dir] if options.run_dir else [file.parent for file in newest_first]:
        try:
            if not _fits(folder, experiment, swarm_id, matches_model):
                continue
            lock = RunLock.take(folder)
        except BlockingIOError:
            locked_folder = locked_folder or folder
            continue
        except (GossipError, OSError):  # another run, which is damaged or somebody else's
            continue
        try:
            log = RunFolder(folder).events
            statuses = read_events(log, names=("status",), with_older=False) if log.exists() else ()
            return read_folder_member(folder, max((int(status.get("step", 0)) for status in statuses), default=0)), lock
        except BaseException:
            lock.release()
            raise
    if options.run_dir is not None and (options.run_dir / "run.json").exists():
        problem = (
            "another member trains here now"
            if locked_folder
            else "holds a run that is over, or of another model or swarm"
        )
        raise SpecError(f"{options.run_dir}: {problem}; choose another folder, or remove it")
    if locked_folder is not None and not swarm_id:
        warnings.warn(
            f"{locked_folder} trains the same already, and this begins a swarm of its own; to train together, join with the "
            f"ticket that `gossip ticket {shell.quote(locked_folder)}` prints",
            stacklevel=2,
        )
    return None


def _fits(folder: Path, experiment: Experiment, swarm_id: str, matches_model: ModelMatcher) -> bool:
    swarm, run = read_swarm_file(folder), RunFolder(folder)
    if swarm is None or not run.node_key.exists() or run.is_finished:
        return False
    saved_experiment = run.experiment()
    if not saved_experiment.model.torch:  # a run of the built-in trainer
        return False
    lacks_external_tensors = saved_experiment.model.torch == without_external_tensors(experiment.model.torch)
    if (swarm_id or lacks_external_tensors or _saved_unfrozen_mask(run) != "0") and matches_model(
        saved_experiment.model.torch
    ):
        experiment = replace(experiment, model=saved_experiment.model)
    if swarm_id:
        return swarm.swarm_id == swarm_id and saved_experiment.model.torch == experiment.model.torch
    return saved_experiment.hash == experiment.owned_by(saved_experiment.owner).hash


def _saved_unfrozen_mask(run: RunFolder) -> str:
    return str(run.notes().get("node", {}).get("unfrozen", "0"))


def read_folder_member(folder: Path, steps: int) -> SavedMember:
    """The member of a run folder that has a swarm file, without the notes that belong to a model."""
    run, swarm = RunFolder(folder), read_swarm_file(folder)
    assert swarm is not None
    endpoint = str(run.notes().get("node", {}).get("listen", ""))
    return SavedMember(
        node_key=load_keys(run.node_key).secret.hex(),
        owner_key=load_owner_key(run.owner_key).secret.hex() if run.owner_key.exists() else "",
        swarm=swarm,
        experiment=run.experiment().canonical().decode(),
        steps=steps,
        notes={},
        folder=str(folder.absolute()),
        port=int(endpoint.rpartition(":")[2] or 0),
        unfrozen=_saved_unfrozen_mask(run),
    )
