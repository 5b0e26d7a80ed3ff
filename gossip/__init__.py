"""Peer-to-peer gossip SGD: train one neural network together, with no server.

`import gossip` is deliberately fast: NumPy and Numba are imported only when a name from api.py is first used.
docs/reference/glossary.md defines the terms of this package.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossip.util.name_clash import refuse_foreign_files

if TYPE_CHECKING:
    from gossip.api import (
        Conditions,
        Experiment,
        Progress,
        Run,
        Swarm,
        TrainedModel,
        begin,
        connect,
        experiment,
        join,
        load_model,
        open_run,
        simulate,
        train,
    )

__version__ = "0.9.0"
__all__ = [
    "Conditions",
    "Experiment",
    "Progress",
    "Run",
    "Swarm",
    "TrainedModel",
    "begin",
    "connect",
    "experiment",
    "join",
    "load_model",
    "open_run",
    "simulate",
    "train",
]

refuse_foreign_files(Path(__file__).parent)


def __getattr__(name: str) -> Any:
    if name in ("Run", "open_run"):  # reading a run needs no trainer, whose import takes a second or two
        from gossip.builtin.runs import finished_run

        return getattr(finished_run, name)
    if name in __all__:
        from gossip import api

        return getattr(api, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
