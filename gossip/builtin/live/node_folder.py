"""Finds and locks the folder of an unfinished run that a node should resume. Without one, a new run begins.

A run's folder holds the node's key, its checkpoints, and swarm.json, which has the keys and addresses needed to rejoin
the swarm. If the user names a folder, that run is resumed. Otherwise the node resumes the newest run under runs/ that
matches the experiment, the ticket and the key, is not finished, and is not in use. This module opens no sockets.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from gossip.builtin import spec
from gossip.builtin.live.options import ExperimentOptions
from gossip.builtin.runs.folder import read_experiment
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.experiment import by_dotted_key
from gossip.errors import GossipError, NetworkError, RunIsFinishedError, SpecError, cause
from gossip.node.checkpoint import step_of
from gossip.node.folder import RunFolder, RunLock
from gossip.node.pidfile import running_pid
from gossip.node.previous_run import PreviousRun
from gossip.node.swarmfile import SwarmFile, read_swarm_file
from gossip.platforms import shell
from gossip.swarm.identity.person import NodeNumber, read_person
from gossip.swarm.net.security import KeyPair, load_keys, load_or_create_keys
from gossip.swarm.net.shared_secret import SharedSecret
from gossip.swarm.net.tickets import Ticket


@dataclass(frozen=True, slots=True, kw_only=True)
class PreviousExperiment(PreviousRun):
    """What an earlier start of the built-in trainer saved in its run folder."""

    experiment: Experiment
    options: dict[str, Any]  # the command-line options of that start

    def summary(self) -> str:
        """Return a line that tells the user which run is resumed, and at which step."""
        paths = self.run.checkpoints.paths()
        return f"resuming {self.run.path} at step {step_of(paths[0]) if paths else 0:,}; --fresh starts a new one"


@dataclass(slots=True)
class FolderClaim:
    """The run folder that this process has locked. `previous_run` is None if the folder holds no run yet."""

    lock: RunLock | None = None  # None: no folder is chosen yet
    previous_run: PreviousExperiment | None = None
    created_folder: Path | None = None  # the folder, if we have created it
    active_folder: Path | None = None  # the folder of another process that trains the same experiment
    skipped_run_notice: str = ""  # tells the user why an unfinished run of this name or swarm is not resumed

    def lock_new_folder(self, run: RunFolder) -> None:
        """Lock a newly created folder, unless a folder is locked already."""
        if self.lock is None:
            self.lock = _lock_folder(run.path)

    def release(self) -> None:
        """Unlock the folder, and remove it if it was created for a run that never started."""
        is_unused = self.created_folder is not None and [file.name for file in self.created_folder.glob("*")] == [
            RunLock.NAME
        ]
        if self.created_folder and is_unused:
            (self.created_folder / RunLock.NAME).unlink()
        if self.lock is not None:
            self.lock.release()
        if self.created_folder and is_unused:  # after unlocking, since Windows keeps a deleted file until it is closed
            with contextlib.suppress(OSError):  # another process has taken the folder
                self.created_folder.rmdir()


def claim_run_folder(
    options: ExperimentOptions,
    experiment: Experiment | None,
    ticket: Ticket | None = None,
    secret: SharedSecret | None = None,
    under: Path = Path("runs"),
) -> FolderClaim:
    """Find and lock the folder in which the node will run.

    Args:
        options: The node's command-line options.
        experiment: The experiment that a resumed run must match, if any.
        ticket: The ticket whose swarm a resumed run must belong to, if any.
        secret: The swarm's shared secret, if any. A secret can be used for only one run.
        under: Where to look for runs, unless the options name a folder.

    Returns:
        The lock and the saved state. Both are None if the caller must create a new folder.

    Raises:
        GossipError: If the named folder cannot be used, there is nothing to run, or the secret's run is finished.
    """
    read_previous_run = partial(
        _read_previous_run, options=options, experiment=experiment, ticket=ticket, secret=secret
    )
    must_resume = experiment is None and ticket is None
    if (run_dir := options.run_dir) is not None:
        if must_resume and not run_dir.exists() and (under / run_dir / "run.json").exists():
            run_dir = under / run_dir
        return _claim_folder(run_dir, read_previous_run, must_resume=must_resume, fresh=options.fresh)
    if must_resume:
        raise SpecError(
            "expected an experiment file, --join TICKET to use a swarm's experiment, or --run-dir of a run to resume"
        )
    if secret is not None and not options.fresh:
        _refuse_if_finished(secret, under)
    active_folder = None
    skipped_run_notice = ""
    candidates = [] if options.fresh else _runs_newest_first(under)
    for run in candidates:
        with contextlib.suppress(GossipError, OSError), contextlib.ExitStack() as on_failure:  # skips damaged runs
            try:
                # Check before locking: even a brief lock would stop another process that needs the folder.
                read_previous_run(run)
                lock = RunLock.take(run.path)
            except GossipError as error:
                skipped_run_notice = skipped_run_notice or _explain_skipped_run(
                    run, experiment, ticket, options.brought, error
                )
            except BlockingIOError:
                active_folder = active_folder or run.path
            else:
                on_failure.callback(lock.release)
                folder_claim = FolderClaim(lock, read_previous_run(run))
                on_failure.pop_all()
                return folder_claim
    return FolderClaim(active_folder=active_folder, skipped_run_notice=skipped_run_notice)


def _explain_skipped_run(
    run: RunFolder, experiment: Experiment | None, ticket: Ticket | None, data_path: str, error: GossipError
) -> str:
    """Explain why a run is not resumed, or return "" if the user would not expect it to be. Raises GossipError."""
    if run.is_finished or running_pid(run.path):
        return ""
    swarm = read_swarm_file(run.path)
    if swarm is None:
        return ""
    has_same_name = experiment is not None and run.description().name == experiment.name
    # "brought" is the path of the member's own data.
    has_same_name &= run.notes().get("node", {}).get("brought", "") == data_path
    is_related = ticket.swarm_id.hex() == swarm.swarm_id if ticket else has_same_name
    if not is_related:
        return ""
    resume_command = f"gossip node --run-dir {shell.quote(run.path)}"
    # The text after the error's last "; " is advice, which is replaced here.
    return f"{str(error).rpartition('; ')[0] or error}; so a new run begins. To resume the old run: {resume_command}"


class NewKeys:
    """The key pair for a new run.

    It is loaded from the given key file or the run folder, else derived from the user's identity, else generated.
    """

    def __init__(self, options: ExperimentOptions, swarm: bytes) -> None:
        """Load, derive or generate the key pair for the swarm whose id is `swarm`. Raises GossipError."""
        self._key_reservation: NodeNumber | None = None
        key_file = options.key_file
        if key_file is None and options.run_dir is not None and RunFolder(options.run_dir).node_key.exists():
            key_file = RunFolder(options.run_dir).node_key
        if key_file is not None:
            self.pair = load_or_create_keys(key_file)
        elif person := read_person():
            self._key_reservation = NodeNumber(person, swarm)
            self.pair = KeyPair.from_secret(self._key_reservation.secret)
        else:
            self.pair = KeyPair.new()

    def keep_for(self, run: RunFolder) -> None:
        """Reserve the keys for this run, so that no other node of the same user derives them."""
        if self._key_reservation is not None:
            self._key_reservation.keep_for(run.path)

    def release(self) -> None:
        if self._key_reservation is not None:
            self._key_reservation.release()


# -- Reading a folder -----------------------------------------------------------------------------------


def _claim_folder(
    path: Path, read_previous_run: Callable[[RunFolder], PreviousExperiment], *, must_resume: bool, fresh: bool
) -> FolderClaim:
    created_folder = None if path.exists() else path
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise SpecError(f"{path}: cannot make the run's folder ({cause(error)}); choose another") from error
    run = RunFolder(path)
    folder_claim = FolderClaim(_lock_folder(path), created_folder=created_folder)
    try:
        run.clear_if_half_made()
        if (path / "run.json").exists():
            if fresh:
                raise SpecError(f"{path}: holds a run already; choose another --run-dir or remove it")
            folder_claim.previous_run = read_previous_run(run)
        elif must_resume:
            raise SpecError(f"{path}: no run there to resume; expected an experiment file or --join TICKET")
    except GossipError:
        folder_claim.release()
        raise
    return folder_claim


def _lock_folder(path: Path) -> RunLock:
    try:
        return RunLock.take(path)
    except BlockingIOError as error:
        raise SpecError(f"{path}: another process runs in this folder; stop it, or choose another --run-dir") from error
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({cause(error)}); choose another folder") from error


def _runs_newest_first(under: Path) -> list[RunFolder]:
    files = sorted(under.glob("*/swarm.json"), key=lambda file: file.stat().st_mtime, reverse=True)
    return [RunFolder(file.parent) for file in files]


def _refuse_if_finished(secret: SharedSecret, under: Path) -> None:
    """Raise RunIsFinishedError if the folder `under` holds a finished run of this secret's swarm.

    A container is often started again when its node is done. It must not begin the same run again.
    """
    for run in _runs_newest_first(under):
        try:
            swarm = read_swarm_file(run.path)
            is_done = swarm is not None and swarm.swarm_id == secret.swarm_id.hex() and run.is_finished
        except SpecError:  # a damaged run
            continue
        if is_done:
            raise RunIsFinishedError(
                f"{run.path}: the run of this secret is finished (`gossip eval` evaluates its model); for a new run "
                "use a new secret"
            )


def _read_previous_run(
    run: RunFolder,
    options: ExperimentOptions,
    experiment: Experiment | None,
    ticket: Ticket | None,
    secret: SharedSecret | None,
) -> PreviousExperiment:
    """Read a run's saved state. Raises GossipError unless it is unfinished and belongs to this node and swarm."""
    if run.is_finished:
        raise RunIsFinishedError(
            f"{run.path}: this run is finished (`gossip eval` evaluates its model); choose another --run-dir"
        )
    swarm = read_swarm_file(run.path)
    if swarm is None:
        raise SpecError(
            f"{run.path}: holds a run that gossip node did not start and cannot resume; choose another"
            " --run-dir or remove it"
        )
    if ticket is not None and ticket.swarm_id.hex() != swarm.swarm_id:
        raise SpecError(f"{run.path}: holds a run of another swarm than this ticket's; choose another --run-dir")
    if secret is not None and secret.swarm_id.hex() != swarm.swarm_id:
        raise SpecError(f"{run.path}: holds a run of another swarm than this --secret's; {options.remedy}")
    if secret is not None and (swarm.key == secret.first_node.public.hex()) != (ticket is None):
        if ticket is None:
            hint = "not that of the secret's first node; to resume it, name the first node with --join HOST:PORT"
        else:
            hint = "that of the secret's first node; leave out --join to resume it"
        raise SpecError(f"{run.path}: holds a run, but {hint}")
    keys = _load_run_keys(run, swarm, options)
    experiment = _load_run_experiment(run, experiment, options.remedy)
    return PreviousExperiment(
        run=run,
        description=experiment.description,
        experiment=experiment,
        keys=keys,
        swarm=swarm,
        options=run.notes().get("node", {}),
    )


def _load_run_keys(run: RunFolder, swarm: SwarmFile, options: ExperimentOptions) -> KeyPair:
    path = options.key_file or run.node_key
    if not path.exists():
        raise NetworkError(
            f"{path}: no key there, but this run's node needs its key; give it with --key FILE, or {options.remedy}"
        )
    keys = load_keys(path)
    if keys.public.hex() != swarm.key:
        raise NetworkError(
            f"{path}: not the key of this run's node {swarm.key[:8]}; give that key, or {options.remedy}"
        )
    return keys


def _load_run_experiment(run: RunFolder, from_file: Experiment | None, remedy: str) -> Experiment:
    """Load the run's experiment, with the [node] section of `from_file` or else of the run's spec.toml."""
    saved_experiment = read_experiment(run)
    experiment = from_file.as_begun(run.path / "spec.toml") if from_file else spec.load(run.path / "spec.toml")
    experiment = experiment.with_features_of(saved_experiment)
    if experiment.owner in ("", saved_experiment.owner):
        experiment = experiment.owned_by(saved_experiment.owner)
    if experiment.hash != saved_experiment.hash:
        description = "the experiment given" if from_file else "its spec.toml, which was changed,"
        raise SpecError(
            f"{run.path}: holds a run of experiment {saved_experiment.hash.hex()}, and {description} is "
            f"{experiment.hash.hex()}, which differs in {_describe_differences(saved_experiment, experiment)}; {remedy}"
        )
    return experiment


def _describe_differences(first: Experiment, second: Experiment) -> str:
    first_settings, second_settings = (
        dict(by_dotted_key(msgspec.json.decode(experiment.canonical()))) for experiment in (first, second)
    )
    keys = [
        key
        for key in first_settings | second_settings
        if first_settings.get(key) != second_settings.get(key) and key != "layers"
    ]
    return ", ".join(dict.fromkeys("the data" if "recipe" in key else key for key in keys)) or "its layers"
