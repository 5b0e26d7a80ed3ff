"""Tests for ZmqTransport over loopback: links, message delivery, limits and shutdown."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from loopback import (
    TIMEOUT_S,
    LoopbackNode,
    MakeNode,
    closed_address,
    connect,
    link_context,
    poll_until,
    swallowing_address,
)

from gossip.net import dialing
from gossip.net.attempts import Attempts, Detour
from gossip.net.security import KeyPair
from gossip.net.sockets import BODY_BYTES_MAX, CONTROL_BYTES_MAX, HEADER_BYTES_MAX, QUEUE_MESSAGES
from gossip.platforms.pipes import PipeReader
from gossip.protocol.interface.wire_events import FramesDropped, FramesReceived, LinkDown, LinkRefused, LinkUp


def test_two_members_meet_and_talk(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    connect(a, b)
    assert a.all(LinkUp) == [LinkUp(b.key, dialed=True, address=b.address)]
    assert b.all(LinkUp) == [LinkUp(a.key, dialed=False, address=a.address)]

    assert a.send(b.key, [b"hello"], "membership")
    assert b.send(a.key, [b"header", b"body" * 1000], "exchange")
    poll_until(lambda: a.all(FramesReceived) and b.all(FramesReceived), a, b)
    assert b.all(FramesReceived) == [FramesReceived(a.key, (b"hello",))]
    assert a.all(FramesReceived) == [FramesReceived(b.key, (b"header", b"body" * 1000))]


def test_both_ledgers_tell_the_same_story(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    connect(a, b)
    a.send(b.key, [b"x" * 300], "membership")
    b.send(a.key, [b"h" * 50, b"y" * 5000], "exchange")
    poll_until(lambda: a.all(FramesReceived) and b.all(FramesReceived), a, b)
    assert a.ledger.totals()["sent"] == b.ledger.totals()["received"]
    assert b.ledger.totals()["sent"] == a.ledger.totals()["received"]


def test_a_node_that_only_dials_out_is_answered_over_its_own_connection(make_node: MakeNode) -> None:
    member, outbound = make_node(), make_node(listens=False)
    connect(outbound, member)
    assert member.all(LinkUp) == [LinkUp(outbound.key, dialed=False, address="")]
    assert member.send(outbound.key, [b"answer"], "membership")
    poll_until(lambda: outbound.all(FramesReceived), member, outbound)


def test_two_that_dial_each_other_at_once_come_up_once(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    a.dial(b.key, b.address)
    b.dial(a.key, a.address)
    poll_until(lambda: a._links_up[b.key] == 2 and b._links_up[a.key] == 2, a, b)
    assert len(a.all(LinkUp)) == len(b.all(LinkUp)) == 1

    a.hang_up(b.key)
    poll_until(lambda: b.all(LinkDown), a, b)
    assert a.all(LinkDown) == [LinkDown(b.key, "we hung up")]
    assert len(b.all(LinkDown)) == 1
    assert not a.send(b.key, [b"gone"], "membership")


def test_losing_one_of_two_links_is_not_losing_the_peer(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    a.dial(b.key, b.address)
    b.dial(a.key, a.address)
    poll_until(lambda: a._links_up[b.key] == 2 and b._links_up[a.key] == 2, a, b)
    b._outgoing.hang_up(a.key, time.perf_counter(), 0)
    b._links_up[a.key] -= 1
    poll_until(lambda: a._links_up[b.key] == 1, a, b)
    assert not a.all(LinkDown)
    for one, other in ((a, b), (b, a)):
        assert one.send(other.key, [b"still here"], "membership")
        poll_until(lambda other=other: other.all(FramesReceived), a, b)


def test_last_messages_arrive_before_the_hang_up(make_node: MakeNode) -> None:
    """A message sent just before hanging up must arrive, whichever side dialed."""
    for dials in (True, False):
        a, b = make_node(), make_node()
        connect(*((a, b) if dials else (b, a)))
        a.send(b.key, [b"goodbye"], "membership")
        a.hang_up(b.key)
        poll_until(lambda b=b: b.all(LinkDown), a, b)
        assert b.all(FramesReceived) == [FramesReceived(a.key, (b"goodbye",))]


def test_a_restarted_node_replaces_its_old_link(make_node: MakeNode) -> None:
    """The old connection may linger for seconds, and messages sent to it would be lost."""
    member, keys = make_node(), KeyPair.new()
    before, after = make_node(keys=keys), make_node(keys=keys)
    connect(before, member)
    after.dial(member.key, member.address)
    poll_until(lambda: after.is_up(member.key), after, member)
    assert [type(event) for event in member.said] == [LinkUp, LinkDown, LinkUp]
    assert member.send(keys.public, [b"to the living"], "membership")
    poll_until(lambda: after.all(FramesReceived), after, member)


def test_messages_beyond_the_limits_are_dropped_by_name(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    connect(a, b)
    a.send(b.key, [b"x" * CONTROL_BYTES_MAX], "membership")
    a.send(b.key, [b"x" * HEADER_BYTES_MAX, b"x" * BODY_BYTES_MAX], "exchange")
    a.send(b.key, [b"x" * (CONTROL_BYTES_MAX + 1)], "membership")
    a.send(b.key, [b"x" * (HEADER_BYTES_MAX + 1), b""], "exchange")
    a.send(b.key, [b"x" * 3, b"", b""], "exchange")
    a.send(b.key, [b""] * 1000, "exchange")
    poll_until(lambda: b.dropped.total() == 4, a, b)
    assert b.dropped == {"TOO_LARGE": 2, "TOO_MANY_FRAMES": 2}
    assert {event.peer for event in b.all(FramesDropped)} == {a.key}
    assert len(b.all(FramesReceived)) == 2

    a.send(b.key, [b"", b"x" * (BODY_BYTES_MAX + 100)], "exchange")
    poll_until(lambda: b.all(LinkDown), a, b)  # libzmq itself ends a link that sends such a frame


PEER = """
import sys
from loopback import LoopbackNode
node = LoopbackNode()
print(node.address, node.key.hex(), flush=True)
while True:
    node.poll(1.0)
"""


@contextlib.contextmanager
def peer_process() -> Iterator[tuple[subprocess.Popen, str, bytes]]:
    """Run a member in another process, and yield (process, address, key)."""
    here = Path(__file__).parent
    with subprocess.Popen(
        [sys.executable, "-c", PEER],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": f"{here}{os.pathsep}{here.parents[1]}"},
    ) as process:
        try:
            address, key = process.stdout.readline().split()  # type: ignore[union-attr]
            yield process, address, bytes.fromhex(key)
        finally:
            process.kill()


@pytest.mark.parametrize("action", ["kill", pytest.param("suspend", marks=pytest.mark.slow)])
def test_a_dead_and_a_frozen_peer_are_noticed(make_node: MakeNode, blow: str) -> None:
    """A killed process closes its sockets. A suspended one keeps them open, and is detected by missing heartbeats."""
    node = make_node()
    with peer_process() as (process, address, key):
        node.dial(key, address)
        poll_until(lambda: node.is_up(key), node)
        getattr(psutil.Process(process.pid), blow)()
        poll_until(lambda: node.all(LinkDown), node)
    assert node.all(LinkDown) == [LinkDown(key, "the connection was lost")]


def test_a_peer_that_does_not_read_has_limited_credit(make_node: MakeNode) -> None:
    node, body = make_node(), bytes(BODY_BYTES_MAX)
    with peer_process() as (process, address, key):
        node.dial(key, address)
        poll_until(lambda: node.is_up(key), node)
        psutil.Process(process.pid).suspend()
        queued = 0
        stuck_since = time.perf_counter()
        while time.perf_counter() < stuck_since + 0.2:  # until the queue has been full for 0.2 s
            if node.send(key, [b"h", body], "exchange"):
                queued, stuck_since = queued + 1, time.perf_counter()
            assert queued < 3 * QUEUE_MESSAGES
    assert queued > QUEUE_MESSAGES / 2


BUSY_NODE = """
import socket, struct, time
from loopback import LoopbackNode, connect, poll_until
from gossip.net import tcp
from gossip.protocol.interface.wire_events import FramesReceived, LinkDown
busy, other = LoopbackNode(), LoopbackNode()
connect(other, busy)
for _ in range(200):
    while not other.send(busy.key, [b"news"], "membership"):
        other.poll(0.001)
time.sleep(0.2)
with tcp.borrow_socket(other._outgoing.links[0]._inflow.connection.fd) as connection:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # closing resets it
other.close()
time.sleep(1.2)  # a heartbeat is due
poll_until(lambda: busy.all(LinkDown), busy)
busy.close()
print(len(busy.all(FramesReceived)))
"""


@pytest.mark.slow
def test_a_node_survives_the_reset_of_a_link_whose_messages_it_has_not_read() -> None:
    """With a full receive queue, libzmq would abort the process at its next heartbeat."""
    here = Path(__file__).parent
    environment = os.environ | {"PYTHONPATH": f"{here}{os.pathsep}{here.parents[1]}"}
    ended = subprocess.run([sys.executable, "-c", BUSY_NODE], env=environment, capture_output=True, text=True)
    assert (ended.returncode, ended.stdout) == (0, "200\n"), ended.stderr


def test_a_seed_that_never_answers_is_given_up(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The member exists but its loop is stuck: the handshake waits for authentication until the deadline."""
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 0.3)
    node, stuck = make_node(), make_node()
    node.dial(stuck.key, stuck.address)
    poll_until(lambda: node.all(LinkRefused), node)
    assert [event.code for event in node.all(LinkRefused)] == ["NO_HANDSHAKE"]


def test_any_thread_can_wake_the_loop_and_a_closed_pipe_does_too(make_node: MakeNode) -> None:
    node = make_node()
    threading.Thread(target=node.wake).start()
    assert node.poll(10.0) == []
    reader, writer = os.pipe()
    ended: list[bytes] = []
    pipe = PipeReader(reader)
    node.watch(pipe.fileno(), lambda: ended.append(pipe.read()))
    os.close(writer)
    node.poll(10.0)
    pipe.close()
    os.close(reader)
    assert ended == [b""]


def test_closing_leaves_no_thread_no_descriptor_and_takes_less_than_a_second() -> None:
    def held() -> tuple[int, int]:
        return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))  # noqa: PTH208

    before = held()
    a, b = LoopbackNode(), LoopbackNode()
    connect(a, b)
    with swallowing_address() as silent:
        a.dial(b"k" * 32, silent)
        a.send(b.key, [b"h", bytes(BODY_BYTES_MAX)], "exchange")  # never read
        began = time.perf_counter()
        a.close()
        b.close()
        assert time.perf_counter() - began < TIMEOUT_S
    # The kernel lists a thread briefly after it was joined. Resources of earlier tests may also be freed meanwhile.
    poll_until(lambda: all(now <= then for now, then in zip(held(), before, strict=True)))
    a.close()
    a.wake()  # a worker may still call this after `close`


def test_a_detour_gets_a_dial_of_its_own_after_one_that_failed() -> None:
    """Over a slow connection, half of the timeout is too short for the detour. Direct dials are still retried."""
    shares, led = [], []

    def lead(number: str) -> str:
        led.append(number)
        return closed_address()

    detour = Detour(lead)
    with link_context() as context:
        for _ in range(4):
            attempts = Attempts(context, b"p" * 32, detour)
            attempts.begin([closed_address()])
            shares.append(attempts.share)
            attempts.try_next()
            attempts.close(0)
    assert shares == [0.5, 1.0, 0.5, 1.0] and led == [closed_address()] * 4
