"""Tests training on a user's folder of images with one command, and using the resulting model."""

import random
from pathlib import Path

import pytest
from node_inputs import Start
from other_constants import with_constants
from PIL import Image, ImageDraw

from gossip.node.history import Event
from harness.live.processes import EventTail, GossipProcess, wait_until

pytestmark = pytest.mark.slow
# The suggested run would have 20,000 samples, but these shapes are learnt from the first thousand.
SHORT_RUN = with_constants("gossip.builtin.spec.own_data", EPOCHS=1, SAMPLES_MIN=5_000, IMAGE_SAMPLES_PER_NODE_MIN=0)


def draw(path: Path, is_square: bool, rng: random.Random) -> Path:
    """Save an image of a square or a disc. The image is small, because larger images would get a larger model."""
    side = rng.randint(29, 32)
    image = Image.new("RGB", (side, side), (250, 250, 240))
    size = rng.randint(15, 20)
    left = rng.randint(2, 7)
    top = rng.randint(2, 7)
    pen = ImageDraw.Draw(image)
    box = (left, top, left + size, top + size)
    (pen.rectangle if is_square else pen.ellipse)(box, fill=(rng.randint(0, 90), 40, 60))
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(path)
    return path


def stop_after(launcher: GossipProcess, run: Path, name: str) -> Event:
    """Send Ctrl-C once the first node has trained and logged an event of this name. Return that event."""
    tail = EventTail(run / "nodes" / "n0")

    def find_event() -> Event | None:
        tail.read()
        assert launcher.process.poll() is None, launcher.diagnostics()
        has_trained = any(event["event"] == "status" and event["step"] > 0 for event in tail.events)
        return next((event for event in tail.events if event["event"] == name and has_trained), None)

    event = wait_until(find_event, 60.0, f"{name} of the first node")
    launcher.interrupt()
    launcher.result()
    return event


@pytest.mark.soak
def test_train_predict_and_retrain_on_an_image_folder(start: Start, tmp_path: Path) -> None:
    rng = random.Random(1)
    for number in range(200):
        is_square = number % 2 == 1
        draw(tmp_path / "shapes" / ("square" if is_square else "disc") / f"{number}.jpg", is_square, rng)
    cache = {"GOSSIP_CACHE": str(tmp_path / "cache")}
    options = ("--alone-steps", 0, "--json")
    spec = tmp_path / "shapes.toml"
    first = start("train", "shapes", "--nodes", 2, *options, name="first", prefix=SHORT_RUN, **cache)
    result = first.result(240.0)
    assert result["accuracy_min"] > 0.9
    assert spec.read_text() in first.out.read_text()

    for is_square in (True, False):
        picture = draw(tmp_path / "new.png", is_square, rng)
        prediction = start("predict", result["run"], picture, "--json", **cache).result(30.0)
        assert prediction["class"] == ("square" if is_square else "disc")

    spec.write_text(spec.read_text().replace("samples = ", "samples = 1"))  # prepend a digit, to change the setting
    retraining = start(
        "train", "shapes", "--init", result["run"], "--nodes", 1, *options, "--run-dir", "again", **cache
    )
    # "fresh" lists what was initialized randomly instead of being loaded from the first model.
    assert stop_after(retraining, tmp_path / "again", "started_from")["fresh"] == []
    assert "shapes.toml exists with other settings and is not used here" in retraining.out.read_text()
