"""Classifies a folder of pictures or the rows of a table: gossip predict RUN new.csv --out answers.csv."""

import csv
import io
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from gossip.builtin.runs.many_photos import cached_features, read_all
from gossip.builtin.runs.prediction import Prediction
from gossip.builtin.runs.trained_model import TrainedModel, open_model
from gossip.commands.output import progress, say
from gossip.data.chunks import Inputs
from gossip.data.images import picture_content
from gossip.data.sources.account import UNREADABLE
from gossip.data.sources.numerals import is_number
from gossip.data.sources.picture_files import ARCHIVE_SUFFIXES, UNREADABLE_PHOTO_REASONS
from gossip.data.sources.recognising import is_table
from gossip.data.sources.source import DataDiagnostics, Pictures
from gossip.data.sources.trees import open_tree
from gossip.errors import DataError, SpecError, writing_to
from gossip.platforms import IS_WINDOWS
from gossip.util.atomic_files import write_atomically

PREDICTIONS_SHOWN = 20  # the number of predictions printed; --out and --json give all of them
PICTURES_PER_BATCH = 256  # the number of pictures held in memory at a time

Files = dict[str, Callable[[], bytes]]  # file name -> function that reads the file
# (sample names, their predictions, the error message of each unreadable picture).
NamedPredictions = tuple[list[str], Prediction, dict[str, str]]


def is_batch_input(path: Path) -> bool:
    """Return whether a path is a folder or an archive of pictures, or a table."""
    return _is_collection(path) or is_table(path)


def _is_collection(path: Path) -> bool:
    return path.is_dir() or path.name.lower().endswith(ARCHIVE_SUFFIXES)


def predict_many(
    name: str, path: Path, out: Path | None = None, invert: bool | None = None, more: Sequence[Path] = ()
) -> dict[str, Any]:
    """Print the predicted class of each picture or row. Unreadable pictures are reported and skipped.

    Args:
        name: The run or model file, as for `open_model`.
        path: A table, a picture, or a folder or archive of pictures.
        out: A CSV file for the probabilities of all classes.
        invert: Whether to invert the pictures' colours. None inverts dark-on-light pictures for a model of digits.
        more: Additional pictures and folders.

    Returns:
        The result for --json.

    Raises:
        GossipError: If the model or all inputs are unreadable, or `out` cannot be written.
    """
    trained = open_model(name)
    if out is not None and not out.parent.is_dir():  # fail early, because many photos take minutes
        raise SpecError(f"{out}: cannot be written (there is no folder {out.parent}); choose another file")
    paths = [path, *more]
    data_issues = DataDiagnostics()
    names, prediction, unreadable = (
        _predict_rows(trained, paths) if trained.columns else _predict_pictures(trained, paths, invert, data_issues)
    )
    labels, probabilities = prediction
    problems = prediction.problems
    index_of = {class_name: index for index, class_name in enumerate(trained.classes)}
    answer_probabilities = probabilities[np.arange(len(labels)), [index_of[label] for label in labels]]
    confidences = answer_probabilities.tolist()
    if out is not None:
        write_csv(out, _prediction_rows(names, prediction, trained.classes))
    for sample_name, label, probability, row_problems in islice(
        zip(names, labels, confidences, problems, strict=True), PREDICTIONS_SHOWN
    ):
        mark = f"  ! {'; '.join(row_problems)}" if row_problems else ""
        say(f"{probability:6.1%}  {label}  {sample_name}{mark}")
    if len(names) > PREDICTIONS_SHOWN:
        print(f"and {len(names) - PREDICTIONS_SHOWN:,} more" + ("" if out else "; --out FILE.csv writes them all"))
    if outweighed := int(np.sum(answer_probabilities < probabilities.max(axis=1))):
        say(
            f"{outweighed:,} of the answers are a rare class that is not the most probable one, since the model was "
            "trained to find rare classes; the probabilities hold at the real class shares"
        )
    file_summary = data_issues.file_summary(len(names))
    say(*prediction.report(), *file_summary.lines(data_issues.lines()))
    if out is not None:
        print(f"wrote    {out}")
    answers = [
        {"name": sample_name, "class": label, "probability": probability, "problems": row_problems}
        for sample_name, label, probability, row_problems in zip(names, labels, confidences, problems, strict=True)
    ]
    return {
        "run": str(trained.path),
        "out": str(out) if out else None,
        "answers": answers,
        "problems": prediction.counts(),
        "unreadable": [{"name": sample_name, "error": error} for sample_name, error in unreadable.items()],
        **file_summary.as_json(),
    }


def _prediction_rows(names: Sequence[str], prediction: Prediction, classes: Sequence[str]) -> Iterator[list[str]]:
    """Yield the header and rows for --out, with a column of problems if any row has one."""
    has_problems = any(difference.rows for difference in prediction.differences)
    header = ["name", "class", *classes]
    if has_problems:
        header.append("problems of the row" if "problems" in classes else "problems")
    yield header
    for sample_name, label, probabilities, row_problems in zip(names, *prediction, prediction.problems, strict=True):
        row = [sample_name, label, *(f"{probability:.4f}" for probability in probabilities.tolist())]
        if has_problems:
            row.append("; ".join(row_problems))
        yield row


def _predict_rows(trained: TrainedModel, paths: Sequence[Path]) -> NamedPredictions:
    path, *others = paths
    if others or (path.exists() and not (path.is_dir() or is_table(path))):
        raise DataError(
            f"{paths[-1]}: the model of {trained.path} was trained on a table; expected one table, such as new.csv"
        )
    prediction = trained.predict(path, warn=False)
    return [f"row {number + 1}" for number in range(len(prediction[0]))], prediction, {}


def _predict_pictures(
    trained: TrainedModel, paths: Sequence[Path], invert: bool | None, data_issues: DataDiagnostics
) -> NamedPredictions:
    if trained.is_of_table:  # the model was trained on a table
        raise DataError(
            f"{trained.path}: this model was trained on a table, and the names of its columns are not on this machine; "
            "use the machine that has the prepared data"
        )
    pictures = _pictures_in(paths, data_issues)
    names = [*pictures]
    read = _reader(trained, pictures, invert)
    unreadable: dict[str, str] = {}
    batch_predictions = []  # (labels, probabilities) of each batch
    with progress("classifying") as report, closing(read_all(read, len(names), report)) as results:
        named_results = zip(names, results, strict=True)
        while batch := [*islice(named_results, PICTURES_PER_BATCH)]:
            # An unreadable picture yields its error message in place of a sample.
            unreadable |= {name: sample for name, sample in batch if isinstance(sample, str)}
            if samples := [sample for _, sample in batch if not isinstance(sample, str)]:
                batch_predictions.append(trained.predict(np.stack(samples)))
    if not batch_predictions:
        summary = f"none of the {len(names):,} pictures can be read; " if len(names) > 1 else ""
        raise DataError(summary + unreadable[names[0]])
    prediction = Prediction(
        (
            [label for part in batch_predictions for label in part[0]],
            np.concatenate([part[1] for part in batch_predictions]),
        )
    )
    data_issues.leave_out(UNREADABLE, *unreadable.values())
    unreadable |= {
        name: f"{name}: {reason}"
        for reason in UNREADABLE_PHOTO_REASONS
        for name in data_issues.left_out.get(reason, ())
    }
    return [name for name in names if name not in unreadable], prediction, unreadable


def _pictures_in(paths: Sequence[Path], data_issues: DataDiagnostics) -> Files:
    """Collect the pictures in `paths`, and record skipped files in `data_issues`. Raises DataError if there are none.

    For a single folder, names are relative to it. Otherwise they include the path.
    """
    pictures: Files = {}
    skipped: dict[str, str] = {}
    for path in paths:
        if not path.exists():
            raise DataError(f"{path}: no such file or folder; expected a picture, or a folder of pictures")
        if _is_collection(path):
            tree = open_tree(path)
            prefix = f"{path}/" if len(paths) > 1 else ""
            pictures |= {prefix + name: partial(tree.read, name) for name in tree.pictures}
            skipped |= {prefix + name: reason for name, reason in tree.survey().take_left_out().items()}
            data_issues.extend(tree.diagnostics)
        elif len(paths) > 1 or not is_table(path):  # a shell glob may match files of any type
            pictures[str(path) if len(paths) > 1 else path.name] = partial(picture_content, path)
    data_issues.file_count = len(pictures) + len(skipped)
    for name, reason in skipped.items():
        data_issues.leave_out(reason, name)
    if not pictures:
        raise DataError(
            "; ".join([f"{paths[0]}: no pictures there", "expected files such as 1.jpg", *data_issues.lines()])
        )
    return pictures


def _reader(trained: TrainedModel, files: Files, invert: bool | None) -> Callable[[int], Inputs]:
    """Return a function that maps a file's index to the model's input, pixels or features. Raises DataError."""
    names = [*files]
    photos = Pictures(lambda number: files[names[number]](), names)
    if trained.backbone and not invert:
        return cached_features(photos, trained.extractor)
    if trained.backbone:
        trained.extractor.load()

    def read(number: int) -> Inputs:
        pixels = photos.pixels(number, trained.shape, trained.fit)
        should_invert = trained.sees_inverted(pixels) if invert is None else invert
        if should_invert:
            pixels = 255 - pixels
        return trained.extractor.features(pixels) if trained.backbone else pixels

    return read


def write_csv(out: Path, rows: Iterable[Iterable[str]]) -> None:
    """Write a CSV file that spreadsheet programs open correctly. Raises SpecError if writing fails."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows([*map(_escape_formula, row)] for row in rows)
    # Without a byte order mark, Excel reads the legacy code page.
    encoding = "utf-8-sig" if IS_WINDOWS and not text.getvalue().isascii() else "utf-8"
    with writing_to(out, "choose another file"):
        write_atomically(out, text.getvalue().encode(encoding, errors="replace"), durable=False)


def _escape_formula(cell: str) -> str:
    """Prefix an apostrophe to a cell that a spreadsheet would treat as a formula, such as =1+1.jpg."""
    return f"'{cell}" if cell[:1] in "=+-@\t\r" and cell and not is_number(cell) else cell
