"""Writes leaves as an .npz file, for checkpoints and for the final model."""

import io
import zipfile
from pathlib import Path
from typing import Any

import numpy as np

from gossip.arrays.leaves import Leaves

FINAL_NAME = "final.npz"  # the final model's file in the run folder


def write_leaves(target: Path | io.BytesIO, leaves: Leaves) -> None:
    """Write the exchanged leaves by name, with 16-bit types as float32, and BatchNorm's counters."""
    leaves.check()
    with zipfile.ZipFile(target, "w") as archive:

        def write(name: str, values: Any) -> None:
            with archive.open(f"{name}.npy", "w", force_zip64=True) as file:
                np.save(file, values)

        for index, name in enumerate(leaves.names):
            values = leaves.read(index).reshape(leaves.shapes[index])
            write(name, values.astype(np.float32) if values.itemsize < 4 else values)
        for name, number in leaves.batch_counters.items():
            write(name, np.asarray(leaves.all[number]))
