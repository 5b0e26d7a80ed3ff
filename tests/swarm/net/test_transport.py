"""Tests for ZmqTransport over loopback: links, message delivery, limits and shutdown."""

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
    blackhole_address,
    closed_address,
    connect,
    link_context,
    poll_until,
)

from gossip.platforms.pipes import PipeReader
from gossip.swarm.net import dialing
from gossip.swarm.net.attempts import ConnectionAttempts, Detour
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.sockets import BODY_BYTES_MAX, CONTROL_BYTES_MAX, HEADER_BYTES_MAX, SEND_QUEUE_MESSAGES_MAX
from gossip.swarm.protocol.interface.wire_events import FramesDropped, FramesReceived, LinkDown, LinkRefused, LinkUp


def test_linked_members_exchange_messages(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    connect(a, b)
    assert a.events_of_type(LinkUp) == [LinkUp(b.key, dialed=True, address=b.address)]
    assert b.events_of_type(LinkUp) == [LinkUp(a.key, dialed=False, address=a.address)]

    assert a.send(b.key, [b"hello"], "membership")
    assert b.send(a.key, [b"header", b"body" * 1000], "exchange")
    poll_until(lambda: a.events_of_type(FramesReceived) and b.events_of_type(FramesReceived), a, b)
    assert b.events_of_type(FramesReceived) == [FramesReceived(a.key, (b"hello",))]
    assert a.events_of_type(FramesReceived) == [FramesReceived(b.key, (b"header", b"body" * 1000))]


def test_traffic_counters_of_both_ends_agree(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    connect(a, b)
    a.send(b.key, [b"x" * 300], "membership")
    b.send(a.key, [b"h" * 50, b"y" * 5000], "exchange")
    poll_until(lambda: a.events_of_type(FramesReceived) and b.events_of_type(FramesReceived), a, b)
    assert a.ledger.totals()["sent"] == b.ledger.totals()["received"]
    assert b.ledger.totals()["sent"] == a.ledger.totals()["received"]


def test_node_that_only_dials_out_is_answered_over_its_own_connection(make_node: MakeNode) -> None:
    member, outbound = make_node(), make_node(listens=False)
    connect(outbound, member)
    assert member.events_of_type(LinkUp) == [LinkUp(outbound.key, dialed=False, address="")]
    assert member.send(outbound.key, [b"answer"], "membership")
    poll_until(lambda: outbound.events_of_type(FramesReceived), member, outbound)


def test_simultaneous_dials_report_one_link_up(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    a.dial(b.key, b.address)
    b.dial(a.key, a.address)
    poll_until(lambda: a._link_counts[b.key] == 2 and b._link_counts[a.key] == 2, a, b)
    assert len(a.events_of_type(LinkUp)) == len(b.events_of_type(LinkUp)) == 1

    a.hang_up(b.key)
    poll_until(lambda: b.events_of_type(LinkDown), a, b)
    assert a.events_of_type(LinkDown) == [LinkDown(b.key, "we hung up")]
    assert len(b.events_of_type(LinkDown)) == 1
    assert not a.send(b.key, [b"gone"], "membership")


def test_peer_stays_up_when_one_of_two_links_closes(make_node: MakeNode) -> None:
    a, b = make_node(), make_node()
    a.dial(b.key, b.address)
    b.dial(a.key, a.address)
    poll_until(lambda: a._link_counts[b.key] == 2 and b._link_counts[a.key] == 2, a, b)
    b._outgoing.hang_up(a.key, time.perf_counter(), 0)
    b._link_counts[a.key] -= 1
    poll_until(lambda: a._link_counts[b.key] == 1, a, b)
    assert not a.events_of_type(LinkDown)
    for sender, receiver in ((a, b), (b, a)):
        assert sender.send(receiver.key, [b"still here"], "membership")
        poll_until(lambda receiver=receiver: receiver.events_of_type(FramesReceived), a, b)


def test_last_messages_arrive_before_the_hang_up(make_node: MakeNode) -> None:
    """A message sent just before hanging up must arrive, whichever side dialed."""
    for dials in (True, False):
        a, b = make_node(), make_node()
        connect(*((a, b) if dials else (b, a)))
        a.send(b.key, [b"goodbye"], "membership")
        a.hang_up(b.key)
        poll_until(lambda b=b: b.events_of_type(LinkDown), a, b)
        assert b.events_of_type(FramesReceived) == [FramesReceived(a.key, (b"goodbye",))]


def test_restarted_node_replaces_its_old_link(make_node: MakeNode) -> None:
    """The old connection may linger for seconds, and messages sent to it would be lost."""
    member = make_node()
    keys = KeyPair.new()
    original, restarted = make_node(keys=keys), make_node(keys=keys)
    connect(original, member)
    restarted.dial(member.key, member.address)
    poll_until(lambda: restarted.is_up(member.key), restarted, member)
    assert [type(event) for event in member.events] == [LinkUp, LinkDown, LinkUp]
    assert member.send(keys.public, [b"to the living"], "membership")
    poll_until(lambda: restarted.events_of_type(FramesReceived), restarted, member)


def test_failed_send_on_a_closed_link_does_not_end_the_next_link(make_node: MakeNode) -> None:
    """A node that wakes from a suspension finds the old link closed, and the new one's hello waiting."""
    member = make_node()
    keys = KeyPair.new()
    original, restarted = make_node(keys=keys), make_node(keys=keys)
    connect(original, member)
    original.close()
    restarted.dial(member.key, member.address)
    incoming = member._incoming

    def has_hello_and_closed_link() -> bool:
        incoming.admission.answer_zap(0.0)
        member.send(keys.public, [b"lost"], "membership")
        return bool(incoming.listener.socket.poll(0) and incoming.listener._closed_links)

    poll_until(has_hello_and_closed_link, restarted)
    poll_until(lambda: restarted.is_up(member.key), restarted, member)
    assert [type(event) for event in member.events] == [LinkUp, LinkDown, LinkUp] and member.is_up(keys.public)


def test_oversized_messages_are_dropped_with_code(make_node: MakeNode) -> None:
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
    assert {event.peer for event in b.events_of_type(FramesDropped)} == {a.key}
    assert len(b.events_of_type(FramesReceived)) == 2

    a.send(b.key, [b"", b"x" * (BODY_BYTES_MAX + 100)], "exchange")
    poll_until(lambda: b.events_of_type(LinkDown), a, b)  # libzmq itself ends a link that sends such a frame


PEER_SCRIPT = """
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
        [sys.executable, "-c", PEER_SCRIPT],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": f"{here}{os.pathsep}{here.parents[2]}"},
    ) as process:
        try:
            address, key = process.stdout.readline().split()  # type: ignore[union-attr]
            yield process, address, bytes.fromhex(key)
        finally:
            process.kill()


@pytest.mark.parametrize("action", ["kill", pytest.param("suspend", marks=pytest.mark.slow)])
def test_killed_or_suspended_peer_reports_link_down(make_node: MakeNode, action: str) -> None:
    """A killed process closes its sockets. A suspended one keeps them open, and is detected by missing heartbeats."""
    node = make_node()
    with peer_process() as (process, address, key):
        node.dial(key, address)
        poll_until(lambda: node.is_up(key), node)
        getattr(psutil.Process(process.pid), action)()
        poll_until(lambda: node.events_of_type(LinkDown), node)
    assert node.events_of_type(LinkDown) == [LinkDown(key, "the connection was lost")]


def test_send_queue_to_stalled_peer_is_bounded(make_node: MakeNode) -> None:
    node = make_node()
    body = bytes(BODY_BYTES_MAX)
    with peer_process() as (process, address, key):
        node.dial(key, address)
        poll_until(lambda: node.is_up(key), node)
        psutil.Process(process.pid).suspend()
        queued = 0
        stuck_since = time.perf_counter()
        while time.perf_counter() < stuck_since + 0.2:  # until the queue has been full for 0.2 s
            if node.send(key, [b"h", body], "exchange"):
                queued = queued + 1
                stuck_since = time.perf_counter()
            assert queued < 3 * SEND_QUEUE_MESSAGES_MAX
    assert queued > SEND_QUEUE_MESSAGES_MAX / 2


BUSY_NODE_SCRIPT = """
import socket, struct, time
from loopback import LoopbackNode, connect, poll_until
from gossip.swarm.net import tcp
from gossip.swarm.protocol.interface.wire_events import FramesReceived, LinkDown
busy, other = LoopbackNode(), LoopbackNode()
connect(other, busy)
for _ in range(200):
    while not other.send(busy.key, [b"news"], "membership"):
        other.poll(0.001)
time.sleep(0.2)
with tcp.borrow_socket(other._outgoing.links[0]._backlog_guard.connection.fd) as connection:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # closing resets it
other.close()
time.sleep(1.2)  # a heartbeat is due
poll_until(lambda: busy.events_of_type(LinkDown), busy)
busy.close()
print(len(busy.events_of_type(FramesReceived)))
"""


@pytest.mark.slow
def test_node_survives_connection_reset_with_unread_messages() -> None:
    """With a full receive queue, libzmq would abort the process at its next heartbeat."""
    here = Path(__file__).parent
    environment = os.environ | {"PYTHONPATH": f"{here}{os.pathsep}{here.parents[2]}"}
    result = subprocess.run([sys.executable, "-c", BUSY_NODE_SCRIPT], env=environment, capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (0, "200\n"), result.stderr


def test_dial_of_unresponsive_peer_times_out(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer listens but is never polled, so it never authenticates us, and the handshake times out."""
    monkeypatch.setattr(dialing, "DIAL_TIMEOUT_S", 0.3)
    node, stuck = make_node(), make_node()
    node.dial(stuck.key, stuck.address)
    poll_until(lambda: node.events_of_type(LinkRefused), node)
    assert [event.code for event in node.events_of_type(LinkRefused)] == ["NO_HANDSHAKE"]


def test_poll_returns_on_wake_and_on_closed_pipe(make_node: MakeNode) -> None:
    node = make_node()
    threading.Thread(target=node.wake).start()
    assert node.poll(10.0) == []
    reader, writer = os.pipe()
    reads: list[bytes] = []
    pipe = PipeReader(reader)
    node.watch(pipe.fileno(), lambda: reads.append(pipe.read()))
    os.close(writer)
    node.poll(10.0)
    pipe.close()
    os.close(reader)
    assert reads == [b""]


@pytest.mark.posix("a count of open descriptors")
def test_close_is_prompt_and_leaks_no_threads_or_descriptors() -> None:
    def count_threads_and_descriptors() -> tuple[int, int]:
        return psutil.Process().num_threads(), psutil.Process().num_fds()

    before = count_threads_and_descriptors()
    a, b = LoopbackNode(), LoopbackNode()
    connect(a, b)
    with blackhole_address() as blackhole:
        a.dial(b"k" * 32, blackhole)
        a.send(b.key, [b"h", bytes(BODY_BYTES_MAX)], "exchange")  # never read
        start_time = time.perf_counter()
        a.close()
        b.close()
        assert time.perf_counter() - start_time < TIMEOUT_S
    # The kernel lists a thread briefly after it was joined. Resources of earlier tests may also be freed meanwhile.
    poll_until(
        lambda: all(
            count <= initial_count for count, initial_count in zip(count_threads_and_descriptors(), before, strict=True)
        )
    )
    a.close()
    a.wake()  # a worker may still call this after `close`


def test_detour_gets_full_timeout_after_failed_direct_dial() -> None:
    """A detour is a fallback route, such as a proxy.

    The first dial splits its timeout between the direct route and the detour. Half may be too short on a slow
    connection, so the next dial gives the detour the whole timeout. The dial after that tries both routes again.
    """
    timeout_fractions = []
    redirected_addresses = []

    def redirect(address: str) -> str:
        redirected_addresses.append(address)
        return closed_address()

    detour = Detour(redirect)
    with link_context() as context:
        for _ in range(4):
            attempts = ConnectionAttempts(context, b"p" * 32, detour)
            attempts.begin([closed_address()])
            timeout_fractions.append(attempts.timeout_fraction)
            attempts.try_next()
            attempts.close(0)
    assert timeout_fractions == [0.5, 1.0, 0.5, 1.0] and redirected_addresses == [closed_address()] * 4
