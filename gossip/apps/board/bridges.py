"""Copies a run's curves and settings to other programs that show runs, with the packages of those projects.

A run may be copied again and again, also while it trains: each point arrives once. TensorBoard and MLflow are asked
what they have, and get what is later. Weights & Biases gets the whole run each time, in place of the one before.
"""

from __future__ import annotations

import hashlib
import itertools
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from gossip.apps.board.run_state import UNDER_WAY, curves_of
from gossip.errors import GossipError, MissingExtraError, SpecError
from gossip.history import POINTS_MAX, REAL_S, RunHistory
from gossip.platforms import shell
from gossip.runs import RunFolder
from gossip.runs.listing import Listing

TEXT_MAX = 500  # of a setting
MLFLOW_TAG = "gossip.run"
MLFLOW_STATES = {"finished": "FINISHED", "cut off": "FINISHED", "failed": "FAILED"}  # other ended runs were killed


class Point(NamedTuple):
    """In the order in which points are copied."""

    ms: int  # unix time, as MLflow wants it
    step: int
    name: str  # "accuracy", or "accuracy/n0" where there are several nodes
    value: float


Copied = Mapping[str, tuple[int, int]]  # by name: time and step of the last point that a program has


class Run(NamedTuple):
    """What is copied."""

    name: str
    key: str  # of this run alone, also where a later one has its name
    state: str
    began: float
    settings: dict[str, Any]
    log: RunHistory

    def after(self, copied: Copied) -> list[Point]:
        """The points that a program lacks. It has those before the last one of each name: they are sent in order."""
        return sorted(point for point in _points(self.log, copied) if point[:2] > copied.get(point.name, (-1, -1)))

    @property
    def texts(self) -> dict[str, str]:
        return {key: str(value)[:TEXT_MAX] for key, value in self.settings.items()}


def send(run: Path, to: str, place: str = "") -> str:
    """Copy a run to "tensorboard", "mlflow" or "wandb". Returns where it is now. Raises GossipError.

    place: a folder, or for MLflow a tracking URI; "" for what that program takes by itself.
    """
    senders = {"tensorboard": _to_tensorboard, "mlflow": _to_mlflow, "wandb": _to_wandb}
    found = _opened(run)
    if not found.after({}):
        raise SpecError(f"{run}: no curves in it yet")
    try:
        return senders[to](found, place)
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"--to {to} needs its package ({error}): pip install {to}") from error
    except Exception as error:  # each program has exceptions of its own
        why = (str(error).strip() or type(error).__name__).splitlines()[0][:300]
        raise GossipError(f"{to} did not accept the run: {why}") from error


def _opened(run: Path) -> Run:
    if not (run / "events.jsonl").is_file():
        raise SpecError(f"{run}: no events there; expected a run's folder")
    log = RunFolder(run).history()
    row = next(row for row in Listing(run.parent).rows() if run.name in (row["id"], row.get("job")))
    first = log.first if log.first > REAL_S else row["began"]
    key = hashlib.sha256(f"{run.name} {first}".encode()).hexdigest()[:12]
    return Run(run.name, key, row["state"], first, row["settings"], log)


def _points(log: RunHistory, copied: Copied) -> Iterator[Point]:
    """All that the log keeps. A node that was alone at the last copy keeps its plain names when others have come."""
    for number, node in enumerate(log.nodes.values()):
        for curve in curves_of(node, 0.0, 2 * POINTS_MAX):
            figure = curve["figure"]
            is_plain = len(log.nodes) == 1 or (number == 0 and figure in copied)
            for t, step, value in zip(curve["t"], curve["step"], curve["y"], strict=True):
                yield Point(round(1000 * t), int(step), figure if is_plain else f"{figure}/{node.name}", float(value))


# -- TensorBoard -----------------------------------------------------------------------------------------------


def _to_tensorboard(run: Run, place: str) -> str:
    """Event files in a folder, as `tensorboard --logdir` reads them; settings as its HParams plugin has them."""
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.plugins.hparams.metadata import SESSION_START_INFO_TAG
    from tensorboard.plugins.hparams.summary_v2 import hparams_pb
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    folder = _tensorboard_folder(Path(place or "tensorboard"), run)
    copied = _in_tensorboard(folder)
    has_settings = SESSION_START_INFO_TAG in copied
    points = run.after(copied)
    if points or not has_settings:
        writer = EventFileWriter(str(folder), filename_suffix=f".{run.key}")
        if not has_settings:
            settings = {
                key: value if isinstance(value, int | float) else str(value) for key, value in run.settings.items()
            }
            summary = hparams_pb(settings, trial_id=run.key, start_time_secs=run.began)
            writer.add_event(Event(wall_time=run.began, step=0, summary=summary))
        for point in points:
            summary = Summary(value=[Summary.Value(tag=point.name, simple_value=point.value)])
            writer.add_event(Event(wall_time=point.ms / 1000, step=point.step, summary=summary))
        writer.close()
    return f"tensorboard --logdir {shell.quote(folder.parent)}"


def _tensorboard_folder(place: Path, run: Run) -> Path:
    """place/NAME, or NAME-2, ... where an earlier run of that name was copied."""
    for number in itertools.count(1):
        folder = place / (run.name if number == 1 else f"{run.name}-{number}")
        keys = {path.suffix[1:] for path in folder.glob("*tfevents*") if len(path.suffix) == len(run.key) + 1}
        if not keys or run.key in keys:  # versions before 0.3.0 put no key there
            return folder
    raise AssertionError


def _in_tensorboard(folder: Path) -> Copied:
    """What was copied there; the settings have a name too. A copy that was interrupted ends somewhere."""
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

    copied: dict[str, tuple[int, int]] = {}
    for path in sorted(folder.glob("*tfevents*")):
        for event in EventFileLoader(str(path)).Load():
            for value in event.summary.value:
                at = round(1000 * event.wall_time), event.step
                copied[value.tag] = max(copied.get(value.tag, at), at)
    return copied


# -- MLflow ----------------------------------------------------------------------------------------------------


def _to_mlflow(run: Run, place: str) -> str:
    from mlflow import MlflowClient
    from mlflow.entities import Metric, Param

    client = MlflowClient(place or None)
    experiment = client.get_experiment_by_name("gossip")
    number = experiment.experiment_id if experiment else client.create_experiment("gossip")
    known = client.search_runs([number], f"tags.`{MLFLOW_TAG}` = '{run.key}'", max_results=1)
    made = known[0] if known else client.create_run(number, run_name=run.name, tags={MLFLOW_TAG: run.key})
    copied = {
        name: max((metric.timestamp, metric.step) for metric in client.get_metric_history(made.info.run_id, name))
        for name in made.data.metrics
    }
    params = [Param(key, value) for key, value in run.texts.items()]  # the same ones again change nothing
    metrics = [Metric(point.name, point.value, point.ms, point.step) for point in run.after(copied)]
    client.log_batch(made.info.run_id, metrics, params)  # it divides them into requests of the size that servers allow
    if run.state not in UNDER_WAY:
        client.set_terminated(made.info.run_id, MLFLOW_STATES.get(run.state, "KILLED"))
    return f"run {made.info.run_id} of MLflow's experiment gossip"


# -- Weights & Biases ------------------------------------------------------------------------------------------


def _to_wandb(run: Run, place: str) -> str:
    """Where nobody is logged in, W&B keeps it in a folder, which `wandb sync` sends later.

    Without `resume`, a run takes the place of an earlier one with its id.
    """
    import wandb

    mode: Any = None if wandb.api.api_key else "offline"
    settings = dict(run.texts)
    with wandb.init(project="gossip", name=run.name, id=run.key, config=settings, dir=place or None, mode=mode) as made:
        made.define_metric("*", step_metric="own_step")
        for point in run.after({}):  # W&B's own step must rise, and nodes have made different numbers of them
            made.log({point.name: point.value, "own_step": point.step})
        url, folder = made.url, Path(made.dir).parent
    for earlier in folder.parent.glob(f"offline-run-*-{run.key}"):
        if earlier != folder:
            shutil.rmtree(earlier, ignore_errors=True)
    return url or f"wandb sync {folder}"
