"""Lets objects that refer to a swarm, such as a schedule on `swarm.progress`, be pickled and copied."""

import weakref
from typing import Any

from torch.serialization import add_safe_globals

SAVED_ATTRIBUTES = ("progress", "total_steps", "members", "rate_scale", "step_share")

_newest: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()  # has this process's last swarm


class SavedByReference:
    """A base class of swarms. A copy is the swarm itself, and a pickle holds a `SwarmReference`, but no secret."""

    def _become_newest(self) -> None:
        _newest["swarm"] = self

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return SwarmReference, ({name: getattr(self, name) for name in SAVED_ATTRIBUTES},)


class SwarmReference:
    """An unpickled swarm. It reads the swarm that this process joined last, and until then the saved values."""

    def __init__(self, saved: dict[str, float]) -> None:
        self._saved = saved

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("_"):
            if (swarm := _newest.get("swarm")) is not None:
                return getattr(swarm, name)
            if name in self._saved:
                return self._saved[name]
        raise AttributeError(f"a swarm from a checkpoint has no {name} until this process has joined one")

    def __reduce__(self) -> tuple[Any, ...]:
        return SwarmReference, ({name: getattr(self, name) for name in SAVED_ATTRIBUTES},)


add_safe_globals([SwarmReference])
