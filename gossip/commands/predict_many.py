"""Classifies a folder of pictures or the rows of a table: gossip predict RUN new.csv --out answers.csv."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from gossip.commands.data import preparing
from gossip.data.chunks import Inputs
from gossip.data.images import picture_content
from gossip.data.sources.numerals import is_number
from gossip.data.sources.opening import UNREADABLE
from gossip.data.sources.recognising import is_table
from gossip.data.sources.source import Pictures
from gossip.data.sources.trees import FolderTree, is_picture
from gossip.errors import DataError, SpecError, cause
from gossip.runs.many_photos import cached_features, read_all
from gossip.runs.prediction import Prediction
from gossip.runs.trained_model import TrainedModel, open_model
from gossip.ui.console import printable
from gossip.util.atomic_files import write_atomically

SHOWN = 20  # lines; --out and --json give all
AT_ONCE = 256  # pictures in memory
UNREADABLE_SHOWN = 5

Answers = tuple[list[str], Prediction, dict[str, str]]  # names, their answers, and the error of each unreadable picture


def are_many(path: Path) -> bool:
    """Whether a path is a folder of pictures or a table."""
    return path.is_dir() or is_table(path)


def predict_many(
    name: str, path: Path, out: Path | None = None, invert: bool | None = None, more: Sequence[Path] = ()
) -> dict[str, Any]:
    """Print and return the likeliest class of each picture or row. name: as for `open_model`. Raises GossipError.

    out: a CSV file for all classes' probabilities. invert: as for `predict_image`. more: further pictures and folders.
    Pictures that cannot be read are named and left out.
    """
    trained = open_model(name)
    if out is not None and not out.parent.is_dir():  # said now, because many photos take minutes
        raise SpecError(f"{out}: cannot be written (there is no folder {out.parent}); choose another file")
    paths = [path, *more]
    names, answer, unreadable = _rows(trained, paths) if trained.columns else _pictures(trained, paths, invert)
    (found, probabilities), problems = answer, answer.problems
    sure = probabilities.max(axis=1).tolist()
    if out is not None:
        write_csv(out, _answer_rows(names, answer, trained.classes))
    for one, label, probability, wrong in islice(zip(names, found, sure, problems, strict=True), SHOWN):
        mark = f"  ! {printable('; '.join(wrong))}" if wrong else ""
        print(f"{probability:6.1%}  {printable(label)}  {printable(one)}{mark}")
    if len(names) > SHOWN:
        print(f"and {len(names) - SHOWN:,} more" + ("" if out else "; --out FILE.csv writes them all"))
    for line in answer.report():
        print(printable(line))
    if unreadable:
        print(f"left out {len(unreadable):,} of {len(names) + len(unreadable):,} files, which cannot be read:")
        for error in islice(unreadable.values(), UNREADABLE_SHOWN):
            print(f"  {printable(error)}")
        if len(unreadable) > UNREADABLE_SHOWN:
            print(f"  and {len(unreadable) - UNREADABLE_SHOWN:,} more; --json lists them all")
    if out is not None:
        print(f"wrote    {out}")
    answers = [
        {"name": one, "class": label, "probability": probability, "problems": wrong}
        for one, label, probability, wrong in zip(names, found, sure, problems, strict=True)
    ]
    return {
        "run": str(trained.path),
        "out": str(out) if out else None,
        "answers": answers,
        "problems": answer.counts(),
        "unreadable": [{"name": one, "error": error} for one, error in unreadable.items()],
    }


def _answer_rows(names: Sequence[str], answer: Prediction, classes: Sequence[str]) -> Iterator[list[str]]:
    """The heading and the rows of --out. With a last column for the rows' problems, if there are any."""
    has_problems = any(each.rows for each in answer.differences)
    yield ["name", "class", *classes] + ["problems of the row" if "problems" in classes else "problems"] * has_problems
    for one, label, shares, wrong in zip(names, *answer, answer.problems, strict=True):
        yield [one, label, *(f"{share:.4f}" for share in shares.tolist())] + ["; ".join(wrong)] * has_problems


def _rows(trained: TrainedModel, paths: Sequence[Path]) -> Answers:
    path, *others = paths
    if others or (path.exists() and not are_many(path)):
        raise DataError(
            f"{paths[-1]}: the model of {trained.path} was trained on a table; expected one, such as new.csv"
        )
    answer = trained.predict(path, warn=False)
    return [f"row {number + 1}" for number in range(len(answer[0]))], answer, {}


def _pictures(trained: TrainedModel, paths: Sequence[Path], invert: bool | None) -> Answers:
    if trained.is_of_table:
        raise DataError(
            f"{trained.path}: this model was trained on a table, and the names of its columns are not on this machine; "
            "use the machine that has the prepared data"
        )
    pictures = _pictures_in(paths)
    names, read = [*pictures], _reader(trained, [*pictures.values()], invert)
    unreadable: dict[str, str] = {}
    parts = []
    with preparing("classifying") as report, closing(read_all(read, len(names), report)) as coming:
        named = zip(names, coming, strict=True)
        while some := [*islice(named, AT_ONCE)]:
            unreadable |= {name: sample for name, sample in some if isinstance(sample, str)}
            if samples := [sample for _, sample in some if not isinstance(sample, str)]:
                parts.append(trained.predict(np.stack(samples)))
    if not parts:
        raise DataError(f"none of the {len(names):,} pictures can be read; " * (len(names) > 1) + unreadable[names[0]])
    answer = Prediction(([label for part in parts for label in part[0]], np.concatenate([part[1] for part in parts])))
    return [name for name in names if name not in unreadable], answer, unreadable


def _pictures_in(paths: Sequence[Path]) -> dict[str, Path]:
    """The pictures by name: within a single folder, or as given. Raises DataError for a path without any."""
    found: dict[str, Path] = {}
    for path in paths:
        if not path.exists():
            raise DataError(f"{path}: no such file or folder; expected a picture, or a folder of pictures")
        files = FolderTree(path).paths if path.is_dir() else {path.name: path}
        pictures = {name: file for name, file in files.items() if is_picture(name) or file.suffix.lower() in UNREADABLE}
        if len(paths) > 1:  # as from a shell's *, so one of them may be anything
            found |= {str(file): file for file in (pictures if path.is_dir() else files).values()}
        else:
            found = pictures
    if not found:
        raise DataError(f"{paths[0]}: no pictures there; expected files such as 1.jpg")
    return found


def _reader(trained: TrainedModel, files: Sequence[Path], invert: bool | None) -> Callable[[int], Inputs]:
    """A function that gives what the model's layers read of a file, by its number. Raises DataError."""
    if trained.backbone and not invert:
        photos = Pictures(lambda number: picture_content(files[number]), [*map(str, files)])
        return cached_features(photos, trained.extractor)
    if trained.backbone:
        trained.extractor.load()

    def read(number: int) -> Inputs:
        pixels = trained.read(files[number])
        pixels = 255 - pixels if (trained.sees_inverted(pixels) if invert is None else invert) else pixels
        return trained.extractor.features(pixels) if trained.backbone else pixels

    return read


def write_csv(out: Path, rows: Iterable[Iterable[str]]) -> None:
    """Write a table that a spreadsheet opens as it is. Raises SpecError."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows([*map(_text, row)] for row in rows)
    try:
        write_atomically(out, text.getvalue().encode(errors="replace"), durable=False)
    except OSError as error:
        raise SpecError(f"{out}: cannot be written ({cause(error)}); choose another file") from error


def _text(cell: str) -> str:
    """With a mark before what a spreadsheet would take for a formula, such as a file called =1+1.jpg."""
    return f"'{cell}" if cell[:1] in "=+-@\t\r" and cell and not is_number(cell) else cell
