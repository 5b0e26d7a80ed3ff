"""Tests training on a user's folder of images with one command, and using the resulting model."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from PIL import Image, ImageDraw
from processes import EventTail, GossipProcess, Start, wait_until

from gossip.observe import Event

pytestmark = pytest.mark.slow


def draw(path: Path, is_square: bool, chance: random.Random) -> Path:
    """Save an image of a square or a disc, with a random size. It is small, because larger ones get a larger model."""
    side = chance.randint(29, 32)
    image = Image.new("RGB", (side, side), (250, 250, 240))
    size = chance.randint(15, 20)
    left = chance.randint(2, 7)
    top = chance.randint(2, 7)
    pen = ImageDraw.Draw(image)
    box = (left, top, left + size, top + size)
    (pen.rectangle if is_square else pen.ellipse)(box, fill=(chance.randint(0, 90), 40, 60))
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(path)
    return path


def stop_after(launcher: GossipProcess, run: Path, name: str) -> Event:
    """Send Ctrl-C once the first node has trained and logged an event of this name. Return that event."""
    tail = EventTail(run / "nodes" / "n0")

    def found() -> Event | None:
        tail.read()
        assert launcher.process.poll() is None, launcher.story()
        has_trained = any(event["event"] == "status" and event["step"] > 0 for event in tail.events)
        return next((event for event in tail.events if event["event"] == name and has_trained), None)

    event = wait_until(found, 60.0, f"{name} of the first node")
    launcher.interrupt()
    launcher.result()
    return event


def test_a_folder_of_pictures(start: Start, tmp_path: Path) -> None:
    chance = random.Random(1)
    for number in range(200):
        is_square = number % 2 == 1
        draw(tmp_path / "shapes" / ("square" if is_square else "disc") / f"{number}.jpg", is_square, chance)
    cache = {"GOSSIP_CACHE": str(tmp_path / "cache")}
    words = ("--alone-steps", 0, "--json")
    kept = tmp_path / "shapes.toml"
    first = start("train", "shapes", "--nodes", 2, *words, name="first", **cache)
    result = first.result(240.0)
    assert result["accuracy_min"] > 0.9
    assert kept.read_text() in first.out.read_text()

    for is_square in (True, False):
        picture = draw(tmp_path / "new.png", is_square, chance)
        seen = start("predict", result["run"], picture, "--json", **cache).result(30.0)
        assert seen["class"] == ("square" if is_square else "disc")

    kept.write_text(kept.read_text().replace("samples = ", "samples = 1"))
    again = start("train", "shapes", "--init", result["run"], "--nodes", 1, *words, "--run-dir", "again", **cache)
    assert stop_after(again, tmp_path / "again", "started_from")["fresh"] == []
    assert "shapes.toml exists with other settings and is not used here" in again.out.read_text()
