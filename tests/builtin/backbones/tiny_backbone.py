"""A tiny stand-in for a pretrained image network (backbone), so that tests need no download.

Its features are the mean colours of an image's four quadrants, multiplied by a fixed random matrix.
"""

import hashlib
import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import BACKBONES, Backbone
from gossip.builtin.spec.own_data import experiment_for

COLOURS = {"red": (200, 40, 40), "green": (40, 200, 40), "blue": (40, 40, 200)}
MATRIX = np.random.RandomState(0).standard_normal((12, 24)).astype("<f4")
_HEADER = json.dumps({"matrix": {"dtype": "F32", "shape": MATRIX.shape, "data_offsets": [0, MATRIX.nbytes]}}).encode()
# A safetensors file: the header's length, the JSON header, and the data.
WEIGHTS = len(_HEADER).to_bytes(8, "little") + _HEADER + MATRIX.tobytes()
TINY = Backbone(
    name="tiny",
    repository="tests/tiny",
    revision="0" * 40,
    bytes=len(WEIGHTS),
    sha256=hashlib.sha256(WEIGHTS).hexdigest(),
    licence="MIT",
    module=__name__,
    side=32,
    features=24,
    gflop=1e-6,
)


class Network:
    calls = 0  # calls of `features`, over all instances

    def __init__(self, tensors: dict[str, np.ndarray]) -> None:
        self._matrix = tensors["matrix"]

    def features(self, pixels: np.ndarray) -> np.ndarray:
        Network.calls += 1
        quarters = pixels.reshape(2, 16, 2, 16, 3).mean(axis=(1, 3), dtype=np.float32)
        return (quarters.ravel() / 255 - 0.5) @ self._matrix


def install(monkeypatch: pytest.MonkeyPatch, folder: Path) -> Backbone:
    """Make TINY this process's only backbone, with its weights in a new cache under `folder`."""
    monkeypatch.setenv("GOSSIP_CACHE", str(folder / "cache"))
    monkeypatch.setattr(Network, "calls", 0)
    for name in [*BACKBONES]:
        monkeypatch.delitem(BACKBONES, name)
    monkeypatch.setitem(BACKBONES, TINY.name, TINY)
    (folder / "tiny").mkdir()
    (folder / "tiny" / "model.safetensors").write_bytes(WEIGHTS)
    weights.resolve_backbone(str(folder / "tiny"))
    return TINY


def write_experiment(folder: Path) -> Path:
    """Write the settings file of a practically endless run on photos, and return its path.

    The photos' features are stored in `folder/cache`, which is not the default cache of any process.
    """
    folder.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        install(patch, folder)
        experiment = experiment_for(write_photos(folder / "photos"), None, 2, {"train.samples": 10**9}, TINY.name)
    (folder / "photos.toml").write_text(experiment.to_toml())
    return folder / "photos.toml"


def write_photos(folder: Path, classes: tuple[str, ...] = tuple(COLOURS), count: int = 10, seed: int = 0) -> Path:
    """Write a subfolder of noisy 96 by 72 JPEGs for each class in COLOURS, and return `folder`."""
    for name in classes:
        (folder / name).mkdir(parents=True, exist_ok=True)
        for number in range(count):
            noise = np.random.RandomState([seed, number, *COLOURS[name]]).randint(-40, 40, (3, 4, 3))
            picture = Image.fromarray((noise + COLOURS[name]).astype(np.uint8)).resize((96, 72))
            picture.save(folder / name / f"{seed}-{number}.jpg")
    return folder
