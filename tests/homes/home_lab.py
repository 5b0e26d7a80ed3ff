"""The lab of homes and routers (`homelab.py`) for tests, and `gossip` commands in it."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import homelab
import pytest
from fork_server import ForkServer
from homelab import NO_PROXIES, Host
from netlab import NoMachinesError
from processes import GossipProcess, patient, spec_text, wait_until

from gossip.observe import Event

MEETING_PORT = 7701
FIRST_EXCHANGE_S = 10.0  # from the joiner's command; a fork has its kernels, and is ready at once
EXCHANGES = ("exchange_mixed", "exchange_answered")


@contextlib.contextmanager
def internet(round_trip_s: float = 0.04) -> Iterator[homelab.Internet]:
    """An empty lab. Skips where it, or a router that is added to it, cannot be had."""
    try:
        with homelab.internet(round_trip_s) as lab:
            yield lab
    except NoMachinesError as error:
        pytest.skip(str(error))


class Commands:
    """Starts `gossip` on the lab's hosts. Each host has a folder of its own."""

    def __init__(self, folder: Path, forks: ForkServer) -> None:
        self.processes: list[GossipProcess] = []
        self._folder, self._forks = folder, forks
        self.spec = folder / "test.toml"  # endless; its nodes sleep most of the time
        self.spec.write_text(spec_text(data_shards=4, train_steps_per_s=20, train_warmup=0.0), encoding="utf-8")

    def start(self, host: Host, *words: str | Path, name: str = "", program: tuple[str, ...] = ()) -> GossipProcess:
        """program: runs in place of gossip, and gets gossip's command line as its arguments."""
        folder = self._folder / host.name
        folder.mkdir(exist_ok=True)
        variables = NO_PROXIES | {"XDG_CONFIG_HOME": str(folder), "XDG_STATE_HOME": str(folder)}
        name, prefix = name or f"{words[0]}{len(self.processes)}", (*host.prefix, *program)
        self.processes.append(
            GossipProcess(*words, cwd=folder, name=name, prefix=prefix, forks=self._forks, **variables)
        )
        return self.processes[-1]

    def found(self, host: Host, *options: str) -> GossipProcess:
        """The first node of a new swarm."""
        return self.start(host, "node", self.spec, "--run-dir", "first", "--name", "first", *options, name="first")

    def join(self, host: Host, ticket: str, name: str = "joiner") -> GossipProcess:
        return self.start(host, "node", "--join", ticket, "--run-dir", name, "--name", name, name=name)

    def meet(self, host: Host) -> tuple[GossipProcess, str]:
        """A meeting point that listens, and its HOST:PORT."""
        point = self.start(host, "meet", "--port", str(MEETING_PORT))
        wait_until(lambda: f":{MEETING_PORT} " in host.run("ss", "-Hltn"), 20.0, "the meeting point listens")
        return point, f"{host.ip or f'[{host.ip6}]'}:{MEETING_PORT}"


def routes(node: GossipProcess, peer: GossipProcess) -> set[str]:
    """Of all links so far between the two, as `node` reports them."""
    key = peer.key()
    return {event["route"] for event in node.all("link_up") if event["peer"] == key}


def wait_for_exchange(node: GossipProcess, peer: GossipProcess, after: float = 0.0) -> Event:
    """The first exchange between the two since the Unix time `after`, whichever has offered it."""
    key = peer.key()

    def find() -> Event | None:
        assert node.process.poll() is None, f"{node.name} has ended"
        return next((e for e in node.events if e["event"] in EXCHANGES and e["peer"] == key and e["t"] > after), None)

    return wait_until(find, 40.0, f"{node.name} exchanges with {peer.name}")


def assert_trains_soon(joiner: GossipProcess, peer: GossipProcess) -> None:
    """Their first exchange comes within FIRST_EXCHANGE_S, or later by as much as the cores are busy."""
    seconds = wait_for_exchange(joiner, peer)["t"] - joiner.began_at
    assert seconds <= patient(FIRST_EXCHANGE_S)


def assert_go_on_without(gone: GossipProcess, *pairs: tuple[GossipProcess, GossipProcess]) -> None:
    """Kill `gone`. Each pair still exchanges, later than any message that was on its way."""
    gone.close()
    after = time.time() + 2.0
    for node, peer in pairs:
        wait_for_exchange(node, peer, after)


def said(process: GossipProcess) -> str:
    """All that it has printed, as one line."""
    return " ".join((process.out.read_text() + process.err.read_text()).split())
