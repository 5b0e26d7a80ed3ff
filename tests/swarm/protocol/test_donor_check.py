"""Tests of how a joining node detects bad *donors*, the members from which it downloads parts of the model."""

import math

import pytest

from gossip.swarm.protocol.interface.events import DonorLoss, DonorsCompared
from gossip.swarm.protocol.newcomers.donor_check import distrusted_donors, find_suspicious_donor

A, B = b"a" * 32, b"b" * 32
UNTRAINED = 2.4  # loss of an untrained model


@pytest.mark.parametrize(
    ("loss_pairs", "distrusted"),
    [
        # For donor A and then donor B: (loss with the donor's part, loss without it).
        ([(0.3, 0.4), (0.4, 0.3)], []),
        ([(2.4, 2.5), (2.5, 2.4)], []),
        ([(4.28, 0.54), (0.54, 4.28)], []),
        ([(2.4, 0.1), (0.1, 2.4)], [A]),
        ([(900.0, 7.0), (880.0, 950.0)], [A]),
        ([(math.nan, 7.0), (math.nan, math.nan)], [A]),
        ([(math.nan, math.inf), (math.inf, 6.0)], [B]),
        ([(90.0, 80.0), (80.0, 90.0)], [A, B]),
        ([(0.3, UNTRAINED)], []),
        ([(90.0, UNTRAINED)], [A]),
        ([(math.nan, UNTRAINED)], [A]),
    ],
    ids=[
        "both donors are fine",
        "both donors are hardly trained",
        "donors differ in a non-IID swarm",
        "A sends an untrained model",
        "A sends scaled weights, which spoil both of B's losses",
        "A sends NaN, which spoils both of B's losses",
        "B sends non-finite weights",
        "both worse than untrained",
        "one donor, fine",
        "one donor, worse than untrained",
        "one donor, not finite",
    ],
)
def test_donor_is_distrusted_only_if_its_part_is_clearly_harmful(
    loss_pairs: list[tuple[float, float]], distrusted: list[bytes]
) -> None:
    """All donors are distrusted if each is clearly worse than an untrained model."""
    losses = [DonorLoss(peer, *pair) for peer, pair in zip((A, B), loss_pairs, strict=False)]
    assert distrusted_donors(DonorsCompared(tuple(losses), UNTRAINED)) == distrusted


def test_donor_is_trusted_despite_high_loss_on_unseen_class() -> None:
    """If a newcomer holds only a class that is new to the swarm, every honest model is confidently wrong on it."""
    honest = (DonorLoss(A, loss=19.0, loss_without=1.2), DonorLoss(B, loss=24.0, loss_without=0.9))
    assert distrusted_donors(DonorsCompared(honest, UNTRAINED, uses_local_data=True)) == []
    assert distrusted_donors(DonorsCompared((DonorLoss(A, 1_900.0, 1.2),), UNTRAINED, uses_local_data=True)) == [A]
    assert distrusted_donors(DonorsCompared((DonorLoss(A, float("nan"), 1.2),), UNTRAINED, uses_local_data=True)) == [A]


@pytest.mark.parametrize(
    ("accuracy", "reported", "is_suspicious"),
    [
        (0.8, [0.95, 0.95, 0.96], True),
        (0.9, [0.95, 0.95, 0.96], False),
        (0.1, [0.4, 0.5, 0.6], False),  # early in a run, or with few classes each, honest models differ a lot
        (0.8, [0.85, 0.85, 1.0, 1.0], False),  # half of the members overstate their accuracy
        (0.1, [0.0, 0.95, 0.95], True),  # one member understates its accuracy
        (0.1, [0.95, 0.95, -1.0], False),  # too few members have reported
        (-1.0, [0.95, 0.95, 0.95], False),  # the accuracy is unknown without shared held-out samples
    ],
)
def test_donor_is_suspected_if_accuracy_is_far_below_members_median(
    accuracy: float, reported: list[float], is_suspicious: bool
) -> None:
    losses = DonorLoss(A, loss=12.4, loss_without=7.8), DonorLoss(B, loss=12.4, loss_without=6.8)
    comparison = DonorsCompared(losses, UNTRAINED, accuracy=accuracy)
    assert find_suspicious_donor(comparison, reported) == (B if is_suspicious else None)
