"""Compares JSON with the recorded output of a release. New keys are always allowed."""

import math
from collections.abc import Iterator
from typing import Any

from tests.released.settings import released

JSON_TYPES = {bool: "bool", int: "number", float: "number", str: "text"}


def changed_values(old: Any, new: Any, tolerance: float = 0.0, path: str = "") -> Iterator[str]:
    """Describe each value of `old` that is missing or different in `new`. `tolerance` is absolute, for floats."""
    match old, new:
        case dict(), dict():
            yield from (f"{path}/{key}: missing" for key in old if key not in new)
            for key in filter(new.__contains__, old):
                yield from changed_values(old[key], new[key], tolerance, f"{path}/{key}")
        case list(), list() if len(old) == len(new):
            for index, value in enumerate(old):
                yield from changed_values(value, new[index], tolerance, f"{path}/{index}")
        case float(), float() if math.isclose(old, new, rel_tol=1e-12, abs_tol=tolerance):
            pass
        case _ if old != new:
            yield f"{path}: {old!r} became {new!r}"


def changed_keys(schema: Any, values: list[Any], path: str = "") -> Iterator[str]:
    """Describe each key of `schema` that none of `values` has, or that has another type. Null fits every type.

    `schema` is "any", a name in JSON_TYPES, [schema] for a list, {key: schema} for an object with fixed keys, or {"*":
    schema} for an object with arbitrary keys.
    """
    values = [value for value in values if value is not None]
    if schema == "any" or not values:
        return
    expected = schema if isinstance(schema, str) else type(schema)
    if mistyped := [value for value in values if JSON_TYPES.get(type(value), type(value)) != expected]:
        yield f"{path}: {mistyped[0]!r}, expected {expected}"
    elif isinstance(schema, list):
        yield from changed_keys(schema[0], [item for value in values for item in value], f"{path}/*")
    elif isinstance(schema, dict):
        for key, inner in schema.items():
            children = [item for value in values for name, item in value.items() if key in ("*", name)]
            if not children and key != "*":
                yield f"{path}/{key}: missing"
            yield from changed_keys(inner, children, f"{path}/{key}")


def assert_keys(name: str, *values: Any) -> None:
    """Assert that the values together have all keys that `interface/outputs.json` lists under `name`."""
    assert values and None not in values, f"{name}: no output"
    changes = list(changed_keys(released("outputs")[name], list(values), name))
    assert not changes, "\n".join(changes)


def assert_events(events: list[Any], *names: str) -> None:
    """Assert that events of each name occur, and have the fields that `interface/events.json` lists."""
    schema = {name: released("events")[name] for name in names}
    changes = list(changed_keys(schema, [{}, *({event["event"]: event} for event in events)]))
    assert not changes, "\n".join(changes)
