"""Reads JSON from any source, and writes JSON that every parser reads. Python's own has NaN and Infinity."""

import json
import math
from contextlib import suppress
from itertools import chain
from typing import Any

DEPTH_MAX = 200  # Python's parser goes as deep as the stack allows, but the code that walks its result cannot


def parse_json(text: str | bytes) -> Any:
    """Parse JSON like json.loads. Also raises ValueError for nesting deeper than DEPTH_MAX."""
    with suppress(RecursionError):
        level = [value := json.loads(text)]
        for _ in range(DEPTH_MAX):
            parts = (
                part.values() if isinstance(part, dict) else part for part in level if isinstance(part, list | dict)
            )
            if not (level := list(chain.from_iterable(parts))):
                return value
    raise ValueError("lists and objects nest too deeply")


def strict_json(value: Any, indent: int | None = None) -> str:
    """Serialise `value` as standard JSON, with null for NaN and infinity."""
    separators = (",", ":") if indent is None else None
    try:
        return json.dumps(value, indent=indent, separators=separators, allow_nan=False)
    except ValueError:
        return json.dumps(_replace_non_finite(value), indent=indent, separators=separators, allow_nan=False)


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: _replace_non_finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_non_finite(inner) for inner in value]
    return value
