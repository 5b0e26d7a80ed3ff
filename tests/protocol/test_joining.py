"""Tests of a newcomer's model download, and of the check of its donors."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest

from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import (
    FragmentRequest,
    Header,
    MembersRequest,
    PayloadKind,
    Phase,
    State,
    Status,
    Update,
)
from gossip.protocol.members.membership import Membership
from gossip.protocol.newcomers.joining import (
    ALONE_MAX_S,
    ALONE_WITH_PART_MAX_S,
    AUDIT_PATIENCE_S,
    AUDITED,
    COPIES,
    DOUBTED_S,
    DOUBTS_MAX,
    PATIENCE_FIRST_S,
    PATIENCE_MIN_S,
    REST_FIRST_S,
    REST_MAX_S,
    SAY_EVERY_S,
    SAY_FIRST_S,
    SLOW_S,
    WINDOW,
    Joiner,
)
from gossip.protocol.run_state.progress import RunProgress

A, B, C, D = b"a" * 32, b"b" * 32, b"c" * 32, b"d" * 32
FRAGMENTS = 10


def asked(effects: list[ev.Effect]) -> list[tuple[bytes, int]]:
    return [
        (e.peer, e.message.index) for e in effects if isinstance(e, ev.Send) and isinstance(e.message, FragmentRequest)
    ]


def compared(effects: list[ev.Effect]) -> list[bytes]:
    return [peer for effect in effects if isinstance(effect, ev.CompareDonors) for peer in effect.donors]


def names(effects: list[ev.Effect]) -> list[str]:
    return [effect.name for effect in effects if isinstance(effect, ev.Emit)]


def fragment(index: int) -> Header:
    return Header(PayloadKind.FRAGMENT, 0, index, 5)


def of(key: bytes, phase: Phase = Phase.TRAINING, state: State = State.ALIVE, sequence: int = 1) -> Update:
    return Update(key, "x:1", 0, state, Status(sequence, phase))


def joiner_among(*members: Update, fragments: int = FRAGMENTS) -> Joiner:
    membership = Membership(b"m" * 32, "m:1", random.Random(1))
    for update in members:
        membership.on_updates(update.key, (update,), 0.0)
    return Joiner(fragments, membership, random.Random(2))


@pytest.fixture
def joiner() -> Joiner:
    """A and B hold a state; C is a newcomer as well."""
    return joiner_among(of(A), of(B, Phase.SETTLING), of(C, Phase.JOINING))


def fill(joiner: Joiner, todo: list[tuple[bytes, int]], linked: list[bytes], now: float = 0.1) -> list[ev.Effect]:
    """Every donor delivers, until there is nothing left to ask for. Returns the last effects."""
    effects: list[ev.Effect] = []
    while todo:
        peer, index = todo.pop(0)
        loads = joiner.on_fragment(peer, fragment(index), b"x", now)
        assert isinstance(loads[-1], ev.LoadFragment), loads
        effects = joiner.on_loaded(peer, index, now, linked)
        todo += asked(effects)
    return effects


def fine(*peers: bytes) -> ev.DonorsCompared:
    return ev.DonorsCompared(tuple(ev.DonorLoss(peer, 0.4, 0.5) for peer in peers), 2.3)


# -- Fragments -----------------------------------------------------------------------------------------


def give_one(joiner: Joiner, peer: bytes, index: int, linked: list[bytes], now: float) -> list[tuple[bytes, int]]:
    joiner.on_fragment(peer, fragment(index), b"x", now)
    return asked(joiner.on_loaded(peer, index, now, linked))


def test_two_donors_are_asked_at_once_each_for_a_window(joiner: Joiner) -> None:
    """Two donors halve the time and the load. Another newcomer is never asked."""
    first = asked(joiner.on_tick(0.0, [A, B, C]))
    assert sorted(peer for peer, _ in first) == [A, B]
    requests = [request for peer, index in first for request in give_one(joiner, peer, index, [A, B, C], 0.1)]
    assert [sum(peer == donor for peer, _ in requests) for donor in (A, B, C)] == [WINDOW, WINDOW, 0]
    assert len(set(requests)) == 2 * WINDOW


def test_a_donors_first_fragment_is_awaited_only_as_long_as_those_of_others(joiner: Joiner) -> None:
    """A has sent the whole state, which grows old while B's lost copy is awaited."""
    fill(joiner, [(A, dict(asked(joiner.on_tick(0.0, [A, B])))[A])], [A, B])
    assert "fragment_lost" not in names(joiner.on_tick(PATIENCE_MIN_S / 2, [A, B]))
    assert joiner.next_deadline() == PATIENCE_MIN_S
    assert "fragment_lost" in names(joiner.on_tick(PATIENCE_MIN_S, [A, B]))


def test_what_is_audited_comes_from_two_donors_and_the_rest_once(joiner: Joiner) -> None:
    """Both copies of an audited fragment are kept for the comparison."""
    requests = asked(joiner.on_tick(0.0, [A, B]))
    kept = []
    todo = list(requests)
    while todo:
        peer, index = todo.pop(0)
        (load,) = joiner.on_fragment(peer, fragment(index), b"x", 0.1)
        assert isinstance(load, ev.LoadFragment)
        if load.keep:
            kept.append((index, peer))
        more = joiner.on_loaded(peer, index, 0.1, [A, B])
        todo += asked(more)
        requests += asked(more)
    assert len(requests) == len(set(requests)) == FRAGMENTS + AUDITED
    assert len(kept) == AUDITED * COPIES and len({index for index, _ in kept}) == AUDITED
    assert sorted(compared(more)) == [A, B] and sum(joiner.donors.values()) == FRAGMENTS + AUDITED
    assert not joiner.is_done
    assert names(joiner.on_compared(fine(A, B), 0.2, [A, B])) == ["donors_compared", "state_received"]
    assert joiner.is_done


def test_a_small_model_is_audited_as_a_whole() -> None:
    """One fragment: both donors give all of it."""
    joiner = joiner_among(of(A), of(B), fragments=1)
    effects = fill(joiner, asked(joiner.on_tick(0.0, [A, B])), [A, B])
    assert sorted(compared(effects)) == [A, B] and joiner.donors == {A: 1, B: 1}


def test_what_a_lost_donor_owed_comes_from_another(joiner: Joiner) -> None:
    """They are requested as soon as the link closes."""
    requests = asked(joiner.on_tick(0.0, [A, B]))
    owed = [index for peer, index in requests if peer == A]
    joiner._membership.on_updates(A, (of(A, state=State.LEFT, sequence=2),), 0.0)
    effects = joiner.on_link_down(A, 0.1, [B])
    todo = [(peer, index) for peer, index in requests if peer == B] + asked(effects)
    assert owed and compared(fill(joiner, todo, [B])) == [B]
    assert joiner.donors == {B: FRAGMENTS}


def test_what_has_come_is_kept_while_there_is_no_link_at_all(joiner: Joiner) -> None:
    """After a partition, only the missing fragments are requested."""
    requests = asked(joiner.on_tick(0.0, [A, B]))
    done = requests[:3]
    for peer, index in done:
        joiner.on_fragment(peer, fragment(index), b"x", 0.1)
        joiner.on_loaded(peer, index, 0.1, [])
    joiner.on_link_down(A, 0.2, [])
    joiner.on_link_down(B, 0.2, [])
    again = asked(joiner.on_tick(30.0, [A, B]))
    assert again and not set(done).intersection(again)
    assert compared(fill(joiner, again, [A, B]))
    assert sum(joiner.donors.values()) == FRAGMENTS + AUDITED


def test_a_silent_donor_is_left_alone_for_a_while(joiner: Joiner) -> None:
    """Another donor is used meanwhile, and the first is asked again after its back-off."""
    joiner.on_tick(0.0, [A])
    late = joiner.on_tick(PATIENCE_FIRST_S, [A, B])
    assert {peer for peer, _ in asked(late)} == {B}
    assert asked(joiner.on_link_down(B, PATIENCE_FIRST_S, [A])) == []
    assert {peer for peer, _ in asked(joiner.on_tick(PATIENCE_FIRST_S + 1.5 * REST_FIRST_S, [A]))} == {A}


def test_patience_follows_the_time_a_fragment_takes(joiner: Joiner) -> None:
    """A fast donor times out within a second; a slow one does not time out between two fragments."""
    for step_s, patience_s in ((0.05, PATIENCE_MIN_S), (3.0, 6.0)):
        joiner = joiner_among(of(A), fragments=100)
        todo, now = asked(joiner.on_tick(0.0, [A])), 0.0
        for _ in range(40):
            now += step_s
            peer, index = todo.pop(0)
            joiner.on_fragment(peer, fragment(index), b"x", now)
            todo += asked(joiner.on_loaded(peer, index, now, [A]))
        assert names(joiner.on_tick(now + 0.9 * patience_s, [A])) == []
        window = WINDOW if step_s < SLOW_S else 1
        assert names(joiner.on_tick(now + 1.1 * patience_s, [A])) == ["fragment_lost"] * window


def test_a_late_fragment_is_as_good_as_any(joiner: Joiner) -> None:
    """The donor has already spent its bandwidth, so the fragment is used if it is still missing."""
    requests = asked(joiner.on_tick(0.0, [A]))
    joiner.on_tick(PATIENCE_FIRST_S, [A])
    peer, index = requests[-1]
    assert isinstance(joiner.on_fragment(peer, fragment(index), b"x", 6.0)[-1], ev.LoadFragment)
    joiner.on_loaded(peer, index, 6.0, [])
    again = asked(joiner.on_tick(8.0, [B]))
    assert (B, index) not in again or index in joiner._audited


def test_a_dropped_payload_is_noticed_by_the_next(joiner: Joiner) -> None:
    """Links preserve order, so a later fragment shows that an earlier one was dropped."""
    ((_, shown),) = asked(joiner.on_tick(0.0, [A]))
    (_, first), (_, second), *_ = give_one(joiner, A, shown, [A], 0.1)
    effects = joiner.on_fragment(A, fragment(second), b"x", 0.2)
    assert names(effects) == ["fragment_lost"] and isinstance(effects[-1], ev.LoadFragment)
    assert first in [index for _, index in asked(joiner.on_loaded(A, second, 0.1, [A]))]


def test_fragments_nobody_asked_for_are_dropped(joiner: Joiner) -> None:
    """Covers a wrong peer, a wrong index and a duplicate."""
    ((peer, index), *_) = asked(joiner.on_tick(0.0, [A]))
    assert names(joiner.on_fragment(C, fragment(index), b"x", 0.1)) == ["fragment_dropped"]
    assert names(joiner.on_fragment(A, fragment(60_000), b"x", 0.1)) == ["fragment_dropped"]
    joiner.on_fragment(peer, fragment(index), b"x", 0.1)
    assert names(joiner.on_fragment(peer, fragment(index), b"x", 0.1)) == ["fragment_dropped"]


def test_an_unreadable_fragment_is_asked_for_again(joiner: Joiner) -> None:
    """Another donor is asked first."""
    ((peer, index), *_) = asked(joiner.on_tick(0.0, [A]))
    joiner.on_fragment(peer, fragment(index), b"?", 0.1)
    assert names(joiner.on_unreadable(peer, index, "DECODE_FAILED", 0.1)) == ["fragment_lost"]
    todo = asked(joiner.on_tick(0.2, [A, B]))
    assert {peer for peer, _ in todo} == {B}
    fill(joiner, todo, [A, B], 0.2)
    assert index in [i for i, copies in enumerate(joiner._copies) if B in copies]


# -- Whom to ask ----------------------------------------------------------------------------------------


def test_a_refusal_sends_us_to_another_donor(joiner: Joiner) -> None:
    """A refusal is acted on at once, without waiting for a timeout."""
    ((_, index), *_) = asked(joiner.on_tick(0.0, [A]))
    assert {peer for peer, _ in asked(joiner.on_refusal(A, index, "BUSY", (), 0.1, [A, B]))} == {B}


def test_a_busy_donor_is_left_alone_twice_as_long_each_time(joiner: Joiner) -> None:
    """Jitter keeps many newcomers from retrying together. A delivered fragment resets the back-off."""
    now, rests = 0.0, []
    for _ in range(8):
        for _, index in asked(joiner.on_tick(now, [A])):
            joiner.on_refusal(A, index, "BUSY", (), now, [A])
        rests.append(joiner._donor_records[A].backoff.until - now)
        now += rests[-1]
    assert 0.5 * REST_FIRST_S <= rests[0] <= 1.5 * REST_FIRST_S and rests[-1] >= 0.5 * REST_MAX_S
    assert len({round(rest, 6) for rest in rests}) == len(rests)
    ((_, index), *_) = asked(joiner.on_tick(now, [A]))
    joiner.on_fragment(A, fragment(index), b"x", now)
    assert joiner._donor_records[A].backoff.wait_s == REST_FIRST_S


def test_a_joiner_short_of_donors_wants_links_to_those_named_to_it() -> None:
    """It dials only members that have a model, and not the one that has just refused."""
    joiner = joiner_among(of(A), of(B), of(C), of(D), of(b"e" * 32, Phase.JOINING))
    assert len(joiner.sought(0.0, [])) == 2 and len(joiner.sought(0.0, [A])) == 1
    assert joiner.sought(0.0, [A, B]) == []
    joiner.on_refusal(A, 0, "BUSY", (of(D),), 0.0, [A])
    assert joiner.sought(0.0, [A])[0] == D
    assert b"e" * 32 not in joiner.sought(0.0, [A])


def test_who_knows_enough_donors_asks_for_no_members() -> None:
    """A list of members has tens of kilobytes: a hundred newcomers that ask every second would be a flood."""
    knowing, lonely = joiner_among(of(A), of(B)), joiner_among(of(A))

    def requests(joiner: Joiner) -> int:
        effects = [effect for second in range(60) for effect in joiner.on_tick(float(second), [C])]
        return sum(isinstance(effect, ev.Send) and effect.message == MembersRequest() for effect in effects)

    assert requests(knowing) == 0
    assert 5 < requests(lonely) < 15


# -- Trust -----------------------------------------------------------------------------------------------


def complete(joiner: Joiner, linked: list[bytes]) -> None:
    """Deliver all fragments, and check that the comparison of donors is requested."""
    assert sorted(compared(fill(joiner, asked(joiner.on_tick(0.0, linked)), linked))) == sorted(linked)


def test_a_liars_part_is_thrown_away_and_fetched_from_others(joiner: Joiner) -> None:
    """That donor is not asked again, and the model is evaluated once more before it is accepted."""
    complete(joiner, [A, B])
    gave = joiner.donors[A]
    lie = ev.DonorsCompared((ev.DonorLoss(A, math.inf, 3.0), ev.DonorLoss(B, 900.0, math.nan)), 2.3)
    effects = joiner.on_compared(lie, 0.2, [A, B])
    (note,) = [e for e in effects if isinstance(e, ev.Emit) and e.name == "donor_distrusted"]
    assert note.fields == {
        "peer": A.hex()[:8],
        "fragments": gave,
        "loss": None,
        "loss_without": 3.0,
        "loss_untrained": 2.3,
    }
    assert not joiner.is_done and {peer for peer, _ in asked(effects)} == {B}
    assert compared(fill(joiner, asked(effects), [A, B], 0.3)) == [B]
    joiner.on_compared(fine(B), 0.4, [A, B])
    assert joiner.is_done and joiner.donors == {B: FRAGMENTS}


def among_accurate(*keys: bytes) -> Joiner:
    """Return a joiner whose peers all report an accuracy of 95 %."""
    return joiner_among(*(replace(of(key), status=Status(1, Phase.TRAINING, accuracy=0.95)) for key in keys))


def poor(*peers: bytes) -> ev.DonorsCompared:
    """Return a comparison as for two bad donors: all losses are high, and lowest without the first donor."""
    losses = (ev.DonorLoss(peer, 12.0, 7.0 + place) for place, peer in enumerate(peers))
    return ev.DonorsCompared(tuple(losses), 2.3, accuracy=0.1)


def test_two_liars_that_hide_each_other_lose_their_parts_one_after_the_other() -> None:
    joiner, everybody = among_accurate(A, B, C, D), [A, B, C, D]
    complete(joiner, [A, B])
    effects = joiner.on_compared(poor(A, B), 0.2, everybody)
    assert names(effects) == ["donors_compared", "donor_doubted"]
    donors = compared(fill(joiner, asked(effects), everybody, 0.3))
    effects = joiner.on_compared(poor(*sorted(donors)), 0.4, everybody)
    donors = compared(fill(joiner, asked(effects), everybody, 0.5))
    assert sorted(donors) == [C, D] and not joiner.is_done
    assert "state_received" in names(joiner.on_compared(replace(fine(C, D), accuracy=0.93), 0.6, everybody))


@pytest.mark.parametrize(("reachable", "doubts"), [(1, 0), (2, 1), (8, DOUBTS_MAX)])
def test_doubts_keep_nobody_out_for_long(reachable: int, doubts: int) -> None:
    """All donors may be honest but lag behind. A part is discarded only if another member can serve it at once."""
    everybody = [bytes([number]) * 32 for number in range(8)]
    joiner, linked, said, now = among_accurate(*everybody), everybody[:reachable], [], 0.0
    while not joiner.is_done:
        effects = joiner.on_tick(now, linked)
        while effects:
            if asked(effects):
                effects = fill(joiner, asked(effects), linked, now)
            effects = joiner.on_compared(poor(*compared(effects)), now, linked) if compared(effects) else []
            said += names(effects)
        assert now <= AUDIT_PATIENCE_S
        now += 1.0
    assert said.count("donor_doubted") == doubts


def test_what_the_swarm_has_learnt_during_a_slow_download_is_no_reason_for_doubt() -> None:
    """Else a newcomer on a bad connection would fetch parts again and again, and never train."""
    membership = Membership(b"m" * 32, "m:1", random.Random(1))

    def all_say(sequence: int, accuracy: float) -> None:
        for key in (A, B, C):
            status = Status(sequence, Phase.TRAINING, accuracy=accuracy)
            membership.on_updates(key, (replace(of(key), status=status),), 0.0)

    all_say(1, 0.8)
    joiner = Joiner(FRAGMENTS, membership, random.Random(2))
    first, *others = asked(joiner.on_tick(0.0, [A, B]))
    others += give_one(joiner, *first, [A, B], 0.1)
    all_say(2, 0.97)
    assert compared(fill(joiner, others, [A, B]))
    assert "state_received" in names(joiner.on_compared(replace(fine(A, B), accuracy=0.82), 0.2, [A, B, C]))


def test_a_doubted_donor_is_asked_again_where_the_others_are_lost() -> None:
    joiner = among_accurate(A, B, C)
    complete(joiner, [A, B])
    joiner.on_compared(poor(A, B), 0.2, [A, B])
    joiner.on_link_down(B, 0.3, [A])
    assert not asked(joiner.on_tick(DOUBTED_S, [A])) and asked(joiner.on_tick(DOUBTED_S + 1.0, [A]))


def test_a_second_donor_that_stays_busy_is_not_waited_for_long(joiner: Joiner) -> None:
    """Then the state is compared with the untrained model alone."""
    todo = asked(joiner.on_tick(0.0, [A]))
    assert not compared(fill(joiner, todo, [A]))
    assert not compared(joiner.on_tick(AUDIT_PATIENCE_S, [A]))
    assert compared(joiner.on_tick(AUDIT_PATIENCE_S + 0.2, [A])) == [A]


def test_one_donor_in_the_whole_swarm_is_compared_at_once() -> None:
    """There is nobody to wait for."""
    joiner = joiner_among(of(A))
    complete(joiner, [A])
    worse = ev.DonorsCompared((ev.DonorLoss(A, 40.0, 2.3),), 2.3)
    assert "donor_distrusted" in names(joiner.on_compared(worse, 0.2, [A]))
    assert asked(joiner.on_tick(1.0, [A])) == []


# -- Nobody left ------------------------------------------------------------------------------------------


def hopeless_at(joiner: Joiner, until_s: float) -> tuple[float, str, list[float]]:
    """Tick until the joiner gives up. Return the time, the reason, and the times of its `no_donor` events."""
    progress, said, now = RunProgress(joiner._membership, 10**9), [], 0.0
    while now < until_s:
        said += [now] * names(joiner.on_tick(now, [C])).count("no_donor")
        if why := joiner.why_hopeless(progress, now):
            return now, why, said
        now += 0.5
    return now, "", said


def test_with_nobody_alive_that_holds_a_state_a_joiner_says_so_and_ends() -> None:
    """It reports the lack of donors periodically while it waits."""
    at, why, said = hopeless_at(joiner_among(of(C, Phase.JOINING)), 200)
    assert at == ALONE_MAX_S and "no live member" in why
    assert said == [SAY_FIRST_S, SAY_FIRST_S + SAY_EVERY_S, SAY_FIRST_S + 2 * SAY_EVERY_S]


def test_who_holds_part_of_a_state_waits_out_a_longer_partition(joiner: Joiner) -> None:
    """A one-minute partition must not waste hours of downloading."""
    peer, index = asked(joiner.on_tick(0.0, [A]))[0]
    joiner.on_fragment(peer, fragment(index), b"x", 0.1)
    joiner.on_loaded(peer, index, 0.1, [])
    for key in (A, B):
        joiner._membership.on_updates(key, (of(key, state=State.LEFT, sequence=9),), 0.0)
    assert hopeless_at(joiner, 1_000)[0] == ALONE_WITH_PART_MAX_S


def test_a_member_that_comes_back_with_a_state_ends_the_waiting() -> None:
    """A member that restarts from its checkpoint can be a donor."""
    joiner = joiner_among(of(A, Phase.JOINING))
    progress = RunProgress(joiner._membership, 10**9)
    joiner.on_tick(0.0, [A])
    joiner._membership.on_updates(A, (of(A, sequence=2),), ALONE_MAX_S - 1)
    assert asked(joiner.on_tick(ALONE_MAX_S - 1, [A]))
    assert joiner.why_hopeless(progress, ALONE_MAX_S + 1) == ""


def test_a_swarm_of_liars_is_left() -> None:
    """It never trains from a model that is worse than an untrained one."""
    joiner = joiner_among(of(A), of(B))
    complete(joiner, [A, B])
    both = ev.DonorsCompared((ev.DonorLoss(A, 90.0, 80.0), ev.DonorLoss(B, 80.0, 90.0)), 2.3)
    assert names(joiner.on_compared(both, 0.2, [A, B])).count("donor_distrusted") == 2
    _, why, _ = hopeless_at(joiner, 100)
    assert why.startswith("no member gave a state better than an untrained one (2 tried")
