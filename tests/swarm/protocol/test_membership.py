"""Tests of membership and failure detection (SWIM with suspicion), including false reports.

Nodes gossip membership records (`Update`), each with a member's liveness and its *status* (phase and metrics). A record
is *first-hand* if it describes its sender. A member that is suspected of a crash *refutes* the suspicion by raising its
*incarnation*, a version number. A *probe* is a ping.
"""

import random

import pytest

from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.messages import Phase, State, Status, Update
from gossip.swarm.protocol.members.membership import (
    INCARNATION_JUMP_MAX,
    INCARNATION_MAX,
    PROBE_INTERVAL_S,
    REFUTATION_INCARNATION_MAX,
    REFUTE_EVERY_S,
    SILENT_S,
    SUSPICION_S,
    Membership,
    is_alive_with_model,
)
from gossip.swarm.protocol.members.probes import PROBE_TIMEOUT_S, PROBES_MAX, TIMEOUT_ROUND_TRIPS, Probes

ME, A, B, C = (letter * 32 for letter in (b"m", b"a", b"b", b"c"))


def make_update(
    key: bytes, state: State = State.ALIVE, incarnation: int = 0, sequence: int = 1, **status: object
) -> Update:
    return Update(key, f"{key.hex()[:2]}:1", incarnation, state, Status(sequence=sequence, **status))  # type: ignore[arg-type]


def event_names(effects: list[ev.Effect]) -> list[str]:
    return [effect.name for effect in effects if isinstance(effect, ev.Emit)]


def sent_messages(effects: list[ev.Effect], kind: type) -> list[tuple[bytes, msg.Message]]:
    return [(e.peer, e.message) for e in effects if isinstance(e, ev.Send) and isinstance(e.message, kind)]


@pytest.fixture
def membership() -> Membership:
    """A member table with first-hand records of A, B and C."""
    table = Membership(ME, "m:1", random.Random(1))
    for key in (A, B, C):
        table.on_updates(key, (make_update(key),), now=0.0)
    return table


def wait(membership: Membership, since: float, seconds: float, linked: tuple[bytes, ...] = ()) -> list[ev.Effect]:
    """Advance the time deadline by deadline. A larger jump would look like a suspension, and extend all timeouts."""
    effects = []
    now = since
    while now < since + seconds:
        now = min(since + seconds, max(now + 0.01, membership.next_deadline()))
        effects += membership.on_tick(now, linked)
    return effects


def state_of(membership: Membership, key: bytes) -> State:
    return membership.members[key].state


def wait_for_probe(membership: Membership, target: bytes, now: float) -> int:
    """Let time pass until `target` is pinged. Returns the probe's ID."""
    for _ in range(10):
        now += 2 * PROBE_INTERVAL_S
        for peer, ping in sent_messages(membership.on_tick(now, [target]), msg.Ping):
            if peer == target:
                return ping.number  # type: ignore[union-attr]
    raise AssertionError("never probed")


# -- Reports --------------------------------------------------------------------------------------


def test_reported_death_only_causes_suspicion(membership: Membership) -> None:
    """Reports may be false, so a member is declared dead only after our own suspicion times out."""
    assert event_names(membership.on_updates(A, (make_update(B, State.DEAD),), now=1.0)) == ["member_suspect"]
    assert membership.is_alive(B)
    wait(membership, since=1.0, seconds=SUSPICION_S)
    assert state_of(membership, B) == State.DEAD


def test_direct_contact_clears_suspicion_and_notifies_suspect(membership: Membership) -> None:
    """The suspect must learn of the suspicion, because other members accept only the suspect's own refutation."""
    membership.on_updates(A, (make_update(B, State.SUSPECT),), now=1.0)
    effects = membership.on_ping(B, msg.Ping(number=1, updates=(make_update(B),)), now=2.0)
    assert state_of(membership, B) == State.ALIVE
    ((peer, news),) = sent_messages(effects, msg.News)
    assert peer == B and news.updates[0].state == State.SUSPECT  # type: ignore[union-attr]


def test_node_refutes_report_of_its_own_death(membership: Membership) -> None:
    """Only the node itself can correct the report, by raising its incarnation."""
    assert event_names(membership.on_updates(A, (make_update(ME, State.DEAD),), now=1.0)) == ["refuted"]
    assert (membership.own_update().incarnation, membership.own_update().state) == (1, State.ALIVE)


def test_a_suspicion_of_us_is_refuted_by_a_higher_incarnation(membership: Membership) -> None:
    """The higher incarnation overrides the suspicion on every node."""
    assert event_names(membership.on_updates(A, (make_update(ME, State.SUSPECT),), now=1.0)) == ["refuted"]
    assert membership.incarnation == 1
    other = Membership(A, "a:1", random.Random(2))
    other.on_updates(B, (make_update(ME), make_update(ME, State.SUSPECT)), now=1.0)
    other.on_updates(B, (membership.own_update(),), now=1.1)
    assert state_of(other, ME) == State.ALIVE


def test_dead_member_is_revived_only_by_higher_incarnation(membership: Membership) -> None:
    """Otherwise stale reports could keep reviving a dead member forever."""
    membership.on_updates(A, (make_update(B, State.DEAD),), now=0.0)
    wait(membership, since=0.0, seconds=SUSPICION_S)
    membership.on_updates(A, (make_update(B, sequence=9),), now=4.0)
    assert state_of(membership, B) == State.DEAD
    assert sent_messages(membership.on_updates(B, (make_update(B, sequence=10),), now=5.0), msg.News), (
        "B is told that we consider it dead"
    )
    membership.on_updates(A, (make_update(B, incarnation=1),), now=6.0)
    assert state_of(membership, B) == State.ALIVE


def test_departure_is_accepted_and_forwarded(membership: Membership) -> None:
    """A departed member is no longer probed."""
    assert event_names(membership.on_updates(A, (make_update(A, State.LEFT),), now=1.0)) == ["member_left"]
    assert not membership.is_alive(A)
    (_, news), *_ = sent_messages(membership.broadcast_updates([B]), msg.News)
    assert (A, State.LEFT) in [(update.key, update.state) for update in news.updates]  # type: ignore[union-attr]
    assert not sent_messages(membership.on_tick(9.0, [A]), msg.Ping)


def test_false_report_of_departure_is_refuted(membership: Membership) -> None:
    """A false report that a member has left is refuted in the same way as a false report of its death."""
    membership.on_updates(A, (make_update(B, State.LEFT),), now=1.0)
    assert sent_messages(membership.on_ping(B, msg.Ping(number=1, updates=(make_update(B),)), now=2.0), msg.News)
    assert event_names(membership.on_updates(A, (make_update(ME, State.LEFT),), now=1.0)) == ["refuted"]


def test_false_reports_cannot_raise_our_incarnation_quickly(membership: Membership) -> None:
    """Peers ignore incarnation jumps above 1,000. If an attacker forced such a jump, our refutations would fail."""
    false_reports = [make_update(ME, State.SUSPECT, incarnation=number) for number in range(5_000)]
    for start in range(0, 5_000, 250):
        membership.on_updates(A, false_reports[start : start + 250], 1.0 + start / 1e6)
    assert membership.incarnation == 1
    effects = membership.on_updates(A, (make_update(ME, State.SUSPECT, incarnation=2**31),), now=9.0)
    assert event_names(effects) == ["incarnation_ignored"]
    membership.on_updates(A, (make_update(ME, State.SUSPECT, incarnation=1),), 9.0 + REFUTE_EVERY_S)
    assert membership.incarnation == 2


def test_first_hand_record_overrides_higher_reported_incarnation(membership: Membership) -> None:
    """Otherwise a forged high incarnation could never be corrected, nor could B restart with a low one."""
    membership.on_updates(A, (make_update(B, incarnation=900, sequence=msg.COUNT_MAX, samples=10**15),), now=1.0)
    membership.on_updates(B, (make_update(B, incarnation=0, sequence=3, samples=32),), now=2.0)
    assert membership.members[B].incarnation == 0 and membership.members[B].status.samples == 32
    assert state_of(membership, B) == State.ALIVE
    assert event_names(membership.on_updates(A, (make_update(B, incarnation=INCARNATION_JUMP_MAX + 1),), now=3.0)) == [
        "incarnation_ignored"
    ]
    membership.on_updates(b"n" * 32, (make_update(b"n" * 32, incarnation=5_000),), now=3.0)
    assert membership.is_alive(b"n" * 32), "an unknown member may start with any incarnation"


def test_status_with_higher_sequence_number_wins(membership: Membership) -> None:
    """Statuses take different paths, so an older one may arrive later."""
    membership.on_updates(A, (make_update(B, sequence=5, samples=500),), now=1.0)
    membership.on_updates(C, (make_update(B, sequence=4, samples=400),), now=2.0)
    assert membership.members[B].status.samples == 500


def test_message_carries_own_record_and_pending_changes(membership: Membership) -> None:
    """Each change is sent several times. Without pending changes a message stays small."""
    for number in range(20):
        membership.on_updates(A, (make_update(bytes([number]) * 32),), now=1.0)
    ((_, full),) = sent_messages(membership.broadcast_updates([A]), msg.News)
    assert full.updates[0].key == ME and len(full.updates) == msg.UPDATES_MAX  # type: ignore[union-attr]
    assert A not in [update.key for update in full.updates], "the recipient is omitted"  # type: ignore[union-attr]
    for _ in range(200):
        membership.broadcast_updates([A])
    ((_, quiet),) = sent_messages(membership.broadcast_updates([A]), msg.News)
    assert len(quiet.updates) == 4  # type: ignore[union-attr]


def test_member_list_puts_living_members_first(membership: Membership) -> None:
    """A newcomer needs living members to connect to. In a large swarm it gets a random sample."""
    membership.on_updates(A, (make_update(A, State.LEFT),), now=1.0)
    assert [update.key for update in membership.sample(2).updates] == [ME, B, C]
    for number in range(50):
        membership.on_updates(B, (make_update(bytes([number]) * 32),), now=1.0)
    assert len(membership.sample(10).updates) == 11


def test_departed_node_does_not_refute(membership: Membership) -> None:
    """A refutation would make the other members consider the departed node alive again."""
    effects = membership.leave([A, B])
    assert [news.updates[0].state for _, news in sent_messages(effects, msg.News)] == [State.LEFT] * 2  # type: ignore[union-attr]
    assert membership.on_updates(A, (make_update(ME, State.DEAD),), now=1.0) == []


# -- Probes -----------------------------------------------------------------------------------------


def test_unanswered_probe_leads_to_suspicion_then_death(membership: Membership) -> None:
    """The stages are a direct probe, indirect probes, suspicion and death, each with its own timeout."""
    number = wait_for_probe(membership, A, now=0.0)
    assert membership.next_deadline() > 2.0
    requests = sent_messages(membership.on_tick(2.0 + PROBE_TIMEOUT_S, [A, B, C]), msg.PingRequest)
    assert sorted(peer for peer, _ in requests) == [B, C]
    assert all(request.number == number and request.target == A for _, request in requests)  # type: ignore[union-attr]
    effects = wait(membership, 2.0 + PROBE_TIMEOUT_S, PROBE_TIMEOUT_S, (A, B, C))
    assert "member_suspect" in event_names(effects)
    notified = [
        peer for peer, news in sent_messages(effects, msg.News) if news.updates[0].state or news.updates[1].state
    ]  # type: ignore[union-attr]
    assert sorted(notified) == [A, B, C], "the suspicion is sent to all peers immediately, including the suspect"
    wait(membership, 2.0 + 2 * PROBE_TIMEOUT_S, SUSPICION_S)
    assert state_of(membership, A) == State.DEAD


@pytest.mark.parametrize(("sender", "state"), [(A, State.ALIVE), (B, State.SUSPECT)])
def test_any_message_from_the_target_prevents_suspicion(membership: Membership, sender: bytes, state: State) -> None:
    """On a full link, the answer to a probe waits behind other data. If these stop too, the next probe notices."""
    wait_for_probe(membership, A, now=0.0)
    membership.on_heard(sender, now=2.1)
    wait(membership, 2.1, 2 * PROBE_TIMEOUT_S, (A,))
    assert state_of(membership, A) == state
    wait(membership, 2.1 + 2 * PROBE_TIMEOUT_S, PROBE_INTERVAL_S + 2 * PROBE_TIMEOUT_S + SUSPICION_S + 0.1, (A,))
    assert state_of(membership, A) == State.DEAD


@pytest.mark.parametrize(("sender", "asks_others"), [(A, False), (B, True)])
def test_others_are_not_asked_about_a_target_that_we_have_heard(
    membership: Membership, sender: bytes, asks_others: bool
) -> None:
    """Indirect probes would take a tenth of a slow link, just because it is full."""
    wait_for_probe(membership, A, now=0.0)
    membership.on_heard(sender, now=2.1)
    effects = membership.on_tick(2.0 + PROBE_TIMEOUT_S, [A, B])
    assert bool(sent_messages(effects, msg.PingRequest)) == asks_others


def test_probe_timeout_adapts_to_round_trip_time() -> None:
    """Answers after the timeout are measured too. A single slow answer is ignored."""
    probes = Probes()

    def answer(peer: bytes, after_s: float) -> None:
        number = probes.begin(peer, 0.0, None)
        probes.pop(number)  # the probe is no longer pending, as after a timeout
        probes.measure(C, number, after_s / 2)  # an answer from the wrong peer
        probes.measure(peer, number, after_s)

    assert probes.timeout_s(A) == PROBE_TIMEOUT_S
    answer(A, after_s=1.5)
    answer(A, after_s=1.2)
    assert probes.timeout_s(A) == TIMEOUT_ROUND_TRIPS * 1.2
    assert probes.timeout_s(B) == TIMEOUT_ROUND_TRIPS * 1.2, "an unmeasured peer gets the fastest peer's timeout"
    answer(A, after_s=3600.0)
    assert probes.timeout_s(A) == TIMEOUT_ROUND_TRIPS * 1.5, "the median ignores one outlier"
    answer(B, after_s=0.01)
    answer(C, after_s=4.8)
    assert probes.timeout_s(B) == probes.timeout_s(C) == PROBE_TIMEOUT_S


def test_slow_answers_during_startup_do_not_extend_timeout(membership: Membership) -> None:
    """A starting node compiles kernels for seconds. That must not delay the detection of its later crash."""
    newcomer = b"d" * 32  # not in the member table yet
    for at in (0.0, 10.0, 20.0):
        membership.on_ack(newcomer, msg.Ack(wait_for_probe(membership, newcomer, at), ()), at + 6.0)
    membership.on_updates(newcomer, (make_update(newcomer, State.ALIVE),), now=30.0)
    membership.on_tick(31.0, [])
    membership.on_link_broken(newcomer, now=31.0, reason="reset")
    for tenths in range(int(10 * SUSPICION_S) + 2):
        membership.on_tick(31.0 + tenths / 10, [])
    assert state_of(membership, newcomer) == State.DEAD


def test_departed_members_do_not_slow_failure_detection(membership: Membership) -> None:
    """Timeouts grow with the number of members, but must not count the departed members in the table.

    Counting a thousand departed members would raise the detection time to 7 s.
    """
    before = membership.silence_s, membership._suspicion_s()
    for number in range(500):
        key = number.to_bytes(32, "big")
        membership.on_updates(key, (make_update(key, State.LEFT),), now=1.0)
    assert len(membership.members) > 400
    assert membership.silence_s <= 2 * before[0] and membership._suspicion_s() == before[1]


def test_suspicion_is_ignored_right_after_direct_contact(membership: Membership) -> None:
    """Otherwise, with a one-second delay, nodes would keep passing a cleared suspicion back to each other."""
    membership.on_updates(A, (make_update(B, State.SUSPECT),), now=1.0)
    membership.on_heard(B, now=1.5)
    assert event_names(membership.on_updates(C, (make_update(B, State.SUSPECT),), now=2.0)) == []
    assert event_names(membership.on_updates(C, (make_update(B, State.SUSPECT),), 1.5 + SUSPICION_S)) == [
        "member_suspect"
    ]
    membership.on_heard(B, now=4.0)
    membership.on_link_closed(B)
    assert event_names(membership.on_updates(C, (make_update(B, State.SUSPECT),), now=4.1)) == ["member_suspect"], (
        "without a link to B, the suspicion is accepted immediately"
    )


def test_indirect_ack_counts_only_from_peer_that_was_asked(membership: Membership) -> None:
    """A peer that was not asked cannot keep a dead member alive."""
    number = wait_for_probe(membership, A, now=0.0)
    membership.on_ack(B, msg.Ack(number), now=2.1)
    assert membership.probes == 1
    membership.on_tick(2.0 + PROBE_TIMEOUT_S, [A, B])
    membership.on_ack(C, msg.Ack(number), now=2.7)
    assert membership.probes == 1
    membership.on_ack(B, msg.Ack(number), now=2.7)
    assert membership.probes == 0


@pytest.mark.parametrize(("is_link_full", "links", "others"), [(False, 3, {B, C}), (True, 2, {B, C}), (True, 3, set())])
def test_full_link_forwards_no_statuses_to_a_peer_that_hears_every_member(
    membership: Membership, is_link_full: bool, links: int, others: set[bytes]
) -> None:
    membership.is_link_full = is_link_full
    ping = msg.Ping(1, (make_update(A, sequence=2, links=links),))
    answers = [sent_messages(membership.on_ping(A, ping, 1.0), msg.Ack)[0][1] for _ in range(20)]
    assert {update.key for update in answers[0].updates} == {ME, B, C}  # changes of membership always go
    assert {update.key for update in answers[-1].updates} == {ME} | others


def test_busy_peer_is_asked_for_its_status_if_nobody_forwards_it(membership: Membership) -> None:
    """A exchanges with us all the time, so probes go to the quieter B and C, whose links are full."""
    ages_s = []
    for tick in range(1, 600):
        now = tick / 10
        effects = membership.on_heard(A, now) + membership.on_tick(now, (A, B, C))
        assert "member_suspect" not in event_names(effects)
        for peer, ping in sent_messages(effects, msg.Ping):
            records = (make_update(peer, sequence=tick + 1),) if ping.updates else ()
            membership.on_heard(peer, now)
            membership.on_ack(peer, msg.Ack(ping.number, records), now)
        ages_s.append(now - membership.members[A].heard_at)
    assert max(ages_s) < 5 * PROBE_INTERVAL_S


def test_ping_request_is_served_only_for_linked_target(membership: Membership) -> None:
    """The answer is forwarded with the requester's probe ID."""
    ((target, ping),) = sent_messages(membership.on_ping_request(A, msg.PingRequest(77, B), 1.0, [A, B]), msg.Ping)
    assert target == B
    acks = sent_messages(membership.on_ack(B, msg.Ack(ping.number), now=1.1), msg.Ack)  # type: ignore[union-attr]
    assert [(peer, ack.number) for peer, ack in acks] == [(A, 77)]  # type: ignore[union-attr]
    assert not sent_messages(membership.on_ping_request(A, msg.PingRequest(78, C), now=1.0, linked=[A, B]), msg.Ping)


def test_number_of_probes_on_behalf_of_peers_is_bounded(membership: Membership) -> None:
    """Excess requests are logged and dropped, so that a flood cannot exhaust memory."""
    for number in range(200):
        effects = membership.on_ping_request(A, msg.PingRequest(number, B), now=1.0, linked=[A, B])
    assert membership.probes == PROBES_MAX and "probe_skipped" in event_names(effects)


def test_broken_link_causes_suspicion_but_closed_link_does_not(membership: Membership) -> None:
    """A crash resets connections. A link that is closed on purpose, even during a probe, does not indicate a crash."""
    assert event_names(membership.on_link_broken(A, now=1.0, reason="reset")) == ["member_suspect"]
    wait_for_probe(membership, B, now=1.0)
    membership.on_link_closed(B)
    assert membership.probes == 0
    membership.on_tick(9.0, [])
    assert state_of(membership, B) == State.ALIVE


def test_dead_member_is_probed_if_linked(membership: Membership) -> None:
    """After a partition, two linked nodes may consider each other dead. Without a probe, neither would ever send."""
    membership.on_updates(B, (make_update(A, State.DEAD),), now=0.0)
    wait(membership, since=0.0, seconds=SUSPICION_S)
    assert state_of(membership, A) == State.DEAD
    assert wait_for_probe(membership, A, now=9.0)


def test_member_without_new_status_is_suspected(membership: Membership) -> None:
    """A member that dies while no node is linked to it is never probed, so only its silence reveals the death."""
    for now in range(60):
        membership.on_updates(A, (make_update(A, sequence=now + 2), make_update(B, sequence=now + 2)), float(now))
        membership.on_tick(float(now), [])
    assert (state_of(membership, A), state_of(membership, B)) == (State.ALIVE, State.ALIVE)
    assert state_of(membership, C) == State.DEAD
    assert SILENT_S > 10, "statuses take that long to spread in a large swarm"


def test_larger_swarms_leave_more_time_to_refute(membership: Membership) -> None:
    """A refutation needs more hops in a larger swarm. With a fixed 3 s, 64 nodes kept declaring live members dead."""
    for number in range(60):
        membership.on_updates(A, (make_update(bytes([number]) * 32),), now=0.0)
    membership.on_updates(A, (make_update(B, State.SUSPECT),), now=1.0)
    wait(membership, since=1.0, seconds=1.5 * SUSPICION_S)
    assert state_of(membership, B) == State.SUSPECT
    wait(membership, 1.0 + 1.5 * SUSPICION_S, 0.6 * SUSPICION_S)
    assert state_of(membership, B) == State.DEAD


def test_joining_member_does_not_count_as_trained(membership: Membership) -> None:
    """A joining member has no model to average yet."""
    membership.on_updates(A, (make_update(A, sequence=2, phase=Phase.TRAINING),), now=1.0)
    assert is_alive_with_model(membership.members[A]) and not is_alive_with_model(membership.members[B])


def test_unknown_member_is_accepted_with_high_incarnation(membership: Membership) -> None:
    """Incarnations grow with restarts and refutations, so the first incarnation that we see can have any value."""
    new_key = b"l" * 32
    effects = membership.on_updates(A, (make_update(new_key, incarnation=INCARNATION_JUMP_MAX + 1),), now=1.0)
    assert event_names(effects) == ["member_alive"] and membership.is_alive(new_key)


def test_incarnation_does_not_overflow(membership: Membership) -> None:
    """Refutations stop at REFUTATION_INCARNATION_MAX, so that restarts can go on up to INCARNATION_MAX."""
    membership.incarnation = REFUTATION_INCARNATION_MAX - 5
    for second in range(1, 10):
        suspected_incarnation = membership.incarnation + 1
        membership.on_updates(A, (make_update(ME, State.SUSPECT, incarnation=suspected_incarnation),), float(second))
    assert membership.own_update().incarnation == REFUTATION_INCARNATION_MAX + 1
    restarted = Membership(ME, "m:1", random.Random(1), incarnation=INCARNATION_MAX + 1)
    restarted.set_address("m:2")
    assert restarted.own_update().incarnation == INCARNATION_MAX


def test_neighbour_resends_refutation_that_we_missed_in_large_swarm() -> None:
    """While hundreds of nodes join, their announcements can crowd a refutation out of every message that we get."""
    membership = Membership(ME, "m:1", random.Random(1))
    neighbour = Membership(A, "a:1", random.Random(2))
    other_members = [make_update(bytes([number]) * 32) for number in range(msg.UPDATES_MAX)]
    membership.on_updates(A, (make_update(A), *other_members, make_update(B, State.SUSPECT)), now=0.0)
    neighbour.on_updates(ME, (make_update(ME), *other_members, make_update(B, incarnation=1)), now=0.0)
    suspicion_messages = [
        news for _, news in sent_messages(wait(membership, since=0.0, seconds=1.5, linked=(A,)), msg.News)
    ]
    assert suspicion_messages and state_of(membership, B) == State.SUSPECT
    for _, answer in sent_messages(neighbour.on_updates(ME, suspicion_messages[0].updates, 1.5), msg.News):  # type: ignore[union-attr]
        membership.on_updates(A, answer.updates, now=1.5)  # type: ignore[union-attr]
    assert state_of(membership, B) == State.ALIVE


def test_repeated_member_request_gets_only_donors_and_changes(membership: Membership) -> None:
    """A joining node that asks again gets only the members that have a model (donors) or have changed.

    Sending the full list to two hundred joining nodes every few seconds would saturate a home connection.
    """

    def listed_keys(peer: bytes, now: float) -> set[bytes]:
        ((_, reply),) = sent_messages(membership.on_members_request(peer, now), msg.Members)
        return {update.key for update in reply.updates}

    new_key = b"d" * 32
    membership.on_updates(B, (make_update(B, sequence=2, phase=Phase.TRAINING),), now=0.5)
    assert listed_keys(A, now=1.0) == listed_keys(B, now=1.0) == {ME, A, B, C}
    membership.on_updates(new_key, (make_update(new_key),), now=1.5)
    assert listed_keys(A, now=2.0) == {ME, B, new_key}
    assert listed_keys(B, now=2.0) == {ME, A, B, C, new_key}, "a member that has a model always gets the full list"
    membership.on_link_closed(A)
    assert listed_keys(A, 3.0) == {ME, A, B, C, new_key}, "after a disconnect, A may have restarted and lost its list"
