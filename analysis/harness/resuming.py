"""Saves a running simulation of the built-in trainer to a file, and continues it exactly in another process.

The file is a pickle of the whole simulation, including its scheduled events. Only the code that wrote it can read it.
"""

import _thread
import functools
import io
import pickle
import queue
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from gossip.errors import MissingExtraError
from gossip.sim.simulation import Simulation
from gossip.swarm.protocol.members.member_table import MemberTable
from gossip.util.atomic_files import write_atomically

try:
    import cloudpickle
except ModuleNotFoundError as error:
    raise MissingExtraError(
        "saving a simulation needs cloudpickle, which is not installed: pip install 'gossip-sgd[analysis]'"
    ) from error


def save_simulation(simulation: Simulation, path: Path) -> None:
    """Replace the file at `path` with the simulation's state. Call this last in an event of the simulation."""
    buffer = io.BytesIO()
    _Pickler(buffer, _unsaved_parts(simulation)).dump(simulation)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, buffer.getvalue())


def load_simulation(path: Path, fresh_simulation: Simulation) -> Simulation:
    """Return the saved simulation, whose `run` continues it.

    Args:
        path: A file that `save_simulation` wrote.
        fresh_simulation: A new simulation of the same experiment. It provides the data, the model and the run folder,
            whose event log will hold only the rest of the run.
    """
    parts = _unsaved_parts(fresh_simulation)

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, index: int) -> object:
            return parts[index]

    with path.open("rb") as file:
        simulation = Unpickler(file).load()
    simulation.console.view.now = simulation.swarm.world.now
    return simulation


def _unsaved_parts(simulation: Simulation) -> list[object]:
    """Return the objects that are large and constant, or that belong to this process."""
    dataset = simulation.workload.dataset
    images = [dataset.train_images, dataset.test_images]
    return [simulation.console, simulation.run_folder, simulation.log, simulation.workload.model, dataset, *images]


def _empty_cache(function: Callable[..., Any], size: int) -> Callable[..., Any]:
    return functools.lru_cache(size)(function)


def _public_key(raw: bytes) -> Ed25519PublicKey:
    return Ed25519PublicKey.from_public_bytes(raw)


def _private_key(raw: bytes) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(raw)


def _fill_member_table(table: MemberTable, state: tuple[dict, dict]) -> None:
    """Restore a table without its `__setitem__`, which would record every member as new."""
    members, attributes = state
    dict.update(table, members)
    vars(table).update(attributes)


class _Pickler(cloudpickle.Pickler):
    def __init__(self, file: io.BytesIO, unsaved_parts: list[object]) -> None:
        super().__init__(file, protocol=4)
        self._indices = {id(part): index for index, part in enumerate(unsaved_parts)}

    def persistent_id(self, value: object) -> int | None:
        return self._indices.get(id(value))

    def reducer_override(self, value: object) -> Any:
        """Describe how to rebuild the objects that pickle cannot save, or would restore wrongly."""
        # Pickle would copy a view, and a trainer would no longer share its parameters with its replica.
        if isinstance(value, np.ndarray) and isinstance(value.base, np.ndarray) and value.size:
            offset = value.ctypes.data - value.base.ctypes.data
            return np.ndarray, (value.shape, value.dtype, value.base, offset, value.strides)
        if isinstance(value, queue.SimpleQueue):  # these hold warnings for the console, which do not affect training
            return queue.SimpleQueue, ()
        if hasattr(value, "cache_info") and not hasattr(value, "__qualname__"):  # an LRU cache that an object owns
            return _empty_cache, (value.__wrapped__, value.cache_info().maxsize)
        if isinstance(value, Ed25519PublicKey):
            return _public_key, (value.public_bytes_raw(),)
        if isinstance(value, Ed25519PrivateKey):  # the simulated owner's key, which is derived from the seed
            return _private_key, (value.private_bytes_raw(),)
        if isinstance(value, _thread.LockType):  # no lock is held between two events
            return _thread.allocate_lock, ()
        if isinstance(value, MemberTable):
            return dict.__new__, (MemberTable,), (dict(value), vars(value)), None, None, _fill_member_table
        return super().reducer_override(value)
