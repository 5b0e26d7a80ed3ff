"""Finds a backbone's weights on this machine, or downloads them from the Hugging Face hub."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from gossip.backbones.catalog import BACKBONES, NONE, Backbone, find_backbone
from gossip.data.download import download
from gossip.data.recipes import RecipeFile
from gossip.data.store import cache_folder
from gossip.errors import DataError, SpecError
from gossip.util.atomic_files import write_atomically

FILE = "model.safetensors"


class WeightsError(DataError):
    """A backbone's weights are not on this machine, and cannot be downloaded.

    reason: a short clause, such as "huggingface.co cannot be reached". is_offline: the hub is switched off, cannot be
    reached or does not offer the file; False for a full disk, and for a download that broke off or was altered.
    """

    def __init__(self, text: str, reason: str = "", is_offline: bool = False) -> None:
        super().__init__(text)
        self.reason = reason
        self.is_offline = is_offline


def named(text: str) -> Backbone | None:
    """The backbone that a user means by a name, or by a folder with its weights; None for "none".

    Weights from a folder are copied to the cache, where later commands find them by name. Raises SpecError.
    """
    if text.lower() == NONE:
        return None
    if not (Path(text) / FILE).is_file():
        return find_backbone(text)
    content = (Path(text) / FILE).read_bytes()
    for backbone in BACKBONES.values():
        if backbone.sha256 == hashlib.sha256(content).hexdigest():
            cache_file(backbone).parent.mkdir(parents=True, exist_ok=True)
            write_atomically(cache_file(backbone), content)
            return backbone
    raise SpecError(f"{text}: not the weights of a known backbone; expected those of {', '.join(BACKBONES)}")


def is_here(backbone: Backbone) -> bool:
    """Whether `fetch` probably needs no network. Reads no file."""
    return cache_file(backbone).is_file()


def fetch(backbone: Backbone) -> Path:
    """The file with the weights, downloaded if it is not here. Raises DataError."""
    path = cache_file(backbone)
    if not path.is_file():
        if os.environ.get("HF_HUB_OFFLINE"):
            reason = "HF_HUB_OFFLINE is set"
            raise WeightsError(f"the weights of {backbone.name} are not on this machine, and {reason}", reason, True)
        url = f"https://huggingface.co/{backbone.repository}/resolve/{backbone.revision}/{FILE}"
        file = RecipeFile(role="manifest", name=FILE, bytes=backbone.bytes, sha256=backbone.sha256, urls=(url,))
        content = download(file, path.with_suffix(".part"), lambda name, done, total: None)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, content)
    return path


def tensors(backbone: Backbone) -> dict[str, NDArray[np.float32]]:
    """The float32 weights, read-only, by their names in the file. Raises DataError."""
    content = fetch(backbone).read_bytes()
    start = 8 + int.from_bytes(content[:8], "little")
    found = {}
    for name, entry in json.loads(content[8:start]).items():
        if entry.get("dtype") == "F32":
            first, end = entry["data_offsets"]
            found[name] = np.frombuffer(content, "<f4", (end - first) // 4, start + first).reshape(entry["shape"])
    return found


def cache_file(backbone: Backbone) -> Path:
    return cache_folder() / "backbones" / f"{backbone.name}-{backbone.sha256[:8]}.safetensors"
