"""Tests of the donor, which serves a few newcomers at a time and refers the rest to other members.

Each newcomer being served (a `joiner`) occupies a *slot*.

The third argument of `Donor.on_request` says whether the donor has a model to serve. `in_debt` means that the donor has
used up its upload cap.
"""

import random
from collections import Counter

import pytest

from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import FragmentRequest, PayloadKind, Phase, Refusal, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.newcomers.donating import (
    JOINERS_MAX,
    SERVING_MAX,
    SERVING_PER_JOINER_MAX,
    SLOT_IDLE_S,
    SUGGESTED_DONORS_MAX,
    Donor,
)

FRAGMENTS = 10


def key(number: int) -> bytes:
    return bytes([number]) * 32


@pytest.fixture
def donor() -> Donor:
    """A donor that knows six other members with a model, numbered 1 to 6."""
    membership = Membership(b"m" * 32, "m:1", random.Random(1))
    for number in range(1, 7):
        add_member(membership, number)
    return Donor(FRAGMENTS, incarnation=0, membership=membership, rng=random.Random(2))


def add_member(membership: Membership, number: int, phase: Phase = Phase.TRAINING) -> None:
    update = Update(key(number), f"n{number}:1", incarnation=0, state=State.ALIVE, status=Status(1, phase))
    membership.on_updates(update.key, (update,), now=0.0)


def refusal(effects: list[ev.Effect]) -> Refusal:
    (message,) = [e.message for e in effects if isinstance(e, ev.Send) and isinstance(e.message, Refusal)]
    return message


def suggested_donors(effects: list[ev.Effect]) -> list[int]:
    return [update.key[0] for update in refusal(effects).updates]


def start_downloads(donor: Donor, count: int, now: float = 0.0) -> list[bytes]:
    """Let `count` newcomers each request their first fragment, and return their keys."""
    joiners = [key(100 + number) for number in range(count)]
    for joiner in joiners:
        assert donor.on_request(joiner, FragmentRequest(0), True, now) == [ev.ReadFragment(joiner, index=0)]
    return joiners


def test_donor_limits_concurrent_newcomers_and_requests(donor: Donor) -> None:
    """The donor keeps training, so requests beyond either limit are refused as BUSY."""
    joiners = start_downloads(donor, JOINERS_MAX)
    assert refusal(donor.on_request(key(200), FragmentRequest(1), True, 0.0)).code == "BUSY"
    for joiner in joiners:
        for index in range(1, SERVING_PER_JOINER_MAX):
            assert donor.on_request(joiner, FragmentRequest(index), True, 0.0) == [ev.ReadFragment(joiner, index)]
        assert refusal(donor.on_request(joiner, FragmentRequest(9), True, 0.0)).code == "BUSY"
    assert len(donor.serving) == SERVING_MAX
    assert isinstance(donor.on_ready(joiners[0], index=0, body=b"x", step=3)[0], ev.SendPayload)
    assert len(donor.serving) == SERVING_MAX - 1


def test_slot_is_freed_when_newcomer_disconnects_trains_or_idles(donor: Donor) -> None:
    """No message announces the end of a download, so the donor has to infer it."""
    gone, trained, idle, busy = start_downloads(donor, JOINERS_MAX)
    for joiner in (gone, trained, idle):
        donor.on_ready(joiner, index=0, body=b"x", step=3)
    donor.on_link_down(gone)
    assert donor.on_request(key(201), FragmentRequest(0), True, 0.1) == [ev.ReadFragment(key(201), index=0)]
    add_member(donor._membership, trained[0])
    assert donor.on_request(key(202), FragmentRequest(0), True, 0.1) == [ev.ReadFragment(key(202), index=0)]
    assert refusal(donor.on_request(key(203), FragmentRequest(0), True, 0.1)).code == "BUSY"
    assert donor.on_request(key(203), FragmentRequest(0), True, SLOT_IDLE_S + 0.1) == [ev.ReadFragment(key(203), 0)]
    assert idle not in donor.joiners and busy in donor.joiners


def test_donor_refuses_when_upload_cap_is_used_up(donor: Donor) -> None:
    """The refusal suggests other donors."""
    assert refusal(donor.on_request(key(100), FragmentRequest(0), True, 0.0, in_debt=True)).code == "BUSY"
    assert (
        len(suggested_donors(donor.on_request(key(100), FragmentRequest(0), True, 0.0, in_debt=True)))
        == SUGGESTED_DONORS_MAX
    )


def test_donor_refuses_when_not_ready_or_index_is_invalid(donor: Donor) -> None:
    """A node without a model still suggests members that have one."""
    assert refusal(donor.on_request(key(100), FragmentRequest(0), False, 0.0)).code == "NOT_READY"
    assert len(suggested_donors(donor.on_request(key(100), FragmentRequest(0), False, 0.0))) == SUGGESTED_DONORS_MAX
    assert refusal(donor.on_request(key(100), FragmentRequest(99), True, 0.0)).code == "NO_SUCH_FRAGMENT"


def test_donor_refuses_to_serve_non_finite_model(donor: Donor) -> None:
    """A diverged model must not spread."""
    start_downloads(donor, count=1)
    message = refusal(donor.on_ready(key(100), index=0, body=None, step=3))
    assert (message.kind, message.number, message.code) == (PayloadKind.FRAGMENT, 0, "NOT_FINITE")


def test_refusals_suggest_donors_evenly(donor: Donor) -> None:
    """The first entry of the list must vary too, because newcomers try that donor first."""
    start_downloads(donor, JOINERS_MAX)
    refusals = [suggested_donors(donor.on_request(key(200), FragmentRequest(0), True, 0.0)) for _ in range(120)]
    suggestion_counts = Counter(number for numbers in refusals for number in numbers)
    first_place_counts = Counter(numbers[0] for numbers in refusals)
    assert sorted(suggestion_counts) == sorted(first_place_counts) == [1, 2, 3, 4, 5, 6]
    assert max(suggestion_counts.values()) < 1.2 * min(suggestion_counts.values())
    assert min(first_place_counts.values()) >= 10


def test_new_donor_is_suggested_first(donor: Donor) -> None:
    """Nodes that have just joined then serve later newcomers. A requester is never suggested to itself."""
    start_downloads(donor, JOINERS_MAX)
    for _ in range(3):
        donor.on_request(key(200), FragmentRequest(0), True, 0.0)
    add_member(donor._membership, number=50)
    add_member(donor._membership, number=51, phase=Phase.JOINING)
    assert 50 not in suggested_donors(donor.on_request(key(50), FragmentRequest(0), True, 0.0))
    numbers = suggested_donors(donor.on_request(key(200), FragmentRequest(0), True, 0.0))
    assert 50 in numbers and 51 not in numbers


def test_donor_reserves_upload_for_newcomer_that_it_refused_at_upload_cap(donor: Donor) -> None:
    """While `has_waiting_newcomer` is true, the node reserves its upload by refusing requests to average.

    Such requests are ten times as frequent as the newcomer's requests, and would otherwise use up the upload cap.
    """
    assert refusal(donor.on_request(key(100), FragmentRequest(0), True, 0.0, in_debt=True)).code == "BUSY"
    assert donor.has_waiting_newcomer(1.0) and not donor.has_waiting_newcomer(SLOT_IDLE_S)
