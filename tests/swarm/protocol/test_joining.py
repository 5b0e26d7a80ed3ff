"""Tests of a newcomer's model download, and of the check of its donors.

A *joiner* is a newcomer. The *state* is the model with its momentum. A few *audited* fragments are fetched from two
donors, and a final *comparison* evaluates the loss with and without each donor's fragments.
"""

import math
import random
from dataclasses import replace

import pytest

from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import (
    FragmentRequest,
    Header,
    MembersRequest,
    PayloadKind,
    Phase,
    State,
    Status,
    Update,
)
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.newcomers.joining import (
    AUDITED_FRAGMENT_COUNT,
    BACKOFF_FIRST_S,
    BACKOFF_MAX_S,
    COPIES_PER_AUDITED_FRAGMENT,
    NO_DONOR_MID_DOWNLOAD_TIMEOUT_S,
    NO_DONOR_TIMEOUT_S,
    PENDING_REQUESTS_MAX,
    REFETCHES_MAX,
    REPORT_EVERY_S,
    REPORT_FIRST_S,
    SECOND_COPY_TIMEOUT_S,
    SLOW_FRAGMENT_S,
    SUSPECT_BACKOFF_S,
    TIMEOUT_FIRST_S,
    TIMEOUT_MIN_S,
    Joiner,
)
from gossip.swarm.protocol.run_state.progress import RunProgress

A, B, C, D = b"a" * 32, b"b" * 32, b"c" * 32, b"d" * 32
FRAGMENTS = 10


def fragment_requests(effects: list[ev.Effect]) -> list[tuple[bytes, int]]:
    return [
        (e.peer, e.message.index) for e in effects if isinstance(e, ev.Send) and isinstance(e.message, FragmentRequest)
    ]


def compared_donors(effects: list[ev.Effect]) -> list[bytes]:
    return [peer for effect in effects if isinstance(effect, ev.CompareDonors) for peer in effect.donors]


def event_names(effects: list[ev.Effect]) -> list[str]:
    return [effect.name for effect in effects if isinstance(effect, ev.Emit)]


def fragment(index: int) -> Header:
    return Header(PayloadKind.FRAGMENT, incarnation=0, number=index, step=5)


def member_update(key: bytes, phase: Phase = Phase.TRAINING, state: State = State.ALIVE, sequence: int = 1) -> Update:
    return Update(key, "x:1", incarnation=0, state=state, status=Status(sequence, phase))


def make_joiner(*members: Update, fragments: int = FRAGMENTS) -> Joiner:
    membership = Membership(b"m" * 32, "m:1", random.Random(1))
    for update in members:
        membership.on_updates(update.key, (update,), now=0.0)
    return Joiner(fragments, membership, random.Random(2))


@pytest.fixture
def joiner() -> Joiner:
    """A joiner with three peers: A and B have the model, and C is another newcomer."""
    return make_joiner(member_update(A), member_update(B, Phase.SETTLING), member_update(C, Phase.JOINING))


def deliver_all(
    joiner: Joiner, pending_requests: list[tuple[bytes, int]], linked: list[bytes], now: float = 0.1
) -> list[ev.Effect]:
    """Deliver requested fragments until no request is left. Return the last effects."""
    effects: list[ev.Effect] = []
    while pending_requests:
        peer, index = pending_requests.pop(0)
        loads = joiner.on_fragment(peer, fragment(index), b"x", now)
        assert isinstance(loads[-1], ev.LoadFragment), loads
        effects = joiner.on_loaded(peer, index, now, linked)
        pending_requests += fragment_requests(effects)
    return effects


def good_comparison(*peers: bytes) -> ev.DonorsCompared:
    """Return a comparison in which every donor's fragments lower the loss."""
    return ev.DonorsCompared(tuple(ev.DonorLoss(peer, loss=0.4, loss_without=0.5) for peer in peers), untrained=2.3)


# -- Fragments -----------------------------------------------------------------------------------------


def deliver_one(joiner: Joiner, peer: bytes, index: int, linked: list[bytes], now: float) -> list[tuple[bytes, int]]:
    joiner.on_fragment(peer, fragment(index), b"x", now)
    return fragment_requests(joiner.on_loaded(peer, index, now, linked))


def test_two_donors_get_full_request_window_after_first_fragment(joiner: Joiner) -> None:
    """Two donors halve the time and the load. Another newcomer is never asked."""
    first = fragment_requests(joiner.on_tick(0.0, [A, B, C]))
    assert sorted(peer for peer, _ in first) == [A, B]
    requests = [request for peer, index in first for request in deliver_one(joiner, peer, index, [A, B, C], now=0.1)]
    assert [sum(peer == donor for peer, _ in requests) for donor in (A, B, C)] == [
        PENDING_REQUESTS_MAX,
        PENDING_REQUESTS_MAX,
        0,
    ]
    assert len(set(requests)) == 2 * PENDING_REQUESTS_MAX


def test_donor_of_unknown_speed_gets_same_timeout_as_measured_donors(joiner: Joiner) -> None:
    """A delivers everything, while B's first fragment is lost. A long wait for B would make A's fragments stale."""
    deliver_all(joiner, [(A, dict(fragment_requests(joiner.on_tick(0.0, [A, B])))[A])], [A, B])
    assert "fragment_lost" not in event_names(joiner.on_tick(TIMEOUT_MIN_S / 2, [A, B]))
    assert joiner.next_deadline() == TIMEOUT_MIN_S
    assert "fragment_lost" in event_names(joiner.on_tick(TIMEOUT_MIN_S, [A, B]))


def test_audited_fragments_come_from_two_donors_and_others_from_one(joiner: Joiner) -> None:
    """Both copies of an audited fragment are kept for the comparison."""
    requests = fragment_requests(joiner.on_tick(0.0, [A, B]))
    audited_copies = []
    pending_requests = list(requests)
    while pending_requests:
        peer, index = pending_requests.pop(0)
        (load,) = joiner.on_fragment(peer, fragment(index), b"x", now=0.1)
        assert isinstance(load, ev.LoadFragment)
        if load.keep:
            audited_copies.append((index, peer))
        effects = joiner.on_loaded(peer, index, now=0.1, linked=[A, B])
        pending_requests += fragment_requests(effects)
        requests += fragment_requests(effects)
    assert len(requests) == len(set(requests)) == FRAGMENTS + AUDITED_FRAGMENT_COUNT
    assert (
        len(audited_copies) == AUDITED_FRAGMENT_COUNT * COPIES_PER_AUDITED_FRAGMENT
        and len({index for index, _ in audited_copies}) == AUDITED_FRAGMENT_COUNT
    )
    assert (
        sorted(compared_donors(effects)) == [A, B] and sum(joiner.donors.values()) == FRAGMENTS + AUDITED_FRAGMENT_COUNT
    )
    assert not joiner.is_done
    assert event_names(joiner.on_compared(good_comparison(A, B), 0.2, [A, B])) == ["donors_compared", "state_received"]
    assert joiner.is_done


def test_a_small_model_is_audited_as_a_whole() -> None:
    """If the model fits in one fragment, both donors send the whole model."""
    joiner = make_joiner(member_update(A), member_update(B), fragments=1)
    effects = deliver_all(joiner, fragment_requests(joiner.on_tick(0.0, [A, B])), [A, B])
    assert sorted(compared_donors(effects)) == [A, B] and joiner.donors == {A: 1, B: 1}


def test_outstanding_fragments_of_lost_donor_come_from_another(joiner: Joiner) -> None:
    """The outstanding fragments are requested again as soon as the connection closes."""
    requests = fragment_requests(joiner.on_tick(0.0, [A, B]))
    outstanding = [index for peer, index in requests if peer == A]
    joiner._membership.on_updates(A, (member_update(A, state=State.LEFT, sequence=2),), now=0.0)
    effects = joiner.on_link_down(A, 0.1, [B])
    pending_requests = [(peer, index) for peer, index in requests if peer == B] + fragment_requests(effects)
    assert outstanding and compared_donors(deliver_all(joiner, pending_requests, [B])) == [B]
    assert joiner.donors == {B: FRAGMENTS}


def test_received_fragments_survive_loss_of_all_links(joiner: Joiner) -> None:
    """After a partition, only the missing fragments are requested."""
    requests = fragment_requests(joiner.on_tick(0.0, [A, B]))
    done = requests[:3]
    for peer, index in done:
        joiner.on_fragment(peer, fragment(index), b"x", now=0.1)
        joiner.on_loaded(peer, index, now=0.1, linked=[])
    joiner.on_link_down(A, 0.2, [])
    joiner.on_link_down(B, 0.2, [])
    new_requests = fragment_requests(joiner.on_tick(30.0, [A, B]))
    assert new_requests and not set(done).intersection(new_requests)
    assert compared_donors(deliver_all(joiner, new_requests, [A, B]))
    assert sum(joiner.donors.values()) == FRAGMENTS + AUDITED_FRAGMENT_COUNT


def test_donor_is_backed_off_after_timeout(joiner: Joiner) -> None:
    """B is used in the meantime, and A is asked again after its back-off."""
    joiner.on_tick(0.0, [A])
    late = joiner.on_tick(TIMEOUT_FIRST_S, [A, B])
    assert {peer for peer, _ in fragment_requests(late)} == {B}
    assert fragment_requests(joiner.on_link_down(B, TIMEOUT_FIRST_S, [A])) == []
    assert {peer for peer, _ in fragment_requests(joiner.on_tick(TIMEOUT_FIRST_S + 1.5 * BACKOFF_FIRST_S, [A]))} == {A}


def test_timeout_adapts_to_fragment_interval(joiner: Joiner) -> None:
    """A fast donor times out within a second; a slow one does not time out between two fragments."""
    for step_s, timeout_s in ((0.05, TIMEOUT_MIN_S), (3.0, 6.0)):
        joiner = make_joiner(member_update(A), fragments=100)
        pending_requests = fragment_requests(joiner.on_tick(0.0, [A]))
        now = 0.0
        for _ in range(40):
            now += step_s
            peer, index = pending_requests.pop(0)
            joiner.on_fragment(peer, fragment(index), b"x", now)
            pending_requests += fragment_requests(joiner.on_loaded(peer, index, now, [A]))
        assert event_names(joiner.on_tick(now + 0.9 * timeout_s, [A])) == []
        window = PENDING_REQUESTS_MAX if step_s < SLOW_FRAGMENT_S else 1
        assert event_names(joiner.on_tick(now + 1.1 * timeout_s, [A])) == ["fragment_lost"] * window


def test_fragment_is_accepted_after_timeout(joiner: Joiner) -> None:
    """The donor has already spent its bandwidth, so the fragment is used if it is still missing."""
    requests = fragment_requests(joiner.on_tick(0.0, [A]))
    joiner.on_tick(TIMEOUT_FIRST_S, [A])
    peer, index = requests[-1]
    assert isinstance(joiner.on_fragment(peer, fragment(index), b"x", now=6.0)[-1], ev.LoadFragment)
    joiner.on_loaded(peer, index, now=6.0, linked=[])
    new_requests = fragment_requests(joiner.on_tick(8.0, [B]))
    assert (B, index) not in new_requests or index in joiner._audited_fragments


def test_skipped_fragment_is_requested_again_without_timeout(joiner: Joiner) -> None:
    """Links preserve order, so a later fragment shows that an earlier one was dropped."""
    ((_, initial_index),) = fragment_requests(joiner.on_tick(0.0, [A]))
    (_, first), (_, second), *_ = deliver_one(joiner, A, initial_index, [A], now=0.1)
    effects = joiner.on_fragment(A, fragment(second), b"x", now=0.2)
    assert event_names(effects) == ["fragment_lost"] and isinstance(effects[-1], ev.LoadFragment)
    assert first in [index for _, index in fragment_requests(joiner.on_loaded(A, second, now=0.1, linked=[A]))]


def test_unrequested_fragments_are_dropped(joiner: Joiner) -> None:
    """Covers a wrong peer, a wrong index and a duplicate."""
    ((peer, index), *_) = fragment_requests(joiner.on_tick(0.0, [A]))
    assert event_names(joiner.on_fragment(C, fragment(index), b"x", now=0.1)) == ["fragment_dropped"]
    assert event_names(joiner.on_fragment(A, fragment(60_000), b"x", now=0.1)) == ["fragment_dropped"]
    joiner.on_fragment(peer, fragment(index), b"x", now=0.1)
    assert event_names(joiner.on_fragment(peer, fragment(index), b"x", now=0.1)) == ["fragment_dropped"]


def test_an_unreadable_fragment_is_asked_for_again(joiner: Joiner) -> None:
    """Another donor is asked first."""
    ((peer, index), *_) = fragment_requests(joiner.on_tick(0.0, [A]))
    joiner.on_fragment(peer, fragment(index), b"?", now=0.1)
    assert event_names(joiner.on_unreadable(peer, index, "DECODE_FAILED", now=0.1)) == ["fragment_lost"]
    pending_requests = fragment_requests(joiner.on_tick(0.2, [A, B]))
    assert {peer for peer, _ in pending_requests} == {B}
    deliver_all(joiner, pending_requests, [A, B], now=0.2)
    assert index in [i for i, copies in enumerate(joiner._copies) if B in copies]


# -- Whom to ask ----------------------------------------------------------------------------------------


def test_joiner_asks_another_donor_after_refusal(joiner: Joiner) -> None:
    """A refusal is acted on immediately, without waiting for a timeout."""
    ((_, index), *_) = fragment_requests(joiner.on_tick(0.0, [A]))
    assert {peer for peer, _ in fragment_requests(joiner.on_refusal(A, index, "BUSY", (), 0.1, [A, B]))} == {B}


def test_backoff_from_busy_donor_doubles_with_jitter(joiner: Joiner) -> None:
    """Jitter keeps many newcomers from retrying together. A delivered fragment resets the back-off."""
    now = 0.0
    backoffs = []
    for _ in range(8):
        for _, index in fragment_requests(joiner.on_tick(now, [A])):
            joiner.on_refusal(A, index, "BUSY", (), now, [A])
        backoffs.append(joiner._donor_records[A].backoff.until - now)
        now += backoffs[-1]
    assert 0.5 * BACKOFF_FIRST_S <= backoffs[0] <= 1.5 * BACKOFF_FIRST_S and backoffs[-1] >= 0.5 * BACKOFF_MAX_S
    assert len({round(backoff_s, 6) for backoff_s in backoffs}) == len(backoffs)
    ((_, index), *_) = fragment_requests(joiner.on_tick(now, [A]))
    joiner.on_fragment(A, fragment(index), b"x", now)
    assert joiner._donor_records[A].backoff.wait_s == BACKOFF_FIRST_S


def test_joiner_dials_suggested_donors_first() -> None:
    """The joiner dials only members that have a model, and skips the member that has just refused."""
    joiner = make_joiner(
        member_update(A), member_update(B), member_update(C), member_update(D), member_update(b"e" * 32, Phase.JOINING)
    )
    assert len(joiner.peers_to_dial(now=0.0, linked=[])) == 2 and len(joiner.peers_to_dial(now=0.0, linked=[A])) == 1
    assert joiner.peers_to_dial(now=0.0, linked=[A, B]) == []
    joiner.on_refusal(A, index=0, code="BUSY", others=(member_update(D),), now=0.0, linked=[A])
    assert joiner.peers_to_dial(now=0.0, linked=[A])[0] == D
    assert b"e" * 32 not in joiner.peers_to_dial(now=0.0, linked=[A])


def test_member_list_is_requested_only_while_donors_are_lacking() -> None:
    """A member list has tens of kilobytes, so a hundred newcomers must not each request it every second."""
    with_two_donors = make_joiner(member_update(A), member_update(B))
    with_one_donor = make_joiner(member_update(A))

    def requests(joiner: Joiner) -> int:
        effects = [effect for second in range(60) for effect in joiner.on_tick(float(second), [C])]
        return sum(isinstance(effect, ev.Send) and effect.message == MembersRequest() for effect in effects)

    assert requests(with_two_donors) == 0
    assert 5 < requests(with_one_donor) < 15


# -- Trust -----------------------------------------------------------------------------------------------


def download_all(joiner: Joiner, linked: list[bytes]) -> None:
    """Deliver all fragments, and check that the comparison of donors is requested."""
    requests = fragment_requests(joiner.on_tick(0.0, linked))
    assert sorted(compared_donors(deliver_all(joiner, requests, linked))) == sorted(linked)


def test_distrusted_donors_fragments_are_fetched_from_others(joiner: Joiner) -> None:
    """The distrusted donor is not asked again, and the model is evaluated once more before it is accepted."""
    download_all(joiner, [A, B])
    fragment_count = joiner.donors[A]
    comparison = ev.DonorsCompared((ev.DonorLoss(A, math.inf, 3.0), ev.DonorLoss(B, 900.0, math.nan)), untrained=2.3)
    effects = joiner.on_compared(comparison, now=0.2, linked=[A, B])
    (event,) = [e for e in effects if isinstance(e, ev.Emit) and e.name == "donor_distrusted"]
    assert event.fields == {
        "peer": A.hex()[:8],
        "fragments": fragment_count,
        "loss": None,
        "loss_without": 3.0,
        "loss_untrained": 2.3,
    }
    assert not joiner.is_done and {peer for peer, _ in fragment_requests(effects)} == {B}
    assert compared_donors(deliver_all(joiner, fragment_requests(effects), [A, B], now=0.3)) == [B]
    joiner.on_compared(good_comparison(B), now=0.4, linked=[A, B])
    assert joiner.is_done and joiner.donors == {B: FRAGMENTS}


def joiner_with_accurate_members(*keys: bytes) -> Joiner:
    """Return a joiner whose peers all report an accuracy of 95 %."""
    return make_joiner(*(replace(member_update(key), status=Status(1, Phase.TRAINING, accuracy=0.95)) for key in keys))


def bad_comparison(*peers: bytes) -> ev.DonorsCompared:
    """Return the comparison for two bad donors: all losses are high, and lowest without the first donor."""
    losses = (ev.DonorLoss(peer, loss=12.0, loss_without=7.0 + place) for place, peer in enumerate(peers))
    return ev.DonorsCompared(tuple(losses), untrained=2.3, accuracy=0.1)


def test_two_bad_donors_that_mask_each_other_are_replaced_in_turn() -> None:
    joiner = joiner_with_accurate_members(A, B, C, D)
    members = [A, B, C, D]
    download_all(joiner, [A, B])
    effects = joiner.on_compared(bad_comparison(A, B), now=0.2, linked=members)
    assert event_names(effects) == ["donors_compared", "donor_doubted"]
    donors = compared_donors(deliver_all(joiner, fragment_requests(effects), members, now=0.3))
    effects = joiner.on_compared(bad_comparison(*sorted(donors)), now=0.4, linked=members)
    donors = compared_donors(deliver_all(joiner, fragment_requests(effects), members, now=0.5))
    assert sorted(donors) == [C, D] and not joiner.is_done
    assert "state_received" in event_names(
        joiner.on_compared(replace(good_comparison(C, D), accuracy=0.93), now=0.6, linked=members)
    )


@pytest.mark.parametrize(("reachable", "refetches"), [(1, 0), (2, 1), (8, REFETCHES_MAX)])
def test_fragments_of_suspicious_donors_are_refetched_a_limited_number_of_times(reachable: int, refetches: int) -> None:
    """Honest donors may lag behind, so refetching is limited, and happens only if another donor is available."""
    members = [bytes([number]) * 32 for number in range(8)]
    joiner = joiner_with_accurate_members(*members)
    linked = members[:reachable]
    logged = []
    now = 0.0
    while not joiner.is_done:
        effects = joiner.on_tick(now, linked)
        while effects:
            if fragment_requests(effects):
                effects = deliver_all(joiner, fragment_requests(effects), linked, now)
            effects = (
                joiner.on_compared(bad_comparison(*compared_donors(effects)), now, linked)
                if compared_donors(effects)
                else []
            )
            logged += event_names(effects)
        assert now <= SECOND_COPY_TIMEOUT_S
        now += 1.0
    assert logged.count("donor_doubted") == refetches


def test_swarm_progress_during_download_does_not_make_donors_suspicious() -> None:
    """The download is compared with the accuracy at its start. Otherwise a slow download would never be accepted."""
    membership = Membership(b"m" * 32, "m:1", random.Random(1))

    def report_accuracy(sequence: int, accuracy: float) -> None:
        for key in (A, B, C):
            status = Status(sequence, Phase.TRAINING, accuracy=accuracy)
            membership.on_updates(key, (replace(member_update(key), status=status),), now=0.0)

    report_accuracy(sequence=1, accuracy=0.8)
    joiner = Joiner(FRAGMENTS, membership, random.Random(2))
    first, *others = fragment_requests(joiner.on_tick(0.0, [A, B]))
    others += deliver_one(joiner, *first, [A, B], 0.1)
    report_accuracy(sequence=2, accuracy=0.97)
    assert compared_donors(deliver_all(joiner, others, [A, B]))
    assert "state_received" in event_names(
        joiner.on_compared(replace(good_comparison(A, B), accuracy=0.82), now=0.2, linked=[A, B, C])
    )


def test_suspicious_donor_is_asked_again_if_others_are_lost() -> None:
    joiner = joiner_with_accurate_members(A, B, C)
    download_all(joiner, [A, B])
    joiner.on_compared(bad_comparison(A, B), now=0.2, linked=[A, B])
    joiner.on_link_down(B, 0.3, [A])
    assert not fragment_requests(joiner.on_tick(SUSPECT_BACKOFF_S, [A]))
    assert fragment_requests(joiner.on_tick(SUSPECT_BACKOFF_S + 1.0, [A]))


def test_wait_for_busy_second_donor_times_out(joiner: Joiner) -> None:
    """After the timeout, the first donor's state is compared only with the untrained model."""
    pending_requests = fragment_requests(joiner.on_tick(0.0, [A]))
    assert not compared_donors(deliver_all(joiner, pending_requests, [A]))
    assert not compared_donors(joiner.on_tick(SECOND_COPY_TIMEOUT_S, [A]))
    assert compared_donors(joiner.on_tick(SECOND_COPY_TIMEOUT_S + 0.2, [A])) == [A]


def test_sole_donor_is_checked_without_waiting() -> None:
    """No second donor exists, so the joiner does not wait for second copies."""
    joiner = make_joiner(member_update(A))
    download_all(joiner, [A])
    comparison = ev.DonorsCompared((ev.DonorLoss(A, loss=40.0, loss_without=2.3),), untrained=2.3)
    assert "donor_distrusted" in event_names(joiner.on_compared(comparison, now=0.2, linked=[A]))
    assert fragment_requests(joiner.on_tick(1.0, [A])) == []


# -- Nobody left ------------------------------------------------------------------------------------------


def run_until_give_up(joiner: Joiner, until_s: float) -> tuple[float, str, list[float]]:
    """Tick until the joiner gives up. Return the time, the reason, and the times of its `no_donor` events."""
    progress = RunProgress(joiner._membership, random.Random(1), 10**9)
    report_times = []
    now = 0.0
    while now < until_s:
        report_times += [now] * event_names(joiner.on_tick(now, [C])).count("no_donor")
        if reason := joiner.give_up_reason(progress, now):
            return now, reason, report_times
        now += 0.5
    return now, "", report_times


def test_joiner_without_donors_gives_up_after_timeout() -> None:
    """While it waits, the joiner periodically logs that it has no donor."""
    at, reason, report_times = run_until_give_up(make_joiner(member_update(C, Phase.JOINING)), until_s=200)
    assert at == NO_DONOR_TIMEOUT_S and "no live member" in reason
    assert report_times == [REPORT_FIRST_S, REPORT_FIRST_S + REPORT_EVERY_S, REPORT_FIRST_S + 2 * REPORT_EVERY_S]


def test_joiner_with_partial_download_waits_longer(joiner: Joiner) -> None:
    """A one-minute partition must not waste hours of downloading."""
    peer, index = fragment_requests(joiner.on_tick(0.0, [A]))[0]
    joiner.on_fragment(peer, fragment(index), b"x", now=0.1)
    joiner.on_loaded(peer, index, now=0.1, linked=[])
    for key in (A, B):
        joiner._membership.on_updates(key, (member_update(key, state=State.LEFT, sequence=9),), now=0.0)
    assert run_until_give_up(joiner, until_s=1_000)[0] == NO_DONOR_MID_DOWNLOAD_TIMEOUT_S


def test_download_starts_when_a_member_regains_its_model() -> None:
    """A member that restarts from its checkpoint can be a donor."""
    joiner = make_joiner(member_update(A, Phase.JOINING))
    progress = RunProgress(joiner._membership, random.Random(1), 10**9)
    joiner.on_tick(0.0, [A])
    joiner._membership.on_updates(A, (member_update(A, sequence=2),), NO_DONOR_TIMEOUT_S - 1)
    assert fragment_requests(joiner.on_tick(NO_DONOR_TIMEOUT_S - 1, [A]))
    assert joiner.give_up_reason(progress, NO_DONOR_TIMEOUT_S + 1) == ""


def test_joiner_gives_up_if_all_donors_are_distrusted() -> None:
    """A newcomer never trains from a model that is worse than an untrained model."""
    joiner = make_joiner(member_update(A), member_update(B))
    download_all(joiner, [A, B])
    comparison = ev.DonorsCompared((ev.DonorLoss(A, 90.0, 80.0), ev.DonorLoss(B, 80.0, 90.0)), untrained=2.3)
    assert event_names(joiner.on_compared(comparison, now=0.2, linked=[A, B])).count("donor_distrusted") == 2
    _, reason, _ = run_until_give_up(joiner, until_s=100)
    assert reason.startswith("no member gave a state better than an untrained one (2 tried")
