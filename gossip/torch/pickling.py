"""Leaves gossip's hooks and subclasses out of whatever `torch.save`, `pickle` or `copy.deepcopy` make.

A module, optimizer or scheduler that is saved inside the `with` block must load where gossip is not installed, and a
copy of it must not act on the swarm.
"""

import copyreg
from collections import OrderedDict
from collections.abc import Container
from typing import Any

from torch.utils.hooks import RemovableHandle


class UnsavedHook:
    """Wraps the handle of a hook, so that copies of its module or optimizer lack the hook. Also a context manager.

    PyTorch keeps hooks in OrderedDicts. These cannot be replaced, because the user's own handles refer to them. So each
    gets a `__reduce_ex__` attribute, which both `pickle` and `copy` prefer to the method of the class.
    """

    def __init__(self, handle: RemovableHandle) -> None:
        self._handle = handle
        self._tables = [reference() for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref)]
        for table in self._tables:
            vars(table).setdefault("__reduce_ex__", _TableReducer(table)).hidden_ids.add(handle.id)

    def remove(self) -> None:
        """Remove the hook. Repeating the call has no effect."""
        self._handle.remove()
        while self._tables:
            attributes = vars(self._tables.pop())
            hidden_ids = attributes["__reduce_ex__"].hidden_ids
            hidden_ids.remove(self._handle.id)
            if not hidden_ids:
                del attributes["__reduce_ex__"]

    def __enter__(self) -> UnsavedHook:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()


class _TableReducer:
    """Reduces an OrderedDict of hooks to one without `hidden_ids`."""

    def __init__(self, table: OrderedDict[int, Any]) -> None:
        self._table = table
        self.hidden_ids: set[int] = set()

    def __call__(self, protocol: int) -> tuple[Any, ...]:
        items = [(key, hook) for key, hook in self._table.items() if key not in self.hidden_ids]
        return OrderedDict, (), None, None, iter(items)


def reduce_to_class(cls: type, instance: Any, omitted: Container[str] = ()) -> tuple[Any, ...]:
    """Return the result of `__reduce_ex__` that makes `instance` a plain `cls`, without the `omitted` attributes."""
    state = {name: value for name, value in instance.__getstate__().items() if name not in omitted}
    return copyreg._reconstructor, (cls, object, None), state  # type: ignore[attr-defined]
