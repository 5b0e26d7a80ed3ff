"""Test helpers: transports on loopback, and polling until a condition holds instead of sleeping."""

import contextlib
import functools
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.sockets import LinkContext
from gossip.swarm.net.tickets import Ticket, mint
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.net.wire import kind_of_frames
from gossip.swarm.protocol.interface.messages import Greeting
from gossip.swarm.protocol.interface.wire_events import WireEvent

# A generous timeout for operations that normally take milliseconds, since the machine may be busy. To show that code
# does not block on an operation, a test makes the operation take 2 * TIMEOUT_S, and checks that the code returns within
# TIMEOUT_S.
TIMEOUT_S = 15.0
SWARM_KEY = b"s" * 32
SPEC = b'{"name":"test"}'


class LoopbackNode(ZmqTransport):
    """A transport that records all its events, so that tests can wait for them."""

    def __init__(
        self,
        *,
        listens: bool = True,
        is_member: bool = True,
        spec: bytes = SPEC,
        keys: KeyPair | None = None,
        wall_clock: Callable[[], float] = time.time,
        name: str = "",
    ) -> None:
        self.ledger = Ledger()
        super().__init__(keys or KeyPair.new(), self.ledger, wall_clock=wall_clock, name=name)
        self.events: list[WireEvent] = []
        if listens:
            self.listen("tcp://127.0.0.1:0")
        if is_member:
            self.become_member(SWARM_KEY, spec)

    def poll(self, timeout_s: float) -> list[WireEvent]:
        new_events = super().poll(timeout_s)
        self.events += new_events
        return new_events

    def events_of_type(self, kind: type) -> list:
        return [event for event in self.events if isinstance(event, kind)]


MakeNode = Callable[..., LoopbackNode]


@contextlib.contextmanager
def link_context() -> Iterator[LinkContext]:
    """Yield a LinkContext for tests that open sockets without a transport."""
    context = LinkContext(KeyPair.new(), Greeting(), Ledger(), kind_of_frames)
    with context.zmq_context:
        yield context


def poll_until(is_done: Callable[[], object], *nodes: ZmqTransport, within_s: float = TIMEOUT_S) -> None:
    """Poll the nodes in turn until `is_done` returns a true value, and fail on a timeout."""
    deadline = time.perf_counter() + within_s
    while not is_done():
        assert time.perf_counter() < deadline, f"not within {within_s} s; " + " | ".join(
            str(getattr(node, "events", node)) for node in nodes
        )
        for node in nodes:
            node.poll(0.005)


@contextlib.contextmanager
def running(*nodes: LoopbackNode) -> Iterator[None]:
    """Poll the nodes on a background thread, so that they answer while the test makes a blocking call."""
    stop = threading.Event()

    def run() -> None:
        while not stop.is_set():
            for node in nodes:
                node.poll(0.005)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def connect(dialer: LoopbackNode, listener: LoopbackNode) -> None:
    dialer.dial(listener.key, listener.address)
    poll_until(lambda: dialer.is_up(listener.key) and listener.is_up(dialer.key), dialer, listener)


def mint_ticket(*members: LoopbackNode, swarm_key: bytes = SWARM_KEY) -> Ticket:
    return mint(swarm_key, [(member.address, member.key) for member in members], 60, now=time.time())


@functools.cache
def _bound_socket() -> socket.socket:
    sock = socket.socket()
    sock.bind(("127.0.0.1", 0))
    # MacOS silently drops connections to a socket that is only bound. It refuses them if the socket is connected.
    if sys.platform == "darwin":
        sock.connect(_idle_server().getsockname())
    return sock


@functools.cache
def _idle_server() -> socket.socket:
    return socket.create_server(("127.0.0.1", 0))


def closed_port() -> int:
    """Return a port on loopback that refuses connections: this process holds it, and does not listen."""
    return _bound_socket().getsockname()[1]


def closed_address() -> str:
    return f"127.0.0.1:{closed_port()}"


@contextlib.contextmanager
def blackhole_address() -> Iterator[str]:
    """Yield an address that ignores connection attempts, like a firewall, because its listen backlog is full."""
    # On macOS a backlog of 0 means the maximum. But there, a bound socket that does not listen drops connections.
    if sys.platform == "darwin":
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))
            yield f"127.0.0.1:{bound.getsockname()[1]}"
        return
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, contextlib.ExitStack() as stack:
        for _ in range(2):
            client = stack.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(server.getsockname())
        yield f"127.0.0.1:{server.getsockname()[1]}"


def run_in_network_namespace(prepare: str, script: str) -> None:
    """Run a Python script in a new network namespace, after the shell command `prepare`.

    Skips the test if the namespace cannot be created or `prepare` fails.
    """
    here = Path(__file__).parent
    unshare = ["unshare", "--net", "--map-root-user", "sh", "-c"]
    try:
        subprocess.run([*unshare, prepare], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"needs a POSIX system with a network namespace: {getattr(error, 'stderr', error)}")
    environment = os.environ | {"PYTHONPATH": f"{here}{os.pathsep}{here.parents[2]}"}
    command = [*unshare, f'{prepare} && exec "$0" -c "$1"', sys.executable, script]
    result = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=2 * TIMEOUT_S, check=False
    )
    assert result.returncode == 0, result.stderr
