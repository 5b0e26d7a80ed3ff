"""Tests of how delay, CPU time and bandwidth determine the frequency and size of exchanges."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from gossip.protocol.exchanging.config import DEFAULTS
from gossip.protocol.exchanging.exchange import Exchanges
from gossip.protocol.exchanging.frequency import (
    Measurements,
    decide,
)
from gossip.protocol.exchanging.momentum import ALWAYS
from gossip.protocol.exchanging.pacing import Pacing, first_period
from gossip.protocol.interface.events import Emit, Mixed, PayloadReceived, PickBlocks, SendPayload, SetPeriod, StepsDone
from gossip.protocol.interface.messages import Header, PayloadKind
from gossip.protocol.node import NodeSettings

PACE = DEFAULTS.pace
PEER = b"p" * 32
# mnist-mlp on one core: 0.4 ms per step. A whole-model exchange takes 0.72 ms per side, and 73 kB in total.
MLP = Measurements(step_s=4e-4, step_cpu_s=4e-4, exchange_cpu_s=7.2e-4, round_trip_s=2e-3, whole_bytes=73_000)


def test_quick_links_and_slow_steps_have_the_densest_pace() -> None:
    """A tenth of the model is exchanged every 2 steps."""
    slow = replace(MLP, step_s=0.05, step_cpu_s=0.05)
    pace = decide(slow)
    assert (pace.every_steps, pace.blocks, pace.slots) == (2, 2 * MLP.share, 2) and not pace.with_momentum


def test_exchanges_take_a_twentieth_of_a_core_where_steps_are_quick() -> None:
    """Exchanges become large and rare, but only up to `slack`, so that non-IID models do not drift apart."""
    pace = decide(replace(MLP, step_cpu_s=6e-4))
    assert pace.blocks == 0.5 and "CPU" in pace.why
    assert pace.every_steps == pytest.approx(58, abs=1), "1.7 ms for both sides with their sockets, in 35 ms of steps"
    assert decide(replace(MLP, step_cpu_s=1e-5)).every_steps == PACE.slack / MLP.share / 2


def test_cpu_asks_for_fewer_blocks_where_that_is_sooner() -> None:
    """At a medium step time, the interval is the shortest whose exchanges fit the CPU budget."""
    pace = decide(replace(MLP, step_s=4e-3, step_cpu_s=4e-3))
    assert 2 < pace.every_steps < 0.5 / MLP.share and pace.blocks == pace.every_steps * MLP.share
    assert pace.every_steps == 7, "1.4 ms for both sides of a third of the model, in 28 ms of steps"


def test_a_long_way_sets_the_period() -> None:
    """The interval is half the one-way delay, since answers cannot be fresher. Several exchanges are open at once."""
    pace = decide(replace(MLP, step_s=0.01, step_cpu_s=0.01, round_trip_s=0.8))
    assert pace.every_steps == 20 and pace.blocks == 0.5 and pace.slots == 4 and "round trip" in pace.why


def test_a_large_model_goes_in_bodies_of_its_limit() -> None:
    """A message holds a megabyte, which is a fiftieth of a model with a hundred million parameters."""
    pace = decide(replace(MLP, whole_bytes=73_000_000, step_s=0.05, step_cpu_s=0.05, exchange_cpu_s=0.0))
    assert 0.015 < pace.blocks < 0.025 and pace.every_steps == 2


def test_a_slow_link_spends_what_momentum_cost_on_blocks() -> None:
    """The scarce bandwidth goes to parameters instead."""
    slow = replace(MLP, step_s=0.05, step_cpu_s=0.05, momentum_steps_max=4, is_link_slow=True)
    pace = decide(slow)
    assert pace.by_bytes and not pace.with_momentum and pace.blocks == 2 * MLP.share


@pytest.mark.parametrize("round_trip_s", [0.0, 0.001, 0.1, 3.0, 100.0])
@pytest.mark.parametrize("step_s", [1e-4, 1e-2, 3.0, 60.0])
@pytest.mark.parametrize("cap", [math.inf, 1e9, 125_000, 1_000])
@pytest.mark.parametrize("window", [math.inf, 4_096])
@pytest.mark.parametrize("share", [0.05, 0.1])
def test_a_pace_is_always_within_its_limits(
    round_trip_s: float, step_s: float, cap: float, window: float, share: float
) -> None:
    """For any measurements, interval, size and slots are in range, and respect `slack` and the upload cap."""
    figures = replace(
        MLP,
        step_s=step_s,
        step_cpu_s=step_s,
        round_trip_s=round_trip_s,
        cap_bytes_per_s=cap,
        window_bytes=window,
        share=share,
    )
    pace = decide(figures)
    assert 1 <= pace.every_steps <= 512 and 0 < pace.blocks <= 1 and 1 <= pace.slots <= 4 and pace.why
    if not pace.by_bytes:
        assert pace.every_steps / pace.blocks <= PACE.slack / MLP.share
    if cap < math.inf:
        assert pace.blocks * figures.whole_bytes <= max(0.2, pace.every_steps * step_s) * cap * 1.001


def test_what_is_pinned_stays_pinned() -> None:
    """Measurements affect only the values that are set to "auto"."""
    pace = decide(replace(MLP, round_trip_s=1.0, share=0.1), every_steps=8, blocks=0.5)
    assert (pace.every_steps, pace.blocks) == (8, 0.5)
    assert decide(MLP, every_steps=40).blocks == 0.5
    slow = replace(MLP, window_bytes=8192, is_link_slow=True)
    assert decide(slow, every_steps=32).every_steps == 32 and decide(slow, every_steps=1).every_steps == 1
    assert decide(replace(MLP, cap_bytes_per_s=125_000), blocks=0.05).blocks == 0.05
    assert decide(replace(MLP, step_cpu_s=0.05), blocks=0.25).every_steps == math.ceil(0.25 / MLP.share)
    capped = replace(MLP, cap_bytes_per_s=125_000, momentum_steps_max=ALWAYS)
    assert decide(capped).with_momentum, "on means on, also where bytes are scarce"
    assert "0.5 of the model, as the experiment says, would take 0.3 s" in decide(capped, blocks=0.5).why


def test_a_cap_makes_exchanges_small_and_lets_the_bucket_time_them() -> None:
    """An exchange takes 0.2 s of the 1 mbit/s cap, regardless of the model and the step time."""
    pace = decide(replace(MLP, cap_bytes_per_s=125_000))
    assert pace.by_bytes and pace.blocks * MLP.whole_bytes == pytest.approx(25_000) and pace.slots == 4
    assert not decide(replace(MLP, cap_bytes_per_s=1e9)).by_bytes


# -- Pacing -------------------------------------------------------------------------------------------


def pacing(exchanges: Exchanges, has_measured_link: bool = True, **settings: object) -> Pacing:
    chosen: dict[str, object] = {
        "every_steps": 8, "blocks": 0.25, "is_every_free": True, "are_blocks_free": True, "parameters": 10**5,
        "key": PEER, "address": "", "seeds": (), "fragments": 1, "samples_total": 10**9, **settings,
    }  # fmt: skip
    paced = Pacing(exchanges, NodeSettings(**chosen))  # type: ignore[arg-type]
    paced.windows.ours.bytes = 1e6
    paced._sends_train &= not has_measured_link
    return paced


def run(paced: Pacing, step_s: float, seconds: float, begin_s: float = 0.0, **done: float) -> list[Emit]:
    """Send trainer reports for `seconds`, and return the logged events."""
    said, now, steps = [], begin_s, round(begin_s / step_s)
    while now < begin_s + seconds:
        steps, now = steps + 10, now + 10 * step_s
        effects = paced.on_steps(StepsDone(steps, 32 * steps, 1.0, step_s, step_s, step_s, **done), now)
        said += [effect for effect in effects if isinstance(effect, Emit)]
    return said


def test_a_pace_is_changed_once_and_explained() -> None:
    """Measurements constantly vary by a fifth, which must not change the pace."""
    paced = pacing(Exchanges())
    (event,) = run(paced, 0.03, 20)
    assert event.name == "pacing" and event.fields["every_steps"] == paced.decision.every_steps == 2
    assert event.fields["step_s"] == 0.03 and "step" in event.fields["why"]
    assert run(paced, 0.036, 20, 20) == []


def test_slow_steps_are_reported_between_exchanges() -> None:
    """The swarm's clock relies on reports, so a node that exchanges every 8 s still reports every second."""
    paced = pacing(Exchanges(), is_every_free=False, are_blocks_free=False)
    effects = paced.on_steps(StepsDone(8, 256, 1.0, 1.0, 1.0), 8.0)
    assert SetPeriod(1) in effects and paced.decision.every_steps == 8


def test_who_never_exchanges_reports_all_the_same() -> None:
    """Without reports the node would show 0 samples/s, and the run would never end."""
    settings = {"every_steps": 100_000, "is_every_free": False}
    assert first_period(100_000) * 0.5 < 10
    assert SetPeriod(500) in pacing(Exchanges(), **settings).on_steps(StepsDone(16, 512, 1.0, 1e-3, 1e-3), 0.016)


def test_reports_come_when_an_exchange_is_due() -> None:
    """With reports every 4 steps, an exchange that is due every 5 steps could begin only every 8."""
    paced = pacing(Exchanges())
    paced.figures = replace(paced.figures, step_s=0.01)
    for every, wanted in ((4, [SetPeriod(4)]), (5, [SetPeriod(5)]), (5, []), (10, [SetPeriod(10)])):
        paced.decision = replace(paced.decision, every_steps=every)
        assert paced._set_period() == wanted


def test_the_pace_follows_the_cost_of_the_first_exchanges_at_once() -> None:
    """Waiting a second would mean a thousand short steps, with an exchange after every other one."""
    exchanges = Exchanges()
    paced = pacing(exchanges)
    run(paced, 0.001, 0.02)
    assert paced.decision.every_steps == 2
    exchanges.answered = PACE.memory
    run(paced, 0.001, 0.02, 0.03, exchange_cpu_s=0.002 * PACE.memory)
    assert paced.decision.every_steps == 80


@pytest.mark.parametrize("limit", [{"window_bytes": 40_000.0}, {"cap_bytes_per_s": 50_000.0}])
def test_exchanges_that_are_cut_down_send_no_more_than_iid_data_need(limit: dict[str, float]) -> None:
    """A narrow window makes exchanges smaller. It must not make them disproportionately more frequent."""
    figures = replace(MLP, step_s=0.001, step_cpu_s=0.001, exchange_cpu_s=0.004, share=0.0025)
    wanted, cut = decide(figures), decide(replace(figures, **limit))
    assert cut.blocks < wanted.blocks
    assert cut.blocks / cut.every_steps <= 1.05 * wanted.blocks / wanted.every_steps


def test_long_steps_under_a_cap_begin_no_more_exchanges_than_iid_data_need() -> None:
    paced = pacing(Exchanges(), upload_bytes_per_s=12_500.0)
    run(paced, 0.25, 10, share=0.002)
    pace = paced.decision
    assert pace.by_bytes
    assert max(1, paced._exchanges_in_a_period()) * pace.blocks / pace.every_steps < 1 / 400


def test_the_pace_follows_the_rules_share_at_once() -> None:
    paced = pacing(Exchanges())
    run(paced, 0.03, 5, distance=0.2)
    usual = paced.decision.blocks
    run(paced, 0.03, 0.1, 4.8, share=0.15)
    assert paced.decision.blocks == pytest.approx(3 * usual)


def test_members_with_non_iid_data_spend_more_on_exchanges() -> None:
    """Their models drift apart between exchanges, until the mean classifies neither member's classes well."""
    periods = []
    for heterogeneity in (0.0, 1.0):
        paced = pacing(Exchanges())
        paced._cpu_per_exchange_s = 4e-3
        run(paced, 0.005, 5, heterogeneity=heterogeneity)
        periods.append(paced.decision.every_steps)
    assert periods[1] < periods[0] / 2


def test_answers_full_of_junk_shrink_no_offer() -> None:
    """They must not inflate the estimated model size, which would shrink offers towards zero."""
    exchanges = Exchanges()
    paced = pacing(exchanges, upload_bytes_per_s=125_000.0)
    whole = paced._offer_bytes
    for number in range(1, 2_000):
        share = paced.share_with(PEER)
        paced._on_answer(PayloadReceived(PEER, Header(PayloadKind.ANSWER, 0, number, 1), b"x" * 2**20), 0.0, share, 1.0)
        run(paced, 0.03, 0.6, number)
    assert paced.share_with(PEER) > 0.05 and paced._answer_bytes <= whole == paced._offer_bytes


def test_a_debt_puts_an_exchange_off_until_it_is_paid() -> None:
    """Answers use up the upload cap too. The next deadline is when the bucket's debt is repaid."""
    paced = pacing(Exchanges(), upload_bytes_per_s=10_000.0)
    run(paced, 0.03, 1)
    assert paced.is_due(1.1)
    paced.on_effects([SendPayload(PEER, Header(PayloadKind.ANSWER, 0, 1, 1), b"x" * 4_000)], 1.1)
    assert not paced.is_due(1.1) and 1.3 < paced.next_deadline() < 1.6 and paced.bucket.is_in_debt(1.1)
    assert paced.is_due(paced.next_deadline() + 0.001)


def test_long_steps_leave_time_for_many_small_exchanges() -> None:
    """A large model steps once a second. A link that fits 1 % of it per exchange must not idle between steps."""
    paced = pacing(Exchanges())
    paced.figures = replace(paced.figures, step_s=1.0, step_cpu_s=1.0)
    paced.decision = replace(paced.decision, every_steps=2, blocks=0.01, by_bytes=True)
    paced.on_steps(StepsDone(2, 64, 1.0, 0.0, 0.0), 0.0)
    begun = 0
    while paced.is_wanted:
        paced.on_tried([PickBlocks(begun, PEER, 0.01, False)], 2)
        begun += 1
    assert begun * 0.01 == pytest.approx(2 * MLP.share, abs=0.01), "as much as one exchange of the usual size"
    paced.figures = replace(paced.figures, step_s=0.01)
    paced.is_wanted = True
    paced.on_tried([PickBlocks(begun, PEER, 0.01, False)], 2)
    assert not paced.is_wanted, "quick steps set the pace themselves"


@pytest.mark.parametrize(("setting", "expected"), [("auto", [2, 5, 8]), ("off", [])])
def test_second_moments_go_with_the_share_of_offers_that_the_rule_asks_for(setting: str, expected: list[int]) -> None:
    paced, carried = pacing(Exchanges(), has_second_moments=True, average_momentum=setting), []
    for number in range(9):
        carries = paced.sends_moments(StepsDone(number, number, 1.0, 0.1, 0.1, second_moments=0.34))
        paced.on_tried([PickBlocks(number, 0.1, False, carries)], number)
        if carries:
            carried.append(number)
    assert carried == expected


def test_cpu_time_does_not_hold_back_a_window_that_still_grows() -> None:
    """With costly exchanges, a run would begin at a fortieth of what the rule asks, and learn late that data differ."""
    figures = replace(MLP, step_s=0.001, step_cpu_s=0.001, exchange_cpu_s=0.015, share=0.05, window_bytes=32_768)
    pace = decide(figures)
    assert pace.by_bytes and pace.every_steps / pace.blocks <= PACE.slack / figures.share


def test_budget_recovers_at_once_from_a_wait_before_the_first_step() -> None:
    paced = pacing(Exchanges(), upload_bytes_per_s=12_500.0)
    paced.on_steps(StepsDone(1, 1, 1.0, 30.0, 30.0), 30.0)
    paced.on_steps(StepsDone(2, 2, 1.0, 0.04, 0.04), 30.04)
    assert paced.budget == pytest.approx(0.04)


def test_projections_larger_than_an_exchange_do_not_shrink_offers_to_nothing() -> None:
    exchanges = Exchanges()
    paced = pacing(exchanges, upload_bytes_per_s=12_500.0)
    for second in range(0, 100, 2):
        run(paced, 0.03, 1.5, second)
        (pick,) = exchanges.begin(PEER, paced.share_with(PEER), 1.0, second)
        paced.on_effects(exchanges.on_offer_ready(pick.exchange_id, bytes(8_000), 1, second), second)
        exchanges.on_unreadable(pick.exchange_id, "DECODE_FAILED")
    assert paced.share_with(PEER) > 0.01


def test_first_offers_are_three_small_ones_at_once() -> None:
    paced, shares = pacing(Exchanges(), has_measured_link=False, parameters=10**7), []
    run(paced, 0.03, 0.1)
    while paced.is_wanted:
        shares.append(paced.share_with(PEER))
        paced.on_tried([PickBlocks(len(shares), shares[-1], True)], 10)
    assert len(shares) == paced.slots == 3 and max(shares) * 10**7 / 2 < 4_096


@pytest.mark.parametrize("step_s", [0.2, 0.8, 2.0])
def test_streamed_model_with_long_steps_uses_most_of_its_cap_and_no_more(step_s: float) -> None:
    cap, sent = 100_000.0, []
    paced = pacing(Exchanges(), upload_bytes_per_s=cap, is_streamed=True, parameters=10**8)
    run(paced, step_s, 1)
    size = int(paced.decision.blocks * paced._whole_bytes)
    for step in range(round(100 / step_s)):
        now = 100 + step * step_s
        if paced.is_due(now):
            paced.bucket.spend(size, now)
            sent.append(now)
    assert len(sent) * size > 0.7 * 100 * cap
    assert max(sum(first <= each < first + 9.99 for each in sent) for first in sent) * size <= 1.04 * 10 * cap


def test_lost_message_of_the_packet_train_holds_up_offers_for_only_a_few_round_trips() -> None:
    exchanges = Exchanges()
    paced = pacing(exchanges, has_measured_link=False)
    for number in (1, 2, 3):
        exchanges.begin(PEER, 0.01, 1.0, 0.0)
        exchanges.on_offer_ready(number, b"offer", 1, 0.0)
    exchanges.on_mixed(Mixed(1, blocks=4, failed=0), 0.05)
    run(paced, 0.01, 0.1)
    assert not paced.is_due(0.1)
    run(paced, 0.01, 0.2, 0.1)
    assert paced.is_due(0.3) and not paced.is_measuring_link
