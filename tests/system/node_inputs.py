"""Experiment files and images for tests that start real nodes, and the types of their fixtures."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fork_server import CHILD_PREFIX
from PIL import Image, ImageDraw, ImageFont

from harness.live.paced import PACED
from harness.live.processes import ENDLESS, GossipProcess

# A quarter of the parameters of the preset "mlp", which makes steps and exchanges that much cheaper.
SMALL_MODEL = {"model_preset": "", "model_layers": ["dense 32", "relu", "dense classes"]}
# In this environment, the nodes of a forked `gossip train` sleep after each step, and so leave the cores free.
PACED_NODES = {CHILD_PREFIX: json.dumps(PACED)}


def spec_text(**changes: Any) -> str:
    """Return the TOML text of a small experiment on "glyphs", a built-in data set of rendered digits.

    `changes` replace or add settings. For example, `train_batch=64` sets `batch` in the section [train].
    """
    values: dict[str, Any] = {
        "data_recipe": "glyphs",
        "data_partition": "iid",
        "data_shards": 2,
        "model_preset": "mlp",
        "train_samples": ENDLESS,
        "train_batch": 32,
        "train_learning_rate": 0.03,
        "exchange_every_steps": 8,
        "exchange_blocks": 0.25,
        **changes,
    }
    lines = ['name = "test"', "seed = 1"]
    for section in ("data", "model", "train", "exchange", "node"):
        keys = {name.removeprefix(f"{section}_"): value for name, value in values.items() if name.startswith(section)}
        lines += [f"[{section}]"] if keys else []
        lines += [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
    return "\n".join(lines) + "\n"


def draw_digit(digit: str) -> Image.Image:
    """Draw a black digit on white, like a photo of ink on paper."""
    image = Image.new("L", (240, 240), "white")
    ImageDraw.Draw(image).text((120, 120), digit, fill="black", font=ImageFont.load_default(size=210), anchor="mm")
    return image


Start = Callable[..., GossipProcess]  # the fixtures `start` and `start_node`
WriteSpec = Callable[..., Path]  # the fixture `write_spec`
