"""Tests the comparison of members' *scales*: their learning rates, and the size of their inputs."""

from collections.abc import Callable

import pytest

from gossip.swarm.protocol.members.scales import Scales, has_diverged, is_larger, suspected_peers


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


@pytest.mark.parametrize(
    ("other_rate", "expected"),
    [
        (lambda progress: 1e-3 if progress < 0.3 else 1e-5, 1),
        (lambda progress: 5e-4, 0),
        (lambda progress: 1e-3 * min(1.0, 0.001 + (progress / 0.1) ** 2), 0),
    ],
    ids=["a plateau scheduler", "half the rate", "a later warm-up"],
)
def test_rates_that_drift_apart_for_long_are_reported_once(other_rate: Callable[[float], float], expected: int) -> None:
    own, other = Scales("Adam", 1e-3), Scales("Adam", 1e-3)
    progresses = [step / 100 for step in range(100)]
    said = [line for p in progresses for line in own.drift_warnings(1e-3, [other.encode(other_rate(p))], p)]
    assert len(said) == expected and all("swarm.score()" in line for line in said)


def test_rates_that_differ_at_the_only_two_comparisons_of_a_quick_run_are_not_reported() -> None:
    """The peer is seen in its warm-up, and then after its decay."""
    own, other = Scales("Adam", 1e-3), Scales("Adam", 1e-3)
    assert not [line for progress in (0.4, 0.9) for line in own.drift_warnings(1e-3, [other.encode(1e-5)], progress)]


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


def encoded(rate: float, inputs: float = 0.0) -> bytes:
    """Return the scales of a member with SGD. Inputs of 0 are unknown."""
    scales = Scales("SGD", rate)
    scales.on_inputs(inputs)
    return scales.encode(rate)


def test_rate_is_too_high_only_until_it_is_corrected() -> None:
    reference = Scales("Adam", 0.01).encode(0.01)
    mistyped = Scales("Adam", 0.1)
    assert is_larger(mistyped.encode(0.1), reference) and not is_larger(reference, mistyped.encode(0.1))
    assert not is_larger(mistyped.encode(0.01), reference) and not is_larger(b"", reference)


def test_peak_rates_are_compared_while_a_warmup_is_at_zero() -> None:
    assert is_larger(encoded(10.0), Scales("SGD", 0.1).encode(0.0))
    assert not is_larger(encoded(0.1), Scales("SGD", 0.1).encode(0.0))


@pytest.mark.parametrize(
    ("peer", "growth", "expected"),
    [
        pytest.param(encoded(10.0, 0.5), 200.0, True, id="rate"),
        pytest.param(encoded(0.1, 64.0), 1000.0, True, id="raw pixels"),
        pytest.param(encoded(10.0, 0.5), 2.0, False, id="a high rate that has done no harm"),
        pytest.param(encoded(0.1, 0.5), 200.0, False, id="a long run with our scales"),
        pytest.param(encoded(0.1, 64.0), 10.0, False, id="a long run on large inputs"),
        pytest.param(b"", 200.0, False, id="unknown scales"),
    ],
)
def test_model_has_diverged_only_if_both_scales_and_weights_say_so(peer: bytes, growth: float, expected: bool) -> None:
    assert has_diverged(peer, encoded(0.1), growth, steps=100) == expected


def test_long_run_at_a_higher_rate_has_not_diverged() -> None:
    """The newcomer's rate may be the mistyped one, and must not cost the swarm its progress."""
    assert not has_diverged(encoded(1.0), encoded(0.1), growth=10.0, steps=10_000)


@pytest.mark.parametrize(
    ("peer_rates", "expected"),
    [((10.0,), [0]), ((0.001,), [0]), ((0.1, 10.0), [1]), ((0.1, 0.001), []), ((10.0, 10.0), []), ((0.3,), [])],
)
def test_larger_scales_are_suspected_in_a_minority_and_any_other_scales_in_a_pair(
    peer_rates: tuple[float, ...], expected: list[int]
) -> None:
    peers = {bytes([number]): encoded(rate) for number, rate in enumerate(peer_rates)}
    assert suspected_peers(encoded(0.1), peers) == [bytes([number]) for number in expected]


def test_member_that_cannot_measure_its_inputs_suspects_nobody() -> None:
    assert not suspected_peers(encoded(0.1), {b"a": encoded(0.1, 128.0)})


def test_warmup_of_a_newcomer_makes_nobody_a_suspect() -> None:
    warming_up = Scales("SGD", 0.1).encode(0.001)
    assert not suspected_peers(warming_up, {b"a": encoded(0.1)}) + suspected_peers(encoded(0.1), {b"a": warming_up})


def test_ignored_peer_that_has_raised_its_rate_during_the_run_is_a_suspect() -> None:
    peers = {b"a": Scales("SGD", 0.1).encode(10.0), b"b": encoded(0.1)}
    assert suspected_peers(encoded(0.1), peers, ignored=[b"a"]) == [b"a"]
