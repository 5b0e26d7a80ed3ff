"""Parses metrics from the output of any training command: "loss=0.31", "acc: 91.2%", or a line of JSON.

Ambiguous values are skipped, because a gap in a curve is better than a wrong point.
"""

import json
import math
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any

# The quantifiers are possessive: backtracking over a line of 60,000 digits would take minutes.
NUMBER = r"[-+]?(?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d++)?"
# Maps other programs' metric names to ours.
ALIASES = {
    "acc": "accuracy", "val_acc": "accuracy", "val_accuracy": "accuracy", "test_accuracy": "accuracy",
    "train_loss": "loss", "val_loss": "held_out_loss", "eval_loss": "held_out_loss", "valid_loss": "held_out_loss",
    "test_loss": "held_out_loss", "global_step": "step", "iter": "step", "iteration": "step", "steps": "step",
    "lr": "learning_rate", "perplexity": "ppl",
}  # fmt: skip
# Only these names are parsed from free text, where "port: 8080" is not a metric.
KNOWN_METRICS = {
    "loss",
    "accuracy",
    "held_out_loss",
    "step",
    "epoch",
    "learning_rate",
    "ppl",
    "f1",
    "auc",
    "bleu",
    "reward",
}
COUNTERS = {"step", "epoch"}
# Words that may precede a metric's name. Neutral words are ignored, and held-out words select the data split. Any other
# word makes it a different metric, such as "D loss" or "best loss".
NEUTRAL_WORDS = {
    "train", "training", "average", "avg", "mean", "total", "overall", "running", "current", "smoothed", "epoch",
    "step", "batch", "iteration", "iter", "global", "the", "and", "with", "at", "info", "debug", "warning", "model",
}  # fmt: skip
HELD_OUT_WORDS = {"val", "valid", "validation", "test", "testing", "eval", "evaluation", "dev", "held-out", "holdout"}

_VALUE = rf"(?:tensor\()?(\d{{1,3}}(?:,\d{{3}})++(?![\d,.])|{NUMBER}|[-+]?(?:nan|inf(?:inity)?)\b)(?:(?<=[a-z])\.0)?"
_DENOMINATOR = rf"(?:\s?(?:/|(?:out\s)?of)\s?({NUMBER}))?"  # "45/50", "45 out of 50"
_END = r"(\s?%)?(?!\w|\.\w|,\d)"  # a full stop may follow, but 1.2.3 is not a number and 0,31 is ambiguous
_PAIR = re.compile(rf"(?<![\w./])([A-Za-z][\w./-]{{0,40}})['\"]?\s*[=:]\s*{_VALUE}{_DENOMINATOR}{_END}", re.IGNORECASE)
_SPACED_PAIR = re.compile(
    rf"\b(loss|accuracy|acc|step|iter|iteration|epoch|val_loss)\s+{_VALUE}{_DENOMINATOR}{_END}", re.IGNORECASE
)
_WORDS_BEFORE = re.compile(r"(?<![\w.-])(?:[a-z][\w-]* ){1,4}$", re.IGNORECASE)
_PYTHON_TO_JSON = {"'": '"', "nan": "NaN", "inf": "Infinity", "True": "true", "False": "false", "None": "null"}
_PYTHON_ONLY = re.compile(r"'|\b(?:nan|inf|True|False|None)\b")  # a printed dict's tokens that are not JSON
_SUMMARY = re.compile(r"^\s*train_loss\s+=")  # Hugging Face's final summary, which is the mean over the whole run
# Matches words that name the data split of the metrics that follow them. Group 1 is None for a held-out split.
_SPLIT_WORD = re.compile(
    r"\b(?:(train(?:ing)?)|val(?:id(?:ation)?)?|test(?:ing)?|eval(?:uation)?|dev|held-out|holdout)\b(?!\.\w)",
    re.IGNORECASE,
)
_CONTEXT_CHARS = 60  # how many characters before a metric's name are searched for qualifying words
# A line with one of these words quotes an earlier run's metrics, so it is skipped.
_RESUME_WORDS = re.compile(r"\b(?:loading|loaded|resum\w+|restor\w+)\b", re.IGNORECASE)


def parse_metrics(line: str, heading: str = "") -> dict[str, float]:
    """Parse the metrics in one line of output.

    Args:
        line: The line.
        heading: The previous line, which may name the data split, as in "Test:".

    Returns:
        The values by name, with percentages as fractions. Only "loss" can be NaN or infinite.
    """
    text = line.strip()
    if text.startswith("{") and text.endswith("}") and (metrics := _parse_json(text)):
        return metrics
    return {} if _RESUME_WORDS.search(text) or _SUMMARY.match(text) else _deduplicate(_parse_text(text, heading))


def plottable_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the finite metrics, or {} if only step, epoch and learning rate remain."""
    finite_values = {name: value for name, value in metrics.items() if math.isfinite(value)}
    return finite_values if set(finite_values) - {"step", "epoch", "learning_rate"} else {}


def is_heading(line: str) -> bool:
    """Return whether the line is a heading for the next one, such as "Test:"."""
    return len(line) < _CONTEXT_CHARS and line.rstrip().endswith(":")


def _deduplicate(metrics: Iterable[tuple[str, float, bool]]) -> dict[str, float]:
    """Pick the first value of each name from (name, value, is held out) tuples, but prefer a held-out accuracy."""
    values: dict[str, float] = {}
    held_out_names = set()
    for name, value, is_held_out in metrics:
        if name not in values or (name == "accuracy" and is_held_out and name not in held_out_names):
            values[name] = value
        if is_held_out:
            held_out_names.add(name)
    return values


def _parse_text(text: str, heading: str) -> Iterator[tuple[str, float, bool]]:
    # Find the positions at which the line switches between training and held-out metrics, as in "Test set: average
    # loss: 0.16, accuracy: ..." or "Epoch 1 [val] loss 0.16". Each scope is (start position, whether it is held out).
    scopes = [(0, is_heading(heading) and _is_about_held_out(heading))]
    scopes += [(scope.end(), scope[1] is None) for scope in _SPLIT_WORD.finditer(text)]
    for match in (*_PAIR.finditer(text), *_SPACED_PAIR.finditer(text)):
        name, value, total, percent = match.groups()
        words = _WORDS_BEFORE.search(text, max(0, match.start() - _CONTEXT_CHARS), match.start())
        preceding = words[0].lower().split() if words else []
        is_in_held_out_part = scopes[bisect_right(scopes, match.start(), key=itemgetter(0)) - 1][1]
        key = _canonical_name(name, preceding)
        is_held_out = is_in_held_out_part or _is_held_out(name, preceding)
        if key == "loss" and is_in_held_out_part:
            key = "held_out_loss"
        if key in KNOWN_METRICS or key.endswith("_loss"):
            number = _parse_value(key, value, total, bool(percent))
            if number is not None and (math.isfinite(number) or key == "loss"):
                yield key, number, is_held_out


def _is_about_held_out(heading: str) -> bool:
    return any(scope[1] is None for scope in _SPLIT_WORD.finditer(heading))


def _is_held_out(name: str, preceding: Sequence[str] = ()) -> bool:
    return any(word in HELD_OUT_WORDS for word in (*preceding, *re.split(r"[/_-]", name.lower())))


def _parse_value(name: str, value: str, total: str | None, is_percent: bool) -> float | None:
    """Convert a matched value to a number, or None if it is ambiguous. `total` is the 50 in "45/50"."""
    if "," in value and name not in COUNTERS:
        return None  # the comma in 1,234 could be a thousands separator or a decimal comma
    number = float(value.replace(",", ""))
    if name in COUNTERS:
        return number
    if total is not None:
        denominator = float(total)
        return number / denominator if name == "accuracy" and 0 <= number <= denominator and denominator > 0 else None
    if is_percent and name.endswith("loss"):
        return None
    if name == "accuracy":
        return _as_fraction(number, is_percent)
    return number / 100 if is_percent else number


def _as_fraction(accuracy: float, is_percent: bool = False) -> float | None:
    """Convert 0.912 or 91.2 to 0.912. Returns None if the value is neither a fraction nor a percentage."""
    fraction = accuracy / 100 if is_percent or accuracy > 1 else accuracy
    return fraction if 0 <= fraction <= 1 else None


def _parse_json(text: str) -> dict[str, float]:
    """Parse the numbers in a flat JSON object, or in a printed Python dict such as Hugging Face's Trainer logs."""
    try:
        document: Any = json.loads(text)
    except ValueError, RecursionError:
        try:
            document = json.loads(_PYTHON_ONLY.sub(lambda word: _PYTHON_TO_JSON[word[0]], text))
        except ValueError, RecursionError:
            return {}
    return _deduplicate(_numbers(document)) if isinstance(document, dict) else {}


def _numbers(table: Mapping[str, Any]) -> Iterator[tuple[str, float, bool]]:
    for name, value in table.items():
        try:
            number = float(value) if isinstance(value, int | float | str) and not isinstance(value, bool) else None
        except ValueError, OverflowError:
            continue
        key = _canonical_name(str(name))
        if key == "accuracy" and number is not None:
            number = _as_fraction(number)
        # In a record without a loss, "steps" is the planned total rather than the current step.
        if name == "steps" and not any("loss" in str(other) for other in table):
            continue
        if key == "loss" and "train_runtime" in table:  # Hugging Face's last line has the mean of the whole run
            continue
        if key == "loss" and number == 0.0 and str(table.get("grad_norm")).lower() == "nan":
            number = math.nan  # Hugging Face prints 0 for a NaN loss
        if number is not None and (math.isfinite(number) or key == "loss"):
            yield key, number, _is_held_out(str(name))


def _canonical_name(name: str, preceding: Sequence[str] = ()) -> str:
    """Return our name for a metric, given its printed name and the lower-case words that precede it."""
    *prefixes, base_name = name.lower().replace("-", "_").split("/")  # as in "val/loss"
    canonical = ALIASES.get(base_name, base_name)
    words = [word for word in (*preceding, *prefixes) if word not in NEUTRAL_WORDS]
    if not words or (canonical not in KNOWN_METRICS and not preceding):
        return canonical
    if all(word in HELD_OUT_WORDS for word in words):
        return "held_out_loss" if canonical == "loss" else canonical
    return "_".join((*words, canonical)) if canonical == "loss" or preceding else canonical
