"""Tests that a model accepts float32 features as well as uint8 pixels."""

from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.training.batches import Batches
from gossip.data.arriving import ArrivingData
from gossip.data.augmentation import Augmentation
from gossip.data.chunks import MANIFEST, chunk_name, parse_manifest
from gossip.data.sources.preparing import DEFAULTS, plan, prepare
from gossip.data.sources.source import Item, Pixels, Source
from gossip.data.store import load_dataset


def test_float_features_are_not_clipped_to_pixel_range() -> None:
    rng = np.random.default_rng(1)
    model = build_model(resolve_layers(("dense classes",), (1, 384, 1), 3), (0.25,), (0.5,))
    x = model.init(1)
    features = rng.normal(0, 3, (37, 1, 384, 1)).astype(np.float32)
    expected = (features.reshape(37, -1) - 0.25) / 0.5 @ x[: 3 * 384].reshape(3, 384).T
    assert model.logits(x, features) == pytest.approx(expected, abs=1e-3)


def test_feature_of_one_equals_pixel_of_255() -> None:
    """A model trained on a table quantised to uint8 can therefore be trained further on its float features."""
    rng = np.random.default_rng(2)
    model = build_model(resolve_layers(("dense 8", "relu", "dense classes"), (2, 5, 3), 4), (0.2, 0.4, 0.6), (0.3,) * 3)
    pixels, labels = rng.integers(0, 256, (21, 2, 5, 3), np.uint8), rng.integers(0, 4, 21, np.uint16)
    x = model.init(1)
    pixel_gradient, feature_gradient = np.zeros((2, model.dim), np.float32)
    loss = model.loss_and_grad(x, pixels, labels, pixel_gradient)
    assert model.loss_and_grad(x, pixels / np.float32(255), labels, feature_gradient) == pytest.approx(loss, rel=1e-5)
    assert feature_gradient == pytest.approx(pixel_gradient, abs=1e-5)


def test_non_tabular_features_go_through_chunks_and_batches_unchanged(tmp_path: Path) -> None:
    """Features from a pretrained encoder must survive being written to data files (chunks) and batched.

    Flip augmentation must reverse the order of the floats, not the order of their bytes.
    """
    features = np.random.default_rng(3).normal(0, 3, (40, 1, 384, 1)).astype(np.float32)
    source = Source([Item(str(n), "ab"[n % 2]) for n in range(40)], Pixels(features), dtype="float32")
    recipe = prepare(plan(source, DEFAULTS), tmp_path, "encoded")
    dataset = load_dataset(recipe, str(tmp_path))
    batches = Batches(dataset, np.arange(32), 32, 1, Augmentation(True, 0))
    batch_rows, source_rows = {row.tobytes() for row in batches.next(32, 0)[0]}, {row.tobytes() for row in features}
    assert (
        batch_rows & source_rows
        and batch_rows - source_rows
        and batch_rows - source_rows <= {row[:, ::-1].tobytes() for row in features}
    )
    # Load the same file as a node that downloads it would, with a memory limit of 1 GB.
    downloaded_data = ArrivingData(parse_manifest((tmp_path / MANIFEST).read_bytes(), ""), recipe.mean, 1e9)
    downloaded_data.put(0, 0, (tmp_path / chunk_name(0)).read_bytes())
    assert (downloaded_data.train_images[0] == dataset.train_images[0]).all()
