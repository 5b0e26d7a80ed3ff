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

Files = dict[str, Callable[[], bytes]]  # by name, what gives its content
Answers = tuple[list[str], Prediction, dict[str, str]]  # names, their answers, and the error of each unreadable picture


def are_many(path: Path) -> bool:
    """Whether a path is a folder or an archive of pictures, or a table."""
    return _is_collection(path) or is_table(path)


def _is_collection(path: Path) -> bool:
    return path.is_dir() or path.name.lower().endswith(ARCHIVE_SUFFIXES)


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
    paths, odd = [path, *more], Oddities()
    names, answer, unreadable = _rows(trained, paths) if trained.columns else _pictures(trained, paths, invert, odd)
    (found, probabilities), problems = answer, answer.problems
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
    yield ["name", "class", *classes] + ["problems of the row" if "problems" in classes else "problems"] * has_problems
    for one, label, shares, wrong in zip(names, *answer, answer.problems, strict=True):
        yield [one, label, *(f"{share:.4f}" for share in shares.tolist())] + ["; ".join(wrong)] * has_problems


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
        raise DataError(f"none of the {len(names):,} pictures can be read; " * (len(names) > 1) + unreadable[names[0]])
    answer = Prediction(([label for part in parts for label in part[0]], np.concatenate([part[1] for part in parts])))
    odd.leave_out(UNREADABLE, *unreadable.values())
    unreadable |= {name: f"{name}: {reason}" for reason in MISSED for name in odd.left_out.get(reason, ())}
    return [name for name in names if name not in unreadable], answer, unreadable


def _pictures_in(paths: Sequence[Path], odd: Oddities) -> Files:
    """The pictures by name: within a single folder, or as given. Counts all files. Raises DataError without any."""
    found: Files = {}
    others: dict[str, str] = {}
    for path in paths:
        if not path.exists():
            raise DataError(f"{path}: no such file or folder; expected a picture, or a folder of pictures")
        if _is_collection(path):
            tree, before = open_tree(path), f"{path}/" * (len(paths) > 1)
            found |= {before + name: partial(tree.read, name) for name in tree.pictures}
            others |= {before + name: reason for name, reason in tree.survey().take_left_out().items()}
            odd.extend(tree.odd)
        elif len(paths) > 1 or not is_table(path):  # as from a shell's *, so it may be anything
            found[str(path) if len(paths) > 1 else path.name] = partial(picture_content, path)
    odd.found = len(found) + len(others)
    for name, reason in others.items():
        odd.leave_out(reason, name)
    if not found:
        raise DataError("; ".join([f"{paths[0]}: no pictures there", "expected files such as 1.jpg", *odd.lines()]))
    return found


def _reader(trained: TrainedModel, files: Files, invert: bool | None) -> Callable[[int], Inputs]:
    """A function that gives what the model's layers read of a file, by its number. Raises DataError."""
    names = [*files]
    photos = Pictures(lambda number: files[names[number]](), names)
    if trained.backbone and not invert:
        return cached_features(photos, trained.extractor)
    if trained.backbone:
        trained.extractor.load()

    def read(number: int) -> Inputs:
        pixels = photos.pixels(number, trained.shape, trained.fit)
        pixels = 255 - pixels if (trained.sees_inverted(pixels) if invert is None else invert) else pixels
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
    """With a mark before what a spreadsheet would take for a formula, such as a file called =1+1.jpg."""
    return f"'{cell}" if cell[:1] in "=+-@\t\r" and cell and not is_number(cell) else cell
