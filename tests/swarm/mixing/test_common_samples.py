"""Tests how members with private data build a representative set of shared samples, and judge updates on it."""

from dataclasses import replace

import numpy as np
import pytest

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.members_data import serialise_shared_samples
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.common_samples import SAMPLES_MAX, SharedSamples
from gossip.builtin.training.trainer import Trainer
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.update import Update


def shared_by(classes: int, *members: list[int]) -> SharedSamples:
    """Return shared samples, given each member's labels. Each image is one pixel that holds the member's index."""
    shared = SharedSamples(classes)
    for number, labels in enumerate(members):
        images = np.full((len(labels), 1, 1, 1), number, np.uint8)
        shared.add(images, np.array(labels, np.uint16), np.arange(len(labels)))
    return shared


@pytest.mark.parametrize(
    "members",
    [[[0, 1, 2] * 99], [[0, 1, 2] * 99] * 2, [[0, 1] * 99] * 4, [[0, 1, 2] * 99, *[[0, 1, 2]] * 5]],
    ids=["one member", "two members", "missing class", "a handful"],
)
def test_representative_samples_is_none_with_too_few_shared_samples(members: list[list[int]]) -> None:
    assert shared_by(3, *members).representative_samples() is None


@pytest.mark.parametrize("typical_count", [30, 1_000])
def test_representative_samples_come_equally_from_each_member(typical_count: int) -> None:
    images, labels = shared_by(
        4, [0] * 20_000, [1] * typical_count, [2] * typical_count, [3] * typical_count, [3] * typical_count
    ).representative_samples()
    counts = np.bincount(images.ravel())
    assert counts.tolist() == [min(SAMPLES_MAX // 5, typical_count)] * 5
    assert (labels == np.minimum(images.ravel(), 3)).all()
    assert len(set(labels[:12].tolist())) > 2, "a batch should mix several members"


def test_representative_samples_include_rare_classes() -> None:
    _, labels = shared_by(100, [0] * 400 + [1], [2] * 400, [*range(3, 100)] * 3).representative_samples()
    assert set(labels.tolist()) == set(range(100))


def test_harmful_update_is_reverted_once_peers_have_shared_samples() -> None:
    recipe = find_recipe("glyphs")
    data = load_dataset(recipe)
    model = build_model(
        resolve_layers(("dense 16", "relu", "dense classes"), recipe.shape, 10), recipe.mean, recipe.std
    )
    own_rows = np.flatnonzero(data.train_labels < 4)
    trainer = Trainer(TrainSpec(), 1, model, replace(data, is_own=True), own_rows, order_seed=9)
    start = trainer.x.copy()

    def is_accepted(peer: bytes, norm: float) -> bool:
        levels = np.random.default_rng(1).choice(np.array([-1, 1], np.int8), (start.size // BLOCK, BLOCK))
        update = Update(peer, np.arange(len(levels), dtype=np.int32), levels, np.full(len(levels), norm, "f4"), norm)
        trainer.x[:] = start
        update.add_to(trainer.x)
        return bool(trainer.policy.trust.accepted_share(update)) and trainer.policy.trust.accepts(update, trainer.x)

    assert is_accepted(b"honest", 1e-4)
    for digits in ((4, 5, 6), (7, 8, 9)):
        assert is_accepted(b"bad", 2.0)
        rows = np.isin(data.train_labels, digits)
        peer_data = replace(data, train_images=data.train_images[rows], train_labels=data.train_labels[rows])
        trainer.add_shared_samples(serialise_shared_samples(peer_data, 0.1)[0])
    assert not is_accepted(b"bad", 2.0)
    np.testing.assert_allclose(trainer.x, start, atol=1e-5)
    assert is_accepted(b"honest", 1e-4)
