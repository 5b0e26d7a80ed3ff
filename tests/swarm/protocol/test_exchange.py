"""Tests that each exchange is applied exactly once, even if messages are delayed, duplicated or lost.

Applying an answer is called *mixing*. An open exchange occupies a *slot*, and reserves the *blocks* of parameters that
it offers. An *incarnation* number distinguishes one start of a node from the next.

The arguments of `Exchanges.begin` are the peer, the fraction of the model to offer, the interval between exchanges in
seconds, and the current time.
"""

from gossip.swarm.protocol.exchanging.config import DEFAULTS
from gossip.swarm.protocol.exchanging.exchange import ANSWERING_MAX, LATE_MAX, OPEN_MAX, Exchanges
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Header, PayloadKind, Refusal

DEADLINES = DEFAULTS.deadlines
A, B = b"a" * 32, b"b" * 32


def effect_types(effects: list[ev.Effect]) -> list[type]:
    return [type(effect) for effect in effects]


def event_names(effects: list[ev.Effect]) -> list[str]:
    return [effect.name for effect in effects if isinstance(effect, ev.Emit)]


def answer(exchange_id: int, incarnation: int = 0) -> Header:
    return Header(PayloadKind.ANSWER, incarnation, exchange_id, step=5)


def offer(exchange_id: int, incarnation: int = 0) -> Header:
    return Header(PayloadKind.OFFER, incarnation, exchange_id, step=5)


def send_offer(exchanges: Exchanges, now: float = 0.0, peer: bytes = B) -> int:
    """Begin an exchange and send its offer. Returns its id."""
    (pick,) = exchanges.begin(peer, 0.1, 1.0, now)
    assert isinstance(pick, ev.PickBlocks)
    assert effect_types(exchanges.on_offer_ready(pick.exchange_id, b"blocks", step=7, now=now)) == [ev.SendPayload]
    return pick.exchange_id


def test_completed_exchange_updates_counters_and_round_trip() -> None:
    """Follows one exchange from the offer to the applied answer."""
    exchanges = Exchanges()
    exchange_id = send_offer(exchanges)
    assert exchanges.on_answer(B, answer(exchange_id), b"half") == [ev.Apply(B, answer(exchange_id), b"half")]
    (mixed,) = exchanges.on_mixed(ev.Mixed(exchange_id, blocks=10, failed=1), now=0.4)
    assert isinstance(mixed, ev.Emit) and mixed.name == "exchange_mixed" and not mixed.fields["late"]
    assert (exchanges.completed, exchanges.failed, exchanges.round_trip_s) == (1, 0, 0.4)
    assert exchanges.counts().open == 0


def test_a_duplicated_answer_is_mixed_once() -> None:
    """The network may deliver twice; averaging twice would pull us past the midpoint."""
    exchanges = Exchanges()
    exchange_id = send_offer(exchanges)
    exchanges.on_answer(B, answer(exchange_id), b"half")
    assert event_names(exchanges.on_answer(B, answer(exchange_id), b"half")) == ["exchange_dropped"]
    exchanges.on_mixed(ev.Mixed(exchange_id, blocks=1, failed=0), 0.1)
    assert event_names(exchanges.on_answer(B, answer(exchange_id), b"half")) == ["exchange_dropped"]


def test_unexpected_answers_are_dropped() -> None:
    """Covers a wrong peer, an unknown id, an earlier incarnation, and an offer that has not been sent."""
    exchanges = Exchanges(incarnation=2)
    exchange_id = send_offer(exchanges)
    assert event_names(exchanges.on_answer(A, answer(exchange_id, incarnation=2), b"")) == ["exchange_dropped"]
    assert event_names(exchanges.on_answer(B, answer(exchange_id + 1, incarnation=2), b"")) == ["exchange_dropped"]
    assert event_names(exchanges.on_answer(B, answer(exchange_id, incarnation=1), b"")) == ["exchange_dropped"]
    unsent = Exchanges()
    (pick,) = unsent.begin(B, 0.1, 1.0, 0.0)
    assert event_names(unsent.on_answer(B, answer(pick.exchange_id), b"")) == ["exchange_dropped"]  # type: ignore[union-attr]
    assert event_names(unsent.on_refusal(B, pick.exchange_id, "NO", 0.0)) == ["exchange_dropped"]  # type: ignore[union-attr]


def test_late_answer_is_still_applied() -> None:
    """The peer has already updated its model, so we must apply the answer even after the timeout."""
    exchanges = Exchanges()
    exchange_id = send_offer(exchanges)
    assert effect_types(exchanges.on_tick(DEADLINES.first_s)) == [ev.GiveUp, ev.Emit]
    assert exchanges.counts().open == 0 and exchanges.counts().late == 1 and exchanges.failed == 1
    assert effect_types(exchanges.on_answer(B, answer(exchange_id), b"half")) == [ev.Apply]
    exchanges.on_mixed(ev.Mixed(exchange_id, blocks=1, failed=0), now=60.0)
    assert exchanges.completed == 1 and exchanges.counts().late == 0


def test_lost_link_frees_slot_immediately() -> None:
    """An answer that arrives over a new link is still applied."""
    exchanges = Exchanges()
    exchange_id = send_offer(exchanges)
    assert effect_types(exchanges.on_link_down(B)) == [ev.GiveUp, ev.Emit]
    assert effect_types(exchanges.on_answer(B, answer(exchange_id), b"half")) == [ev.Apply]


def test_the_table_of_late_exchanges_is_bounded() -> None:
    """The oldest entry is evicted, and the eviction is logged."""
    exchanges = Exchanges()
    logged: list[str] = []
    for index in range(LATE_MAX + 10):
        effects = exchanges.begin(B, 0.1, 1.0, now=20.0 * index)
        logged += event_names(effects)
        exchanges.on_offer_ready(effects[-1].exchange_id, b"", step=0, now=0.0)  # type: ignore[union-attr]
        exchanges.on_tick(20.0 * index + DEADLINES.max_s)
    assert exchanges.counts().late <= LATE_MAX + 1
    assert logged.count("exchange_evicted") >= 8


def test_unsent_offer_is_forgotten() -> None:
    """If an offer is empty or encoded too late, no peer has applied it, so no answer can come."""
    exchanges = Exchanges()
    (empty_offer,) = exchanges.begin(B, 0.1, 1.0, 0.0)
    assert effect_types(exchanges.on_offer_ready(empty_offer.exchange_id, None, 0, 0.0)) == [ev.Forget, ev.Emit]  # type: ignore[union-attr]
    (slow_offer,) = exchanges.begin(B, 0.1, 1.0, 0.0)
    exchanges.on_tick(DEADLINES.first_s)
    assert effect_types(exchanges.on_offer_ready(slow_offer.exchange_id, b"x", 0, 9.0)) == [ev.Forget, ev.Emit]  # type: ignore[union-attr]
    assert exchanges.counts().late == exchanges.counts().open == 0


def test_refused_exchange_is_forgotten() -> None:
    """A refused offer changes neither model. A refusal after a timeout does not count as a second failure."""
    exchanges = Exchanges()
    exchange_id = send_offer(exchanges)
    assert effect_types(exchanges.on_refusal(B, exchange_id, "BUSY", 0.0)) == [ev.Forget, ev.Emit]
    exchange_id = send_offer(exchanges)
    exchanges.on_tick(99.0)
    assert effect_types(exchanges.on_refusal(B, exchange_id, "BUSY", 0.0)) == [ev.Forget]
    assert exchanges.failed == 2


def test_backoff_doubles_with_each_refusal() -> None:
    """Offers to an overloaded peer waste bandwidth. Without a back-off, one slow peer refused 96 % of all offers."""
    exchanges = Exchanges()
    now = 0.0
    for wait_s in (DEADLINES.min_s, 2 * DEADLINES.min_s, 4 * DEADLINES.min_s):
        exchanges.on_refusal(B, send_offer(exchanges), "BUSY", now)
        assert exchanges.is_backing_off(B, now + 0.9 * wait_s) and not exchanges.is_backing_off(B, now + wait_s)
        now += wait_s
    exchanges.on_link_down(B)
    assert not exchanges.is_backing_off(B, now)


def test_open_exchanges_are_limited_by_slots() -> None:
    """A round trip takes three exchange intervals, so three slots are useful. OPEN_MAX is never exceeded."""
    exchanges = Exchanges()
    exchanges.on_answer(B, answer(send_offer(exchanges)), b"")
    exchanges.on_mixed(ev.Mixed(exchange_id=1, blocks=1, failed=0), now=0.3)
    attempts = [exchanges.begin(B, 0.1, every_s=0.1, now=1.0, slots=3) for _ in range(5)]
    assert [effect_types(effects) for effects in attempts] == [[ev.PickBlocks]] * 3 + [[ev.Emit]] * 2
    assert all(effects[0].skip_in_flight for effects in attempts[:3])  # type: ignore[union-attr]
    while event_names(exchanges.begin(B, 0.1, every_s=0.0, now=1.0, slots=2 * OPEN_MAX)) == []:
        assert exchanges.counts().open <= OPEN_MAX


def test_lost_answers_do_not_increase_timeout() -> None:
    """If timeouts counted as round trips, 20 % message loss would double the timeout until it reached 15 s."""
    exchanges = Exchanges()
    now = 0.0
    for index in range(60):
        now += 10.0
        exchange_id = send_offer(exchanges, now)
        if index % 3:
            exchanges.on_answer(B, answer(exchange_id), b"")
            exchanges.on_mixed(ev.Mixed(exchange_id, blocks=1, failed=0), now + 0.05)
        else:
            exchanges.on_tick(now + 9.0)
    send_offer(exchanges, now)
    assert exchanges.next_deadline() - now < 0.3


def test_one_very_late_answer_barely_changes_round_trip_estimate() -> None:
    """A 20 s delay, as caused by a suspended laptop, does not predict the delay of later answers."""
    exchanges = Exchanges()
    for index in range(20):
        exchanges.on_answer(B, answer(send_offer(exchanges, index)), b"")
        exchanges.on_mixed(ev.Mixed(index + 1, blocks=1, failed=0), index + 0.1)
    delayed_id = send_offer(exchanges, now=100.0)
    exchanges.on_tick(110.0)
    exchanges.on_answer(B, answer(delayed_id), b"")
    exchanges.on_mixed(ev.Mixed(delayed_id, blocks=1, failed=0), 120.0)
    assert exchanges.round_trip_s < 0.2


def test_timeout_grows_when_all_answers_are_late() -> None:
    """If every answer misses its deadline, the timeout must grow until answers arrive in time."""
    exchanges = Exchanges()
    exchanges.on_answer(B, answer(send_offer(exchanges)), b"")
    exchanges.on_mixed(ev.Mixed(exchange_id=1, blocks=1, failed=0), 0.01)
    for index in range(1, 60):
        exchange_id = send_offer(exchanges, 100.0 * index)
        exchanges.on_tick(100.0 * index + 2.0)
        exchanges.on_answer(B, answer(exchange_id), b"")
        exchanges.on_mixed(ev.Mixed(exchange_id, blocks=1, failed=0), 100.0 * index + 2.0)
    send_offer(exchanges, now=9_000.0)
    assert exchanges.next_deadline() - 9_000.0 > 2.0


# -- The answering side -----------------------------------------------------------------------------


def test_an_offer_is_answered_once() -> None:
    """Answering a duplicate offer would update our model twice, but the peer's model only once."""
    exchanges = Exchanges()
    assert effect_types(exchanges.on_offer(B, offer(3), b"blocks", now=2.5, is_ready=True)) == [ev.Respond]
    assert event_names(exchanges.on_offer(B, offer(3), b"blocks", now=2.5, is_ready=True)) == ["exchange_dropped"]
    send, _ = exchanges.on_answer_ready(ev.AnswerReady(B, 3, b"half", 10, 0), step=9, now=3.0)
    expected_header = Header(PayloadKind.ANSWER, incarnation=0, number=3, step=9, sent_at=30_000, lag=25_000)
    assert isinstance(send, ev.SendPayload) and send.header == expected_header, "times are in ticks of 0.1 ms"
    assert event_names(exchanges.on_offer(B, offer(3), b"blocks", now=2.5, is_ready=True)) == ["exchange_dropped"]
    assert effect_types(exchanges.on_offer(A, offer(3), b"blocks", now=2.5, is_ready=True)) == [ev.Respond], (
        "ids are per peer"
    )
    assert exchanges.answered == 1


def test_simultaneous_offers_average_shared_blocks_only_once() -> None:
    """If two simultaneous offers of the same blocks were both applied, the models would swap their values.

    Only the offer from the node with the lower key takes effect.
    """
    a = Exchanges(key=A)
    b = Exchanges(key=B, first_id=70)
    late_id = send_offer(a, now=-100.0)
    a.on_tick(0.0)
    own_id = send_offer(a)
    assert a.on_offer(B, offer(send_offer(b, peer=A)), b"", now=0.1, is_ready=True) == [
        ev.Respond(B, offer(70), b"", (own_id,))
    ]
    assert b.on_offer(A, offer(own_id), b"", now=0.1, is_ready=True) == [ev.Respond(A, offer(own_id), b"")]
    assert late_id != own_id


def test_answer_echoes_incarnation_of_offer() -> None:
    """A restarted peer must not apply an answer to an offer from before its restart."""
    exchanges = Exchanges(incarnation=1)
    exchanges.on_offer(B, offer(3, incarnation=4), b"", now=0.0, is_ready=True)
    send, _ = exchanges.on_answer_ready(ev.AnswerReady(B, exchange_id=3, body=b"", blocks=1, failed=0), step=0, now=0.0)
    assert send.header.incarnation == 4  # type: ignore[union-attr]


def test_offer_is_refused_when_not_ready_or_busy() -> None:
    """The refusal lets the sender free its slot immediately instead of waiting."""
    exchanges = Exchanges()
    assert exchanges.on_offer(B, offer(1), b"", now=0.0, is_ready=False)[0] == ev.Send(
        B, Refusal(PayloadKind.OFFER, number=1, code="NOT_READY")
    )
    for exchange_id in range(ANSWERING_MAX):
        exchanges.on_offer(B, offer(exchange_id), b"", now=0.0, is_ready=True)
    assert exchanges.on_offer(B, offer(99), b"", now=0.0, is_ready=True)[0] == ev.Send(
        B, Refusal(PayloadKind.OFFER, number=99, code="BUSY")
    )
    exchanges.on_answer_ready(ev.AnswerReady(B, exchange_id=0, body=b"", blocks=1, failed=0), step=0, now=0.0)
    assert effect_types(exchanges.on_offer(B, offer(99), b"", now=0.0, is_ready=True)) == [ev.Respond]


def test_reconnecting_does_not_bypass_limit_on_pending_answers() -> None:
    """An offer counts as pending until the worker has answered it, even if its link closes."""
    exchanges = Exchanges()
    for exchange_id in range(50):
        exchanges.on_offer(B, offer(exchange_id), b"", now=0.0, is_ready=True)
        exchanges.on_link_down(B)
    assert exchanges.counts().answering == ANSWERING_MAX


def test_an_unreadable_offer_is_refused() -> None:
    """The refusal tells the sender that we have not applied the offer."""
    exchanges = Exchanges()
    exchanges.on_offer(B, offer(3), b"", now=0.0, is_ready=True)
    refusal, _ = exchanges.on_offer_unreadable(B, exchange_id=3, code="DECODE_FAILED")
    assert refusal == ev.Send(B, Refusal(PayloadKind.OFFER, number=3, code="DECODE_FAILED"))
    assert exchanges.counts().answering == 0
