"""Turns the values on which all members must agree, such as `join(same=...)`, into JSON for a fingerprint."""

import dataclasses
import enum
import hashlib
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from typing import Any

from gossip.errors import SpecError
from gossip.loop.model.fingerprint import SAME_PREFIX

VALUE_CHARS_MAX = 100_000  # a setting whose JSON is longer is compared by its digest

Settings = Iterator[tuple[str, Any]]


def user_settings(same: Any, expand: Callable[[Any, str], Iterable[tuple[str, Any]]] = lambda *_: ()) -> Settings:
    """Yield the names and JSON values of `join(same=...)`. `expand` gives those of a library's objects.

    Raises:
        SpecError: If `same` is not a dict, or holds something that cannot be compared between processes.
    """
    if not isinstance(same, Mapping):
        raise SpecError(f'same={same!r:.60}: expected a dict, such as same={{"classes": dataset.classes}}')
    for key, value in same.items():
        name = f'{SAME_PREFIX}["{key}"]'
        try:
            yield from list(expand(value, key)) or [(name, to_json(value))]
        except TypeError as error:
            raise SpecError(
                f"{name} holds a {error}: expected numbers, strings, arrays, lists and dicts of these, or a tokenizer"
            ) from error


def to_json(value: Any) -> Any:
    """Convert a value to JSON data that is equal in every process. Raises TypeError naming an unsupported type."""
    match value:
        case enum.Enum():
            return to_json(value.value)
        case None | bool():
            return value
        case str():
            return value.encode(errors="backslashreplace").decode()  # file names may hold surrogates
        case int():
            return value if abs(value) < 2**63 else str(value)
        case float():
            # Float32 and float64 agree to six digits.
            return float(f"{value:.6g}") if math.isfinite(value) else str(value)
        case Mapping():
            return {str(to_json(key)): to_json(item) for key, item in value.items()}
        case set() | frozenset():
            return sorted(map(to_json, value), key=repr)
        case Sequence() | Set() | ValuesView():  # the keys of a dict are a Set, and have an order
            return [to_json(item) for item in value]
    if hasattr(value, "tolist"):
        return to_json(value.tolist())
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return to_json(dataclasses.asdict(value))
    raise TypeError(type(value).__name__)


def digest_if_long(value: Any) -> Any:
    return value if len(json.dumps(value)) <= VALUE_CHARS_MAX else f"a long value with {digest_text(value)}"


def digest_text(value: Any) -> str:
    return f"the digest {hashlib.sha256(json.dumps(to_json(value), sort_keys=True).encode()).hexdigest()[:12]}"
