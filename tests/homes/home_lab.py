"""Helpers that run `gossip` commands in the simulated home networks of `homelab.py`, and check their events."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fork_server import ForkServer
from node_inputs import spec_text

from gossip.node.history import Event
from harness.live import homelab
from harness.live.homelab import NO_PROXIES, Host
from harness.live.netlab import NoMachinesError
from harness.live.processes import GossipProcess, scaled_timeout, wait_until

MEETING_PORT = 7701
# Time allowed from a joining node's start to its first exchange. It can be short, because test processes are forked
# from a server that has already compiled the kernels.
FIRST_EXCHANGE_S = 10.0
EXCHANGES = ("exchange_mixed", "exchange_answered")  # the events that the two sides of a completed exchange log


@contextlib.contextmanager
def internet(round_trip_s: float = 0.04) -> Iterator[homelab.Internet]:
    """Yield an empty simulated internet. Skips the test if this machine cannot create it, or a router added to it."""
    try:
        with homelab.internet(round_trip_s) as lab:
            yield lab
    except NoMachinesError as error:
        pytest.skip(str(error))


class Commands:
    """Starts `gossip` on the lab's hosts. Each host has a folder of its own."""

    def __init__(self, folder: Path, forks: ForkServer) -> None:
        self.processes: list[GossipProcess] = []
        self._folder = folder
        self._forks = forks
        self.spec = folder / "test.toml"  # an endless experiment whose nodes sleep most of the time
        self.spec.write_text(spec_text(data_shards=4, train_steps_per_s=20, train_warmup=0.0), encoding="utf-8")

    def start(self, host: Host, *args: str | Path, name: str = "", program: tuple[str, ...] = ()) -> GossipProcess:
        """Start `gossip` with `args` on `host`.

        If `program` is set, it runs instead, with gossip's command line as its arguments.
        """
        folder = self._folder / host.name
        folder.mkdir(exist_ok=True)
        env = NO_PROXIES | {"XDG_CONFIG_HOME": str(folder), "XDG_STATE_HOME": str(folder)}
        name = name or f"{args[0]}{len(self.processes)}"
        prefix = (*host.prefix, *program)
        self.processes.append(GossipProcess(*args, cwd=folder, name=name, prefix=prefix, forks=self._forks, **env))
        return self.processes[-1]

    def start_founder(self, host: Host, *options: str) -> GossipProcess:
        """Start the first node of a new swarm."""
        return self.start(host, "node", self.spec, "--run-dir", "first", "--name", "first", *options, name="first")

    def join(self, host: Host, ticket: str, name: str = "joiner") -> GossipProcess:
        return self.start(host, "node", "--join", ticket, "--run-dir", name, "--name", name, name=name)

    def meet(self, host: Host) -> tuple[GossipProcess, str]:
        """Start a meeting point, wait until it listens, and return its process and HOST:PORT."""
        point = self.start(host, "meet", "--port", str(MEETING_PORT))
        wait_until(lambda: f":{MEETING_PORT} " in host.run("ss", "-Hltn"), 20.0, "the meeting point listens")
        ip = host.ip or f"[{host.ip6}]"
        return point, f"{ip}:{MEETING_PORT}"


def routes(node: GossipProcess, peer: GossipProcess) -> set[str]:
    """Return how `node` has connected to `peer`: "dialed" (directly), "punched" (NAT hole punching) or "relayed"."""
    key = peer.key()
    return {event["route"] for event in node.all("link_up") if event["peer"] == key}


def wait_for_exchange(node: GossipProcess, peer: GossipProcess, after: float = 0.0) -> Event:
    """Wait for the first exchange between the two nodes after the Unix time `after`, and return its event."""
    key = peer.key()

    def find() -> Event | None:
        assert node.process.poll() is None, f"{node.name} has ended"
        return next((e for e in node.events if e["event"] in EXCHANGES and e["peer"] == key and e["t"] > after), None)

    return wait_until(find, 40.0, f"{node.name} exchanges with {peer.name}")


def assert_trains_soon(joiner: GossipProcess, peer: GossipProcess) -> None:
    """Assert that the first exchange happens within FIRST_EXCHANGE_S, scaled up on a busy machine."""
    seconds = wait_for_exchange(joiner, peer)["t"] - joiner.began_at
    assert seconds <= scaled_timeout(FIRST_EXCHANGE_S)


def assert_exchanges_survive_kill(victim: GossipProcess, *pairs: tuple[GossipProcess, GossipProcess]) -> None:
    """Kill `victim`, and assert that each pair still exchanges after all messages in flight have arrived."""
    victim.close()
    after = time.time() + 2.0
    for node, peer in pairs:
        wait_for_exchange(node, peer, after)


def output_text(process: GossipProcess) -> str:
    """Return the process's stdout and stderr, joined into one line."""
    return " ".join((process.out.read_text() + process.err.read_text()).split())
