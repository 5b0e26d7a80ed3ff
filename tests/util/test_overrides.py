"""Tests overriding settings by name. A misspelled name must raise an error instead of being ignored."""

import math
from dataclasses import dataclass

import pytest

from gossip.errors import SpecError
from gossip.util.overrides import parse_overrides, with_overrides


@dataclass(frozen=True)
class Inner:
    count: int = 1
    band: tuple[float, float] = (0.0, 1.0)


@dataclass(frozen=True)
class Outer:
    inner: Inner = Inner()
    is_on: bool = True


def test_nested_fields_are_changed_in_a_copy() -> None:
    overrides = parse_overrides(["inner.count=inf", "inner.band = (2, 3)", "is_on=False"])
    assert with_overrides(Outer(), overrides) == Outer(Inner(math.inf, (2, 3)), False)


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("inner.cuont=2", "most similar one is inner.count"),
        ("band=(1, 2)", "most similar one is inner.band"),
        ("inner.band=2", r"such as band = \(0.0, 1.0\)"),
        ("is_on=0", "such as is_on = True"),
        ("is_on.more=True", "no such setting"),
        ("inner.count", "NAME=VALUE"),
        ("inner.count=many", "NAME=VALUE"),
    ],
)
def test_wrong_name_or_value_is_refused(assignment: str, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        with_overrides(Outer(), parse_overrides([assignment]))
