"""Saves and loads a member of a swarm: the user's model and optimizer in one file, and beside it who the member is."""

from __future__ import annotations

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
from gossip.loop.saved_member import SavedMember, read_saved_member
from gossip.platforms.files import replace_file
from gossip.torch.joining import unwrapped
from gossip.torch.optimizers import Optimizers
from gossip.torch.ranks import Ranks
from gossip.torch.swarm import Swarm
from gossip.torch.trained_values import TrainedValues

MEMBER_SUFFIX = ".member"  # added to the file's name
EXTERNAL_KEY = "parameters_outside_the_model"


def save(path: str | Path, swarm: Swarm | Ranks, **others: Any) -> None:
    """Write the model's and the optimizer's state_dict to `path`, as torch.load reads them: {"model": ..., ...}.

    others: whatever else has a state_dict, such as scheduler=scheduler, sampler=sampler. Beside the file lies
    PATH.member, which holds secret keys: keep it to yourself, and the model can be given away without it. A crash
    leaves the old files or the new ones. With DistributedDataParallel any rank may call it; the first one writes.
    Raises SpecError where they cannot be written.
    """
    if isinstance(swarm, Ranks) and not swarm.is_first:
        return
    file = Path(path)
    others |= {EXTERNAL_KEY: swarm._values} if swarm._values.external else {}
    states = {
        name: _without_numpy_scalars(part.state_dict())
        for name, part in _stateful_objects(swarm.model, swarm.optimizer, others).items()
    }
    member = swarm.saved()
    temporary = file.with_name(f".{file.name}.{secrets.randbits(48)}")  # process ids collide in containers
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        torch.save(states, temporary)
        replace_file(temporary, file)
        if member is None:  # the run is over: nobody will come back
            _member_file(file).unlink(missing_ok=True)
        else:
            member.write(_member_file(file))
    except (OSError, RuntimeError) as error:
        temporary.unlink(missing_ok=True)
        raise SpecError(f"{file}: cannot be written ({cause(error)})") from error


def load(path: str | Path, model: nn.Module, optimizer: Optimizers, **others: Any) -> SavedMember | None:
    """Restore what `save` has written. Returns what `join` takes in a ticket's place, to come back as the same member.

    None where only the model is there: join with a ticket then. Raises SpecError, one sentence.
    """
    file = Path(path)
    parts = _stateful_objects(module := unwrapped(model), optimizer, others)
    is_lazy = any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers())))  # the file gives it its sizes
    values = None if is_lazy else TrainedValues(module, optimizer)
    with _reading(file, parts) as states:
        _load_state(parts.pop("model"), states["model"])
        if values is not None:
            values.load_state_dict(states.get(EXTERNAL_KEY, values.state_dict()))
            values.copies.overwrite()  # an optimizer's state_dict may lack its master weights
        for name, part in parts.items():
            _load_state(part, states[name])
    return read_saved_member(_member_file(file)) if _member_file(file).exists() else None


def restore(path: str | Path, **parts: Any) -> None:
    """Restore parts of what `save` has written, such as sampler=sampler: it exists only once `join` has returned.

    Raises SpecError, one sentence.
    """
    with _reading(Path(path), parts) as states:
        for name, part in parts.items():
            _load_state(part, states[name])


def _load_state(part: Any, state: Any) -> None:
    """Quantized layers save keys that they do not load, such as bitsandbytes's scales. Those must be equal already."""
    if not isinstance(part, nn.Module) or (current_state := part.state_dict()).keys() != state.keys():
        part.load_state_dict(state)
        return
    for key in getattr(part.load_state_dict(state, strict=False), "unexpected_keys", ()):
        if not torch.equal(current_state[key].cpu(), state[key]):
            raise ValueError(f"it has another {key}; expected the same pretrained model, quantized in the same way")


@contextlib.contextmanager
def _reading(file: Path, parts: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Gives the file's state_dicts by name. Turns errors in reading and in loading them into SpecError."""
    try:
        with _allow_numpy_types():
            states = torch.load(file, map_location="cpu", weights_only=True)
        if missing := [name for name in parts if name not in states]:
            raise SpecError(f"{file}: no {missing[0]} in it; expected a file that gossip.torch.save wrote with one")
        yield states
    except (pickle.UnpicklingError, struct.error) as error:
        if unknown := re.search(r"GLOBAL ([\w.]+)", str(error)):
            raise SpecError(
                f"{file}: the state_dict of something in it holds a {unknown[1]}, which PyTorch loads only with "
                "torch.load(..., weights_only=False)"
            ) from error
        raise SpecError(f"{file}: cannot be loaded; expected a file that gossip.torch.save wrote") from error
    except (OSError, RuntimeError, ValueError, TypeError, KeyError, EOFError) as error:
        raise SpecError(f"{file}: cannot be loaded ({_error_summary(error)})") from error


def _error_summary(error: Exception) -> str:
    """What is wrong; where PyTorch heads a list of differences, the first of them too."""
    lines = [line.strip() for line in (cause(error) or "it ends too soon").splitlines()]
    return " ".join(lines[: 2 if lines[0].endswith(":") else 1])


def _stateful_objects(model: nn.Module, optimizer: Optimizers, others: dict[str, Any]) -> dict[str, Any]:
    """Several optimizers are saved as optimizer, optimizer_1, and so on."""
    first, *extras = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    return {
        "model": model,
        "optimizer": first,
        **{f"optimizer_{n}": extra for n, extra in enumerate(extras, 1)},
        **others,
    }


def _without_numpy_scalars(state: Any) -> Any:
    """A state_dict with Python's numbers instead of NumPy's, such as a learning rate that np.logspace made.

    torch.load refuses those by default.
    """
    if type(state) is dict:
        return {key: _without_numpy_scalars(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(_without_numpy_scalars, state))
    return state.item() if isinstance(state, np.generic) else state


def _allow_numpy_types() -> AbstractContextManager[Any]:
    """Lets torch.load read NumPy's arrays, and numbers in files of earlier versions. PyTorch 2.5 and newer have it."""
    if not hasattr(torch.serialization, "safe_globals"):
        return contextlib.nullcontext()
    allowed: list[Any] = [np.ndarray, np.dtype, *{type(np.dtype(kind)) for kind in "?bBhHiIlLqQefd"}]
    allowed += [np.float64(0).__reduce__()[0], np.zeros(1).__reduce__()[0]]
    return torch.serialization.safe_globals(allowed)


def _member_file(file: Path) -> Path:
    return file.with_name(file.name + MEMBER_SUFFIX)
