"""Tests the warnings about a learning rate or input scale that differs from the peers'."""

from __future__ import annotations

import pytest

from gossip.loop.scales import Scales, is_rate_too_high


def gets_warning(*members: Scales) -> list[bool]:
    """Return, for each member of a swarm, whether comparing its scales with all other members' gives a new warning."""
    return [any(local.warnings(peer.encode() for peer in members if peer is not local)) for local in members]


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        ((1e-3, 1e-3, 1e-2), [False, False, True]),
        ((2e-5, 2e-6), [True, True]),
        ((1e-3, 8e-3), [False, False]),
        ((1e-3, 0.0), [False, False]),
    ],
)
def test_rate_far_from_most_others_is_reported_once(rates: tuple[float, ...], expected: list[bool]) -> None:
    members = [Scales("Adam", rate) for rate in rates]
    assert gets_warning(*members) == expected and not any(gets_warning(*members))


def test_rates_of_different_optimizers_are_not_compared() -> None:
    assert not any(gets_warning(Scales("Adam", 1e-3), Scales("SGD", 0.1)))


def test_unscaled_pixels_are_reported_and_a_batch_of_zeros_is_not() -> None:
    members = [Scales("SGD", 0.1) for _ in range(4)]
    for member, size in zip(members, (0.3, 1.0, 0.0, 80.0), strict=True):
        member.on_inputs(size)
    assert gets_warning(*members) == [False, False, False, True]


def test_missing_and_infinite_scales_are_skipped() -> None:
    """Peers send an empty value, a truncated value, and a valid optimizer id with three float16 infinities."""
    assert not list(Scales("SGD", 0.1).warnings([b"", b"\1", Scales("SGD", 1).encode()[:2] + b"\0\x7c" * 3]))


def test_rate_is_too_high_only_until_it_is_corrected() -> None:
    reference = Scales("Adam", 0.01).encode(0.01)
    mistyped = Scales("Adam", 0.1)
    assert is_rate_too_high(mistyped.encode(0.1), reference) and not is_rate_too_high(reference, mistyped.encode(0.1))
    assert not is_rate_too_high(mistyped.encode(0.01), reference) and not is_rate_too_high(b"", reference)


def test_warnings_advise_a_new_swarm_if_the_first_member_is_at_fault() -> None:
    faulty = Scales("SGD", 10.0)
    faulty.on_inputs(128.0)
    healthy = Scales("SGD", 0.1)
    healthy.on_inputs(0.5)
    rate_warning, input_warning = healthy.warnings([faulty.encode()])
    assert "fresh=True" in rate_warning and "fresh=True" in input_warning
