"""Finds the run folder of an unfinished run, so that a restarted loop rejoins the same swarm.

A notebook cell or script that runs again keeps its identity as a member of the swarm. Peers find it at its old address,
and tickets that contain this address stay valid. A first member with another command begins a new run instead.
"""

import hashlib
import itertools
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from gossip.errors import GossipError, SpecError, writing_to
from gossip.loop.model.user_model import without_external_tensors
from gossip.loop.saving.saved_member import SavedMember
from gossip.node.find_swarm import RUNS, swarm_of_run
from gossip.node.folder import RunFolder, RunLock
from gossip.node.history import KEEP_REQUEST
from gossip.node.observe import read_events
from gossip.node.options import NodeOptions
from gossip.node.owner_client import connect_client
from gossip.node.swarmfile import read_swarm_file
from gossip.platforms import shell
from gossip.swarm.description import RunDescription
from gossip.swarm.identity.owner import load_owner_key
from gossip.swarm.net.security import load_keys
from gossip.swarm.net.tickets import parse_ticket
from gossip.util.git_ignore import keep_out_of_git

# A function that takes the tensor descriptions saved with a run (its `layout`), and returns whether they
# match this process's model. It ignores which parameters are frozen.
ModelMatcher = Callable[[tuple[str, ...]], bool]

# What a loop's run writes. The other files of its folder may be the user's, or count a member's private steps.
RUN_FILES = (
    "run.json", "spec.toml", "swarm.json", "events*.jsonl", "thanks.json", "node.key", "owner.key", "member.json",
    "member.optimizer", "member-*.weights", "start-*.weights", "final.pt", "final.npz", "final.weights.h5",
    "before-departure.*", "output.log", "program.log", "loss.svg",
)  # fmt: skip

# The runs that this process has left unfinished, each with the result of `last_interruption` when it joined. Another
# model is then another attempt, as in a search, unless the user has interrupted a notebook's cell and runs it again.
abandoned_runs: dict[Path, BaseException | None] = {}


class OtherRunError(SpecError):
    """The named folder holds a run that this program cannot continue."""


def last_interruption() -> BaseException | None:
    """Return the KeyboardInterrupt that an interactive interpreter has shown last, if any."""
    error = getattr(sys, "last_value", None)
    return error if isinstance(error, KeyboardInterrupt) else None


def command_digest() -> str:
    """Return a digest of this program's command, which may hold secrets. A notebook's kernel has none of its own."""
    words = [] if "ipykernel" in sys.modules else [Path(word).name for word in sys.argv[:1]] + sys.argv[1:]
    return hashlib.sha256(repr(words).encode()).hexdigest()[:16]


def find_resumable_member(
    options: NodeOptions,
    description: RunDescription,
    matches_model: ModelMatcher,
    any_scaling: bool = False,
    known_swarm: str = "",
) -> tuple[SavedMember, RunLock] | None:
    """Find an unfinished run of this model, and lock its folder.

    Args:
        options: `options.run_dir` is the folder to check. If it is not set, all of runs/ is searched. With a ticket,
            the run must belong to the ticket's swarm.
        description: Without a ticket, the run must have been started with this one.
        matches_model: Tests the run's model description.
        any_scaling: Whether the run's scaling may differ from the description's.
        known_swarm: The id of the swarm that the model comes from, if any. Its run continues with any command.

    Returns:
        The saved member and the lock, or None if a new run should start.

    Raises:
        GossipError: If the ticket is invalid, or the named folder holds a run that cannot be resumed.
    """
    swarm_id = parse_ticket(options.ticket).swarm_id.hex() if options.ticket else ""
    is_named = bool(swarm_id or options.secret_file)
    changed: list[Path] = []
    locked_folder = None
    for folder in [] if options.fresh else _folders_newest_first(options):
        with suppress(GossipError, OSError):  # skip a folder that is damaged or belongs to another user
            if not _is_resumable(folder, description, swarm_id, matches_model, any_scaling):
                continue
            if not (is_named or _is_same_attempt(folder, known_swarm)):
                changed.append(folder)
            elif found := _take(folder):
                return found
            else:
                locked_folder = locked_folder or folder
    if changed and _has_live_member(changed[0]) and (found := _take(changed[0])):
        return found
    if options.run_dir is not None and (options.run_dir / "run.json").exists():
        if options.fresh or (not is_named and _has_other_command(options.run_dir)) or changed:
            options.on_notice(f"the folder's earlier run has moved to {_set_aside(options.run_dir)}")
        elif locked_folder:
            raise SpecError(f"{options.run_dir}: another member is using this folder; choose another folder")
        else:
            raise OtherRunError(
                f"{options.run_dir}: holds a run that is over, or of another model or swarm; choose another folder, "
                "or begin anew with --fresh or fresh=True"
            )
    elif changed:
        what = "the command has changed" if _has_other_command(changed[0]) else "the program has made another model"
        options.on_notice(f"{what}, so this is a new run; the earlier one stays in {changed[0]}")
    if locked_folder is not None and not swarm_id:
        warnings.warn(
            f"{locked_folder} is already training this model, and this process starts a separate swarm; to train "
            f"together, join with the ticket that `gossip ticket {shell.quote(locked_folder)}` prints",
            stacklevel=2,
        )
    return None


def _folders_newest_first(options: NodeOptions) -> list[Path]:
    if options.run_dir:
        return [options.run_dir]
    files = {file for runs in (options.runs, RUNS.absolute()) for file in runs.glob("*/swarm.json")}
    return [file.parent for file in sorted(files, key=lambda file: -file.stat().st_mtime)]


def _take(folder: Path) -> tuple[SavedMember, RunLock] | None:
    """Lock a folder and read its member, unless another process has it."""
    try:
        lock = RunLock.take(folder)
    except BlockingIOError:
        return None
    try:
        log = RunFolder(folder).events
        statuses = read_events(log, names=("status",), with_older=False) if log.exists() else ()
        return read_folder_member(folder, max((int(status.get("step", 0)) for status in statuses), default=0)), lock
    except BaseException:
        lock.release()
        raise


def _is_same_attempt(folder: Path, known_swarm: str) -> bool:
    swarm = read_swarm_file(folder)
    is_known = swarm is not None and swarm.swarm_id == known_swarm
    is_abandoned = folder in abandoned_runs and last_interruption() in (None, abandoned_runs[folder])
    return is_known or not (is_abandoned or _has_other_command(folder))


def _has_other_command(folder: Path) -> bool:
    digest = RunFolder(folder).notes().get("node", {}).get("command")  # none up to version 0.8.0
    return digest not in (None, command_digest()) and not (folder / KEEP_REQUEST).exists()


def _has_live_member(folder: Path) -> bool:
    """Return whether the swarm still trains. A member that returns to it may have gained an option like --resume."""
    with suppress(GossipError), connect_client(swarm_of_run(RunFolder(folder))):
        return True
    return False


def _set_aside(folder: Path) -> Path:
    """Move a run into a new subfolder, and return that. Raises SpecError."""
    earlier = next(path for n in itertools.count(1) if not (path := folder / f"earlier-{n}").exists())
    with writing_to(folder, "choose another folder"):
        try:
            lock = RunLock.take(folder)
        except BlockingIOError:
            raise SpecError(f"{folder}: another member is using this folder; choose another folder") from None
        try:
            if not RunFolder(folder).description().is_program:
                raise OtherRunError(f"{folder}: holds a run of gossip's built-in trainer; choose another folder")
            earlier.mkdir()
            keep_out_of_git(earlier, "*")
            if RunFolder(folder).further_members():  # or they would count as members of the next run
                (folder / "nodes").rename(earlier / "nodes")
            for path in {path for pattern in RUN_FILES for path in folder.glob(pattern)}:
                path.rename(earlier / path.name)
        finally:
            lock.release()
    return earlier


def _is_resumable(
    folder: Path, ours: RunDescription, swarm_id: str, matches_model: ModelMatcher, any_scaling: bool
) -> bool:
    """Return whether `folder` holds an unfinished run like `ours`, or of the swarm `swarm_id` if given."""
    swarm = read_swarm_file(folder)
    run = RunFolder(folder)
    if swarm is None or not run.node_key.exists() or run.is_finished:
        return False
    saved = run.description()
    if not saved.is_program:
        return False
    # In these three cases, the saved layout may differ from ours although the model is the same.
    may_differ = swarm_id or saved.layout == without_external_tensors(ours.layout) or _saved_unfrozen_mask(run) != "0"
    if saved.layout != ours.layout and not (may_differ and matches_model(saved.layout)):
        return False
    if swarm_id:
        return swarm.swarm_id == swarm_id
    has_same_scaling = any_scaling or saved.scaling == ours.scaling
    has_same_optimizer = saved.averages_momentum == ours.averages_momentum
    return has_same_scaling and has_same_optimizer and (saved.name, saved.length) == (ours.name, ours.length)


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
        experiment=run.description().canonical.decode(),
        steps=steps,
        notes={},
        folder=str(folder.absolute()),
        port=int(endpoint.rpartition(":")[2] or 0),
        unfrozen=_saved_unfrozen_mask(run),
    )
