"""Serialises trained models as JSON, so that the browser can run them."""

import base64
from pathlib import Path
from typing import Any

import numpy as np

from gossip.apps.board.extractors import Extractors
from gossip.builtin.backbones.weights import is_available_locally
from gossip.builtin.runs.trained_model import open_model
from gossip.util.strict_json import strict_json
from gossip.util.table_scale import OUTLIER_MARGIN
from gossip.util.units import format_bytes

FLOAT32_PARAMETERS_MAX = 500_000  # larger models are sent as float16
SCRIPTS = ("network.js", "picture.js", "draw.js")  # the drawing page needs these


def serialize_model(run: Path) -> dict[str, Any]:
    """Serialise the run's model for inference in the browser.

    A backbone is not included: the browser runs the layers on the features from `preprocess_picture`.

    Returns:
        A JSON-compatible dict. "numbers" holds all parameters as base64 of little-endian float32 or float16, and each
        layer's "at" maps its parameter names to their offsets. Images and weights use the kernels' layout: rows,
        columns, channels.

    Raises:
        GossipError: If the run has no readable model.
    """
    model = open_model(run)
    model_file = model.found  # the contents of model.safetensors
    offset = 0
    offsets: dict[int, dict[str, int]] = {}  # layer index -> parameter name -> offset
    arrays = []
    for name, array in model_file.calibrated_parameters.items():
        index, _, kind = name.partition(".")
        offsets.setdefault(int(index), {})[kind.rpartition(".")[2]] = offset
        arrays.append(array.ravel())
        offset += array.size
    layer_fields = ("kind", "input", "output", "kernel", "stride", "padding", "parts", "name", "other")
    layers = [
        {name: getattr(layer, name) for name in layer_fields} | {"at": offsets.get(index, {})}
        for index, layer in enumerate(model_file.layers)
    ]
    bits = 32 if offset <= FLOAT32_PARAMETERS_MAX else 16
    weights = np.concatenate(arrays).astype(f"<f{bits // 8}")
    recipe = model.recipe
    return {
        "name": run.name,
        "classes": list(model_file.classes),
        "shape": model.shape,
        "backbone": model.backbone,
        "fit": model.fit,  # how a picture is resized to `shape`
        "mean": model_file.mean,
        "std": model_file.std,
        "layers": layers,
        "is_light_on_dark": recipe is not None and not model.is_of_table and expects_light_digits(model),
        "is_of_table": model.is_of_table,  # whether the data is tabular
        "columns": model.columns,
        # How far a scaled table value may lie outside [0, 1]; see util/table_scale.py.
        "reach": OUTLIER_MARGIN if model_file.dtype == "float32" else 0,
        "bits": bits,
        "numbers": base64.b64encode(weights.tobytes()).decode(),
    }


def preprocess_picture(run: Path, picture: bytes, extractors: Extractors) -> dict[str, Any]:
    """Convert an image file into the input of the run's model, as `gossip predict` does.

    Returns:
        A dict with "pixels", base64 of uint8[rows, columns, channels]. For a model with a backbone it also holds
        "features", or a "waiting" message until the backbone has loaded.

    Raises:
        GossipError: If the model, its backbone or the image cannot be read.
    """
    model = open_model(run)
    pixels = model.seen(picture)  # the image as the model receives it
    result = {"pixels": base64.b64encode(pixels.tobytes()).decode()}
    if not model.backbone:
        return result
    backbone = model.extractor.backbone
    if extractor := extractors.get_if_loaded(backbone):
        return result | {"features": extractor.features(pixels).ravel().tolist()}
    activity = "Loading" if is_available_locally(backbone) else "Downloading"
    return result | {"waiting": f"{activity} the backbone {backbone.name} ({format_bytes(backbone.bytes)}) …"}


def expects_light_digits(model: Any) -> bool:
    """Return whether the model is known to be trained on light digits on a dark background."""
    # Probe with a dark stroke on white: the preprocessing inverts it only for such a model.
    dark_stroke = np.full((*model.shape[:2], model.shape[2]), 255, np.uint8)
    dark_stroke[model.shape[0] // 3 : -model.shape[0] // 3, model.shape[1] // 2] = 0
    return bool(model.sees_inverted(dark_stroke))


def saved_page(page: Path, models: list[dict[str, Any]]) -> str:
    """Return the drawing page as one HTML file that works without a server.

    Args:
        page: The folder with the page's scripts and style sheet.
        models: The models to embed, from `serialize_model`.
    """
    style = (page / "board.css").read_text(encoding="utf-8")
    scripts = "\n".join((page / name).read_text(encoding="utf-8") for name in SCRIPTS)
    data = strict_json(models).replace("<", "\\u003c")  # a class name containing </script> must not close the tag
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
