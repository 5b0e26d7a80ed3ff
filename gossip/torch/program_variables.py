"""Finds the variables of the running program, for what an unedited loop does not pass to gossip."""

import operator
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import FrameType, ModuleType
from typing import Any, NamedTuple

from torch import nn

LIBRARIES = ("gossip", "accelerate", "torch", "runpy", "contextlib")  # their frames are not the program's
# A dead proxy raises an error even in `isinstance`.
OPAQUE = type, ModuleType, weakref.ProxyType, weakref.CallableProxyType
ATTRIBUTE_DEPTH = 2


class Variable(NamedTuple):
    """A variable or an attribute. Its `name` has dots as in the source, and `holder` is None for a variable."""

    name: str
    value: Any
    assign: Callable[[Any], None]
    holder: Any = None


def program_frames() -> list[FrameType]:
    """Return the program's frames on the stack, innermost first."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    return [frame for frame in frames if str(frame.f_globals.get("__name__")).partition(".")[0] not in LIBRARIES]


def program_variables() -> list[Variable]:
    """Return the variables on the stack, and then their attributes."""
    found: list[Variable] = []
    level = [variable for frame in program_frames() for variable in _variables(frame)]
    for depth in range(ATTRIBUTE_DEPTH + 1):
        found += (level := [variable for variable in level if not issubclass(type(variable.value), OPAQUE)])
        holders = {id(variable.value): variable for variable in level if depth < ATTRIBUTE_DEPTH}
        level = [attribute for holder in holders.values() for attribute in _attributes(holder)]
    return found


def _variables(frame: FrameType) -> Iterator[Variable]:
    own = {} if frame.f_locals is frame.f_globals else dict(frame.f_locals)
    for name, value in (frame.f_globals | own).items():
        yield Variable(name, value, partial(operator.setitem, frame.f_locals if name in own else frame.f_globals, name))


def _attributes(variable: Variable) -> list[Variable]:
    with suppress(AttributeError):
        holder = variable.value
        names = object.__getattribute__(holder, "__dict__")  # a proxy must not be asked
        items = [*names.items(), *(names.get("_modules", {}) if isinstance(holder, nn.Module) else {}).items()]
        return [Variable(f"{variable.name}.{key}", item, partial(setattr, holder, key), holder) for key, item in items]
    return []
