"""Overrides fields of nested frozen dataclasses by dotted name, for the options of analysis scripts."""

import ast
import difflib
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any

from gossip.errors import SpecError


def with_overrides[Config](config: Config, overrides: Mapping[str, Any]) -> Config:
    """Return a copy of `config` with overrides such as {"trust.length_ratio_max": 2.0} applied.

    Raises:
        SpecError: If a name is not a field, or a value has the wrong type.
    """
    valid_names = list(_dotted_field_names(config))
    for name, value in overrides.items():
        if name not in valid_names:
            leaf = name.rpartition(".")[2]
            closest = max(
                valid_names,
                key=lambda candidate: difflib.SequenceMatcher(None, leaf, candidate.rpartition(".")[2]).ratio(),
            )
            raise SpecError(f"{name}: no such setting; the most similar one is {closest}")
        config = _replace_nested(config, name.split("."), value, name)
    return config


def parse_overrides(assignments: Iterable[str]) -> dict[str, Any]:
    """Parse NAME=VALUE strings whose values are Python literals or inf. Raises SpecError if one is invalid."""
    overrides = {}
    for assignment in assignments:
        name, _, text = (part.strip() for part in assignment.partition("="))
        try:
            overrides[name] = math.inf if text == "inf" else ast.literal_eval(text)
        except (ValueError, SyntaxError) as error:
            raise SpecError(f"{assignment!r}: expected NAME=VALUE with a number, a pair, True, False or inf") from error
    return overrides


def _dotted_field_names(config: Any) -> Iterator[str]:
    for field in fields(config):
        value = getattr(config, field.name)
        if is_dataclass(value):
            yield from (f"{field.name}.{name}" for name in _dotted_field_names(value))
        else:
            yield field.name


def _replace_nested(config: Any, path: list[str], value: Any, name: str) -> Any:
    first, *rest = path
    current = getattr(config, first)
    if not rest and _kind(value) is not _kind(current):
        raise SpecError(f"{name} = {value!r}: expected a value such as {first} = {current!r}")
    return replace(config, **{first: _replace_nested(current, rest, value, name) if rest else value})


def _kind(value: Any) -> type:
    """Return the value's type, with int counted as float."""
    return float if type(value) is int else type(value)
