"""Tests the correction for a member's class shares: its gradient, its ratios, and when it applies."""

import numpy as np
import pytest

from gossip.builtin.models.interface import LogitAdjustment
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import Model, build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.logit_adjustment import ClassShares, are_shares_different
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset
from gossip.rule.class_ratios import RATIO_MIN, class_ratios
from gossip.swarm.protocol.interface.events import SetSwarmClasses


def linear_model(classes: int, smoothing: float = 0.0) -> Model:
    return build_model(resolve_layers(["dense classes"], (1, 1, 1), classes), (0.0,), (1.0,), smoothing=smoothing)


def blank_samples(*counts: int) -> tuple[np.ndarray, np.ndarray]:
    """Return samples whose inputs are 0, so that the logits are the biases."""
    return np.zeros((sum(counts), 1, 1, 1), np.uint8), np.repeat(np.arange(len(counts)), counts).astype(np.uint16)


def own_data(*counts: int) -> Dataset:
    return Dataset(*blank_samples(*counts), *blank_samples(*(count // 4 for count in counts)), is_own=True)


def bias_gradient(model: Model, biases: np.ndarray, counts: tuple[int, ...], weight: float, ratios: np.ndarray):
    x, gradient = np.zeros((2, model.dim), np.float32)
    x[model.output_biases.start :] = biases
    adjustment = LogitAdjustment(ratios.astype(np.float32), weight)
    loss = model.loss_and_grad_adjusted(x, *blank_samples(*counts), gradient, adjustment)
    return loss, gradient[model.output_biases.start :]


@pytest.mark.parametrize("smoothing", [0.0, 0.1])
def test_gradient_mixes_the_adjusted_and_the_plain_loss(smoothing: float) -> None:
    logits, ratios = np.array([0.3, -1.0, 2.0]), np.array([2.0, 0.5, RATIO_MIN])
    probabilities = np.exp(logits) / np.exp(logits).sum()
    target = smoothing / 3 + (1 - smoothing) * np.eye(3)[1]
    adjusted = ratios * (probabilities / (ratios @ probabilities) - target / (ratios @ target))
    loss, gradient = bias_gradient(linear_model(3, smoothing), logits, (0, 1), 0.75, ratios)
    np.testing.assert_allclose(gradient, 0.75 * adjusted + 0.25 * (probabilities - target), atol=1e-6)
    assert loss == pytest.approx(-target @ np.log(probabilities), rel=1e-5), "the reported loss is the plain one"


def test_gradient_is_finite_if_an_absent_class_has_all_the_probability() -> None:
    _, gradient = bias_gradient(linear_model(2), np.array([-1000.0, 1000.0]), (1,), 0.5, np.array([2.0, RATIO_MIN]))
    assert gradient.tolist() == [-1.0, 1.0]


def test_model_of_pooled_data_minimises_each_members_adjusted_loss_and_the_sum_of_their_mixtures() -> None:
    members = [(30, 10, 0), (2, 10, 28)]
    pooled = np.sum(members, axis=0).astype(float)

    def gradients(weight: float) -> np.ndarray:
        ratios = [class_ratios(np.array(counts, float), pooled) for counts in members]
        pairs = zip(members, ratios, strict=True)
        return np.array([bias_gradient(linear_model(3), np.log(pooled), n, weight, r)[1] for n, r in pairs])

    assert np.abs(gradients(0.0)).max() > 0.3 and np.abs(gradients(1.0)).max() < 1e-6
    np.testing.assert_allclose(gradients(0.5).sum(0), 0.0, atol=1e-6)


@pytest.mark.parametrize(("classes", "samples"), [(2, 20), (2, 5_000), (10, 200), (1_000, 3_000)])
def test_random_parts_of_one_data_set_rarely_seem_different(classes: int, samples: int) -> None:
    rng = np.random.default_rng(1)
    shares = rng.dirichlet(np.full(classes, 2.0))
    pairs = [rng.multinomial([samples, 4 * samples], shares).astype(float) for _ in range(200)]
    assert sum(are_shares_different(*pair) for pair in pairs) <= 3


def test_ratios_compare_own_data_with_the_reported_shares() -> None:
    shares = ClassShares(3, "auto")
    shares.begin(own_data(300, 100), np.arange(400))
    assert shares.ratios is None, "nothing is known about the others yet"
    shares.on_swarm_classes(SetSwarmClasses({0: 75, 1: 25}, {0: 0.75, 1: 0.25}, 1, 100), None)
    assert shares.ratios is None, "a member that is alone has the swarm's shares"
    shares.on_swarm_classes(SetSwarmClasses({0: 75, 1: 50, 2: 75}, {0: 0.375, 1: 0.25, 2: 0.375}, 2, 200), None)
    np.testing.assert_allclose(shares.ratios, [2.0, 1.0, RATIO_MIN])
    shares.add_samples(np.full(100, 2, np.uint16))
    np.testing.assert_allclose(shares.ratios, [2.0, 1.0, 100 / 250])


def test_class_that_only_shared_samples_have_is_not_corrected() -> None:
    """Its member is private, or has left."""
    shares = ClassShares(3, "none")
    shares.begin(own_data(400), np.arange(400))
    shares.add_samples(np.full(50, 2, np.uint16))
    shares.on_swarm_classes(SetSwarmClasses({0: 100, 1: 100}, {0: 0.5, 1: 0.5}, 2, 200), None)
    np.testing.assert_allclose(shares.ratios, [2.0, RATIO_MIN, 1.0])


def test_ratios_lead_to_balanced_classes_if_pooled_data_would_be_weighted() -> None:
    shares = ClassShares(2, "auto")
    shares.begin(own_data(200, 200), np.arange(400))
    shares.on_swarm_classes(SetSwarmClasses({0: 900, 1: 100}, {0: 0.9, 1: 0.1}, 10, 1_000), None)
    np.testing.assert_allclose(shares.ratios, [1.0, 1.0])


def test_member_draws_its_classes_halfway_to_the_swarms_shares() -> None:
    data = Dataset(*blank_samples(4_000, 4_000), *blank_samples(10, 10))
    shard = np.r_[:3_600, 4_000:4_400]
    trainer = Trainer(TrainSpec(samples=1_000), 1, linear_model(2), data, shard, order_seed=1, is_member=True)
    drawn = np.concatenate([trainer.batches.next(32, step)[1].copy() for step in range(125)])
    assert drawn.mean() == pytest.approx(0.25, abs=0.001), "odds of 1 to 9 become 1 to 3"
    np.testing.assert_allclose(trainer.class_shares.ratios, [1.5, 0.5], rtol=1e-5)


def test_class_that_pooled_data_would_weight_adds_to_the_members_size() -> None:
    shares = ClassShares(2, "auto")
    shares.begin(own_data(0, 400), np.arange(400))
    assert shares.weighted_samples == 400
    shares.on_swarm_classes(SetSwarmClasses({0: 1_900, 1: 100}, {0: 0.95, 1: 0.05}, 20, 2_000), None)
    assert shares.weighted_samples == pytest.approx(19 * 400, rel=0.01)


def trained(shard: np.ndarray, has_met_a_peer: bool) -> np.ndarray:
    data = Dataset(*blank_samples(400, 400), *blank_samples(10, 10))
    trainer = Trainer(TrainSpec(samples=1_000), 1, linear_model(2), data, shard, order_seed=1)
    trainer.set_progress(0.3, 0.0)
    if has_met_a_peer:
        trainer.policy.on_distance(0.01)
    for _ in range(10):
        trainer.step()
    return trainer.x


def test_only_a_member_with_unusual_shares_and_a_peer_is_corrected() -> None:
    iid, skewed = np.random.default_rng(1).permutation(800)[:400], np.r_[:100, 400:412]
    assert np.array_equal(trained(iid, True), trained(iid, False))
    biases = slice(linear_model(2).output_biases.start, linear_model(2).output_biases.end)
    alone, member = (-np.diff(trained(skewed, has_met_a_peer)[biases])[0] for has_met_a_peer in (False, True))
    assert 0 < member < 0.7 * alone, "the member favours its large class less"


def test_member_that_alone_has_its_classes_keeps_the_plain_loss() -> None:
    np.testing.assert_allclose(trained(np.arange(400), True), trained(np.arange(400), False), rtol=1e-5)
