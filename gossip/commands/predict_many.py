"""Classifies a folder of pictures or the rows of a table: gossip predict RUN new.csv --out answers.csv."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from gossip.commands.output import progress, say
from gossip.data.chunks import Inputs
from gossip.data.images import picture_content
from gossip.data.sources.account import UNREADABLE
from gossip.data.sources.numerals import is_number
from gossip.data.sources.picture_files import ARCHIVE_SUFFIXES, MISSED
from gossip.data.sources.recognising import is_table
from gossip.data.sources.source import Oddities, Pictures
from gossip.data.sources.trees import open_tree
from gossip.errors import DataError, SpecError, writing_to
from gossip.platforms import IS_WINDOWS
from gossip.runs.many_photos import cached_features, read_all
from gossip.runs.prediction import Prediction
from gossip.runs.trained_model import TrainedModel, open_model
from gossip.util.atomic_files import write_atomically

SHOWN = 20  # lines; --out and --json give all
AT_ONCE = 256  # pictures in memory

Files = dict[str, Callable[[], bytes]]  # file name -> function that reads the file
Answers = tuple[list[str], Prediction, dict[str, str]]  # names, their answers, and the error of each unreadable picture


def are_many(path: Path) -> bool:
    """Whether a path is a folder or an archive of pictures, or a table."""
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
        invert: As for `predict_image`.
        more: Additional pictures and folders.

    Returns:
        The result for --json.

    Raises:
        GossipError: If the model or all inputs are unreadable, or `out` cannot be written.
    """
    trained = open_model(name)
    if out is not None and not out.parent.is_dir():  # fail early, because many photos take minutes
        raise SpecError(f"{out}: cannot be written (there is no folder {out.parent}); choose another file")
    paths, odd = [path, *more], Oddities()
    names, answer, unreadable = _rows(trained, paths) if trained.columns else _pictures(trained, paths, invert, odd)
    found, probabilities = answer
    problems = answer.problems
    sure = probabilities.max(axis=1).tolist()
    if out is not None:
        write_csv(out, _answer_rows(names, answer, trained.classes))
    for one, label, probability, wrong in islice(zip(names, found, sure, problems, strict=True), SHOWN):
        mark = f"  ! {'; '.join(wrong)}" if wrong else ""
        say(f"{probability:6.1%}  {label}  {one}{mark}")
    if len(names) > SHOWN:
        print(f"and {len(names) - SHOWN:,} more" + ("" if out else "; --out FILE.csv writes them all"))
    account = odd.account(len(names))
    say(*answer.report(), *account.lines(odd.lines()))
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
        **account.as_json(),
    }


def _answer_rows(names: Sequence[str], answer: Prediction, classes: Sequence[str]) -> Iterator[list[str]]:
    """The heading and the rows of --out. With a last column for the rows' problems, if there are any."""
    has_problems = any(each.rows for each in answer.differences)
    header = ["name", "class", *classes]
    if has_problems:
        header.append("problems of the row" if "problems" in classes else "problems")
    yield header
    for one, label, shares, wrong in zip(names, *answer, answer.problems, strict=True):
        row = [one, label, *(f"{share:.4f}" for share in shares.tolist())]
        if has_problems:
            row.append("; ".join(wrong))
        yield row


def _rows(trained: TrainedModel, paths: Sequence[Path]) -> Answers:
    path, *others = paths
    if others or (path.exists() and not (path.is_dir() or is_table(path))):
        raise DataError(
            f"{paths[-1]}: the model of {trained.path} was trained on a table; expected one, such as new.csv"
        )
    answer = trained.predict(path, warn=False)
    return [f"row {number + 1}" for number in range(len(answer[0]))], answer, {}


def _pictures(trained: TrainedModel, paths: Sequence[Path], invert: bool | None, odd: Oddities) -> Answers:
    if trained.is_of_table:
        raise DataError(
            f"{trained.path}: this model was trained on a table, and the names of its columns are not on this machine; "
            "use the machine that has the prepared data"
        )
    pictures = _pictures_in(paths, odd)
    names, read = [*pictures], _reader(trained, pictures, invert)
    unreadable: dict[str, str] = {}
    parts = []
    with progress("classifying") as report, closing(read_all(read, len(names), report)) as coming:
        named = zip(names, coming, strict=True)
        while some := [*islice(named, AT_ONCE)]:
            unreadable |= {name: sample for name, sample in some if isinstance(sample, str)}
            if samples := [sample for _, sample in some if not isinstance(sample, str)]:
                parts.append(trained.predict(np.stack(samples)))
    if not parts:
        summary = f"none of the {len(names):,} pictures can be read; " if len(names) > 1 else ""
        raise DataError(summary + unreadable[names[0]])
    answer = Prediction(([label for part in parts for label in part[0]], np.concatenate([part[1] for part in parts])))
    odd.leave_out(UNREADABLE, *unreadable.values())
    unreadable |= {name: f"{name}: {reason}" for reason in MISSED for name in odd.left_out.get(reason, ())}
    return [name for name in names if name not in unreadable], answer, unreadable


def _pictures_in(paths: Sequence[Path], odd: Oddities) -> Files:
    """Collect the pictures in `paths`, and record skipped files in `odd`. Raises DataError if there are none.

    For a single folder, names are relative to it. Otherwise they include the path.
    """
    found: Files = {}
    others: dict[str, str] = {}
    for path in paths:
        if not path.exists():
            raise DataError(f"{path}: no such file or folder; expected a picture, or a folder of pictures")
        if _is_collection(path):
            tree, before = open_tree(path), f"{path}/" if len(paths) > 1 else ""
            found |= {before + name: partial(tree.read, name) for name in tree.pictures}
            others |= {before + name: reason for name, reason in tree.survey().take_left_out().items()}
            odd.extend(tree.odd)
        elif len(paths) > 1 or not is_table(path):  # a shell glob may match files of any type
            found[str(path) if len(paths) > 1 else path.name] = partial(picture_content, path)
    odd.found = len(found) + len(others)
    for name, reason in others.items():
        odd.leave_out(reason, name)
    if not found:
        raise DataError("; ".join([f"{paths[0]}: no pictures there", "expected files such as 1.jpg", *odd.lines()]))
    return found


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
    """Write a table that a spreadsheet opens as it is. Raises SpecError."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows([*map(_text, row)] for row in rows)
    # Without a byte order mark, Excel reads the legacy code page.
    encoding = "utf-8-sig" if IS_WINDOWS and not text.getvalue().isascii() else "utf-8"
    with writing_to(out, "choose another file"):
        write_atomically(out, text.getvalue().encode(encoding, errors="replace"), durable=False)


def _text(cell: str) -> str:
    """Prefix an apostrophe to a cell that a spreadsheet would treat as a formula, such as =1+1.jpg."""
    return f"'{cell}" if cell[:1] in "=+-@\t\r" and cell and not is_number(cell) else cell
