"""Saves parameters together with the state with which their member rejoins its swarm."""

from __future__ import annotations

import io
import zipfile
from pathlib import Path
from typing import Any

import numpy as np

from gossip.arrays.leaves import Leaves
from gossip.arrays.swarm import Swarm
from gossip.errors import SpecError
from gossip.loop.saved_member import MEMBER_SUFFIX, SavedMember, read_saved_member
from gossip.observe import write_atomically


def save(path: str | Path, swarm: Swarm) -> None:
    """Write the floating-point leaves of `swarm.params` as an .npz file, by name, with 16-bit types as float32.

    While the run is unfinished, PATH.member is written too. It holds secret keys, so do not share it.

    Raises:
        SpecError: If a file cannot be written. An earlier checkpoint then stays as it was.
    """
    leaves = Leaves(swarm.params)
    leaves.check()
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for index, name in enumerate(leaves.names):
            values = leaves.read(index).reshape(leaves.shapes[index])
            with archive.open(f"{name}.npy", "w", force_zip64=True) as file:
                np.save(file, values.astype(np.float32) if values.itemsize < 4 else values)
    member_path = Path(f"{path}{MEMBER_SUFFIX}")
    try:
        write_atomically(Path(path), content.getvalue())
        if (member := swarm.saved() or swarm.saved_on_exit) is None:
            member_path.unlink(missing_ok=True)
        else:
            member.write(member_path)
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({error.strerror})") from error


def load(path: str | Path, like: Any) -> tuple[Any, SavedMember | None]:
    """Return the saved parameters, and the member to pass to `join` as its ticket; None if its run was finished.

    Args:
        path: A file that `save` wrote.
        like: Parameters of the same model. They give the structure, types and devices, and the leaves that stay local.

    Raises:
        SpecError: If a file is missing or damaged, or holds another model.
    """
    leaves = Leaves(like)
    try:
        with np.load(path) as saved:
            for name in sorted(set(saved.files) ^ set(leaves.names)):
                raise SpecError(f"{path}: only {'this file' if name in saved else 'the model'} has {name}")
            for index, (name, shape) in enumerate(zip(leaves.names, leaves.shapes, strict=True)):
                if (values := saved[name]).shape != shape:
                    raise SpecError(f"{path}: {name} has the shape {values.shape}, but in the model {shape}")
                leaves.edit(index, keeps_values=False)[:] = values.reshape(-1)
    except SpecError:
        raise
    except OSError as error:
        raise SpecError(f"{path}: cannot be read ({error.strerror})") from error
    except (ValueError, TypeError, EOFError, zipfile.BadZipFile) as error:
        raise SpecError(f"{path}: damaged, or not written by gossip.arrays.save") from error
    member_path = Path(f"{path}{MEMBER_SUFFIX}")
    return leaves.tree(), read_saved_member(member_path) if member_path.exists() else None
