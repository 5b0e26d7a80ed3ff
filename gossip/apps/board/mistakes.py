"""Finds the held-out samples that a run's newest model misclassifies, for the run's page.

The evaluation runs in a subprocess, `python -m gossip.apps.board.mistakes RUN`, so its memory is released afterwards.
Only one runs at a time, on one core and at low priority, so that it barely slows training on the same machine.
"""

from __future__ import annotations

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
from gossip.history import accuracy_note
from gossip.observe import strict_json
from gossip.platforms.child_guard import ChildGuard
from gossip.platforms.priority import lower_own_priority
from gossip.runs import RunFolder

SHOWN = 24
CLASSES_MAX = 15  # the page has room for a full confusion matrix up to this many classes
PAIRS_SHOWN = 20  # with more classes, this many of the most confused pairs are listed instead
SIDE_MAX = 96  # longest side of a thumbnail, in pixels
KEPT = 50
REST = 20  # wait this many times an evaluation's duration before the next one, to use at most 5 % of a core
NOT_HERE = "What it gets wrong cannot be shown, because the held-out samples are not on this machine."
NOT_YET = "What it gets wrong is shown here after the first checkpoint."

Mark = tuple[str, int]  # the path of a model file and its modification time in ns


@dataclass(frozen=True, slots=True)
class _Answer:
    mark: Mark
    report: dict[str, Any]
    good_until: float  # seconds, monotonic


class Examiner:
    """Evaluates models on request in the background, and caches the reports. Thread-safe."""

    def __init__(self, ask: Callable[[Path], dict[str, Any]] | None = None) -> None:
        """Use `evaluate` to make a run's report. The default evaluates in a subprocess."""
        self._ask = ask or _ask
        self._lock = threading.Lock()
        self._answers: dict[Path, _Answer] = {}
        self._waiting: dict[Path, Mark] = {}  # the first one is being examined

    def poll(self, run: Path, *, is_under_way: bool) -> dict[str, Any]:
        """Return the latest report, and start an evaluation if the model has changed since.

        Args:
            run: The run's folder.
            is_under_way: Whether the run is still active, so that a checkpoint can be expected.

        Returns:
            A dict with "is_working", which is true while an evaluation is pending. Once available, it also holds the
            result of `mistakes_report`, or a message for the user under "said".
        """
        newest = newest_model(run)
        if newest is None:
            return {"is_working": False, "said": NOT_YET if is_under_way and _is_ours(run) else ""}
        mark = str(newest), newest.stat().st_mtime_ns
        with self._lock:
            known = self._answers.get(run)
            if known is None or (known.mark != mark and time.perf_counter() > known.good_until):
                is_idle = not self._waiting
                self._waiting.setdefault(run, mark)  # a page asks every second until there is an answer
                if is_idle:  # otherwise the running worker thread picks it up
                    threading.Thread(target=self._work, name="examiner", daemon=True).start()
            return (known.report if known else {}) | {"is_working": run in self._waiting}

    def _work(self) -> None:
        """Evaluate the queued runs in order. At most one thread runs this method."""
        while True:
            with self._lock:
                run, mark = next(iter(self._waiting.items()))
            began = time.perf_counter()
            told = self._ask(run)
            ended = time.perf_counter()
            with self._lock:
                self._answers.pop(run, None)
                self._answers[run] = _Answer(mark, told, ended + REST * (ended - began))
                if len(self._answers) > KEPT:
                    del self._answers[next(iter(self._answers))]
                del self._waiting[run]
                if not self._waiting:
                    return


def newest_model(run: Path) -> Path | None:
    """Return the newest of the run's model file and its nodes' checkpoints, or None if there is none."""
    folders = [run, *run.glob("nodes/*")]
    found = [run / "model.safetensors", *(path for each in folders for path in RunFolder(each).checkpoints.paths()[:1])]
    times = {path: path.stat().st_mtime_ns for path in found if path.is_file()}
    return max(times, key=times.__getitem__, default=None)


def _is_ours(run: Path) -> bool:
    """Return whether the run uses the built-in trainer, whose checkpoints can be evaluated here."""
    try:
        return bool(RunFolder(run).experiment().layers)
    except GossipError:
        return False


def _ask(run: Path) -> dict[str, Any]:
    """Evaluate the run in a subprocess and return its report."""
    words = [sys.executable, "-m", "gossip.apps.board.mistakes", str(run.absolute())]
    try:
        with ChildGuard() as guard:
            printed, _ = guard.start(words, keeps_output=True).communicate()
    except OSError as error:  # for example out of memory
        return {"said": f"What it gets wrong cannot be shown: no process can be started ({cause(error)})."}
    try:
        found: dict[str, Any] = msgspec.json.decode(printed.splitlines()[-1], type=dict[str, Any])
        return found
    except (IndexError, msgspec.DecodeError):
        why = printed.decode(errors="replace").strip().splitlines() or ["its process was ended"]
        return {"said": f"What it gets wrong cannot be shown: {why[-1][:300]}"}


# -- In a process of its own -----------------------------------------------------------------------------------------


def examined(run: Path) -> dict[str, Any]:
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
    from gossip.data.images import resize_pixels
    from gossip.data.store import find_here, load_dataset
    from gossip.runs.held_out_photos import NO_PHOTOS, previews_of
    from gossip.runs.mistakes import examine
    from gossip.runs.trained_model import open_checkpoint, open_model
    from gossip.spec.private_data import real_data

    newest = newest_model(run)
    if newest is None:
        raise SpecError(NOT_YET)
    trained = open_model(run) if newest.parent == run else open_checkpoint(run, newest)
    recipe = trained.recipe
    assert recipe is not None  # an experiment has one
    recipe, data_dir = real_data(recipe, trained.data_dir)
    # Viewing a page must not start a download.
    if any(find_here(recipe, file, data_dir) is None for file in recipe.files):
        return {"said": NOT_HERE}
    dataset = load_dataset(recipe, data_dir, parts=("test",), only_here=True)
    if not len(dataset.test_labels):
        return {"said": NOT_HERE}
    found = examine(trained, dataset, dataset.test_labels, SHOWN)
    height, width, channels = trained.shape
    scale = min(1, SIDE_MAX / max(height, width))
    shape = max(1, round(height * scale)), max(1, round(width * scale)), channels
    samples = [each.sample for each in found.mistakes]
    if trained.backbone:
        preview = previews_of(recipe, data_dir, dataset)
        images = [preview(sample, shape) for sample in samples]
    else:
        images = [None if trained.is_of_table else resize_pixels(dataset.test_images[n], shape, "pad") for n in samples]
    pixels = ["" if image is None else base64.b64encode(image.tobytes()).decode() for image in images]
    is_small = len(trained.classes) <= CLASSES_MAX
    return {
        "step": None if newest.parent == run else int(newest.stem.rpartition("-")[2]),
        "accuracy": found.accuracy,
        "samples": len(dataset.test_labels),
        "of_all": _over_everybodys(RunFolder(run)),
        "accuracy_note": accuracy_note(RunFolder(run).notes().get("result") or {}),
        "classes": trained.classes if is_small else [],
        "confusion": found.confusion.tolist() if is_small else None,
        "pairs": [] if is_small else most_confused(found.confusion, trained.classes),
        "shape": shape,
        "is_of_table": trained.is_of_table,
        "backbone": trained.backbone,
        "no_pictures": f"{NO_PHOTOS.capitalize()}." if trained.backbone and not all(pixels) else "",
        "mistakes": [
            each.told(trained.classes) | {"name": each.title, "pixels": picture}
            for each, picture in zip(found.mistakes, pixels, strict=True)
        ],
    }


def _over_everybodys(run: RunFolder) -> list[tuple[str, int, int]]:
    """Return (class, correct, samples) over all members, worst class first, or [] if they share one test set."""
    result = run.notes().get("result")
    found = result.get("by_class") if isinstance(result, dict) else None
    counts = [(name, each["right"], each["samples"]) for name, each in (found or {}).items()]
    return sorted(counts, key=lambda row: row[1] / row[2])


def most_confused(confusion: np.ndarray, classes: Sequence[str]) -> list[tuple[str, str, int, int]]:
    """Return (true class, predicted class, count, samples of the true class) for the most frequent confusions."""
    wrong = confusion.copy()
    np.fill_diagonal(wrong, 0)
    order = np.argsort(-wrong, axis=None, kind="stable")[:PAIRS_SHOWN]
    pairs = [divmod(place, len(classes)) for place in order.tolist()]
    return [
        (classes[label], classes[answer], int(wrong[label, answer]), int(confusion[label].sum()))
        for label, answer in pairs
        if wrong[label, answer]
    ]


def _main(run: Path) -> None:
    lower_own_priority()
    try:
        print(strict_json(examined(run)))
    except GossipError as error:
        print(strict_json({"said": f"What it gets wrong cannot be shown: {error}"}))


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
