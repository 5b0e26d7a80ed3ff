"""What does a meeting point cost? Memory with many waiting nodes, the time of a call, and the relay's speed and CPU.

python analysis/bench/meeting_point.py [--nodes 1000]

Runs `gossip meet` with its default limits on loopback. Needs Linux, where all of 127.0.0.0/8 is local: the nodes come
from several addresses, because one may have only so many connections.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import re
import socket
import statistics
import subprocess
import sys
import threading
import time
from typing import TypeVar

import psutil

from gossip.net.meeting import frames
from gossip.net.meeting.opening import relay_opening
from gossip.net.meeting.proof import prove
from gossip.net.meeting.server import allow_open_files
from gossip.net.security import KeyPair

NODES_PER_ADDRESS, CALLS, RELAYED_BYTES = 100, 200, 12_500_000
T = TypeVar("T")


class Node:
    """A node that waits at the point. It has no thread, so that thousands fit into this process."""

    def __init__(self, port: int, number: int) -> None:
        self.keys = KeyPair.new()
        source = f"127.0.1.{1 + number // NODES_PER_ADDRESS}"
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=30, source_address=(source, 0))
        self.send(frames.Hello())
        self.send(frames.Register(self.keys.public, prove(self.keys.secret, self.next(frames.Challenge).key)))
        self.next(frames.Accepted)

    def send(self, frame: frames.Frame) -> None:
        self.socket.sendall(frames.encode(frame))

    def next(self, kind: type[T]) -> T:
        head = read(self.socket, 2)
        [frame] = frames.Parser().feed(head + read(self.socket, head[1]))
        assert isinstance(frame, kind), frame
        return frame

    def call(self, callee: Node) -> tuple[bytes, bytes]:
        """Returns the tokens of both."""
        self.send(frames.Call(1, self.keys.public, callee.keys.public))
        return self.next(frames.Introduction).token, callee.next(frames.Introduction).token


def read(connection: socket.socket, size: int) -> bytearray:
    data = bytearray()
    while len(data) < size:
        part = connection.recv(min(size - len(data), 1 << 16))
        assert part, "the point has closed the connection"
        data += part
    return data


def relay_seconds(port: int, caller: Node, callee: Node) -> float:
    """How long RELAYED_BYTES take in one direction."""
    tokens = caller.call(callee)
    caller.send(frames.RelayRequest(2, tokens[0]))
    caller.next(frames.RelayOffer)
    with socket.create_connection(("127.0.0.1", port)) as one, socket.create_connection(("127.0.0.1", port)) as other:
        one.sendall(relay_opening(tokens[0].hex()))
        other.sendall(relay_opening(tokens[1].hex()) + b"!")
        read(one, 1)
        began_at = time.monotonic()
        threading.Thread(target=one.sendall, args=(bytes(RELAYED_BYTES),)).start()
        read(other, RELAYED_BYTES)
        return time.monotonic() - began_at


def measure(process: psutil.Process, port: int, count: int) -> None:
    print(f"memory without nodes: {process.memory_info().rss / 1e6:.0f} MB")
    with contextlib.ExitStack() as stack:
        nodes = [Node(port, number) for number in range(count)]
        for node in nodes:
            stack.enter_context(node.socket)
        print(f"memory with {count} waiting nodes: {process.memory_info().rss / 1e6:.0f} MB")
        calls_s = []
        for caller, callee in itertools.pairwise(nodes[: CALLS + 1]):
            began_at = time.monotonic()
            caller.call(callee)
            calls_s.append(time.monotonic() - began_at)
        print(f"a call: {statistics.median(calls_s) * 1e3:.2f} ms (median of {len(calls_s)})")
        cpu_s = sum(process.cpu_times()[:2])
        relay_s = relay_seconds(port, nodes[-1], nodes[-2])
        cpu_ms_per_mb = (sum(process.cpu_times()[:2]) - cpu_s) * 1e3 / (RELAYED_BYTES / 1e6)
        print(f"one relayed link: {RELAYED_BYTES * 8e-6 / relay_s:.1f} mbit/s, {cpu_ms_per_mb:.1f} ms of CPU per MB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1_000)
    count = parser.parse_args().nodes
    if not 2 <= count <= 9_990 or allow_open_files(count + 100) < count + 100:
        parser.error(f"--nodes {count}: expected 2 to 9990, and 100 fewer than the limit on open files")
    command = [sys.executable, "-m", "gossip", "meet", "--host", "127.0.0.1", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as point:
        assert point.stdout is not None
        try:
            measure(psutil.Process(point.pid), int(re.findall(r"port (\d+)", point.stdout.readline())[0]), count)
        finally:
            point.terminate()
            print(point.communicate()[0].splitlines()[-1])


if __name__ == "__main__":
    main()
