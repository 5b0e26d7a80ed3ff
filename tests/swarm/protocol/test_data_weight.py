"""Tests of the weights that make each member count as much as its data, whatever its speed."""

import numpy as np
import pytest

from gossip.swarm.mixing.learning_rate import data_factor
from gossip.swarm.protocol.exchanging.data_weight import CLAIM_FACTOR_MAX, Claim, data_weights, size_code
from gossip.swarm.protocol.interface.messages import Status


def influences(claims: list[Claim]) -> np.ndarray:
    return np.multiply(data_weights(claims), [claim.samples_per_s for claim in claims])


def test_influence_follows_the_data_and_keeps_the_swarms_total_speed() -> None:
    claims = [Claim(1_000, 100.0), Claim(200, 100.0), Claim(1_000, 10.0)]
    assert influences(claims) == pytest.approx(210 * np.array([1_000, 200, 1_000]) / 2_200)


def test_members_that_share_a_data_set_keep_their_speeds() -> None:
    sharing = [Claim(1_000, speed, is_shared=True) for speed in (10.0, 100.0)]
    assert data_weights(sharing) == pytest.approx([1, 1])
    slow, fast, other = influences([*sharing, Claim(1_000, 40.0)])
    assert fast == pytest.approx(10 * slow) and slow + fast == pytest.approx(other)


def test_member_that_states_no_size_changes_no_weight() -> None:
    stating = [Claim(900, 50.0), Claim(100, 50.0)]
    assert data_weights([Claim(0, 500.0), *stating]) == [1.0, *data_weights(stating)]


@pytest.mark.parametrize("liar", [Claim(1e15, 50.0), Claim(1_000, 1e11)])
def test_one_claim_changes_the_others_weights_by_a_bounded_factor(liar: Claim) -> None:
    weight = data_weights([Claim(1_000, 50.0)] * 3 + [liar])[0]
    assert max(weight, 1 / weight) == pytest.approx((3 + CLAIM_FACTOR_MAX) / 4)


@pytest.mark.parametrize("samples", [1, 200, 10_007, 10**12])
def test_published_size_is_within_a_tenth(samples: int) -> None:
    assert Claim.of(Status(data_size=size_code(samples))).samples == pytest.approx(samples, rel=0.1)


def test_weight_raises_the_rate_only_as_far_as_averaging_supports() -> None:
    assert [data_factor(weight, 8.0, spare_gain=2.0, adam_heterogeneity=0.0) for weight in (0.25, 8.0)] == [0.25, 2.0]


def test_non_iid_members_with_adam_wait_for_a_heavy_one_and_lift_a_light_one() -> None:
    factors = [data_factor(weight, 8.0, spare_gain=2.0, adam_heterogeneity=1.0) for weight in (0.04, 1.0, 8.0)]
    assert factors == pytest.approx([0.05, 0.25, 2.0])
