"""Tests for joining a swarm with a ticket, and for the error messages when that fails.

A seed admits the newcomer with a welcome message, which holds the swarm's secret key and its experiment settings (the
spec). `start_or_join` founds a swarm if its ticket argument is None, and otherwise joins a swarm.
"""

import socket
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from loopback import (
    SPEC,
    SWARM_KEY,
    TIMEOUT_S,
    LoopbackNode,
    MakeNode,
    blackhole_address,
    closed_address,
    connect,
    mint_ticket,
    poll_until,
    running,
)
from tiny_backbone import install

import gossip
from gossip.builtin.backbones.catalog import BACKBONES
from gossip.builtin.live.joining import settle_experiment
from gossip.builtin.spec import Experiment, from_table, load
from gossip.builtin.spec.features import with_features
from gossip.errors import NetworkError
from gossip.node.start import start_or_join
from gossip.swarm.net import dialing
from gossip.swarm.net.join import TRANSIENT_CODES, join_swarm
from gossip.swarm.net.security import KeyPair, Welcome
from gossip.swarm.net.tickets import Ticket, mint, parse_ticket
from gossip.swarm.protocol.interface.messages import Greeting
from gossip.swarm.protocol.interface.routes import meeting_point_address
from gossip.swarm.protocol.interface.wire_events import LinkRefused, LinkUp, WireEvent


def test_join_returns_key_and_spec_and_makes_node_a_member(make_node: MakeNode) -> None:
    member, newcomer, third = make_node(), make_node(is_member=False), make_node()
    with running(member, third):
        welcome = join_swarm(newcomer, mint_ticket(member))
    assert welcome == Welcome(member.key, SWARM_KEY, SPEC, Greeting(version=gossip.__version__, rule=""))
    newcomer.events.clear()
    # `join_swarm` must leave the LinkUp event for the next poll.
    poll_until(lambda: newcomer.events_of_type(LinkUp), newcomer)
    assert newcomer.events_of_type(LinkUp) == [LinkUp(member.key, dialed=True, address=member.address)]
    connect(newcomer, third)


def test_swarm_can_start_with_preshared_key(make_node: MakeNode) -> None:
    """Cluster jobs have the key in their script, so they need no ticket from the first node."""
    first, second = make_node(is_member=False), make_node(is_member=False)
    key = bytes(range(32))
    description = load("mnist-mlp").description
    assert start_or_join(first, description, None, swarm_key=key).swarm_key == key
    with running(first):
        entry = start_or_join(
            second, description, mint(key, [(first.address, first.key)], now=time.time()), within_s=20.0
        )
    assert entry.swarm_key == key


def test_join_needs_only_one_live_seed(make_node: MakeNode) -> None:
    member = make_node()
    dead_seed = LoopbackNode()
    newcomer = make_node(is_member=False)
    dead_seed.close()
    with running(member):
        assert join_swarm(newcomer, mint_ticket(dead_seed, member)).seed == member.key


def test_welcome_omits_spec_that_newcomer_has(make_node: MakeNode) -> None:
    member, newcomer = make_node(), make_node(is_member=False)
    with running(member):
        assert join_swarm(newcomer, mint_ticket(member), spec=SPEC).spec == b""


@pytest.mark.parametrize(
    ("scenario", "expected_error"),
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
def test_failed_join_reports_reason_in_time(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch, scenario: str, expected_error: str
) -> None:
    """A possibly temporary failure is retried until the timeout. A permanent refusal ends the join immediately."""
    is_transient = expected_error in TRANSIENT_CODES
    timeout_s = 1.5 if is_transient else 2 * TIMEOUT_S
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 1.0 if is_transient else 2 * TIMEOUT_S)
    clock = (lambda: time.time() + 3600) if scenario == "expired by the member's clock" else time.time
    member = make_node(wall_clock=clock, is_member=scenario != "the seed is itself joining")
    newcomer = make_node(is_member=False)
    ticket = mint_ticket(member, swarm_key=b"x" * 32 if scenario == "another swarm's ticket" else SWARM_KEY)
    server = socket.create_server(("127.0.0.1", 0))
    if scenario == "expired":
        ticket = mint(SWARM_KEY, ticket.seeds, 60, now=time.time() - 600)
    if scenario == "another key at that address":
        ticket = mint(SWARM_KEY, [(member.address, b"k" * 32)], 60, now=time.time())
    if scenario == "nobody there":
        ticket = mint(SWARM_KEY, [(closed_address(), b"k" * 32)], 60, now=time.time())
    if scenario == "not a gossip node":
        ticket = mint(SWARM_KEY, [(f"127.0.0.1:{server.getsockname()[1]}", b"k" * 32)], 60, now=time.time())
    start_time = time.perf_counter()
    with server, running(member), pytest.raises(NetworkError, match=expected_error) as refusal:
        join_swarm(newcomer, ticket, timeout_s=timeout_s, spec=b"other" if scenario == "another spec" else b"")
    elapsed_s = time.perf_counter() - start_time
    assert elapsed_s >= timeout_s or not is_transient
    assert elapsed_s < TIMEOUT_S
    assert "\n" not in str(refusal.value)


def test_join_tries_seed_addresses_in_turn(make_node: MakeNode) -> None:
    """The first address drops packets and the second refuses. The third admits us within the 4 s timeout."""
    member, newcomer = make_node(), make_node(is_member=False)
    with blackhole_address() as blackhole, running(member):
        ticket = mint(SWARM_KEY, [(f"{blackhole},127.0.0.1:1,{member.address}", member.key)], 60, now=time.time())
        assert join_swarm(newcomer, parse_ticket(ticket.text())).seed == member.key


def join_after_refusal(
    newcomer: LoopbackNode, ticket: Ticket, seed: LoopbackNode, on_first_refusal: Callable
) -> Welcome:
    """Join while polling `seed`, and call `on_first_refusal` after the first refused dial."""
    poll = newcomer.poll
    was_refused = False

    def poll_both(timeout_s: float) -> list[WireEvent]:
        nonlocal was_refused
        seed.poll(0.005)
        events = poll(min(timeout_s, 0.005))
        if not was_refused and any(isinstance(event, LinkRefused) for event in events):
            was_refused = True
            on_first_refusal()
        return events

    newcomer.poll = poll_both  # type: ignore[method-assign]
    welcome = join_swarm(newcomer, ticket)
    assert was_refused
    assert not any(isinstance(event, LinkRefused) for event in newcomer.poll(0))
    return welcome


def test_join_retries_seed_that_is_starting(make_node: MakeNode) -> None:
    """After a power cut, the joining machine may boot before the seed does."""
    placeholder = LoopbackNode()
    keys = KeyPair.new()
    placeholder.close()
    seed = make_node(keys=keys, listens=False)
    ticket = mint(SWARM_KEY, [(placeholder.address, keys.public)], 60, now=time.time())
    newcomer = make_node(is_member=False)
    welcome = join_after_refusal(newcomer, ticket, seed, lambda: seed.listen(f"tcp://{placeholder.address}"))
    assert welcome.seed == keys.public


def test_join_retries_seed_that_is_still_joining(make_node: MakeNode) -> None:
    seed, newcomer = make_node(is_member=False), make_node(is_member=False)
    ticket = mint(SWARM_KEY, [(seed.address, seed.key)], 60, now=time.time())
    join_after_refusal(newcomer, ticket, seed, lambda: seed.become_member(SWARM_KEY, SPEC))


def test_join_stops_at_first_permanent_refusal(make_node: MakeNode) -> None:
    """An invalid ticket stays invalid, so there is no point in waiting for the other, dead seed."""
    member = make_node()
    dead_seed = LoopbackNode()
    newcomer = make_node(is_member=False)
    dead_seed.close()
    start_time = time.perf_counter()
    with running(member), pytest.raises(NetworkError, match=r"BAD_TICKET.*UNREACHABLE"):
        join_swarm(newcomer, mint_ticket(member, dead_seed, swarm_key=b"x" * 32), timeout_s=2 * TIMEOUT_S)
    assert time.perf_counter() - start_time < TIMEOUT_S


def test_clock_skew_between_members_is_reported(make_node: MakeNode) -> None:
    member, skewed_member = make_node(), make_node(wall_clock=lambda: time.time() - 3600)
    skewed_member.dial(member.key, member.address)
    poll_until(lambda: skewed_member.events_of_type(LinkRefused), skewed_member, member)
    assert [event.code for event in skewed_member.events_of_type(LinkRefused)] == ["TICKET_EXPIRED"]
    assert "our clock and that member's differ" in skewed_member.events_of_type(LinkRefused)[0].reason


@pytest.mark.slow
def test_join_with_backbone_adopts_swarm_features(
    make_node: MakeNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A joining node uses the swarm's description of the features that a pretrained backbone computes.

    It cannot use its own, because features computed on two machines have different checksums. If the backbones
    themselves differ, the error names both.
    """
    monkeypatch.setitem(BACKBONES, "other", replace(install(monkeypatch, tmp_path), name="other", sha256="b" * 64))

    def make_experiment(backbone: str, sample: int = 20) -> Experiment:
        return from_table({"data": {"sample": sample}, "model": {"preset": "mlp", "backbone": backbone}})

    first = make_node(is_member=False)
    key = bytes(range(32))
    swarm_experiment = start_or_join(
        first, with_features(make_experiment("tiny")).description, None, swarm_key=key
    ).description
    ticket = mint(key, [(first.address, first.key)], now=time.time())

    def join(experiment: Experiment) -> Experiment:
        enter = partial(start_or_join, make_node(is_member=False), ticket=ticket, within_s=20.0)
        return settle_experiment(experiment, enter, founds=False)

    with running(first):
        assert join(make_experiment("tiny")).hash == swarm_experiment.hash
        for experiment, expected_error in (
            (make_experiment("other"), "backbone is tiny.* is other"),
            (make_experiment("none"), "backbone is tiny.* is none"),
            (make_experiment("tiny", 30), "differs from this node's experiment"),
        ):
            with pytest.raises(NetworkError, match=expected_error):
                join(experiment)


def failing_join(addresses: str, newcomer: LoopbackNode, *codes: str) -> tuple[str, list[str]]:
    """Join with a zero timeout and a fake `dial` that fails with each of the error `codes` in turn.

    Return the error text and the dialed addresses.
    """
    dialed = []

    def dial(peer: bytes, address: str, connect_s: float) -> None:
        code = codes[len(dialed) % len(codes)] if codes else "UNREACHABLE"
        dialed.append(address)
        newcomer.put_back([LinkRefused(peer, address, code, "nothing answers")])

    newcomer.dial = dial  # type: ignore[method-assign, assignment]
    with pytest.raises(NetworkError) as failure:
        join_swarm(newcomer, mint(SWARM_KEY, [(addresses, b"k" * 32)], now=time.time()), timeout_s=0.0)
    return str(failure.value), dialed


def test_join_tries_meeting_point_despite_timeout(make_node: MakeNode) -> None:
    addresses = ["192.168.1.10:7700", meeting_point_address("meet.example:7701")]
    error, dialed = failing_join(",".join(addresses), make_node(is_member=False))
    assert dialed == addresses
    assert "meeting point meet.example:7701: UNREACHABLE" in error and ".invalid" not in error


def test_join_error_lists_failed_meeting_point_first(make_node: MakeNode) -> None:
    addresses = f"192.168.1.10:7700,{meeting_point_address('meet.example:7701')}"
    error, _ = failing_join(addresses, make_node(is_member=False), "POINT_FAILED")
    assert error.startswith("could not join: meeting point meet.example:7701")
    assert "whoever runs the meeting point" in error and "have left" not in error


def test_join_error_explains_private_addresses(make_node: MakeNode) -> None:
    """The error must advise making the seed reachable first, since a new ticket alone would have the same addresses."""
    error, _ = failing_join("192.168.1.10:7700,[fd00::10]:7700", make_node(is_member=False))
    assert all(phrase in error for phrase in ("one network only", "--open-port", "--meet", "forward a fixed port"))
    assert error.count("new ticket") == 1 and error.endswith("then use its new ticket")


@pytest.mark.parametrize(
    ("codes", "advice"), [(["NO_NETWORK"], "this machine's connection"), (["POINT_FAILED", "UNREACHABLE"], "have left")]
)
def test_join_error_does_not_blame_meeting_point_for_other_failures(
    make_node: MakeNode, codes: list[str], advice: str
) -> None:
    """In one case this machine is offline. In the other, a working meeting point reports that the member has left."""
    addresses = f"{meeting_point_address('a.example:7701')},{meeting_point_address('b.example:7701')}"
    error, _ = failing_join(addresses, make_node(is_member=False), *codes)
    assert advice in error and "whoever runs" not in error
