"""Trained models for the browser, which runs them: layers, and all numbers as text."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import numpy as np

from gossip.apps.board.extractors import Extractors
from gossip.backbones.weights import is_here
from gossip.observe import strict_json
from gossip.runs.trained_model import open_model
from gossip.util.table_scale import REACH

SMALL = 500_000  # parameters up to which they are sent in 32 bits, larger models in 16
SCRIPTS = ("network.js", "picture.js", "draw.js")  # of the drawing page


def for_browser(run: Path) -> dict[str, Any]:
    """Raises GossipError where the run has no model that can be read.

    numbers: base64 of float32 or float16, little-endian; each layer names its parameters, and where they
    begin. Images and weights are in the order of the kernels: rows, columns, channels. A backbone is not sent: the
    browser runs the layers on the features that `seen` gives.
    """
    trained = open_model(run)
    found, at = trained.found, 0
    places: dict[int, dict[str, int]] = {}  # by layer: the first number of each of its parameters
    arrays = []
    for name, array in found.parameters.items():
        number, _, kind = name.partition(".")
        places.setdefault(int(number), {})[kind.rpartition(".")[2]] = at
        arrays.append(array.ravel())
        at += array.size
    names = ("kind", "input", "output", "kernel", "stride", "padding", "parts", "name", "other")
    layers = [
        {name: getattr(layer, name) for name in names} | {"at": places.get(number, {})}
        for number, layer in enumerate(found.layers)
    ]
    bits = 32 if at <= SMALL else 16
    numbers = np.concatenate(arrays).astype(f"<f{bits // 8}")
    recipe = trained.recipe
    return {
        "name": run.name,
        "classes": list(found.classes),
        "shape": trained.shape,
        "backbone": trained.backbone,
        "fit": trained.fit,
        "mean": found.mean,
        "std": found.std,
        "layers": layers,
        "is_light_on_dark": recipe is not None and not trained.is_of_table and is_of_light_digits(trained),
        "is_of_table": trained.is_of_table,
        "columns": trained.columns,
        "reach": REACH if found.dtype == "float32" else 0,
        "bits": bits,
        "numbers": base64.b64encode(numbers.tobytes()).decode(),
    }


def seen(run: Path, picture: bytes, extractors: Extractors) -> dict[str, Any]:
    """What the run's model reads of a picture file, as for `gossip predict`. Raises GossipError.

    pixels: base64 of uint8, rows, columns, channels. With a backbone also features, a list of numbers; or, until its
    weights are loaded, waiting: a sentence.
    """
    trained = open_model(run)
    pixels = trained.seen(picture)
    told = {"pixels": base64.b64encode(pixels.tobytes()).decode()}
    if not trained.backbone:
        return told
    backbone = trained.extractor.backbone
    if extractor := extractors.loaded(backbone):
        return told | {"features": extractor.features(pixels).ravel().tolist()}
    doing = "Loading" if is_here(backbone) else "Downloading"
    return told | {"waiting": f"{doing} the backbone {backbone.name} ({backbone.bytes / 1e6:,.0f} MB) …"}


def is_of_light_digits(trained: Any) -> bool:
    """Whether the model was trained on digits light on dark, as far as that is certain."""
    blank = np.full((*trained.shape[:2], trained.shape[2]), 255, np.uint8)
    blank[trained.shape[0] // 3 : -trained.shape[0] // 3, trained.shape[1] // 2] = 0
    return bool(trained.sees_inverted(blank))


def saved_page(page: Path, models: list[dict[str, Any]]) -> str:
    """The drawing page as one file with these models, which works without a server and can be sent to somebody.

    page: the folder with its parts.
    """
    style = (page / "board.css").read_text(encoding="utf-8")
    scripts = "\n".join((page / name).read_text(encoding="utf-8") for name in SCRIPTS)
    data = strict_json(models).replace("<", "\\u003c")  # a class's name must not end the script
    return f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Draw</title>
<style>{style}</style>
<main id="view"><h1>What do these models see?</h1><p class="soft" id="hint"></p></main>
<script>{scripts}
const models = {data};
document.getElementById("hint").textContent = Draw.hint(models);
Draw.show(document.getElementById("view"), models);
</script>
</html>
"""
