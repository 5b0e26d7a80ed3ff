"""Saves a plain loop's final model, for loop/saving/final_file.py."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from gossip.torch.values.moving_average import MovingAverage
from gossip.torch.values.trained_values import TrainedValues

FILE_NAME = "final.pt"
DIGEST_KEY = "model_digest"  # only in a checkpoint of the common final model
EXTERNAL_PARAMETERS_KEY = "parameters_outside_the_model"


def _is_exchanged(average: MovingAverage, exchanged: Sequence[torch.Tensor]) -> bool:
    return average.tensor(next(iter(average.names))) in set(exchanged)


def save_final_model(
    path: Path, model: nn.Module, exchanged: Sequence[torch.Tensor], values: TrainedValues, digest: str | None
) -> None:
    """Write the model without its frozen parameters, which the user has already. Raises OSError or RuntimeError."""
    frozen = set(model.parameters()).difference(exchanged)
    state = {
        name: value.detach() if torch.is_tensor(value) else value
        for name, value in model.state_dict(keep_vars=True).items()
        if not (torch.is_tensor(value) and value in frozen)
    }
    content: dict[str, Any] = {"model": state} | ({DIGEST_KEY: digest} if digest else {})
    if values.external:
        content[EXTERNAL_PARAMETERS_KEY] = values.state_dict()
    if (average := values.average).names and (not average.is_optional or _is_exchanged(average, exchanged)):
        content["average"] = {key: average.tensor(name).detach() for name, key in average.names.items()}
    torch.save(content, path)
