"""The search space of a sweep: keys of the experiment file, and the values to try for each of them.

`train.learning_rate=0.03,0.1` is a list, `train.learning_rate=1e-3..1` a range. A grid search takes every combination
of lists. A random search draws from lists, and log-uniformly from ranges.
"""

import difflib
import itertools
import math
import random
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, get_type_hints

from gossip.builtin.spec.experiment import SECTIONS
from gossip.errors import SpecError
from gossip.util.toml import parse_toml

Point = dict[str, Any]
"""One combination of hyperparameter values, by key, such as {"train.batch": 64}."""

POINTS_MAX = 10_000
SIGNIFICANT_DIGITS = 3  # significant digits of drawn numbers; more would be meaningless, and tedious to type
_NO_EFFECT = "changes nothing"
# Keys that cannot be swept, and why. A trial is one node that trains alone, on all shards, for a fixed number of
# samples.
UNSWEEPABLE_KEYS = {
    "seed": "give --seeds N to train every trial with N seeds",
    "name": _NO_EFFECT,
    "owner": _NO_EFFECT,
    "data.recipe": "all trials must be compared on the same validation samples",
    "data.partition": f"a trial trains one node on all shards: it {_NO_EFFECT}",
    "data.shards": f"a trial trains one node on all shards: it {_NO_EFFECT}",
    "model.backbone": "all trials train on the same features; run a separate sweep for each --backbone",
    "model.backbone_sha256": "it follows from model.backbone",
    "model.init_sha256": "it follows from model.init",
    "train.time": "a trial ends after a set number of samples, so that the machine's load does not affect the result",
    "train.steps_per_s": _NO_EFFECT,
    "train.target_accuracy": "a trial ends after a set number of samples",
    "train.early_stop_after": "a trial ends after a set number of samples, or early with --stop-early",
    "train.plateau": "a trial ends after a set number of samples, or early with --stop-early",
}
UNSWEEPABLE_SECTIONS = ("exchange", "node")


@dataclass(frozen=True, slots=True)
class Range:
    """An inclusive range that is sampled log-uniformly, and rounded if `is_integer`."""

    low: float
    high: float
    is_integer: bool

    def draw(self, rng: random.Random) -> float | int:
        value = math.exp(rng.uniform(math.log(self.low), math.log(self.high)))
        if self.is_integer:
            return round(value)
        return min(self.high, max(self.low, float(f"{value:.{SIGNIFICANT_DIGITS}g}")))


Choices = dict[str, "list[Any] | Range"]


# -- Reading --------------------------------------------------------------------------------------------

_BOUND = re.compile(r"\s*[0-9.eE+-]+\s*", re.ASCII)  # one end of a range
_INTEGER = re.compile(r"\s*[0-9]+\s*", re.ASCII)
_DECIMAL_COMMA = re.compile(r"(^|,)\s*[0-9],0[0-9]")  # as in 0,03; but 0,3 may be two values


def parse_grid_arguments(arguments: Iterable[str]) -> Choices:
    """Parse the KEY=VALUES arguments of --grid. Raises SpecError if one is invalid."""
    choices: Choices = {}
    for argument in arguments:
        key, equals, text = argument.partition("=")
        key = key.strip()
        if not equals or not text.strip():
            raise SpecError(f"--grid {argument!r}: expected KEY=VALUES, such as train.learning_rate=0.03,0.1")
        _check_key(key)
        if key in choices:
            raise SpecError(f"--grid {argument!r}: {key} is given twice; put all of its values into one list")
        choices[key] = _read_text(key, text)
    return choices


def read_table(table: Mapping[str, Any], source: str) -> Choices:
    """Parse a sweep file's [grid] table of lists and range strings. Raises SpecError, naming `source`."""
    choices: Choices = {}
    for key, value in _flatten(table):
        _check_key(key, source)
        choices[key] = _read_text(key, value) if isinstance(value, str) else value
        if not isinstance(choices[key], list | Range) or choices[key] == []:
            raise SpecError(f'{source}: grid.{key} = {value!r}: expected a list, or a range such as "1e-3..1"')
    return choices


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterable[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _read_text(key: str, text: str) -> list[Any] | Range:
    low, dots, high = text.partition("..")
    if dots and _BOUND.fullmatch(low) and _BOUND.fullmatch(high):
        return _read_range(key, low.strip(), high.strip())
    try:
        values = parse_toml(f"values = [{text}]")["values"]
    except ValueError:  # plain words, such as auto or 10%
        if _DECIMAL_COMMA.search(text):
            raise SpecError(f"{key}={text}: commas separate values; decimals need a point, such as 0.05") from None
        values = [_parse_scalar(part.strip()) for part in text.split(",")]
    if not values or "" in values:
        raise SpecError(f"{key}={text}: expected values with commas between them")
    return values


def _parse_scalar(word: str) -> Any:
    for read in (int, float):
        try:
            return read(word)
        except ValueError:
            continue
    return word.strip("\"'")


def _read_range(key: str, low: str, high: str) -> Range:
    try:
        value_range = Range(float(low), float(high), bool(_INTEGER.fullmatch(low) and _INTEGER.fullmatch(high)))
    except ValueError as error:
        raise SpecError(f"{key}={low}..{high}: expected two numbers") from error
    if not 0 < value_range.low < value_range.high < math.inf:
        raise SpecError(
            f"{key}={low}..{high}: expected a range that begins above 0 and ends higher, because it is"
            " sampled log-uniformly"
        )
    return value_range


def known_keys() -> list[str]:
    """Return every key that a sweep may change."""
    keys = [f"{name}.{key}" for name, kind in SECTIONS.items() for key in get_type_hints(kind)]
    return [key for key in keys if key not in UNSWEEPABLE_KEYS and key.split(".")[0] not in UNSWEEPABLE_SECTIONS]


def _check_key(key: str, source: str = "--grid") -> None:
    if key in (valid_keys := known_keys()):
        return
    if key in UNSWEEPABLE_KEYS:
        raise SpecError(f"{source}: {key} cannot be swept: {UNSWEEPABLE_KEYS[key]}")
    section, _, name = key.partition(".")
    if section in UNSWEEPABLE_SECTIONS and name in get_type_hints(SECTIONS[section]):
        raise SpecError(f"{source}: {key} cannot be swept: a trial trains one node alone, so it {_NO_EFFECT}")
    by_name = {known_key.partition(".")[2]: known_key for known_key in valid_keys}
    suggestions = difflib.get_close_matches(key, valid_keys, n=1, cutoff=0.6)
    suggestions = suggestions or [by_name[n] for n in difflib.get_close_matches(name or key, by_name, n=1, cutoff=0.6)]
    hint = f"did you mean {suggestions[0]}?" if suggestions else f"known keys: {', '.join(valid_keys)}"
    raise SpecError(f"{source}: {key}: unknown key; {hint}")


# -- Points ---------------------------------------------------------------------------------------------


def grid(choices: Choices) -> list[Point]:
    """Return every combination of the values, with the last key changing fastest.

    Raises:
        SpecError: If a key has a range, or there are too many combinations.
    """
    lists = {}
    for key, values in choices.items():
        if isinstance(values, Range):
            raise SpecError(
                f"{key}={values.low:g}..{values.high:g}: a range works only with --random N; add that, or "
                "give a list of values"
            )
        lists[key] = values
    if (count := math.prod(map(len, lists.values()))) > POINTS_MAX:
        raise SpecError(f"a grid of {count:,} trials: expected at most {POINTS_MAX:,}; draw some with --random N")
    points = [dict(zip(lists, values, strict=True)) for values in itertools.product(*lists.values())]
    return [point for number, point in enumerate(points) if point not in points[:number]]  # without repeats


def draw(choices: Choices, count: int, seed: int) -> list[Point]:
    """Draw `count` distinct points at random, or fewer if the search space is smaller.

    With the same seed, a larger `count` returns the same points followed by new ones.
    """
    rng = random.Random(f"gossip sweep {seed}")
    points: list[Point] = []
    for _ in range(100 * count):
        point = {
            key: values.draw(rng) if isinstance(values, Range) else rng.choice(values)
            for key, values in choices.items()
        }
        if point not in points:
            points.append(point)
        if len(points) == count:
            break
    return points
