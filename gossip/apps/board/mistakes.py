"""Finds the held-out samples that a run's newest model misclassifies, for display in the web dashboard.

The evaluation runs in a subprocess, `python -m gossip.apps.board.mistakes RUN`, so its memory is released afterwards.
Only one evaluation runs at a time, on one core and at low priority, so that it barely slows training on the same
machine.
"""

import base64
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from gossip.errors import GossipError, SpecError, cause
from gossip.node.folder import RunFolder
from gossip.node.history import accuracy_note
from gossip.platforms.child_guard import ChildGuard
from gossip.platforms.priority import lower_own_priority
from gossip.util.strict_json import strict_json

MISTAKES_SHOWN = 24
CLASSES_MAX = 15  # the page has room for a full confusion matrix up to this many classes
PAIRS_SHOWN = 20  # with more classes, this many of the most confused pairs are listed instead
SIDE_MAX = 96  # longest side of a thumbnail, in pixels
CACHED_REPORTS_MAX = 50
COOLDOWN_FACTOR = 20  # wait this many times an evaluation's duration before the next one, to use at most 5 % of a core
NO_SAMPLES_MESSAGE = "The model's mistakes cannot be shown, because the held-out samples are not on this machine."
NO_CHECKPOINT_MESSAGE = "The model's mistakes are shown here after the first checkpoint."

ModelVersion = tuple[str, int]  # the path of a model file and its modification time in ns


@dataclass(frozen=True, slots=True)
class _CachedReport:
    version: ModelVersion
    report: dict[str, Any]
    valid_until: float  # seconds, monotonic


class BackgroundEvaluator:
    """Evaluates models on request in the background, and caches the reports. Thread-safe."""

    def __init__(self, evaluate: Callable[[Path], dict[str, Any]] | None = None) -> None:
        """Use `evaluate` to make a run's report. The default evaluates in a subprocess."""
        self._evaluate_run = evaluate or _evaluate_run
        self._lock = threading.Lock()
        self._reports: dict[Path, _CachedReport] = {}
        self._queued_runs: dict[Path, ModelVersion] = {}  # the first run is being evaluated

    def poll(self, run: Path, *, is_run_active: bool) -> dict[str, Any]:
        """Return the latest report, and start an evaluation if the model has changed since.

        Args:
            run: The run's folder.
            is_run_active: Whether the run is still active, so that a checkpoint can be expected.

        Returns:
            A dict with "is_working", which is true while an evaluation is pending. Once available, it also holds the
            result of `mistakes_report`, or a message for the user under "said".
        """
        newest = newest_model(run)
        if newest is None:
            return {
                "is_working": False,
                "said": NO_CHECKPOINT_MESSAGE if is_run_active and _uses_builtin_trainer(run) else "",
            }
        version = str(newest), newest.stat().st_mtime_ns
        with self._lock:
            cached = self._reports.get(run)
            if cached is None or (cached.version != version and time.perf_counter() > cached.valid_until):
                is_idle = not self._queued_runs
                self._queued_runs.setdefault(run, version)  # repeated polls must queue the run only once
                if is_idle:  # otherwise the running worker thread picks it up
                    threading.Thread(target=self._work, name="examiner", daemon=True).start()
            return (cached.report if cached else {}) | {"is_working": run in self._queued_runs}

    def _work(self) -> None:
        """Evaluate the queued runs in order. At most one thread runs this method."""
        while True:
            with self._lock:
                run, version = next(iter(self._queued_runs.items()))
            started_at = time.perf_counter()
            report = self._evaluate_run(run)
            ended_at = time.perf_counter()
            with self._lock:
                self._reports.pop(run, None)
                self._reports[run] = _CachedReport(
                    version, report, ended_at + COOLDOWN_FACTOR * (ended_at - started_at)
                )
                if len(self._reports) > CACHED_REPORTS_MAX:
                    del self._reports[next(iter(self._reports))]
                del self._queued_runs[run]
                if not self._queued_runs:
                    return


def newest_model(run: Path) -> Path | None:
    """Return the newest of the run's model file and its nodes' checkpoints, or None if there is none."""
    folders = [run, *run.glob("nodes/*")]
    candidates = [
        run / "model.safetensors",
        *(path for folder in folders for path in RunFolder(folder).checkpoints.paths()[:1]),
    ]
    times = {path: path.stat().st_mtime_ns for path in candidates if path.is_file()}
    return max(times, key=times.__getitem__, default=None)


def _uses_builtin_trainer(run: Path) -> bool:
    """Return whether the run uses the built-in trainer, whose checkpoints can be evaluated here."""
    try:
        return not RunFolder(run).description().is_program
    except GossipError:
        return False


def _evaluate_run(run: Path) -> dict[str, Any]:
    """Evaluate the run in a subprocess and return its report."""
    argv = [sys.executable, "-m", "gossip.apps.board.mistakes", str(run.absolute())]
    try:
        with ChildGuard() as guard:
            output, _ = guard.start(argv, keeps_output=True).communicate()
    except OSError as error:  # for example out of memory
        return {"said": f"The model's mistakes cannot be shown: no process can be started ({cause(error)})."}
    try:
        report: dict[str, Any] = msgspec.json.decode(output.splitlines()[-1], type=dict[str, Any])
        return report
    except IndexError, msgspec.DecodeError:
        error_lines = output.decode(errors="replace").strip().splitlines() or ["the evaluation process was killed"]
        return {"said": f"The model's mistakes cannot be shown: {error_lines[-1][:300]}"}


# -- Evaluation subprocess --------------------------------------------------------------------------------------------


def mistakes_report(run: Path) -> dict[str, Any]:
    """Evaluate the run's newest model and describe its mistakes for the page.

    Returns:
        The report, or {"said": message} if the held-out samples are unavailable. These keys need explaining:
        "confusion" is indexed [true class][predicted class]. With too many classes it is None, and "pairs" holds the
        result of `most_confused` instead.
        "of_all" holds the final per-class counts over all members' samples, if each member has its own data.
        Each mistake's "pixels" is base64 of uint8[shape]. It is "" for tabular data, and for photos that are not on
        this machine, in which case "no_pictures" explains why.

    Raises:
        GossipError: If the model or the data cannot be loaded.
    """
    from gossip.builtin.runs.held_out_photos import NO_PHOTOS_MESSAGE, previews_of
    from gossip.builtin.runs.mistakes import examine
    from gossip.builtin.runs.trained_model import open_checkpoint, open_model
    from gossip.builtin.spec.private_data import real_data
    from gossip.data.images import resize_pixels
    from gossip.data.store import find_local_file, load_dataset

    newest = newest_model(run)
    if newest is None:
        raise SpecError(NO_CHECKPOINT_MESSAGE)
    model = open_model(run) if newest.parent == run else open_checkpoint(run, newest)
    recipe = model.recipe
    assert recipe is not None  # a run's model always has a recipe (the description of its data set)
    recipe, data_dir = real_data(recipe, model.data_dir)
    # Viewing a page must not start a download.
    if any(find_local_file(recipe, file, data_dir) is None for file in recipe.files):
        return {"said": NO_SAMPLES_MESSAGE}
    dataset = load_dataset(recipe, data_dir, parts=("test",), local_chunks_only=True)
    if not len(dataset.test_labels):
        return {"said": NO_SAMPLES_MESSAGE}
    evaluation = examine(model, dataset, dataset.test_labels, MISTAKES_SHOWN)
    height, width, channels = model.shape
    scale = min(1, SIDE_MAX / max(height, width))
    shape = max(1, round(height * scale)), max(1, round(width * scale)), channels
    samples = [mistake.sample for mistake in evaluation.mistakes]
    if model.backbone:
        preview = previews_of(recipe, data_dir, dataset)
        images = [preview(sample, shape) for sample in samples]
    else:
        images = [None if model.is_of_table else resize_pixels(dataset.test_images[n], shape, "pad") for n in samples]
    pixels = ["" if image is None else base64.b64encode(image.tobytes()).decode() for image in images]
    has_few_classes = len(model.classes) <= CLASSES_MAX
    return {
        "step": None if newest.parent == run else int(newest.stem.rpartition("-")[2]),
        "accuracy": evaluation.accuracy,
        "samples": len(dataset.test_labels),
        "of_all": _swarm_class_counts(RunFolder(run)),
        "accuracy_note": accuracy_note(RunFolder(run).notes().get("result") or {}),
        "classes": model.classes if has_few_classes else [],
        "confusion": evaluation.confusion.tolist() if has_few_classes else None,
        "pairs": [] if has_few_classes else most_confused(evaluation.confusion, model.classes),
        "shape": shape,
        "is_of_table": model.is_of_table,
        "backbone": model.backbone,
        "no_pictures": f"{NO_PHOTOS_MESSAGE.capitalize()}." if model.backbone and not all(pixels) else "",
        "mistakes": [
            mistake.to_json_dict(model.classes) | {"name": mistake.title, "pixels": picture}
            for mistake, picture in zip(evaluation.mistakes, pixels, strict=True)
        ],
    }


def _swarm_class_counts(run: RunFolder) -> list[tuple[str, int, int]]:
    """Return (class, correct, samples) over all members, worst class first, or [] if they share one test set."""
    result = run.notes().get("result")
    by_class = result.get("by_class") if isinstance(result, dict) else None
    counts = [(name, count["right"], count["samples"]) for name, count in (by_class or {}).items()]
    return sorted(counts, key=lambda row: row[1] / row[2])


def most_confused(confusion: np.ndarray, classes: Sequence[str]) -> list[tuple[str, str, int, int]]:
    """Return (true class, predicted class, count, samples of the true class) for the most frequent confusions."""
    errors = confusion.copy()
    np.fill_diagonal(errors, 0)
    order = np.argsort(-errors, axis=None, kind="stable")[:PAIRS_SHOWN]
    pairs = [divmod(index, len(classes)) for index in order.tolist()]
    return [
        (classes[label], classes[prediction], int(errors[label, prediction]), int(confusion[label].sum()))
        for label, prediction in pairs
        if errors[label, prediction]
    ]


def _main(run: Path) -> None:
    lower_own_priority()
    try:
        print(strict_json(mistakes_report(run)))
    except GossipError as error:
        print(strict_json({"said": f"The model's mistakes cannot be shown: {error}"}))


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
