"""Whether the members' data are IID, by labels and by what exchanges do."""

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import BUILT_IN_TRAINER, HeterogeneityConfig
from gossip.mixing.heterogeneity import UpdateAlignment, are_labels_alike, entropy
from gossip.mixing.mixer import Mixer
from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.update import Update

CONFIG = HeterogeneityConfig()


@pytest.mark.parametrize("samples", [60, 2_000])
def test_labels_drawn_from_all_data_are_alike(samples):
    draw = np.random.default_rng(1)
    held_out = draw.integers(0, 10, 1_000).astype(np.uint16)
    assert all(are_labels_alike(draw.integers(0, 10, samples).astype(np.uint16), held_out, CONFIG) for _ in range(20))


@pytest.mark.parametrize("missing", [3, 5, 7])
def test_shards_without_some_classes_are_non_iid(missing):
    draw = np.random.default_rng(1)
    held_out = draw.integers(0, 10, 1_000).astype(np.uint16)
    assert not are_labels_alike(draw.integers(0, 10 - missing, 2_000).astype(np.uint16), held_out, CONFIG)


def _train_apart(steps_of) -> ExchangePolicy:
    """Three nodes step and exchange in turn; what the first one's exchanges tell."""
    draw, blocks = np.random.default_rng(2), 40
    start = draw.normal(size=blocks * BLOCK).astype(np.float32)
    xs = [start.copy() for _ in range(3)]
    policy = ExchangePolicy(blocks, BUILT_IN_TRAINER, (), has_own_data=True)
    mixers = [Mixer(xs[0], policy=policy), Mixer(xs[1]), Mixer(xs[2])]
    for _ in range(150):
        for number, x in enumerate(xs):
            x += np.float32(0.01) * steps_of(number, draw, x.size)
        i, j = draw.permutation(3)[:2]
        offer = mixers[i].offer(xs[i], 0.5, skip_in_flight=True)
        assert offer is not None
        answer, _ = mixers[j].respond(xs[j], offer)
        mixers[i].apply(xs[i], offer.offered, answer)
    return policy


def test_noise_is_told_from_data_that_lead_elsewhere():
    """Each node's steps are noise in the first case; in the second each also has a direction of its own."""
    ways = np.random.default_rng(3).normal(size=(3, 40 * BLOCK)).astype(np.float32)
    noise = _train_apart(lambda number, draw, size: draw.normal(size=size).astype(np.float32))
    assert noise.seems_iid and not noise.seems_non_iid
    away = _train_apart(lambda number, draw, size: ways[number] + draw.normal(size=size).astype(np.float32))
    assert away.seems_non_iid and not away.seems_iid


def test_data_count_as_non_iid_until_some_exchanges_have_told():
    assert UpdateAlignment(4, CONFIG).value == 0.0
    assert UpdateAlignment(4, CONFIG).seems_non_iid and not UpdateAlignment(4, CONFIG).seems_iid


def test_a_head_start_is_not_taken_for_non_iid_data():
    """Who began a moment earlier pulls the others one way at first. They then sent three times the bytes for good."""
    draw, alignment = np.random.default_rng(1), UpdateAlignment(1, CONFIG)
    block, by, failed = np.zeros(1, np.int32), np.ones(1, np.float32), np.zeros(1, np.bool_)
    way, before = draw.normal(size=BLOCK), np.zeros(BLOCK)
    for number in range(300):
        noise = draw.normal(size=BLOCK)  # an exchange undoes the noise of the last steps, and some of the one before
        levels = np.rint(noise - 0.5 * before + way * (number < 25)).astype(np.int8)
        alignment.add(Update(b"peer", block, levels[None], by, 1.0), failed)
        before = noise
        assert number != 24 or alignment.value > 0.13, "the most that live IID members have shown"
    assert alignment.seems_iid


def test_clear_evidence_outlasts_the_corrections_that_remove_it():
    """A member with digits of its own went back to sparse exchanges and plain BatchNorm after a hundred steps."""
    draw, alignment = np.random.default_rng(1), UpdateAlignment(1, CONFIG)
    way = draw.normal(size=BLOCK)
    for number in range(300):
        levels = np.rint(3 * way * (1 if number < 25 else (-1) ** number)).astype(np.int8)
        alignment.add(Update(b"", np.zeros(1, np.int32), levels[None], np.ones(1, np.float32), 1.0), np.zeros(1, bool))
    assert alignment.value < CONFIG.iid_below
    assert alignment.is_clear and alignment.is_established and not alignment.seems_iid


def test_another_members_report_counts_but_is_not_passed_on():
    policy = _train_apart(lambda number, draw, size: draw.normal(size=size).astype(np.float32))
    policy.on_non_iid_reported(True)
    policy.on_steps(100)
    assert policy.is_non_iid and not policy.seems_iid and not policy.is_clearly_non_iid


def test_a_guess_is_easy_where_one_class_is_nearly_all() -> None:
    """So a low loss does not pass for a task that is learnt."""
    assert entropy(np.arange(10, dtype=np.uint16)) == pytest.approx(np.log(10))
    assert entropy(np.array([0] * 99 + [5], np.uint16)) == pytest.approx(0.056, abs=0.001)
    assert entropy(np.zeros(0, np.uint16)) == 0.0
