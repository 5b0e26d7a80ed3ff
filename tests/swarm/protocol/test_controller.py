"""Tests how far a node goes beyond the exchanges that the update rule needs, and what it names as its limit."""

import math
from dataclasses import replace

import pytest

from gossip.swarm.protocol.exchanging.controller import Decision, Measurements, decide
from gossip.swarm.protocol.interface.messages import Limit

# An MLP beside a GPU, on a fast link. The rule needs half a per cent of the model in each step.
FREE = Measurements(
    step_s=0.02, step_cpu_s=0.02, round_trip_s=0.004, full_exchange_bytes=200_000, share=0.005, headroom=200
)


def share_per_step(pace: Decision) -> float:
    return pace.blocks / pace.every_steps


def test_free_time_and_bandwidth_go_into_half_the_model_in_every_step() -> None:
    pace = decide(FREE)
    assert (pace.every_steps, pace.blocks, pace.limit, pace.is_compact) == (1, 0.5, Limit.RULE, False)


@pytest.mark.parametrize("headroom", [1, 4, 20])
def test_exchanges_stop_at_the_rules_headroom(headroom: float) -> None:
    pace = decide(replace(FREE, headroom=headroom))
    assert share_per_step(pace) == pytest.approx(headroom * FREE.share) and pace.limit == Limit.RULE


@pytest.mark.parametrize(("heterogeneity", "every_steps"), [(0.0, 8), (1.0, 4)])
def test_exchanges_and_syncs_share_one_time_budget(heterogeneity: float, every_steps: int) -> None:
    """Offering and answering half the model takes 12 ms, and the sync 3.5 ms. The budget is 2 or 4 ms in each step."""
    pace = decide(replace(FREE, exchange_cpu_s=0.009, sync_s=0.0035, heterogeneity=heterogeneity))
    assert (pace.every_steps, pace.blocks, pace.limit) == (every_steps, 0.5, Limit.CPU)


@pytest.mark.parametrize("delay", [{"round_trip_s": 0.04}, {"round_trip_s": 0.01, "queue_s": 0.03}])
def test_offers_stay_small_if_answers_are_late(delay: dict[str, float]) -> None:
    pace = decide(replace(FREE, **delay))
    assert (pace.every_steps, pace.blocks, pace.limit) == (2, pytest.approx(0.125), Limit.ROUND_TRIP)


def test_late_answers_do_not_reduce_what_the_rule_needs() -> None:
    assert share_per_step(decide(replace(FREE, round_trip_s=0.1, share=0.2))) == pytest.approx(0.2)


def test_cap_above_the_rules_need_is_used_in_small_frequent_offers() -> None:
    pace = decide(replace(FREE, cap_bytes_per_s=300_000))
    assert (pace.every_steps, pace.limit) == (4, Limit.CAP)
    assert 0.8 < share_per_step(pace) * FREE.full_exchange_bytes / FREE.step_s / 300_000 < 1


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        pytest.param({"headroom": 1.0}, False, id="little traffic on a fast link"),
        pytest.param({"exchange_cpu_s": 0.5}, False, id="limited by CPU time"),
        pytest.param({"window_bytes": 32_768.0}, False, id="the window is still growing"),
        pytest.param({"cap_bytes_per_s": 3e6}, False, id="a high cap"),
        pytest.param({"cap_bytes_per_s": 1e5}, True, id="a low cap"),
        pytest.param({"window_bytes": 16_384.0, "is_link_slow": True, "link_bytes_per_s": 1e5}, True, id="a slow link"),
    ],
)
def test_compact_form_is_used_only_where_a_slow_link_or_cap_is_the_limit(changes: dict, expected: bool) -> None:
    assert decide(replace(FREE, **changes)).is_compact is expected


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"full_exchange_bytes": 2e7}, Limit.MESSAGE_SIZE),
        ({"round_trip_s": 0.06, "is_rate_scaled": True}, Limit.ROUND_TRIP),
        ({"cap_bytes_per_s": 52_000}, Limit.CAP),
        ({"is_link_slow": True, "link_bytes_per_s": 1e5}, Limit.LINK),
    ],
)
def test_node_that_stays_below_its_aim_names_the_reason(changes: dict, expected: Limit) -> None:
    assert decide(replace(FREE, **changes)).limit == expected


def test_momentum_is_not_sent_near_the_cap_whatever_else_limits() -> None:
    pace = decide(replace(FREE, cap_bytes_per_s=1e6, exchange_cpu_s=0.006, momentum_steps_max=4))
    assert (pace.limit, pace.with_momentum, pace.is_compact) == (Limit.CPU, False, True)


def test_values_fixed_by_the_experiment_get_no_headroom() -> None:
    by_interval = decide(replace(FREE, headroom=math.inf), every_steps=40)
    assert (by_interval.blocks, by_interval.limit) == (pytest.approx(40 * FREE.share), Limit.EXPERIMENT)
    assert decide(FREE, blocks=0.25).every_steps == 50


def test_limits_of_later_versions_have_no_name() -> None:
    assert [Limit.name_of(number) for number in (-1, 0, 3, 99)] == [None, None, "round_trip", None]


@pytest.mark.parametrize("parameters", [1e6, 1e7])
@pytest.mark.parametrize("step_s", [0.005, 0.01, 0.3])
@pytest.mark.parametrize("round_trip_s", [0.001, 0.05])
@pytest.mark.parametrize("share", [0.001, 0.05])
def test_a_cap_never_enlarges_an_offer(parameters: float, step_s: float, round_trip_s: float, share: float) -> None:
    times = {"step_s": step_s, "step_cpu_s": step_s, "round_trip_s": round_trip_s}
    free = replace(FREE, full_exchange_bytes=0.87 * parameters, share=share, **times)
    for mbit in 0.1, 1, 10, 40, 100, 1000:
        assert decide(replace(free, cap_bytes_per_s=mbit * 125_000)).blocks <= decide(free).blocks


# 124 million parameters on a fast link. One side of averaging them all takes 0.15 s of the loop, and 1 s beside it.
STREAMED = Measurements(
    is_streamed=True, parameters=124_000_000, full_exchange_bytes=108e6, step_s=0.4, step_cpu_s=0.4, round_trip_s=0.8,
    exchange_cpu_s=0.15, background_s=1.0, is_link_slow=True, window_bytes=1e9, headroom=64, bucket_s=0.4,
)  # fmt: skip


@pytest.mark.parametrize(
    ("changes", "period", "limit"),
    [
        pytest.param({}, 1.0 / 0.42 / 0.4, Limit.CPU, id="spare CPU time"),
        pytest.param({"exchange_cpu_s": 0.6}, 0.6 / 0.1 / 0.4, Limit.CPU, id="the loop's time"),
        pytest.param({"round_trip_s": 2.4}, 6 * 3 / 2, Limit.ROUND_TRIP, id="memory for blocks in flight"),
        pytest.param({"window_bytes": 10.8e6}, 20, Limit.LINK, id="the link"),
        pytest.param({"cap_bytes_per_s": 15e6}, 10, Limit.CAP, id="the cap"),
    ],
)
def test_streamed_model_offers_in_every_step_as_much_as_its_tightest_limit_allows(
    changes: dict, period: float, limit: Limit
) -> None:
    """A member answers as much as it offers, so each side covers half of the model in a period."""
    pace = decide(replace(STREAMED, **changes))
    assert (pace.every_steps, pace.limit) == (1, limit)
    assert 1 / (2 * pace.offers * pace.blocks) == pytest.approx(period)
    assert 0.7 * pace.blocks * STREAMED.full_exchange_bytes <= 1e6 and (pace.slots - 1) * pace.blocks < 1 / 3


@pytest.mark.parametrize(
    ("changes", "has_budget"),
    [({}, False), ({"cap_bytes_per_s": 1e9}, False), ({"cap_bytes_per_s": 15e6}, True), ({"window_bytes": 1e7}, True)],
)
def test_streamed_model_has_a_budget_only_where_bytes_are_the_limit(changes: dict, has_budget: bool) -> None:
    """With a budget it would look ahead, which reads each block twice."""
    pace = decide(replace(STREAMED, window_bytes_per_s=3e7, **changes))
    assert (pace.budget < math.inf) == has_budget


@pytest.mark.parametrize(("mbit", "by_age"), [(math.inf, True), (100, True), (10, False)])
def test_streamed_model_measures_its_drift_only_where_bytes_are_scarce(mbit: float, by_age: bool) -> None:
    assert decide(replace(STREAMED, cap_bytes_per_s=mbit * 125_000)).by_age is by_age
