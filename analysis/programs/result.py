"""What the programs in this folder share: their seed, their data and the format of their result."""

import gzip
import hashlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

SEED = int(os.environ.get("SEED", "41"))


def data_file(name: str) -> Path:
    path = Path(os.environ.get("GOSSIP_DATA", "")) / name
    if not path.exists():
        raise SystemExit(f"{path} is missing; set GOSSIP_DATA as analysis/README.md describes")
    return path


def read_mnist(split: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the pictures, uint8[n, 28, 28], and the labels of "train" or "t10k"."""

    def read(name: str, header_bytes: int) -> np.ndarray:
        content = gzip.decompress(data_file(f"mnist/{split}-{name}-ubyte.gz").read_bytes())
        return np.frombuffer(content, np.uint8, offset=header_bytes)

    return read("images-idx3", 16).reshape(-1, 28, 28), read("labels-idx1", 8)


def write_result(quality: float, metric: str, tensors: Mapping[str, Any]) -> None:
    """Write result.json, with the quality and the SHA-256 of the tensors in the program's final file."""
    digest = hashlib.sha256()
    for name in sorted(tensors):
        digest.update(name.encode() + np.asarray(tensors[name]).tobytes())
    result = {"quality": float(quality), "metric": metric, "weights": digest.hexdigest()}
    Path("result.json").write_text(json.dumps(result), encoding="utf-8")
