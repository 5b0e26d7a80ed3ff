"""Classifies a folder of pictures or the rows of a table: gossip predict RUN new.csv --out answers.csv."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from gossip.data.sources.numerals import is_number
from gossip.data.sources.recognising import is_table
from gossip.data.sources.trees import FolderTree, is_picture
from gossip.errors import DataError, SpecError, cause
from gossip.runs.prediction import Prediction
from gossip.runs.trained_model import TrainedModel, open_model
from gossip.ui.console import printable
from gossip.util.atomic_files import write_atomically

SHOWN = 20  # lines; --out and --json give all
AT_ONCE = 256  # pictures in memory


def are_many(path: Path) -> bool:
    """Whether a path is a folder of pictures or a table."""
    return path.is_dir() or is_table(path)


def predict_many(name: str, path: Path, out: Path | None = None, invert: bool | None = None) -> dict[str, Any]:
    """Print and return the likeliest class of each picture or row. name: as for `open_model`. Raises GossipError.

    out: a CSV file for all classes' probabilities. invert: as for `predict_image`.
    """
    trained = open_model(name)
    names, answer = _pictures(trained, path, invert) if not trained.columns else _rows(trained, path)
    (found, probabilities), problems = answer, answer.problems
    sure = probabilities.max(axis=1).tolist()
    if out is not None:
        _write_answers(out, names, answer, trained.classes)
    for one, label, probability, wrong in list(zip(names, found, sure, problems, strict=True))[:SHOWN]:
        mark = f"  ! {printable('; '.join(wrong))}" if wrong else ""
        print(f"{probability:6.1%}  {printable(label)}  {printable(one)}{mark}")
    if len(names) > SHOWN:
        print(f"and {len(names) - SHOWN:,} more" + ("" if out else "; --out FILE.csv writes them all"))
    for line in answer.report():
        print(printable(line))
    if out is not None:
        print(f"wrote    {out}")
    answers = [
        {"name": one, "class": label, "probability": probability, "problems": wrong}
        for one, label, probability, wrong in zip(names, found, sure, problems, strict=True)
    ]
    return {"run": str(trained.path), "out": str(out) if out else None, "answers": answers, "problems": answer.counts()}


def _write_answers(out: Path, names: Sequence[str], answer: Prediction, classes: Sequence[str]) -> None:
    """With a last column for the rows' problems, if there are any. Raises SpecError."""
    rows = [["name", "class", *classes]]
    for one, label, shares in zip(names, answer[0], answer[1].tolist(), strict=True):
        rows.append([one, label, *(f"{share:.4f}" for share in shares)])
    if any(each.rows for each in answer.differences):
        head = "problems" if "problems" not in classes else "problems of the row"
        for row, wrong in zip(rows, [[head], *answer.problems], strict=True):
            row.append("; ".join(wrong))
    write_csv(out, rows)


def _rows(trained: TrainedModel, path: Path) -> tuple[list[str], Prediction]:
    if path.exists() and not are_many(path):
        raise DataError(f"{path}: the model of {trained.path} was trained on a table; expected one, such as new.csv")
    answer = trained.predict(path, warn=False)
    return [f"row {number + 1}" for number in range(len(answer[0]))], answer


def _pictures(trained: TrainedModel, path: Path, invert: bool | None) -> tuple[list[str], Prediction]:
    if trained.is_of_table:
        raise DataError(
            f"{trained.path}: this model was trained on a table, and the names of its columns are not on this machine; "
            "use the machine that has the prepared data"
        )
    files = FolderTree(path).paths if path.is_dir() else {path.name: path}
    pictures = {name: file for name, file in files.items() if is_picture(name)}
    if not pictures:
        raise DataError(f"{path}: no pictures there; expected files such as 1.jpg")
    names, parts = [*pictures], []
    for first in range(0, len(names), AT_ONCE):
        images = np.stack([trained.read(pictures[name]) for name in names[first : first + AT_ONCE]])
        for image in images:
            if trained.sees_inverted(image) if invert is None else invert:
                image[:] = 255 - image
        parts.append(trained.predict(images))
    return names, Prediction(
        ([label for part in parts for label in part[0]], np.concatenate([part[1] for part in parts]))
    )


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
