"""Finds the run folder of an unfinished run, so that a restarted loop rejoins the same swarm.

A notebook cell or script that runs again keeps its identity as a member of the swarm. Peers find it at its old address,
and tickets that contain this address stay valid. The run folder holds the member's keys and known peers, but no model.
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

# A function that takes the tensor descriptions saved with a run (`experiment.model.torch`), and returns whether they
# match this process's model. It ignores which parameters are frozen.
ModelMatcher = Callable[[tuple[str, ...]], bool]


def find_resumable_member(
    options: NodeOptions, experiment: Experiment, matches_model: ModelMatcher, any_scaling: bool = False
) -> tuple[SavedMember, RunLock] | None:
    """Find an unfinished run of this model, and lock its folder.

    Args:
        options: `options.run_dir` is the folder to check. If it is not set, all of runs/ is searched. With a ticket,
            the run must belong to the ticket's swarm.
        experiment: Without a ticket, the run must have been started with this experiment.
        matches_model: Tests the run's model description.
        any_scaling: Whether the run's scaling may differ from the experiment's.

    Returns:
        The saved member and the lock, or None if a new run should start.

    Raises:
        GossipError: If the ticket is invalid, or the named folder holds a run that cannot be resumed.
    """
    if options.fresh:
        return None
    swarm_id = parse_ticket(options.ticket).swarm_id.hex() if options.ticket else ""
    locked_folder = None
    if options.run_dir:
        folders = [options.run_dir]
    else:
        newest_first = sorted(RUNS.glob("*/swarm.json"), key=lambda file: -file.stat().st_mtime)
        folders = [file.parent for file in newest_first]
    for folder in folders:
        try:
            if not _is_resumable(folder, experiment, swarm_id, matches_model, any_scaling):
                continue
            lock = RunLock.take(folder)
        except BlockingIOError:
            locked_folder = locked_folder or folder
            continue
        except (GossipError, OSError):  # skip a folder that is damaged or belongs to another user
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
            "another member is using this folder"
            if locked_folder
            else "holds a run that is over, or of another model or swarm"
        )
        raise SpecError(f"{options.run_dir}: {problem}; choose another folder, or remove it")
    if locked_folder is not None and not swarm_id:
        warnings.warn(
            f"{locked_folder} is already training this model, and this process starts a separate swarm; to train "
            f"together, join with the ticket that `gossip ticket {shell.quote(locked_folder)}` prints",
            stacklevel=2,
        )
    return None


def _is_resumable(
    folder: Path, experiment: Experiment, swarm_id: str, matches_model: ModelMatcher, any_scaling: bool
) -> bool:
    """Return whether `folder` holds an unfinished run of this experiment, or of the swarm `swarm_id` if given."""
    swarm = read_swarm_file(folder)
    run = RunFolder(folder)
    if swarm is None or not run.node_key.exists() or run.is_finished:
        return False
    saved_experiment = run.experiment()
    if not saved_experiment.model.torch:  # a run of the built-in trainer
        return False
    lacks_external_tensors = saved_experiment.model.torch == without_external_tensors(experiment.model.torch)
    # In these three cases, the saved description may differ from ours although the model is the same. If the model
    # matches, adopt the saved description.
    if (swarm_id or lacks_external_tensors or _saved_unfrozen_mask(run) != "0") and matches_model(
        saved_experiment.model.torch
    ):
        experiment = replace(experiment, model=saved_experiment.model)
    if swarm_id:
        return swarm.swarm_id == swarm_id and saved_experiment.model.torch == experiment.model.torch
    if any_scaling:
        experiment = replace(experiment, train=replace(experiment.train, scaling=saved_experiment.train.scaling))
    return saved_experiment.hash == experiment.owned_by(saved_experiment.owner).hash


def _saved_unfrozen_mask(run: RunFolder) -> str:
    return str(run.notes().get("node", {}).get("unfrozen", "0"))


def read_folder_member(folder: Path, steps: int) -> SavedMember:
    """Read a member's identity from a run folder with a swarm file. The protocol state (`notes`) is left empty."""
    run = RunFolder(folder)
    swarm = read_swarm_file(folder)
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
