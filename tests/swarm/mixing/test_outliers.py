"""Tests outlier detection by distance: which peers are ignored, and which models are left out of a mean.

Each time a node averages with a peer, it measures the distance between their models. It *ignores* the updates of a peer
that is much further away than its other peers, and *reports* that peer to the user if this continues. If the distant
peer is its only peer, it cannot tell which of the two is faulty, so the peer is only *disputed*. A node's *drift* is
how far its own steps move its model between two updates.
"""

import numpy as np
import pytest

from gossip.swarm.mixing.config import PEERS_MAX, TrustConfig
from gossip.swarm.mixing.outliers import Distance, Outliers, unrelated_models

CONFIG = TrustConfig()
HEALTHY = b"healthy"
OTHER = b"other"


def accepts(outliers: Outliers, key: bytes, distance: float, norm: float = 1e3, is_training: bool = True) -> bool:
    """Return whether an update from a peer at `distance` is accepted. `norm` is the rms of our own weights."""
    return outliers.accepts(key, Distance(distance), lambda: norm, is_training)


def run_rounds(outliers: Outliers, healthy: float, other: float, count: int = 30, norm: float = 1e3) -> list[bool]:
    """Alternate updates from HEALTHY and OTHER at these distances. Return whether each of OTHER's was accepted."""
    verdicts = []
    for _ in range(count):
        assert accepts(outliers, HEALTHY, healthy, norm)
        verdicts.append(accepts(outliers, OTHER, other, norm))
    return verdicts


@pytest.fixture
def outliers() -> Outliers:
    return Outliers(CONFIG)


def test_distant_peer_is_ignored_immediately_and_reported_later(outliers: Outliers) -> None:
    assert not any(run_rounds(outliers, healthy=1, other=50, count=CONFIG.report_from - 1)) and not outliers.ignored
    assert not any(run_rounds(outliers, healthy=1, other=50, count=1)) and outliers.ignored == (OTHER,)


@pytest.mark.parametrize(
    ("peers", "distance", "speed", "fraction"), [(4, 1.5, 1, 1.0), (4, 3.0, 1, 0.5), (3, 3.0, 1, 1.0), (4, 3.0, 5, 1.0)]
)
def test_long_update_is_clipped_unless_peers_are_few_or_its_sender_is_fast(
    outliers: Outliers, peers: int, distance: float, speed: int, fraction: float
) -> None:
    for number in range(peers - 1):
        accepts(outliers, bytes([number]), 1.0)
    outliers.on_steps(OTHER, 100 * speed, 100)
    assert accepts(outliers, OTHER, distance)
    assert outliers.clipped_fraction(OTHER, Distance(distance)) == pytest.approx(fraction)
    assert outliers.clipped_fraction(OTHER, Distance(distance), top_weight=4.0) == 1.0


def test_reported_peer_is_accepted_only_after_staying_near(outliers: Outliers) -> None:
    run_rounds(outliers, healthy=1, other=50)
    verdicts = run_rounds(outliers, healthy=1, other=1)
    assert not any(verdicts[: CONFIG.report_from // 2]) and verdicts[-1] and not outliers.ignored


@pytest.mark.parametrize(("norm", "is_accepted"), [(8, True), (3, False)])
def test_peer_at_four_times_the_median_is_ignored_only_if_unrelated(
    outliers: Outliers, norm: float, is_accepted: bool
) -> None:
    """Both an honest peer with a class of its own and a peer with random weights can be at four times the median.

    Only the random weights are also further away than the norm of our own weights.
    """
    assert set(run_rounds(outliers, healthy=1, other=4, norm=norm)) == {is_accepted}


def test_newcomer_to_a_converged_swarm_is_accepted(outliers: Outliers) -> None:
    run_rounds(outliers, healthy=1, other=1)
    run_rounds(outliers, healthy=0.001, other=0.001)
    assert accepts(outliers, b"newcomer", 1)


def test_rounding_error_of_a_download_does_not_make_a_peer_an_outlier(outliers: Outliers) -> None:
    assert all(run_rounds(outliers, healthy=1e-4, other=7e-3, norm=1))


@pytest.mark.parametrize(("steps", "is_accepted"), [(10, False), (120, True)])
def test_much_faster_peer_may_be_further(outliers: Outliers, steps: int, is_accepted: bool) -> None:
    outliers.on_steps(HEALTHY, 10, 10)
    outliers.on_steps(OTHER, steps, 10)
    assert run_rounds(outliers, healthy=1, other=30, count=1) == [is_accepted]


@pytest.mark.parametrize(("blocks", "is_accepted"), [(100, False), (50, False), (10, True)])
def test_peer_on_a_slow_link_may_be_further(outliers: Outliers, blocks: int, is_accepted: bool) -> None:
    for steps in range(10, 310, 10):
        for key, size, distance in ((HEALTHY, 100, 1), (OTHER, blocks, 30)):
            outliers.on_steps(key, steps, steps)
            outliers.on_blocks(key, size)
            verdict = accepts(outliers, key, distance)
    assert verdict == is_accepted and (OTHER in outliers.ignored) != is_accepted


def test_steps_before_the_first_exchange_do_not_make_a_link_look_slow(outliers: Outliers) -> None:
    for steps in range(10, 10_000, 10):
        outliers.on_steps(HEALTHY, steps, steps)
        outliers.on_blocks(HEALTHY, 100)
        accepts(outliers, HEALTHY, 1)
    outliers.on_steps(OTHER, 10_000, 10_000)
    outliers.on_blocks(OTHER, 100)
    assert not accepts(outliers, OTHER, 30)


def test_outlier_stays_ignored_when_the_healthy_peer_has_left(outliers: Outliers) -> None:
    run_rounds(outliers, healthy=1, other=50)
    assert not any(accepts(outliers, OTHER, 50) for _ in range(5 * CONFIG.horizon))
    assert not accepts(outliers, OTHER, 1, is_training=False)


def test_outlier_stays_ignored_if_its_updates_cannot_be_decoded(outliers: Outliers) -> None:
    run_rounds(outliers, healthy=1, other=50)
    nothing_decoded = Distance(measured=0.0, undecoded_share=1.0, undecoded_distance_min=2.0)
    assert not any(outliers.accepts(OTHER, nothing_decoded, lambda: 1e3, True) for _ in range(50))


def test_member_far_from_all_peers_accepts_their_updates(outliers: Outliers) -> None:
    run_rounds(outliers, healthy=1, other=1)
    accepts(outliers, OTHER, 100)
    assert all(run_rounds(outliers, healthy=100, other=100)) and not outliers.ignored


def test_single_distant_peer_is_reported_and_then_accepted(outliers: Outliers) -> None:
    outliers.on_own_drift(1)
    verdicts = [accepts(outliers, OTHER, 100, norm=10) for _ in range(30)]
    assert not verdicts[0] and verdicts[-1]
    assert (outliers.disputed, outliers.ignored) == ((OTHER,), ())


def test_member_that_hardly_drifts_does_not_dispute_a_near_peer(outliers: Outliers) -> None:
    outliers.on_own_drift(1e-7)
    verdicts = [accepts(outliers, OTHER, 0.02, norm=0.2) for _ in range(30)]
    assert verdicts[-1] and not outliers.disputed


def test_reported_peer_stays_ignored_while_its_learning_rate_is_too_high(outliers: Outliers) -> None:
    run_rounds(outliers, healthy=1, other=50)
    assert not any(outliers.accepts(OTHER, Distance(4), lambda: 1e3, True, is_suspect=True) for _ in range(30))
    assert run_rounds(outliers, healthy=1, other=4)[-1]


@pytest.mark.parametrize(("distance", "is_ignored"), [(10, True), (6, False)])
def test_only_peer_is_ignored_if_its_scales_explain_a_large_distance(
    outliers: Outliers, distance: float, is_ignored: bool
) -> None:
    """We have made no step yet, so there is no drift to compare with."""
    verdicts = {outliers.accepts(OTHER, Distance(distance), lambda: 10, True, is_suspect=True) for _ in range(30)}
    assert verdicts == {not is_ignored} and bool(outliers.ignored) == is_ignored and not outliers.disputed
    assert accepts(outliers, OTHER, distance, norm=10, is_training=False) != is_ignored


def test_many_new_peers_neither_shift_the_median_nor_exceed_the_record_limit(outliers: Outliers) -> None:
    for number in range(2 * PEERS_MAX):
        assert all(accepts(outliers, bytes([key]), 1) for key in range(7))
        assert not accepts(outliers, number.to_bytes(4), 50)
    assert len(outliers._peers) == PEERS_MAX


def test_mean_leaves_out_an_unrelated_model_but_not_one_that_has_learnt_more() -> None:
    common, noise, unrelated = np.random.default_rng(1).standard_normal((3, 1000), np.float32)
    models = {b"a": common, b"b": common}
    assert unrelated_models(models | {b"c": unrelated}, CONFIG, 1.0) == [b"c"]
    assert not unrelated_models(models | {b"c": common + noise / 2}, CONFIG, 1.0)
    assert not unrelated_models({b"a": common, b"c": unrelated}, CONFIG, 1.0)


def test_wide_first_offers_of_a_member_that_trained_alone_cause_no_dispute(outliers: Outliers) -> None:
    outliers.on_own_drift(1e-4)
    refused = Distance(measured=0.0, undecoded_share=1.0, undecoded_distance_min=3.0)
    for _ in range(30):
        outliers.accepts(OTHER, refused, lambda: 1.0, True, is_suspect=True)
    assert not outliers.ignored and not outliers.disputed
