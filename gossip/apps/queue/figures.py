"""Finds figures in what any training command prints: "loss=0.31", "acc: 91.2%", or a line of JSON.

A figure that could mean two things is left out: a curve with a gap misleads nobody.
"""

from __future__ import annotations

import json
import math
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any

# "++" and "*+" give nothing back: a line of 60,000 digits would take minutes.
NUMBER = r"[-+]?(?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d++)?"
# Names that other programs use for the same thing.
NAMES = {
    "acc": "accuracy", "val_acc": "accuracy", "val_accuracy": "accuracy", "test_accuracy": "accuracy",
    "train_loss": "loss", "val_loss": "held_out_loss", "eval_loss": "held_out_loss", "valid_loss": "held_out_loss",
    "test_loss": "held_out_loss", "global_step": "step", "iter": "step", "iteration": "step", "steps": "step",
    "lr": "learning_rate", "perplexity": "ppl",
}  # fmt: skip
# Of a line of text only these count: in a sentence, "port: 8080" is no figure.
KNOWN = {"loss", "accuracy", "held_out_loss", "step", "epoch", "learning_rate", "ppl", "f1", "auc", "bleu", "reward"}
COUNTS = {"step", "epoch"}
# Words before a name: those that change nothing, and those that say which samples are meant. With any other one it is
# another figure: the loss of a part ("D loss"), or one of an earlier moment ("best loss").
PLAIN_WORDS = {
    "train", "training", "average", "avg", "mean", "total", "overall", "running", "current", "smoothed", "epoch",
    "step", "batch", "iteration", "iter", "global", "the", "and", "with", "at", "info", "debug", "warning", "model",
}  # fmt: skip
HELD_OUT_WORDS = {"val", "valid", "validation", "test", "testing", "eval", "evaluation", "dev", "held-out", "holdout"}

_VALUE = rf"(?:tensor\()?(\d{{1,3}}(?:,\d{{3}})++(?![\d,.])|{NUMBER}|[-+]?(?:nan|inf(?:inity)?)\b)(?:(?<=[a-z])\.0)?"
_OF = rf"(?:\s?(?:/|(?:out\s)?of)\s?({NUMBER}))?"  # "45/50", "45 out of 50"
_END = r"(\s?%)?(?!\w|\.\w|,\d)"  # a full stop may follow, but 1.2.3 is no number, and 0,31 may be one or two
_PAIR = re.compile(rf"(?<![\w./])([A-Za-z][\w./-]{{0,40}})['\"]?\s*[=:]\s*{_VALUE}{_OF}{_END}", re.IGNORECASE)
_PLAIN = re.compile(rf"\b(loss|accuracy|acc|step|iter|iteration|epoch|val_loss)\s+{_VALUE}{_OF}{_END}", re.IGNORECASE)
_WORDS_BEFORE = re.compile(r"(?<![\w.-])(?:[a-z][\w-]* ){1,4}$", re.IGNORECASE)
_IN_JSON = {"'": '"', "nan": "NaN", "inf": "Infinity", "True": "true", "False": "false", "None": "null"}
_PYTHON_ONLY = re.compile(r"'|\b(?:nan|inf|True|False|None)\b")  # in a printed dict
_SUMMARY = re.compile(r"^\s*train_loss\s+=")  # Hugging Face's, at the end: the mean of the whole run
# Words in a line that say on which samples the figures behind them are.
_SCOPE = re.compile(
    r"\b(?:(train(?:ing)?)|val(?:id(?:ation)?)?|test(?:ing)?|eval(?:uation)?|dev|held-out|holdout)\b(?!\.\w)",
    re.IGNORECASE,
)
_BEFORE = 60  # characters before a name that are searched
_EARLIER = re.compile(r"\b(?:loading|loaded|resum\w+|restor\w+)\b", re.IGNORECASE)  # figures of an earlier run


def all_figures(line: str, heading: str = "") -> dict[str, float]:
    """The figures of a line by name, and a loss also where it is not finite. A percentage becomes a fraction.

    heading: the line above it, which may say "Test:".
    """
    text = line.strip()
    if text.startswith("{") and text.endswith("}") and (figures := _of_json(text)):
        return figures
    return {} if _EARLIER.search(text) or _SUMMARY.match(text) else _chosen(_of_text(text, heading))


def finite(figures: Mapping[str, float]) -> dict[str, float]:
    """Those that are points of curves; {} where there are only the places on them."""
    found = {name: value for name, value in figures.items() if math.isfinite(value)}
    return found if set(found) - {"step", "epoch", "learning_rate"} else {}


def is_heading(line: str) -> bool:
    """Whether a line only says what the next one is about."""
    return len(line) < _BEFORE and line.rstrip().endswith(":")


def _chosen(figures: Iterable[tuple[str, float, bool]]) -> dict[str, float]:
    """The first of each name; of accuracies one on held-out samples, if there is any. (name, value, is held out)"""
    found: dict[str, float] = {}
    are_held_out = set()
    for name, value, is_held_out in figures:
        if name not in found or (name == "accuracy" and is_held_out and name not in are_held_out):
            found[name] = value
        if is_held_out:
            are_held_out.add(name)
    return found


def _of_text(text: str, heading: str) -> Iterator[tuple[str, float, bool]]:
    # "Test set: average loss: 0.16, accuracy: ...", or "Epoch 1 [val] loss 0.16"
    scopes = [(0, is_heading(heading) and _is_about_held_out(heading))]
    scopes += [(scope.end(), scope[1] is None) for scope in _SCOPE.finditer(text)]
    for found in (*_PAIR.finditer(text), *_PLAIN.finditer(text)):
        name, value, total, percent = found.groups()
        words = _WORDS_BEFORE.search(text, max(0, found.start() - _BEFORE), found.start())
        before = words[0].lower().split() if words else []
        is_test = scopes[bisect_right(scopes, found.start(), key=itemgetter(0)) - 1][1]
        key, is_held_out = _known_as(name, before), is_test or _is_held_out(name, before)
        if key == "loss" and is_test:
            key = "held_out_loss"
        if key in KNOWN or key.endswith("_loss"):
            number = _meant(key, value, total, bool(percent))
            if number is not None and (math.isfinite(number) or key == "loss"):
                yield key, number, is_held_out


def _is_about_held_out(heading: str) -> bool:
    return any(scope[1] is None for scope in _SCOPE.finditer(heading))


def _is_held_out(name: str, before: Sequence[str] = ()) -> bool:
    return any(word in HELD_OUT_WORDS for word in (*before, *re.split(r"[/_-]", name.lower())))


def _meant(name: str, value: str, total: str | None, is_percent: bool) -> float | None:
    """The figure that a text means, or None where that is in doubt. total: what follows in "45/50"."""
    if "," in value and name not in COUNTS:
        return None  # 1,234 may be a thousand, or a little more than one
    number = float(value.replace(",", ""))
    if name in COUNTS:
        return number
    if total is not None:
        whole = float(total)
        return number / whole if name == "accuracy" and 0 <= number <= whole and whole > 0 else None
    if is_percent and name.endswith("loss"):
        return None
    if name == "accuracy":
        return _as_fraction(number, is_percent)
    return number / 100 if is_percent else number


def _as_fraction(accuracy: float, is_percent: bool = False) -> float | None:
    """0.912 for 0.912 and for 91.2; None for what can be neither."""
    fraction = accuracy / 100 if is_percent or accuracy > 1 else accuracy
    return fraction if 0 <= fraction <= 1 else None


def _of_json(text: str) -> dict[str, float]:
    """All numbers of a flat JSON object. Single quotes are a printed Python dict, as Hugging Face's trainer has it."""
    try:
        found: Any = json.loads(text)
    except (ValueError, RecursionError):
        try:
            found = json.loads(_PYTHON_ONLY.sub(lambda word: _IN_JSON[word[0]], text))
        except (ValueError, RecursionError):
            return {}
    return _chosen(_numbers(found)) if isinstance(found, dict) else {}


def _numbers(table: Mapping[str, Any]) -> Iterator[tuple[str, float, bool]]:
    for name, value in table.items():
        try:
            number = float(value) if isinstance(value, int | float | str) and not isinstance(value, bool) else None
        except (ValueError, OverflowError):
            continue
        key = _known_as(str(name))
        if key == "accuracy" and number is not None:
            number = _as_fraction(number)
        if name == "steps" and not any("loss" in str(other) for other in table):  # how many there will be
            continue
        if key == "loss" and "train_runtime" in table:  # Hugging Face's last line has the mean of the whole run
            continue
        if key == "loss" and number == 0.0 and str(table.get("grad_norm")).lower() == "nan":
            number = math.nan  # and it prints 0 for a loss that is no number
        if number is not None and (math.isfinite(number) or key == "loss"):
            yield key, number, _is_held_out(str(name))


def _known_as(name: str, before: Sequence[str] = ()) -> str:
    """The name that a figure has here. before: the words before its name, in lower case."""
    *scopes, last = name.lower().replace("-", "_").split("/")
    known = NAMES.get(last, last)
    words = [word for word in (*before, *scopes) if word not in PLAIN_WORDS]
    if not words or (known not in KNOWN and not before):
        return known
    if all(word in HELD_OUT_WORDS for word in words):
        return "held_out_loss" if known == "loss" else known
    return "_".join((*words, known)) if known == "loss" or before else known
