"""Reads pickles of plain values and NumPy arrays without `pickle.load`, which can execute arbitrary code.

`pickletools` parses the opcodes. Only those needed for plain values are interpreted, and any other is rejected.
NumPy's array constructors are recorded but never called. Size and depth are limited, because a few bytes can
describe a recursive or exponentially large value.
"""

import pickletools
import re
from typing import Any, cast

import numpy as np

from gossip.errors import DataError

# The names of the supported opcodes, grouped by the kind of value that they create.
NUMBERS = {"INT", "BININT", "BININT1", "BININT2", "LONG", "LONG1", "LONG4", "FLOAT", "BINFLOAT"}
TEXTS = {
    "STRING", "BINSTRING", "SHORT_BINSTRING", "BINBYTES", "SHORT_BINBYTES", "BINBYTES8", "BINUNICODE",
    "SHORT_BINUNICODE", "BINUNICODE8", "UNICODE",
}  # fmt: skip
CONSTANTS = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False}
EMPTY_CONTAINER_TYPES = {"EMPTY_DICT": dict, "EMPTY_LIST": list, "EMPTY_TUPLE": tuple}
TUPLE_LENGTHS = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3}
ARRAY_CONSTRUCTOR = "_reconstruct"
DTYPE = "dtype"
NUMBER_MAX = 2**64
DEPTH_MAX = 8  # nesting depth; images stored as lists need 5
CONTAINERS_MAX = 2_000_000  # lists, tuples and the like in one file
_MARK = object()


class _NumpyCall:
    """A recorded call that constructs a NumPy array or dtype. The BUILD opcode fills in its state."""

    __slots__ = ("arguments", "name", "state")

    def __init__(self, name: str, arguments: tuple[Any, ...]) -> None:
        self.name = name
        self.arguments = arguments
        self.state: tuple[Any, ...] = ()

    def value(self) -> Any:
        if self.name != ARRAY_CONSTRUCTOR:
            return self
        _, shape, dtype_call, is_fortran, content = self.state
        code = _text(dtype_call.arguments[0])  # such as "u1" or "f4"
        order = _text(dtype_call.state[1]) if dtype_call.state else "|"  # the byte order
        if not re.fullmatch("[biuf][0-9]{1,2}", code) or not isinstance(content, bytes | str):
            raise ValueError(code)
        raw = content if isinstance(content, bytes) else content.encode("latin-1")
        values = np.frombuffer(raw, np.dtype(code).newbyteorder(order if order in "<>" else "="))
        return values.reshape(shape, order="F" if is_fortran else "C")


def read_plain_pickle(content: bytes, name: str) -> dict[str, Any]:
    """Parse a pickled dictionary and decode its keys to strings. Raises DataError for any other content."""
    try:
        document = _interpret_opcodes(content)
        # Each stored value takes at least one byte, so a much larger count means that references multiply the content.
        if _size(document, {}, DEPTH_MAX) > 2 * len(content):
            raise ValueError("too many references to the same lists")
        return {_text(key): _decode_value(value) for key, value in document.items()}
    except (ValueError, KeyError, IndexError, TypeError, AttributeError, StopIteration) as error:
        raise DataError(f"{name}: not a pickle of plain values and arrays; other pickles are not read") from error


def _size(value: Any, size_cache: dict[int, int], levels: int) -> int:
    """Count the elements of a nested value, including repeats. `size_cache` caches the counts by object id.

    Raises ValueError if the value is recursive or nested deeper than `levels`.
    """
    if not isinstance(value, list | tuple | dict):
        return 1
    if not levels:
        raise ValueError("lists that nest too deeply")
    if id(value) not in size_cache:
        elements = value.values() if isinstance(value, dict) else value
        size_cache[id(value)] = 1 + sum(_size(element, size_cache, levels - 1) for element in elements)
    return size_cache[id(value)]


def _interpret_opcodes(content: bytes) -> Any:
    """Interpret the opcodes and return the value. Raises ValueError for an unsupported opcode."""
    stack: list[Any] = []
    memo: dict[int, Any] = {}
    container_count = 0

    def pop_to_mark() -> list[Any]:
        begin = next(index for index in range(len(stack) - 1, -1, -1) if stack[index] is _MARK)
        values = stack[begin + 1 :]
        del stack[begin:]
        return values

    for code, value, _ in pickletools.genops(content):
        opcode = code.name
        argument = cast("Any", value)
        if opcode in ("PROTO", "FRAME"):
            continue
        if opcode == "STOP":
            return stack[-1]
        if opcode in NUMBERS or opcode in TEXTS:
            if isinstance(argument, int) and abs(argument) > NUMBER_MAX:
                raise ValueError("integer too large")
            stack.append(argument)
            continue
        if opcode in EMPTY_CONTAINER_TYPES or opcode in TUPLE_LENGTHS or opcode in ("TUPLE", "LIST", "DICT", "REDUCE"):
            container_count += 1
            if container_count > CONTAINERS_MAX:
                raise ValueError(f"more than {CONTAINERS_MAX:,} lists")
        if opcode == "MARK":
            stack.append(_MARK)
        elif opcode in CONSTANTS:
            stack.append(CONSTANTS[opcode])
        elif opcode in EMPTY_CONTAINER_TYPES:
            stack.append(EMPTY_CONTAINER_TYPES[opcode]())
        elif opcode in TUPLE_LENGTHS:
            stack[-TUPLE_LENGTHS[opcode] :] = [tuple(stack[-TUPLE_LENGTHS[opcode] :])]
        elif opcode == "TUPLE":
            stack.append(tuple(pop_to_mark()))
        elif opcode in ("LIST", "DICT"):
            elements = pop_to_mark()
            stack.append(elements if opcode == "LIST" else _build_dict(elements))
        elif opcode == "MEMOIZE":
            memo[len(memo)] = stack[-1]
        elif opcode in ("PUT", "BINPUT", "LONG_BINPUT"):
            memo[argument] = stack[-1]
        elif opcode in ("GET", "BINGET", "LONG_BINGET"):
            stack.append(memo[argument])
        elif opcode in ("APPEND", "APPENDS"):
            elements = pop_to_mark() if opcode == "APPENDS" else [stack.pop()]
            stack[-1].extend(elements)
        elif opcode in ("SETITEM", "SETITEMS"):
            elements = pop_to_mark() if opcode == "SETITEMS" else [stack.pop(-2), stack.pop()]
            stack[-1].update(_build_dict(elements))
        elif opcode in ("GLOBAL", "STACK_GLOBAL"):
            module, name = argument.split(" ") if opcode == "GLOBAL" else (stack.pop(-2), stack.pop())
            if (module.partition(".")[0], name) not in (
                ("numpy", ARRAY_CONSTRUCTOR),
                ("numpy", DTYPE),
                ("numpy", "ndarray"),
            ):
                raise ValueError(name)
            stack.append(name)
        elif opcode == "REDUCE":
            arguments = stack.pop()
            stack[-1] = _NumpyCall(stack[-1], arguments)
        elif opcode == "BUILD":
            state = stack.pop()
            stack[-1].state = state
        else:
            raise ValueError(opcode)
    raise ValueError("missing STOP opcode")


def _build_dict(elements: list[Any]) -> dict[Any, Any]:
    """Build a dict from alternating keys and values. Keys must be scalars: hashing a deep tuple can crash Python."""
    if not all(isinstance(key, str | bytes | int | float | None) for key in elements[::2]):
        raise TypeError("dictionary key is not a scalar")
    return dict(zip(elements[::2], elements[1::2], strict=True))


def _decode_value(value: Any) -> Any:
    if isinstance(value, _NumpyCall):
        return value.value()
    return [_text(element) for element in value] if isinstance(value, list) else _text(value)


def _text(value: Any) -> Any:
    """Decode a Python 2 string, which `pickletools` returns as Latin-1. Other values are returned unchanged."""
    if not isinstance(value, str | bytes):
        return value
    try:
        return (value if isinstance(value, bytes) else value.encode("latin-1")).decode()
    except UnicodeError:
        return value if isinstance(value, str) else value.decode("latin-1")
