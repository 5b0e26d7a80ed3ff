"""Saves parameters together with the state with which their member rejoins its swarm."""

import io
import zipfile
from pathlib import Path
from typing import Any

import numpy as np

from gossip.arrays.leaves import Leaves
from gossip.arrays.leaves import like as like_leaf
from gossip.arrays.model_file import write_leaves
from gossip.arrays.swarm import Swarm
from gossip.errors import SpecError
from gossip.loop.saving.saved_member import MEMBER_SUFFIX, SavedMember, read_saved_member
from gossip.util.atomic_files import write_atomically


def save(path: str | Path, swarm: Swarm) -> None:
    """Write the exchanged leaves of `swarm.params` as an .npz file, by name, with 16-bit types as float32.

    While the run is unfinished, PATH.member is written too. It holds secret keys, so do not share it.

    Raises:
        SpecError: If a file cannot be written. An earlier checkpoint then stays as it was.
    """
    swarm.on_saved_to_continue()
    content = io.BytesIO()
    write_leaves(content, swarm._leaves)
    member_path = Path(f"{path}{MEMBER_SUFFIX}")
    try:
        write_atomically(Path(path), content.getvalue())
        if (member := swarm.saved() or swarm.saved_on_exit) is None:
            member_path.unlink(missing_ok=True)
        else:
            member.write(member_path)
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({error.strerror})") from error


def _holds_plain_layout(saved: Any, plain: Leaves) -> bool:
    """Return whether a file holds every floating-point leaf as it is, with an optimizer's and with `pmap`'s copies."""
    return set(saved.files) == set(plain.names) and saved[plain.names[0]].shape == plain.shapes[0]


def load(path: str | Path, like: Any) -> tuple[Any, SavedMember | None]:
    """Return the saved parameters, and the member to pass to `join` as its ticket; None if its run was finished.

    Args:
        path: A file that `save` wrote, or a run folder's final.npz.
        like: Parameters of the same model. They give the structure, types and devices, and the leaves that stay local.

    Raises:
        SpecError: If a file is missing or damaged, or holds another model.
    """
    leaves = Leaves(like)
    try:
        with np.load(path) as saved:
            if _holds_plain_layout(saved, plain := Leaves(like, is_plain=True)) and not leaves.batch_counters:
                leaves = plain
            for name, number in leaves.batch_counters.items():
                if name in saved:
                    leaves.all[number] = like_leaf(leaves.all[number], saved[name])
            # A file of version 0.7 also holds the floats that now stay local.
            for name in sorted((set(saved.files) - set(leaves.all_names)) | (set(leaves.names) - set(saved.files))):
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
