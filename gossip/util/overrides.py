"""Changes fields of nested frozen dataclasses by their dotted names, as analysis scripts take them from options."""

from __future__ import annotations

import ast
import difflib
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any, TypeVar

from gossip.errors import SpecError

Config = TypeVar("Config")


def with_overrides(config: Config, overrides: Mapping[str, Any]) -> Config:
    """A copy of `config` with other values, such as {"trust.length_ratio_max": 2.0}.

    Raises SpecError for a name that is no field, or a value of another kind than the field's.
    """
    known = list(_names(config))
    for name, value in overrides.items():
        if name not in known:
            last = name.rpartition(".")[2]
            near = max(known, key=lambda each: difflib.SequenceMatcher(None, last, each.rpartition(".")[2]).ratio())
            raise SpecError(f"{name}: no such setting; the most similar one is {near}")
        config = _with(config, name.split("."), value, name)
    return config


def parse_overrides(assignments: Iterable[str]) -> dict[str, Any]:
    """From texts such as "trust.length_ratio_max=2". A value is a Python literal, or inf. Raises SpecError."""
    overrides = {}
    for assignment in assignments:
        name, _, text = (part.strip() for part in assignment.partition("="))
        try:
            overrides[name] = math.inf if text == "inf" else ast.literal_eval(text)
        except (ValueError, SyntaxError) as error:
            raise SpecError(f"{assignment!r}: expected NAME=VALUE with a number, a pair, True, False or inf") from error
    return overrides


def _names(config: Any) -> Iterator[str]:
    for field in fields(config):
        value = getattr(config, field.name)
        yield from (f"{field.name}.{name}" for name in _names(value)) if is_dataclass(value) else [field.name]


def _with(config: Any, path: list[str], value: Any, name: str) -> Any:
    first, *rest = path
    before = getattr(config, first)
    if not rest and _kind(value) is not _kind(before):
        raise SpecError(f"{name} = {value!r}: expected a value such as {first} = {before!r}")
    return replace(config, **{first: _with(before, rest, value, name) if rest else value})


def _kind(value: Any) -> type:
    return float if type(value) is int else type(value)
