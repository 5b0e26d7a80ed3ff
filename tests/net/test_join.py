"""Tests for joining a swarm with a ticket, and for the error messages when that fails."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from loopback import (
    SPEC,
    SWARM_KEY,
    TIMEOUT_S,
    LoopbackNode,
    MakeNode,
    closed_address,
    connect,
    poll_until,
    running,
    swallowing_address,
    ticket_of,
)
from tiny_backbone import install

import gossip
from gossip.backbones.catalog import BACKBONES
from gossip.errors import NetworkError
from gossip.live.node_start import enter
from gossip.net import dialing
from gossip.net.join import TRANSIENT_CODES, join_swarm
from gossip.net.security import KeyPair, Welcome
from gossip.net.tickets import Ticket, mint, parse_ticket
from gossip.protocol.interface.messages import Greeting
from gossip.protocol.interface.routes import through
from gossip.protocol.interface.wire_events import LinkRefused, LinkUp, WireEvent
from gossip.spec import Experiment, from_table, load
from gossip.spec.features import with_features


def test_a_newcomer_with_a_ticket_is_given_key_and_spec_and_then_is_a_member(make_node: MakeNode) -> None:
    member, newcomer, third = make_node(), make_node(is_member=False), make_node()
    with running(member, third):
        welcome = join_swarm(newcomer, ticket_of(member))
    assert welcome == Welcome(member.key, SWARM_KEY, SPEC, Greeting(version=gossip.__version__, rule=""))
    newcomer.said.clear()
    poll_until(lambda: newcomer.all(LinkUp), newcomer)  # handed on to the engine
    assert newcomer.all(LinkUp) == [LinkUp(member.key, dialed=True, address=member.address)]
    connect(newcomer, third)


def test_a_swarm_may_begin_with_a_key_that_others_know_already(make_node: MakeNode) -> None:
    """Cluster jobs have the key in their script, so they need no ticket from the first node."""
    first, second = make_node(is_member=False), make_node(is_member=False)
    key = bytes(range(32))
    experiment = load("mnist-mlp")
    assert enter(first, experiment, None, swarm_key=key).swarm_key == key
    with running(first):
        joined = enter(second, experiment, mint(key, [(first.address, first.key)], now=time.time()), within_s=20.0)
    assert joined.swarm_key == key


def test_one_living_seed_is_enough(make_node: MakeNode) -> None:
    member, gone, newcomer = make_node(), LoopbackNode(), make_node(is_member=False)
    gone.close()
    with running(member):
        assert join_swarm(newcomer, ticket_of(gone, member)).seed == member.key


def test_who_has_the_spec_already_is_not_sent_it(make_node: MakeNode) -> None:
    member, newcomer = make_node(), make_node(is_member=False)
    with running(member):
        assert join_swarm(newcomer, ticket_of(member), spec=SPEC).spec == b""


@pytest.mark.parametrize(
    ("trouble", "sentence"),
    [
        ("another swarm's ticket", "BAD_TICKET"),
        ("another spec", "BAD_SPEC"),
        ("expired by the member's clock", "TICKET_EXPIRED"),
        ("expired", "this ticket expired on 20"),
        pytest.param("another key at that address", "NO_HANDSHAKE", marks=pytest.mark.slow),
        ("nobody there", "UNREACHABLE"),
        pytest.param("not a gossip node", "NO_HANDSHAKE", marks=pytest.mark.slow),
        pytest.param("the seed is itself joining", "NOT_READY", marks=pytest.mark.slow),
    ],
)
def test_a_failed_join_says_why_in_time(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch, trouble: str, sentence: str
) -> None:
    """A failure that may be temporary is retried until the time is up; a final refusal ends the join at once."""
    may_pass = sentence in TRANSIENT_CODES
    timeout_s = 1.5 if may_pass else 2 * TIMEOUT_S
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 1.0 if may_pass else 2 * TIMEOUT_S)
    clock = (lambda: time.time() + 3600) if trouble == "expired by the member's clock" else time.time
    member = make_node(wall_clock=clock, is_member=trouble != "the seed is itself joining")
    newcomer = make_node(is_member=False)
    ticket = ticket_of(member, swarm_key=b"x" * 32 if trouble == "another swarm's ticket" else SWARM_KEY)
    server = socket.create_server(("127.0.0.1", 0))
    if trouble == "expired":
        ticket = mint(SWARM_KEY, ticket.seeds, 60, now=time.time() - 600)
    if trouble == "another key at that address":
        ticket = mint(SWARM_KEY, [(member.address, b"k" * 32)], 60, now=time.time())
    if trouble == "nobody there":
        ticket = mint(SWARM_KEY, [(closed_address(), b"k" * 32)], 60, now=time.time())
    if trouble == "not a gossip node":
        ticket = mint(SWARM_KEY, [(f"127.0.0.1:{server.getsockname()[1]}", b"k" * 32)], 60, now=time.time())
    began = time.perf_counter()
    with server, running(member), pytest.raises(NetworkError, match=sentence) as refusal:
        join_swarm(newcomer, ticket, timeout_s=timeout_s, spec=b"other" if trouble == "another spec" else b"")
    took_s = time.perf_counter() - began
    assert took_s >= timeout_s or not may_pass
    assert took_s < TIMEOUT_S
    assert "\n" not in str(refusal.value)


def test_a_seeds_addresses_are_tried_in_turn(make_node: MakeNode) -> None:
    """The first address drops packets and the second refuses. The third admits us within the 4 s timeout."""
    member, newcomer = make_node(), make_node(is_member=False)
    with swallowing_address() as silent, running(member):
        ticket = mint(SWARM_KEY, [(f"{silent},127.0.0.1:1,{member.address}", member.key)], 60, now=time.time())
        assert join_swarm(newcomer, parse_ticket(ticket.text())).seed == member.key


def joined_with_help(newcomer: LoopbackNode, ticket: Ticket, helper: LoopbackNode, at_first: Callable) -> Welcome:
    """Join while polling `helper`, and call `at_first` after the first refused dial."""
    poll, was_refused = newcomer.poll, False

    def poll_both(timeout_s: float) -> list[WireEvent]:
        nonlocal was_refused
        helper.poll(0.005)
        news = poll(min(timeout_s, 0.005))
        if not was_refused and any(isinstance(event, LinkRefused) for event in news):
            was_refused = True
            at_first()
        return news

    newcomer.poll = poll_both  # type: ignore[method-assign]
    welcome = join_swarm(newcomer, ticket)
    assert was_refused
    assert not any(isinstance(event, LinkRefused) for event in newcomer.poll(0))
    return welcome


def test_a_seed_that_is_just_starting_is_found(make_node: MakeNode) -> None:
    """After a power cut, the joining machine may boot before the seed does."""
    taken, keys = LoopbackNode(), KeyPair.new()
    taken.close()
    seed = make_node(keys=keys, listens=False)
    ticket = mint(SWARM_KEY, [(taken.address, keys.public)], 60, now=time.time())
    newcomer = make_node(is_member=False)
    welcome = joined_with_help(newcomer, ticket, seed, lambda: seed.listen(f"tcp://{taken.address}"))
    assert welcome.seed == keys.public


def test_a_seed_that_is_itself_still_joining_is_asked_again(make_node: MakeNode) -> None:
    seed, newcomer = make_node(is_member=False), make_node(is_member=False)
    ticket = mint(SWARM_KEY, [(seed.address, seed.key)], 60, now=time.time())
    joined_with_help(newcomer, ticket, seed, lambda: seed.become_member(SWARM_KEY, SPEC))


def test_one_members_refusal_of_a_ticket_is_enough(make_node: MakeNode) -> None:
    """An invalid ticket stays invalid, so there is no point in waiting for the other, dead seed."""
    member, gone, newcomer = make_node(), LoopbackNode(), make_node(is_member=False)
    gone.close()
    began = time.perf_counter()
    with running(member), pytest.raises(NetworkError, match=r"BAD_TICKET.*UNREACHABLE"):
        join_swarm(newcomer, ticket_of(member, gone, swarm_key=b"x" * 32), timeout_s=2 * TIMEOUT_S)
    assert time.perf_counter() - began < TIMEOUT_S


def test_a_member_whose_clock_is_off_is_told_so_and_not_sent_for_a_ticket(make_node: MakeNode) -> None:
    member, late = make_node(), make_node(wall_clock=lambda: time.time() - 3600)
    late.dial(member.key, member.address)
    poll_until(lambda: late.all(LinkRefused), late, member)
    assert [event.code for event in late.all(LinkRefused)] == ["TICKET_EXPIRED"]
    assert "our clock and that member's differ" in late.all(LinkRefused)[0].reason


@pytest.mark.slow
def test_an_experiment_with_a_backbone_takes_the_swarms_features(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Features computed on two machines have different checksums. If the backbones differ, the error names both."""
    monkeypatch.setitem(BACKBONES, "other", replace(install(monkeypatch, tmp_path), name="other", sha256="b" * 64))

    def on(backbone: str, sample: int = 20) -> Experiment:
        return from_table({"data": {"sample": sample}, "model": {"preset": "mlp", "backbone": backbone}})

    first, key = make_node(is_member=False), bytes(range(32))
    swarms = enter(first, with_features(on("tiny")), None, swarm_key=key).experiment
    ticket = mint(key, [(first.address, first.key)], now=time.time())
    with running(first):
        assert enter(make_node(is_member=False), on("tiny"), ticket, within_s=20.0).experiment.hash == swarms.hash
        for ours, told in (
            (on("other"), "backbone is tiny.* is other"),
            (on("none"), "backbone is tiny.* is none"),
            (on("tiny", 30), "not the one we brought"),
        ):
            with pytest.raises(NetworkError, match=told):
                enter(make_node(is_member=False), ours, ticket, within_s=20.0)


def failure_of(addresses: str, newcomer: LoopbackNode, *codes: str) -> tuple[str, list[str]]:
    """Join with a zero timeout and a fake `dial` that always fails. Return the error text and the dialed addresses."""
    dialed = []

    def dial(peer: bytes, address: str, connect_s: float) -> None:
        code = codes[len(dialed) % len(codes)] if codes else "UNREACHABLE"
        dialed.append(address)
        newcomer.put_back([LinkRefused(peer, address, code, "nothing answers")])

    newcomer.dial = dial  # type: ignore[method-assign, assignment]
    with pytest.raises(NetworkError) as failure:
        join_swarm(newcomer, mint(SWARM_KEY, [(addresses, b"k" * 32)], now=time.time()), timeout_s=0.0)
    return str(failure.value), dialed


def test_a_join_does_not_end_before_the_meeting_point_was_tried(make_node: MakeNode) -> None:
    addresses = ["192.168.1.10:7700", through("meet.example:7701")]
    error, dialed = failure_of(",".join(addresses), make_node(is_member=False))
    assert dialed == addresses
    assert "meeting point meet.example:7701: UNREACHABLE" in error and ".invalid" not in error


def test_a_meeting_point_that_fails_is_named_first_and_no_member_is_said_to_have_left(make_node: MakeNode) -> None:
    addresses = f"192.168.1.10:7700,{through('meet.example:7701')}"
    error, _ = failure_of(addresses, make_node(is_member=False), "POINT_FAILED")
    assert error.startswith("could not join: meeting point meet.example:7701")
    assert "whoever runs the meeting point" in error and "have left" not in error


def test_a_ticket_with_private_addresses_only_is_explained(make_node: MakeNode) -> None:
    """A new ticket helps only after the seed has been made reachable."""
    error, _ = failure_of("192.168.1.10:7700,[fd00::10]:7700", make_node(is_member=False))
    assert all(words in error for words in ("one network only", "--open-port", "--meet", "forward a fixed port"))
    assert error.count("new ticket") == 1 and error.endswith("then use its new ticket")


@pytest.mark.parametrize(
    ("codes", "advice"), [(["NO_NETWORK"], "this machine's connection"), (["POINT_FAILED", "UNREACHABLE"], "have left")]
)
def test_a_meeting_point_is_not_blamed_for_others(make_node: MakeNode, codes: list[str], advice: str) -> None:
    """We are offline, or a second point knows that the member is gone."""
    addresses = f"{through('a.example:7701')},{through('b.example:7701')}"
    error, _ = failure_of(addresses, make_node(is_member=False), *codes)
    assert advice in error and "whoever runs" not in error
