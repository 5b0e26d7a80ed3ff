"""Exports a run's curves and settings to TensorBoard, MLflow or Weights & Biases, using their client packages.

A run can be exported repeatedly, even while it trains, without duplicating points. TensorBoard and MLflow receive only
points that are newer than the ones they hold. Weights & Biases receives the whole run, which replaces the earlier
export.
"""

import hashlib
import itertools
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from gossip.apps.board.run_state import ACTIVE_STATES, node_curves
from gossip.errors import GossipError, MissingExtraError, SpecError
from gossip.node.history import REAL_TIME_MIN_S, RunHistory
from gossip.node.listing import Listing
from gossip.node.record import Record
from gossip.node.thinning import POINTS_MAX
from gossip.platforms import shell

SETTING_CHARS_MAX = 500  # longer values are truncated
MLFLOW_TAG = "gossip.run"
# Maps a run's final state to MLflow's status. Any other final state is exported as KILLED. "cut off" means that a node
# trained to the end, but had lost its connections.
MLFLOW_STATES = {"finished": "FINISHED", "cut off": "FINISHED", "failed": "FAILED"}


class Point(NamedTuple):
    """One metric value. Points are exported in the sort order of these fields."""

    ms: int  # Unix time in milliseconds, as MLflow requires
    step: int
    name: str  # "accuracy", or "accuracy/n0" where there are several nodes
    value: float


LastExported = Mapping[str, tuple[int, int]]  # metric name -> time and step of its last exported point


class Run(NamedTuple):
    """The data of one run to export."""

    name: str
    key: str  # unique, even if a later run reuses the name
    state: str
    started_at: float
    settings: dict[str, Any]
    log: RunHistory

    def new_points(self, last_exported: LastExported) -> list[Point]:
        """Return the points whose (time, step) is later than that of their metric's last exported point.

        Points are exported in order, so no earlier point can be missing.
        """
        return sorted(
            point for point in _points(self.log, last_exported) if point[:2] > last_exported.get(point.name, (-1, -1))
        )

    @property
    def settings_as_text(self) -> dict[str, str]:
        return {key: str(value)[:SETTING_CHARS_MAX] for key, value in self.settings.items()}


def send(run: Path, to: str, destination: str = "", record: Record | None = None) -> str:
    """Export a run to an experiment tracker.

    Args:
        run: The run's folder.
        to: "tensorboard", "mlflow" or "wandb".
        destination: A folder, or a tracking URI for MLflow. "" selects the tracker's default.
        record: The record to which `run` belongs, if it has several members' folders.

    Returns:
        A URL, command or description that tells the user where to find the export.

    Raises:
        GossipError: If the run has no curves, the tracker's package is missing, or the export fails.
    """
    senders = {"tensorboard": _to_tensorboard, "mlflow": _to_mlflow, "wandb": _to_wandb}
    run_data = _load_run(run, record)
    if not run_data.new_points({}):
        raise SpecError(f"{run}: no curves in it yet")
    try:
        return senders[to](run_data, destination)
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"--to {to} needs its package ({error}): pip install {to}") from error
    except Exception as error:  # each tracker raises its own exception classes
        reason = (str(error).strip() or type(error).__name__).splitlines()[0][:300]
        raise GossipError(f"{to} did not accept the run: {reason}") from error


def _load_run(run: Path, record: Record | None = None) -> Run:
    if not (run / "events.jsonl").is_file():
        raise SpecError(f"{run}: no events there; expected a run's folder")
    record = record or Record.open(run)
    log = record.history
    listing = Listing(run.parent)
    listing.rows()  # finds the run's other folders
    row = listing.row(run.name)
    # A simulated run's events carry virtual time, which is not a Unix time.
    started_at = log.first if log.first > REAL_TIME_MIN_S else row["began"]
    key = hashlib.sha256(f"{run.name} {started_at}".encode()).hexdigest()[:12]
    return Run(record.path.absolute().name, key, row["state"], started_at, row["settings"], log)


def _points(log: RunHistory, last_exported: LastExported) -> Iterator[Point]:
    """Yield every point in the log.

    If the run has several nodes, each metric name ends in the node's name. The exception is the first node: if an
    earlier export wrote its metrics without that suffix, the names stay the same so that its curves continue.
    """
    for node_index, node in enumerate(log.nodes.values()):
        for curve in node_curves(node, 0.0, 2 * POINTS_MAX):
            metric = curve["figure"]
            omit_node_name = len(log.nodes) == 1 or (node_index == 0 and metric in last_exported)
            for t, step, value in zip(curve["t"], curve["step"], curve["y"], strict=True):
                yield Point(
                    round(1000 * t), int(step), metric if omit_node_name else f"{metric}/{node.name}", float(value)
                )


# -- TensorBoard -----------------------------------------------------------------------------------------------


def _to_tensorboard(run: Run, destination: str) -> str:
    """Write TensorBoard event files, with the settings in the format of the HParams plugin."""
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.plugins.hparams.metadata import SESSION_START_INFO_TAG
    from tensorboard.plugins.hparams.summary_v2 import hparams_pb
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    folder = _tensorboard_folder(Path(destination or "tensorboard"), run)
    last_exported = _last_tensorboard_points(folder)
    has_settings = SESSION_START_INFO_TAG in last_exported
    points = run.new_points(last_exported)
    if points or not has_settings:
        writer = EventFileWriter(str(folder), filename_suffix=f".{run.key}")
        if not has_settings:
            settings = {
                key: value if isinstance(value, int | float) else str(value) for key, value in run.settings.items()
            }
            summary = hparams_pb(settings, trial_id=run.key, start_time_secs=run.started_at)
            writer.add_event(Event(wall_time=run.started_at, step=0, summary=summary))
        for point in points:
            summary = Summary(value=[Summary.Value(tag=point.name, simple_value=point.value)])
            writer.add_event(Event(wall_time=point.ms / 1000, step=point.step, summary=summary))
        writer.close()
    return f"tensorboard --logdir {shell.quote(folder.parent)}"


def _tensorboard_folder(destination: Path, run: Run) -> Path:
    """Return destination/NAME, or NAME-2, NAME-3, ... if another run of that name was exported there."""
    for number in itertools.count(1):
        folder = destination / (run.name if number == 1 else f"{run.name}-{number}")
        keys = {path.suffix[1:] for path in folder.glob("*tfevents*") if len(path.suffix) == len(run.key) + 1}
        if not keys or run.key in keys:  # versions before 0.3.0 did not put the run's key in the file name
            return folder
    raise AssertionError


def _last_tensorboard_points(folder: Path) -> LastExported:
    """Return the last exported point of each tag, including the settings' tag, to resume an export from."""
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

    last_exported: dict[str, tuple[int, int]] = {}
    for path in sorted(folder.glob("*tfevents*")):
        for event in EventFileLoader(str(path)).Load():
            for value in event.summary.value:
                time_and_step = round(1000 * event.wall_time), event.step
                last_exported[value.tag] = max(last_exported.get(value.tag, time_and_step), time_and_step)
    return last_exported


# -- MLflow ----------------------------------------------------------------------------------------------------


def _to_mlflow(run: Run, destination: str) -> str:
    from mlflow import MlflowClient
    from mlflow.entities import Metric, Param

    client = MlflowClient(destination or None)
    experiment = client.get_experiment_by_name("gossip")
    experiment_id = experiment.experiment_id if experiment else client.create_experiment("gossip")
    existing_runs = client.search_runs([experiment_id], f"tags.`{MLFLOW_TAG}` = '{run.key}'", max_results=1)
    mlflow_run = (
        existing_runs[0]
        if existing_runs
        else client.create_run(experiment_id, run_name=run.name, tags={MLFLOW_TAG: run.key})
    )
    last_exported = {
        name: max((metric.timestamp, metric.step) for metric in client.get_metric_history(mlflow_run.info.run_id, name))
        for name in mlflow_run.data.metrics
    }
    # Logging the same parameters again is harmless.
    params = [Param(key, value) for key, value in run.settings_as_text.items()]
    metrics = [Metric(point.name, point.value, point.ms, point.step) for point in run.new_points(last_exported)]
    # MLflow splits this into requests within the server's size limit.
    client.log_batch(mlflow_run.info.run_id, metrics, params)
    if run.state not in ACTIVE_STATES:
        client.set_terminated(mlflow_run.info.run_id, MLFLOW_STATES.get(run.state, "KILLED"))
    return f"run {mlflow_run.info.run_id} of MLflow's experiment gossip"


# -- Weights & Biases ------------------------------------------------------------------------------------------


def _to_wandb(run: Run, destination: str) -> str:
    """Export to Weights & Biases, or to an offline folder for `wandb sync` if nobody is logged in.

    `resume` is not set, so the run replaces an earlier export with the same id.
    """
    import wandb

    mode: Any = None if wandb.api.api_key else "offline"
    settings = dict(run.settings_as_text)
    with wandb.init(
        project="gossip", name=run.name, id=run.key, config=settings, dir=destination or None, mode=mode
    ) as wandb_run:
        wandb_run.define_metric("*", step_metric="own_step")
        for point in run.new_points({}):  # W&B's built-in step must increase, but the nodes' step counts differ
            wandb_run.log({point.name: point.value, "own_step": point.step})
        url = wandb_run.url
        folder = Path(wandb_run.dir).parent
    for earlier in folder.parent.glob(f"offline-run-*-{run.key}"):
        if earlier != folder:
            shutil.rmtree(earlier, ignore_errors=True)
    return url or f"wandb sync {folder}"
