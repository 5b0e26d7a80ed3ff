"""Generates folders of small single-colour images, as local training data that a model learns in seconds."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
from PIL import Image

COLOURS = {"red": (200, 40, 40), "green": (40, 180, 40), "blue": (40, 40, 200), "grey": (120, 120, 120)}


def draw(folder: Path, counts: Mapping[str, int], names: Mapping[str, str] | None = None, seed: int = 1) -> Path:
    """Write noisy images into one subfolder for each colour, and return `folder`.

    Args:
        folder: The root of the data set.
        counts: The number of images of each colour.
        names: The subfolder of each colour, if it is not the colour's name.
        seed: The seed of the noise.
    """
    rng = np.random.default_rng(seed)
    for colour, count in counts.items():
        class_folder = folder / (names or {}).get(colour, colour)
        class_folder.mkdir(parents=True, exist_ok=True)
        for number in range(count):
            pixels = np.clip(np.array(COLOURS[colour]) + rng.normal(0, 30, (12, 12, 3)), 0, 255)
            Image.fromarray(pixels.astype(np.uint8)).save(class_folder / f"IMG_{number}.png")
    return folder
