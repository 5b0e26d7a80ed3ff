"""Saves and loads checkpoints: the model and optimizer in one file, and the member's identity in a second.

With its saved identity, a member can rejoin without a ticket.
"""

import contextlib
import pickle
import re
import secrets
import struct
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from gossip.errors import SpecError, cause
from gossip.loop.saving.saved_member import MEMBER_SUFFIX, SavedMember, read_saved_member
from gossip.platforms.files import replace_file
from gossip.torch.joining import unwrapped
from gossip.torch.optim.optimizers import Optimizers
from gossip.torch.plain.final_file import DIGEST_KEY, EXTERNAL_PARAMETERS_KEY
from gossip.torch.ranks.member import Ranks
from gossip.torch.swarm import Swarm
from gossip.torch.values.trained_values import TrainedValues


def save(path: str | Path, swarm: Swarm | Ranks, **others: Any) -> None:
    """Save a checkpoint from which this member can rejoin its swarm.

    `torch.load` reads the file as `{"model": ..., "optimizer": ...}`. A second file, PATH.member, holds secret keys.
    Keep it private; the model can be shared without it. Each file is replaced atomically. With
    DistributedDataParallel any rank may call this, and the first rank writes.

    Args:
        path: The file to write.
        swarm: The result of `join`.
        **others: Further objects with a `state_dict`, such as `scheduler=scheduler, sampler=sampler`.

    Raises:
        SpecError: If a file cannot be written.

    Example:
        >>> import torch, gossip.torch
        >>> model = torch.nn.Linear(2, 1)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> with gossip.torch.join(model, optimizer, steps=100, listen="127.0.0.1:0") as swarm:
        ...     gossip.torch.save("run.pt", swarm)
        >>> member = gossip.torch.load("run.pt", model, optimizer)  # as a new process would
        >>> with gossip.torch.join(model, optimizer, member, listen="127.0.0.1:0") as swarm:
        ...     swarm.total_steps
        100
    """
    if isinstance(swarm, Ranks) and not swarm.is_first:
        return
    file = Path(path)
    others |= {EXTERNAL_PARAMETERS_KEY: swarm.trained_values} if swarm.trained_values.external else {}
    states = {
        name: _without_numpy_scalars(part.state_dict())
        for name, part in _stateful_objects(swarm.model, swarm.optimizer, others).items()
    }
    if swarm.digest:
        states[DIGEST_KEY] = swarm.digest
    member = swarm.saved()
    swarm.on_saved_to_continue()
    temporary = file.with_name(f".{file.name}.{secrets.randbits(48)}")  # process ids collide in containers
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save(states, temporary)
        replace_file(temporary, file)
        if member is None:  # the run is over, so the member cannot rejoin
            _member_file(file).unlink(missing_ok=True)
        else:
            member.write(_member_file(file))
    except (OSError, RuntimeError) as error:
        temporary.unlink(missing_ok=True)
        raise SpecError(f"{file}: cannot be written ({cause(error)})") from error


def load(path: str | Path, model: nn.Module, optimizer: Optimizers, **others: Any) -> SavedMember | None:
    """Load a checkpoint that `save` wrote.

    Args:
        path: The file to read.
        model: The model to restore.
        optimizer: The optimizer to restore, or a list of several.
        **others: Further objects to restore, under the names given to `save`.

    Returns:
        The saved member, which `join` accepts in place of a ticket. None if PATH.member is missing, in which case you
        join with a ticket.

    Raises:
        SpecError: If the file cannot be read, or does not match these objects.
    """
    file = Path(path)
    module = unwrapped(model)
    parts = _stateful_objects(module, optimizer, others)
    # Lazy layers get their sizes from the file.
    is_lazy = any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers())))
    values = None if is_lazy else TrainedValues(module, optimizer)
    with _open_checkpoint(file, parts) as states:
        _load_state(parts.pop("model"), states["model"])
        if values is not None:
            values.load_state_dict(states.get(EXTERNAL_PARAMETERS_KEY, values.state_dict()))
            values.copies.overwrite()  # an optimizer's state_dict may lack its master weights
        for name, part in parts.items():
            _load_state(part, states[name])
    return read_saved_member(_member_file(file)) if _member_file(file).exists() else None


def restore(path: str | Path, **parts: Any) -> None:
    """Restore selected objects from a checkpoint, such as a sampler, which exists only after `join`.

    Args:
        path: A file that `save` wrote.
        **parts: The objects to restore, under the names given to `save`, such as `sampler=sampler`.

    Raises:
        SpecError: If the file cannot be read, or does not match these objects.
    """
    with _open_checkpoint(Path(path), parts) as states:
        for name, part in parts.items():
            _load_state(part, states[name])


def _load_state(part: Any, state: Any) -> None:
    """Load a state_dict.

    Quantized layers save some entries that they cannot load, such as bitsandbytes's scales. Raises ValueError if such
    an entry differs from the model's current value.
    """
    current_state = part.state_dict() if isinstance(part, nn.Module) else None
    if current_state is None or current_state.keys() != state.keys():
        part.load_state_dict(state)
        return
    for key in getattr(part.load_state_dict(state, strict=False), "unexpected_keys", ()):
        if not torch.equal(current_state[key].cpu(), state[key]):
            raise ValueError(f"it has another {key}; expected the same pretrained model, quantized in the same way")


@contextlib.contextmanager
def _open_checkpoint(file: Path, parts: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the file's state_dicts by name. Errors in reading or loading them become SpecError."""
    try:
        with _allow_numpy_types():
            states = torch.load(file, map_location="cpu", weights_only=True)
        if missing := [name for name in parts if name not in states]:
            raise SpecError(
                f"{file}: no {missing[0]} in it; expected a file to which gossip.torch.save wrote this object"
            )
        yield states
    except (pickle.UnpicklingError, struct.error) as error:
        if unknown := re.search(r"GLOBAL ([\w.]+)", str(error)):
            raise SpecError(
                f"{file}: a saved state_dict holds a {unknown[1]}, which PyTorch loads only with "
                "torch.load(..., weights_only=False)"
            ) from error
        raise SpecError(f"{file}: cannot be loaded; expected a file that gossip.torch.save wrote") from error
    except (OSError, RuntimeError, ValueError, TypeError, KeyError, EOFError) as error:
        raise SpecError(f"{file}: cannot be loaded ({_error_summary(error)})") from error


def _error_summary(error: Exception) -> str:
    """Return an error's first line, and also the second if the first only introduces a list."""
    lines = [line.strip() for line in (cause(error) or "the file is truncated").splitlines()]
    return " ".join(lines[: 2 if lines[0].endswith(":") else 1])


def _stateful_objects(model: nn.Module, optimizer: Optimizers, others: dict[str, Any]) -> dict[str, Any]:
    """Return the objects of a checkpoint by key. Several optimizers are named optimizer, optimizer_1, and so on."""
    first, *extras = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    return {
        "model": model,
        "optimizer": first,
        **{f"optimizer_{n}": extra for n, extra in enumerate(extras, 1)},
        **others,
    }


def _without_numpy_scalars(state: Any) -> Any:
    """Replace NumPy scalars in a state_dict, such as a learning rate from np.logspace, by Python numbers.

    torch.load refuses NumPy scalars by default.
    """
    if type(state) is dict:
        return {key: _without_numpy_scalars(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(_without_numpy_scalars, state))
    return state.item() if isinstance(state, np.generic) else state


def _allow_numpy_types() -> AbstractContextManager[Any]:
    """Let torch.load read NumPy arrays, and the NumPy scalars of older checkpoints."""
    allowed: list[Any] = [np.ndarray, np.dtype, *{type(np.dtype(kind)) for kind in "?bBhHiIlLqQefd"}]
    allowed += [np.float64(0).__reduce__()[0], np.zeros(1).__reduce__()[0]]
    # The context removes its entries on exit, even those that the user had allowed before.
    return torch.serialization.safe_globals(list({*allowed} - {*torch.serialization.get_safe_globals()}))


def _member_file(file: Path) -> Path:
    return file.with_name(file.name + MEMBER_SUFFIX)
