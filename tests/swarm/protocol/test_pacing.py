"""Tests of how delay, CPU time and bandwidth determine the frequency and size of exchanges.

The *pace* consists of the steps between exchanges (`every_steps`), the offered fraction of the model (`blocks`) and the
number of concurrent exchanges (`slots`). The update *rule* requests a fraction of the model per step (`share`). The
first three offers form a *packet train*, which measures the bandwidth. `SetPeriod` sets the number of steps between two
reports of the trainer.
"""

import math
from dataclasses import replace

import pytest

from gossip.swarm.protocol.exchanging.config import DEFAULTS
from gossip.swarm.protocol.exchanging.controller import Measurements, decide
from gossip.swarm.protocol.exchanging.exchange import Exchanges
from gossip.swarm.protocol.exchanging.momentum import UNLIMITED_STEPS
from gossip.swarm.protocol.exchanging.pacing import Pacing, initial_report_period
from gossip.swarm.protocol.interface.events import (
    Emit,
    Mixed,
    PayloadReceived,
    PickBlocks,
    SendPayload,
    SetPeriod,
    StepsDone,
)
from gossip.swarm.protocol.interface.messages import Header, PayloadKind
from gossip.swarm.protocol.node import NodeSettings

PACE = DEFAULTS.pace
PEER = b"p" * 32
# mnist-mlp on one core: 0.4 ms per step. A whole-model exchange takes 1.44 ms per side, and 73 kB in total.
MLP = Measurements(step_s=4e-4, step_cpu_s=4e-4, exchange_cpu_s=1.44e-3, round_trip_s=2e-3, full_exchange_bytes=73_000)


def test_fast_link_and_slow_steps_give_most_frequent_exchanges() -> None:
    """A tenth of the model is exchanged every 2 steps."""
    slow = replace(MLP, step_s=0.05, step_cpu_s=0.05)
    pace = decide(slow)
    assert (pace.every_steps, pace.blocks, pace.slots) == (2, 2 * MLP.share, 2) and not pace.with_momentum


def test_cpu_budget_limits_frequency_when_steps_are_fast() -> None:
    """Exchanges become large and rare, but at most `slack` times rarer than requested, to limit model drift."""
    pace = decide(replace(MLP, step_cpu_s=6e-4))
    assert pace.blocks == 0.5 and "CPU" in pace.why
    assert pace.every_steps == pytest.approx(32, abs=1), "an exchange costs 1.9 ms of CPU, 10 % of 32 steps (19 ms)"
    assert decide(replace(MLP, step_cpu_s=1e-5)).every_steps == PACE.slack / MLP.share / 2


def test_cpu_budget_prefers_smaller_and_more_frequent_exchanges() -> None:
    """At a medium step time, the interval is the shortest whose exchanges fit the CPU budget."""
    pace = decide(replace(MLP, step_s=4e-3, step_cpu_s=4e-3))
    assert 2 < pace.every_steps < 0.5 / MLP.share and pace.blocks == pace.every_steps * MLP.share
    assert pace.every_steps == 4, "exchanging a fifth of the model costs 1.3 ms of CPU, under 10 % of 4 steps (16 ms)"


def test_long_round_trip_sets_interval() -> None:
    """The interval is half the one-way delay of 40 steps, and several exchanges are open concurrently."""
    pace = decide(replace(MLP, step_s=0.01, step_cpu_s=0.01, round_trip_s=0.8))
    assert pace.every_steps == 20 and pace.blocks == 0.5 and pace.slots == 4 and "round trip" in pace.why


def test_offers_of_large_model_fit_message_limit() -> None:
    """A message holds a megabyte, which is a fiftieth of a model with a hundred million parameters."""
    pace = decide(replace(MLP, full_exchange_bytes=73_000_000, step_s=0.05, step_cpu_s=0.05, exchange_cpu_s=0.0))
    assert 0.015 < pace.blocks < 0.025 and pace.every_steps == 1


def test_slow_link_sends_no_momentum() -> None:
    """The scarce bandwidth goes to parameters instead."""
    slow = replace(MLP, step_s=0.05, step_cpu_s=0.05, momentum_steps_max=4, is_link_slow=True)
    pace = decide(slow)
    assert pace.is_bandwidth_limited and not pace.with_momentum and pace.blocks == 2 * MLP.share


@pytest.mark.parametrize("round_trip_s", [0.0, 0.001, 0.1, 3.0, 100.0])
@pytest.mark.parametrize("step_s", [1e-4, 1e-2, 3.0, 60.0])
@pytest.mark.parametrize("cap", [math.inf, 1e9, 125_000, 1_000])
@pytest.mark.parametrize("window", [math.inf, 4_096])
@pytest.mark.parametrize("share", [0.05, 0.1])
def test_decision_is_always_within_limits(
    round_trip_s: float, step_s: float, cap: float, window: float, share: float
) -> None:
    """For any measurements, interval, size and slots are in range, and respect `slack` and the upload cap."""
    measurements = replace(
        MLP,
        step_s=step_s,
        step_cpu_s=step_s,
        round_trip_s=round_trip_s,
        cap_bytes_per_s=cap,
        window_bytes=window,
        share=share,
    )
    pace = decide(measurements)
    assert 1 <= pace.every_steps <= 512 and 0 < pace.blocks <= 1 and 1 <= pace.slots <= 4 and pace.why
    if not pace.is_bandwidth_limited:
        assert pace.every_steps / pace.blocks <= PACE.slack / MLP.share
    if cap < math.inf:
        assert pace.blocks * measurements.full_exchange_bytes <= max(0.2, pace.every_steps * step_s) * cap * 1.001


def test_values_fixed_by_experiment_are_kept() -> None:
    """Measurements affect only the values that are set to "auto"."""
    pace = decide(replace(MLP, round_trip_s=1.0, share=0.1), every_steps=8, blocks=0.5)
    assert (pace.every_steps, pace.blocks) == (8, 0.5)
    assert decide(MLP, every_steps=40).blocks == 0.5
    slow = replace(MLP, window_bytes=8192, is_link_slow=True)
    assert decide(slow, every_steps=32).every_steps == 32 and decide(slow, every_steps=1).every_steps == 1
    assert decide(replace(MLP, cap_bytes_per_s=125_000), blocks=0.05).blocks == 0.05
    assert decide(replace(MLP, step_cpu_s=0.05), blocks=0.25).every_steps == math.ceil(0.25 / MLP.share)
    capped = replace(MLP, cap_bytes_per_s=125_000, momentum_steps_max=UNLIMITED_STEPS)
    assert decide(capped).with_momentum, "the setting 'on' applies even under an upload cap"
    assert "0.5 of the model, as the experiment says, would take 0.3 s" in decide(capped, blocks=0.5).why


def test_upload_cap_makes_exchanges_small() -> None:
    """An exchange is sized to take 0.2 s at the cap of 1 Mbit/s, regardless of the model and the step time."""
    pace = decide(replace(MLP, cap_bytes_per_s=125_000))
    assert (
        pace.is_bandwidth_limited and pace.blocks * MLP.full_exchange_bytes == pytest.approx(25_000) and pace.slots == 4
    )
    assert not decide(replace(MLP, cap_bytes_per_s=1e9)).is_bandwidth_limited


# -- Pacing -------------------------------------------------------------------------------------------


def make_pacing(exchanges: Exchanges, has_measured_link: bool = True, **settings: object) -> Pacing:
    fields: dict[str, object] = {
        "every_steps": 8, "blocks": 0.25, "is_interval_auto": True, "are_blocks_auto": True, "parameters": 10**5,
        "key": PEER, "address": "", "seeds": (), "fragments": 1, "samples_total": 10**9, **settings,
    }  # fmt: skip
    pacing = Pacing(exchanges, NodeSettings(**fields))  # type: ignore[arg-type]
    pacing.windows.local_window.bytes = 1e6
    pacing._sends_packet_train &= not has_measured_link
    return pacing


def report_steps(
    pacing: Pacing, step_s: float, seconds: float, begin_s: float = 0.0, **report_fields: float
) -> list[Emit]:
    """Send trainer reports for `seconds`, and return the logged events."""
    events = []
    now = begin_s
    steps = round(begin_s / step_s)
    while now < begin_s + seconds:
        steps = steps + 10
        now = now + 10 * step_s
        effects = pacing.on_steps(
            StepsDone(
                steps, 32 * steps, loss=1.0, step_s=step_s, longest_gap_s=step_s, step_cpu_s=step_s, **report_fields
            ),
            now,
        )
        events += [effect for effect in effects if isinstance(effect, Emit)]
    return events


def test_pace_change_is_logged_and_ignores_noise() -> None:
    """Measurements constantly vary by a fifth, which must not change the pace."""
    pacing = make_pacing(Exchanges())
    (event,) = report_steps(pacing, step_s=0.03, seconds=20)
    assert event.name == "pacing" and event.fields["every_steps"] == pacing.decision.every_steps == 2
    assert event.fields["step_s"] == 0.03 and "step" in event.fields["why"]
    assert report_steps(pacing, step_s=0.036, seconds=20, begin_s=20) == []


def test_trainer_with_slow_steps_reports_more_often_than_it_exchanges() -> None:
    """Progress is computed from the trainer's reports, so they come every second even if exchanges are 8 s apart."""
    pacing = make_pacing(Exchanges(), is_interval_auto=False, are_blocks_auto=False)
    effects = pacing.on_steps(StepsDone(steps=8, samples=256, loss=1.0, step_s=1.0, longest_gap_s=1.0), 8.0)
    assert SetPeriod(1) in effects and pacing.decision.every_steps == 8


def test_trainer_reports_despite_very_long_exchange_interval() -> None:
    """Without the trainer's reports, the node would measure 0 samples/s, and the run would never end."""
    settings = {"every_steps": 100_000, "is_interval_auto": False}
    assert initial_report_period(100_000) * 0.5 < 10
    assert SetPeriod(500) in make_pacing(Exchanges(), **settings).on_steps(
        StepsDone(steps=16, samples=512, loss=1.0, step_s=1e-3, longest_gap_s=1e-3), 0.016
    )


def test_report_interval_divides_exchange_interval() -> None:
    """Exchanges start after reports. With a report every 4 steps, a 5-step interval would become 8 steps."""
    pacing = make_pacing(Exchanges())
    pacing.measurements = replace(pacing.measurements, step_s=0.01)
    for every, expected in ((4, [SetPeriod(4)]), (5, [SetPeriod(5)]), (5, []), (10, [SetPeriod(10)])):
        pacing.decision = replace(pacing.decision, every_steps=every)
        assert pacing._set_report_period() == expected


def test_pace_adapts_immediately_to_cpu_cost_of_first_exchanges() -> None:
    """The regular update comes after a second, by which time a fast model would have made 500 costly exchanges."""
    exchanges = Exchanges()
    pacing = make_pacing(exchanges)
    report_steps(pacing, step_s=0.001, seconds=0.02)
    assert pacing.decision.every_steps == 2
    exchanges.answered = PACE.memory
    report_steps(pacing, step_s=0.001, seconds=0.02, begin_s=0.03, lost_s=0.005 * PACE.memory)
    assert pacing.decision.every_steps == 80


@pytest.mark.parametrize("limit", [{"window_bytes": 40_000.0}, {"cap_bytes_per_s": 50_000.0}])
def test_shrunk_exchanges_send_no_more_per_step_than_requested(limit: dict[str, float]) -> None:
    """A narrow window makes exchanges smaller. It must not make them disproportionately more frequent."""
    measurements = replace(MLP, step_s=0.001, step_cpu_s=0.001, exchange_cpu_s=0.016, share=0.0025)
    unlimited = decide(measurements)
    limited = decide(replace(measurements, **limit))
    assert limited.blocks < unlimited.blocks
    assert limited.blocks / limited.every_steps <= 1.05 * unlimited.blocks / unlimited.every_steps


def test_node_with_long_steps_and_upload_cap_sends_little_more_than_requested_share() -> None:
    pacing = make_pacing(Exchanges(), upload_bytes_per_s=12_500.0)
    report_steps(pacing, step_s=0.25, seconds=10, share=0.002)
    pace = pacing.decision
    assert pace.is_bandwidth_limited
    assert max(1, pace.offers) * pace.blocks / pace.every_steps < 1 / 400


def test_pace_adapts_immediately_to_requested_share() -> None:
    pacing = make_pacing(Exchanges())
    report_steps(pacing, step_s=0.03, seconds=5, distance=0.2)
    initial_blocks = pacing.decision.blocks
    report_steps(pacing, step_s=0.03, seconds=0.1, begin_s=4.8, share=0.15)
    assert pacing.decision.blocks == pytest.approx(3 * initial_blocks)


def test_members_with_non_iid_data_exchange_more_often() -> None:
    """Non-IID models drift apart between exchanges. With rare exchanges, their mean would be poor on all classes."""
    periods = []
    for heterogeneity in (0.0, 1.0):
        pacing = make_pacing(Exchanges())
        pacing._cpu_per_exchange_s = 8e-3
        report_steps(pacing, step_s=0.005, seconds=5, heterogeneity=heterogeneity)
        periods.append(pacing.decision.every_steps)
    assert periods[1] <= math.ceil(periods[0] / 2)


def test_oversized_answers_do_not_shrink_offers() -> None:
    """Oversized answers must not inflate the estimated model size, which would shrink offers towards zero."""
    exchanges = Exchanges()
    pacing = make_pacing(exchanges, upload_bytes_per_s=125_000.0)
    full_offer_bytes = pacing._offer_bytes
    for number in range(1, 2_000):
        share = pacing.share_to_offer(PEER)
        pacing._on_answer(
            PayloadReceived(PEER, Header(PayloadKind.ANSWER, 0, number, 1), b"x" * 2**20),
            sent_at=0.0,
            share=share,
            now=1.0,
        )
        report_steps(pacing, step_s=0.03, seconds=0.6, begin_s=number)
    assert pacing.share_to_offer(PEER) > 0.05 and pacing._answer_bytes <= full_offer_bytes == pacing._offer_bytes


def test_exchange_waits_until_token_bucket_refills() -> None:
    """Answers use up the upload cap too. The next deadline is when the bucket's debt is repaid."""
    pacing = make_pacing(Exchanges(), upload_bytes_per_s=10_000.0)
    report_steps(pacing, step_s=0.03, seconds=1)
    assert pacing.is_due(1.1)
    pacing.on_effects([SendPayload(PEER, Header(PayloadKind.ANSWER, 0, 1, 1), b"x" * 4_000)], now=1.1)
    assert not pacing.is_due(1.1) and 1.3 < pacing.next_deadline() < 1.6 and pacing.bucket.is_in_debt(1.1)
    assert pacing.is_due(pacing.next_deadline() + 0.001)


def test_long_steps_leave_time_for_many_small_exchanges() -> None:
    """A step takes a second, and an exchange fits only 1 % of the model. The link must not idle between steps."""
    pacing = make_pacing(Exchanges())
    narrow = replace(MLP, step_s=1.0, step_cpu_s=1.0, is_link_slow=True, window_bytes=4 * 730.0)
    pacing.decision = decide(narrow)
    assert (pacing.decision.every_steps, pacing.decision.blocks) == (2, 0.01)
    pacing.on_steps(StepsDone(steps=2, samples=64, loss=1.0, step_s=0.0, longest_gap_s=0.0), 0.0)
    started_count = 0
    while pacing.wants_exchange:
        pacing.on_tried([PickBlocks(started_count, fraction=0.01, skip_in_flight=False, peer=PEER)], steps=2)
        started_count += 1
    assert started_count * 0.01 == pytest.approx(2 * MLP.share, abs=0.01), "the small exchanges add up to the request"
    pacing.decision = decide(replace(narrow, step_s=0.01))
    pacing.wants_exchange = True
    pacing.on_tried([PickBlocks(started_count, fraction=0.01, skip_in_flight=False, peer=PEER)], steps=2)
    assert not pacing.wants_exchange, "with fast steps, only one exchange begins per period"


@pytest.mark.parametrize(("setting", "expected"), [("auto", [2, 5, 8]), ("off", [])])
def test_second_moments_are_sent_with_requested_fraction_of_offers(setting: str, expected: list[int]) -> None:
    pacing = make_pacing(Exchanges(), has_second_moments=True, average_momentum=setting)
    offers_with_moments = []
    report_steps(pacing, step_s=0.1, seconds=1, second_moments=0.34)
    for number in range(9):
        with_moments = pacing.sends_optimizer_state()
        pacing.on_tried([PickBlocks(number, fraction=0.1, skip_in_flight=False, with_momentum=with_moments)], number)
        if with_moments:
            offers_with_moments.append(number)
    assert offers_with_moments == expected


def test_cpu_budget_is_ignored_while_congestion_window_grows() -> None:
    """The congestion window grows with each exchange, so the CPU budget must not make the first exchanges rare.

    If it did, a run would start at a fortieth of the requested exchange rate, and detect non-IID data late.
    """
    measurements = replace(MLP, step_s=0.001, step_cpu_s=0.001, exchange_cpu_s=0.015, share=0.05, window_bytes=32_768)
    pace = decide(measurements)
    assert pace.is_bandwidth_limited and pace.every_steps / pace.blocks <= PACE.slack / measurements.share


def test_bandwidth_budget_discards_slow_first_step() -> None:
    """The budget (bits per parameter and step) must reflect the normal 0.04 s step, not the 30 s start-up."""
    pacing = make_pacing(Exchanges(), upload_bytes_per_s=12_500.0)
    pacing.on_steps(StepsDone(steps=1, samples=1, loss=1.0, step_s=30.0, longest_gap_s=30.0), 30.0)
    pacing.on_steps(StepsDone(steps=2, samples=2, loss=1.0, step_s=0.04, longest_gap_s=0.04), 30.04)
    assert pacing.decision.budget == pytest.approx(0.04)


def test_projections_larger_than_an_exchange_do_not_shrink_offers_to_nothing() -> None:
    """Every offer takes 8 kB regardless of its share, as if low-rank projections of a fixed size dominated it."""
    exchanges = Exchanges()
    pacing = make_pacing(exchanges, upload_bytes_per_s=12_500.0)
    for second in range(0, 100, 2):
        report_steps(pacing, step_s=0.03, seconds=1.5, begin_s=second)
        (pick,) = exchanges.begin(PEER, pacing.share_to_offer(PEER), 1.0, second)
        pacing.on_effects(exchanges.on_offer_ready(pick.exchange_id, bytes(8_000), step=1, now=second), second)
        exchanges.on_unreadable(pick.exchange_id, "DECODE_FAILED")
    assert pacing.share_to_offer(PEER) > 0.01


def test_packet_train_is_three_small_concurrent_offers() -> None:
    pacing = make_pacing(Exchanges(), has_measured_link=False, parameters=10**7)
    shares = []
    report_steps(pacing, step_s=0.03, seconds=0.1)
    while pacing.wants_exchange:
        shares.append(pacing.share_to_offer(PEER))
        pacing.on_tried([PickBlocks(len(shares), shares[-1], skip_in_flight=True)], steps=10)
    offer_bytes = max(shares) * 10**7 / 2  # 4 bits per parameter
    assert len(shares) == pacing.current.slots == 3 and offer_bytes < 4_096


@pytest.mark.parametrize("step_s", [0.2, 0.8, 2.0])
def test_streamed_model_with_long_steps_uses_most_of_its_cap_and_no_more(step_s: float) -> None:
    """A streamed model (one too large to copy) can send only between steps, and therefore sends in bursts."""
    cap = 100_000.0
    send_times = []
    pacing = make_pacing(Exchanges(), upload_bytes_per_s=cap, is_streamed=True, parameters=10**8)
    report_steps(pacing, step_s, seconds=1)
    size = int(pacing.decision.blocks * pacing._full_exchange_bytes)
    for step in range(round(100 / step_s)):
        now = 100 + step * step_s
        if pacing.is_due(now):
            pacing.bucket.spend(size, now)
            send_times.append(now)
    assert len(send_times) * size > 0.7 * 100 * cap
    most_sends_in_10_s = max(sum(first <= sent_at < first + 9.99 for sent_at in send_times) for first in send_times)
    assert most_sends_in_10_s * size <= 1.04 * 10 * cap


def test_lost_packet_train_message_delays_offers_only_briefly() -> None:
    exchanges = Exchanges()
    pacing = make_pacing(exchanges, has_measured_link=False)
    for number in (1, 2, 3):
        exchanges.begin(PEER, 0.01, 1.0, 0.0)
        exchanges.on_offer_ready(number, b"offer", step=1, now=0.0)
    exchanges.on_mixed(Mixed(1, blocks=4, failed=0), 0.05)
    report_steps(pacing, step_s=0.01, seconds=0.1)
    assert not pacing.is_due(0.1)
    report_steps(pacing, step_s=0.01, seconds=0.2, begin_s=0.1)
    assert pacing.is_due(0.3) and not pacing.is_measuring_link
