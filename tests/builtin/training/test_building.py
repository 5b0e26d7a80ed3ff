"""Tests that a model is built with the settings of its experiment file."""

from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.spec import load
from gossip.builtin.training.building import build_experiment_model
from gossip.errors import InvariantError
from gossip.swarm.protocol.exchanging.batch_size import BATCH_MAX


@pytest.mark.parametrize(("batch", "batch_max"), [("48", 48), ('"auto"', BATCH_MAX)])
def test_model_gets_label_smoothing_and_maximum_batch_size(tmp_path: Path, batch: str, batch_max: int) -> None:
    """Batch normalisation needs a whole batch at once, so the model allocates memory for exactly the largest one."""
    path = tmp_path / "small.toml"
    layers = '["conv 4 3x3 stride 2", "batchnorm", "relu", "avgpool all", "dense classes"]'
    path.write_text(
        f'[data]\nrecipe = "glyphs"\n[model]\nlayers = {layers}\n[train]\nbatch = {batch}\nlabel_smoothing = 0.2\n'
    )
    model = build_experiment_model(load(path))
    assert (model.smoothing, model.batch) == (0.2, batch_max)
    images, labels = np.zeros((batch_max + 1, 28, 28, 1), np.uint8), np.zeros(batch_max + 1, np.uint8)
    x = model.init(1)
    assert np.isfinite(model.loss_and_grad(x, images[1:], labels[1:], np.zeros_like(x)))
    with pytest.raises(InvariantError, match=f"a batch of {batch_max + 1} for a model built for {batch_max}"):
        model.loss_and_grad(x, images, labels, np.zeros_like(x))
    assert len(model.evaluate(x, images, labels).predictions) == batch_max + 1
