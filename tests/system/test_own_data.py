"""A folder of one's own pictures: trained with one command, kept as an experiment, and its model used."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from PIL import Image, ImageDraw
from processes import Start

pytestmark = pytest.mark.slow


def draw(path: Path, is_square: bool, chance: random.Random) -> Path:
    """A shape somewhere on paper, as a photo of any size."""
    side = chance.randint(90, 140)
    image = Image.new("RGB", (side, side), (250, 250, 240))
    size, left, top = chance.randint(30, 50), chance.randint(5, 35), chance.randint(5, 35)
    pen, box = ImageDraw.Draw(image), (left, top, left + size, top + size)
    (pen.rectangle if is_square else pen.ellipse)(box, fill=(chance.randint(0, 90), 40, 60))
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(path)
    return path


def test_a_folder_of_pictures(start: Start, tmp_path: Path) -> None:
    chance = random.Random(1)
    for number in range(200):
        is_square = number % 2 == 1
        draw(tmp_path / "shapes" / ("square" if is_square else "disc") / f"{number}.jpg", is_square, chance)
    cache = {"GOSSIP_CACHE": str(tmp_path / "cache")}
    words = ("--alone-steps", 0, "--json")
    first = start("train", "shapes", "--nodes", 2, *words, name="first", **cache)
    result = first.result(240.0)
    assert result["accuracy_min"] > 0.9
    kept = tmp_path / "shapes.toml"
    assert kept.read_text() in first.out.read_text()

    for is_square in (True, False):
        picture = draw(tmp_path / "new.png", is_square, chance)
        seen = start("predict", result["run"], picture, "--json", **cache).result(30.0)
        assert seen["class"] == ("square" if is_square else "disc")

    kept.write_text(kept.read_text().replace("samples = ", "samples = 1"))
    again = start("train", "shapes", "--init", result["run"], "--nodes", 1, *words, name="again", **cache)
    assert again.result(240.0)["accuracy_min"] > 0.9
    assert "shapes.toml exists with other settings and is not used here" in again.out.read_text()
