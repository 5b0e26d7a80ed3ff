"""Tests that flood control blocks abusive peers, and tolerates the occasional errors of healthy ones.

Each peer's public key and each IP address has a budget of CPU time. New connections and discarded messages
(`on_discarded_message`) are charged to it.
"""

import contextlib
import socket
import sys
import time
from collections.abc import Callable

import pytest
from loopback import TIMEOUT_S, MakeNode, connect, poll_until

from gossip.swarm.net import flooding, packet_filter, tcp
from gossip.swarm.net.flooding import FloodGuard, rate_limit_network
from gossip.swarm.net.ledger import message_bytes
from gossip.swarm.protocol.interface.messages import (
    BODY_BYTES_MAX,
    CONTROL_BYTES_MAX,
    HEADER_BYTES_MAX,
    SEND_QUEUE_MESSAGES_MAX,
)
from gossip.swarm.protocol.interface.wire_events import LinkDown, LinkRefused, PeerCutOff

PEER = b"p" * 32
OTHER = b"o" * 32
HOST = "192.0.2.1"


def seconds_until_blocked(
    guard: FloodGuard, send: Callable[[], object], per_s: int, start_s: float = 0.0
) -> float | None:
    """Call `send` `per_s` times a second. Return the seconds until the peer is blocked, or None after ten minutes."""
    for number in range(600 * per_s):
        now = start_s + number / per_s
        send()
        if guard.peers_to_cut_off(now):
            return now - start_s
    return None


# FloodGuard alone, in virtual time


@pytest.mark.parametrize(
    ("wire_bytes", "parts", "per_s"),
    [(CONTROL_BYTES_MAX, 1, 1_000), (BODY_BYTES_MAX, 2, 100), (10_000 * 36, 10_000, 20), (100, 1, 1_000)],
    ids=["junk", "payloads", "parts", "small"],
)
def test_flood_is_blocked_within_ten_seconds(wire_bytes: int, parts: int, per_s: int) -> None:
    guard = FloodGuard()
    blocked_after_s = seconds_until_blocked(
        guard, lambda: guard.on_discarded_message(PEER, "TOO_LARGE", wire_bytes, parts), per_s
    )
    assert blocked_after_s is not None and blocked_after_s < 10


def test_peer_with_other_version_is_not_blocked() -> None:
    """Another version may add a field to membership messages, so that all its probes and answers fail to decode."""
    guard = FloodGuard()
    assert (
        seconds_until_blocked(guard, lambda: guard.on_discarded_message(PEER, "DECODE_FAILED", 1_000), per_s=20) is None
    )


def test_messages_in_flight_at_hang_up_are_not_a_flood() -> None:
    guard = FloodGuard()
    size = message_bytes([bytes(HEADER_BYTES_MAX), bytes(BODY_BYTES_MAX)])
    for _ in range(SEND_QUEUE_MESSAGES_MAX):
        guard.on_discarded_message(PEER, "NOT_ADMITTED", size, 2)
    assert not guard.peers_to_cut_off(0.0)


def test_block_duration_doubles_per_key() -> None:
    guard = FloodGuard()
    now = 0.0
    block_durations = []
    for _ in range(8):
        guard.on_backlog_overflow(PEER)
        (verdict,) = guard.peers_to_cut_off(now)
        block_durations.append(verdict.refused_s)
        assert guard.blocked_seconds_left(PEER, now) == verdict.refused_s and not guard.blocked_seconds_left(OTHER, now)
        now += verdict.refused_s
        assert not guard.blocked_seconds_left(PEER, now)
    assert block_durations == [60, 120, 240, 480, 960, 1920, 3600, 3600]
    guard.on_backlog_overflow(PEER)
    assert guard.peers_to_cut_off(now + 2 * flooding.KEY_BLOCK_MAX_S)[0].refused_s == 60, (
        "the duration resets after a long time without floods"
    )


def test_key_is_admitted_after_block_expires() -> None:
    guard = FloodGuard()
    for _ in range(1_000):
        guard.on_backlog_overflow(PEER)
    guard.peers_to_cut_off(0.0)
    assert guard.allows_key(PEER, HOST, flooding.KEY_BLOCK_FIRST_S)
    assert not guard.peers_to_cut_off(flooding.KEY_BLOCK_FIRST_S)


def test_forty_nodes_may_start_behind_one_address() -> None:
    """Each node dials and probes every other node."""
    guard = FloodGuard()
    for number in range(2 * 40):
        assert guard.allows_link(HOST, 0.0)
        assert guard.allows_key(bytes([number]) * 32, HOST, 0.0)
    assert not guard.peers_to_cut_off(0.0) and guard.allows_link(HOST, 0.0)


def test_key_that_reconnects_rapidly_is_blocked() -> None:
    guard = FloodGuard()
    blocked_after_s = seconds_until_blocked(guard, lambda: guard.allows_key(PEER, HOST, 0.0), per_s=20)
    assert blocked_after_s is not None and blocked_after_s < 10
    guard = FloodGuard()
    blocked_after_s = seconds_until_blocked(guard, lambda: guard.allows_key(PEER, HOST, 0.0), per_s=1)
    assert blocked_after_s is None, "a node that restarts once a second is not blocked"


def test_address_limit_applies_across_keys() -> None:
    """After a burst, links are accepted at the refill rate. Other addresses are not affected."""
    guard = FloodGuard()
    accepted = 0
    for number in range(60_000):
        now = number / 1_000
        if guard.allows_link(HOST, now):
            assert guard.allows_key(number.to_bytes(32, "big"), HOST, now)
            accepted += 1
        assert not guard.peers_to_cut_off(now)
    burst = flooding.ADDRESS_BURST_S / flooding.LINK_COST_S
    per_s = flooding.ADDRESS_REFILL_RATE / flooding.LINK_COST_S
    assert accepted <= burst + 60 * per_s + 2
    assert guard.allows_link("192.0.2.2", 60.0)


def test_many_nodes_behind_one_address_join_despite_refused_offers() -> None:
    """500 nodes dial one node at once and retry every 3 s. Each second, that node also refuses 30 exchange offers."""
    guard = FloodGuard()
    waiting = 500
    now = 0.0
    keys = [bytes([number]) * 32 for number in range(30)]
    assert all(guard.allows_key(key, HOST, now) for key in keys)
    while waiting and now < 180.0:
        waiting -= sum(guard.allows_link(HOST, now) for _ in range(waiting if now % 3 == 0 else 0))
        for key in keys:
            guard.on_discarded_message(key, "UNWANTED", 26_000)
        assert not guard.peers_to_cut_off(now)
        now += 1.0
    assert not waiting


def test_tables_are_bounded() -> None:
    guard = FloodGuard()
    for number in range(flooding.TABLE_ENTRIES_MAX + 100):
        guard.allows_key(number.to_bytes(32, "big"), f"10.0.{number // 256}.{number % 256}", 0.0)
        guard.on_backlog_overflow(number.to_bytes(32, "big"))
        guard.peers_to_cut_off(0.0)
    tables = guard._key_blocks, guard._network_by_key, guard._key_buckets._levels, guard._address_buckets._levels
    assert [len(table) for table in tables] == [flooding.TABLE_ENTRIES_MAX] * 4


@pytest.mark.parametrize(
    ("host", "network"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("2001:db8::1", "2001:db8::/64"),
        ("2001:db8::ffff:1", "2001:db8::/64"),
        ("fe80::1%eth0", "fe80::/64"),
        ("", ""),
    ],
)
def test_rate_limit_network_groups_ipv6_by_prefix(host: str, network: str) -> None:
    assert rate_limit_network(host) == network


# With real sockets


@pytest.mark.slow
@pytest.mark.parametrize("dials", [True, False])
def test_either_end_disconnects_and_blocks_flooding_peer(make_node: MakeNode, dials: bool) -> None:
    node, flooder, healthy_peer = make_node(), make_node(), make_node()
    connect(healthy_peer, node)
    connect(*((node, flooder) if dials else (flooder, node)))

    def flood_until_blocked() -> bool:
        flooder.send(node.key, [b""] * 10_000, "exchange")
        return bool(node.events_of_type(PeerCutOff))

    poll_until(flood_until_blocked, node, flooder, healthy_peer)
    assert [event.peer for event in node.events_of_type(PeerCutOff)] == [flooder.key]
    assert [event.peer for event in node.events_of_type(LinkDown)] == [flooder.key]
    poll_until(lambda: flooder.events_of_type(LinkDown), node, flooder)
    flooder.dial(node.key, node.address)
    node.dial(flooder.key, flooder.address)
    poll_until(lambda: flooder.events_of_type(LinkRefused) and node.events_of_type(LinkRefused), node, flooder)
    assert "flooded this node" in node.events_of_type(LinkRefused)[0].reason
    assert node.is_up(healthy_peer.key)


def test_blocked_address_keeps_existing_links(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node, member, newcomer = make_node(), make_node(), make_node()
    connect(member, node)
    monkeypatch.setattr(node._context.guard, "allows_link", lambda host, now: False)
    newcomer.dial(node.key, node.address)
    poll_until(lambda: newcomer.events_of_type(LinkRefused), node, newcomer)
    assert node.dropped["TOO_MANY_LINKS"] == 1 and node.is_up(member.key)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has such filters")
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_packet_filter_drops_only_new_connections(host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    local_network = rate_limit_network(host)
    other_networks = ["192.0.2.1", "2001:db8::/64"]
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((host, 0), family=family))

        def connects(timeout_s: float) -> bool:
            try:
                stack.enter_context(socket.create_connection(listener.getsockname()[:2], timeout_s))
            except TimeoutError:
                return False
            return True

        existing_client = stack.enter_context(socket.create_connection(listener.getsockname()[:2]))
        accepted = stack.enter_context(listener.accept()[0])
        packet_filter.ignore(listener, other_networks)
        assert connects(TIMEOUT_S)
        packet_filter.ignore(listener, [*other_networks, local_network])
        assert not connects(0.1)
        existing_client.sendall(b"still here")
        assert accepted.recv(10) == b"still here"
        packet_filter.ignore(listener, [])
        assert connects(TIMEOUT_S)


def test_connection_flood_blocks_address_temporarily(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flooding, "ADDRESS_BLOCK_S", 0.5)
    node, newcomer = make_node(), make_node()
    guard = node._context.guard
    while guard.allows_link("127.0.0.1", time.perf_counter()):
        pass
    poll_until(lambda: node._incoming.listener._ignored_networks == ["127.0.0.1"], node)  # type: ignore[union-attr]
    poll_until(lambda: not node._incoming.listener._ignored_networks, node)  # type: ignore[union-attr]
    monkeypatch.setattr(guard, "_address_buckets", flooding._LeakyBuckets(1.0, 1.0))
    connect(newcomer, node)


def test_peer_sending_endless_message_is_blocked(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """libzmq cannot send a message that never ends, so the backlog check is patched to report an overflow."""
    node, other = make_node(), make_node()
    connect(other, node)
    monkeypatch.setattr(tcp.BacklogGuard, "close_if_overflowing", lambda backlog_guard, now, has_hello: has_hello)
    poll_until(lambda: node.events_of_type(PeerCutOff), node)
    monkeypatch.undo()
    assert "without an end" in node.events_of_type(PeerCutOff)[0].why
