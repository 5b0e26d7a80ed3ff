"""Passes an experiment's MLP and shards to PyTorch processes, so that they start as gossip's own nodes do."""

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from gossip import Experiment


def save_shard(path: Path, experiment: Experiment, shard: int) -> None:
    """Write the initial weights, one shard of the training samples and all held-out samples to a .npz file."""
    # Imported here, so that processes which only load a shard do not import Numba.
    from gossip.builtin.models.layout import named_parameters, parameter_layout
    from gossip.builtin.training.building import build_experiment_model
    from gossip.data.store import load_dataset

    data = load_dataset(experiment.recipe)
    indices = experiment.indices_of(shard, data.train_labels)
    x = build_experiment_model(experiment).init(experiment.seed)
    initial_parameters = named_parameters(x, parameter_layout(experiment.layers)).values()
    np.savez(
        path,
        images=data.train_images[indices],
        labels=data.train_labels[indices],
        test_images=data.test_images,
        test_labels=data.test_labels,
        mean=experiment.recipe.mean[0],
        std=experiment.recipe.std[0],
        **{f"start{number:02}": value for number, value in enumerate(initial_parameters)},
    )


def load_shard(path: str | Path) -> tuple[nn.Module, dict[str, Tensor]]:
    """Return the MLP whose weights and biases the file holds, and the file's arrays, with normalised images."""
    data = {name: torch.from_numpy(array) for name, array in np.load(path).items()}
    for part in ("", "test_"):
        data[f"{part}images"] = ((data[f"{part}images"].flatten(1) / 255 - data["mean"]) / data["std"]).float()
        data[f"{part}labels"] = data[f"{part}labels"].long()
    initial_parameters = [data[name] for name in data if name.startswith("start")]
    layers = [layer for weight in initial_parameters[::2] for layer in (nn.Linear(*weight.T.shape), nn.ReLU())]
    model = nn.Sequential(*layers[:-1])
    model.load_state_dict(dict(zip(model.state_dict(), initial_parameters, strict=True)))
    return model, data
