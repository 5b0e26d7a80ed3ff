"""Writes and reads model.safetensors in a run's folder."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from gossip.builtin.models import portable
from gossip.builtin.models.calibration import UNCALIBRATED, Calibration
from gossip.builtin.models.layers import Layer
from gossip.builtin.models.model import Model
from gossip.builtin.runs.table_columns import local_column_formats, local_table_columns
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.private_data import read_guarantee
from gossip.errors import SpecError
from gossip.node.folder import RunFolder


def save_model(
    run: RunFolder, model: Model, x: np.ndarray, experiment: Experiment, calibration: Calibration | None = None
) -> None:
    """Write model.safetensors. x: the parameters, float32, at least model.dim long."""

    recipe = experiment.recipe
    columns, label = local_table_columns(recipe, experiment.node.data_dir)
    inputs = columns, label, recipe.dtype, recipe.backbone or "", recipe.backbone_sha256 or ""
    formats = local_column_formats(recipe, experiment.node.data_dir)
    guarantee = read_guarantee(recipe, experiment.node.data_dir)
    privacy = guarantee.for_model() if guarantee else None
    data = portable.pack(
        model.layers,
        recipe.classes,
        recipe.mean,
        recipe.std,
        x,
        experiment.canonical(),
        *inputs,
        formats,
        privacy,
        calibration or UNCALIBRATED,
    )
    run.write(run.model.name, data)


def load_parameters(path: Path, model: Model) -> np.ndarray:
    """Return the parameters in a model file, float32[model.dim].

    Raises SpecError if the file is invalid or has a different architecture than `model`.
    """
    saved_model = portable.read(path)
    texts, expected = ([layer.text for layer in layers] for layers in (saved_model.layers, model.layers))
    if texts != expected or saved_model.shape != model.layers[0].input:
        raise SpecError(
            f"{path}: another architecture: it holds {_describe_layers(saved_model.layers)}, "
            f"expected {_describe_layers(model.layers)}"
        )
    return saved_model.x


def _describe_layers(layers: Sequence[Layer]) -> str:
    """Return an architecture as text: its layers, and the size of its images."""
    height, width, channels = layers[0].input
    return f"{', '.join(layer.text for layer in layers)} on {height}x{width}x{channels}"
