"""Tests how simulated nodes fetch chunks of a data set from a server and from each other during training.

With `are_divided`, each training chunk is assigned to one node; otherwise every node needs all chunks. A node's
`chunks.held` is a bitmap of the chunks on its disk.
"""

import math
from collections import Counter
from collections.abc import Callable

import pytest

from gossip.sim.machine import IdleWorkers, Machine
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.chunks.transfer import ChunkSettings
from gossip.swarm.protocol.interface import chunk_events as chunks
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import PIECE_BYTES

CHUNK_COUNT = 40
HELD_OUT_CHUNKS = 8  # the last 8 chunks hold the held-out samples
CHUNK_BYTES = 300_000
LINK_BYTES_PER_S = 1_250_000  # 10 mbit/s


class Origin:
    """A fake web server that counts how often it sends each chunk."""

    def __init__(self) -> None:
        self.sent: Counter[int] = Counter()
        self.is_up = True


class ChunkWorkers(IdleWorkers):
    """Workers that track chunks without storing them. With `serves_damaged`, every tenth chunk served is corrupt."""

    def __init__(self, swarm: SimSwarm, machine: Machine, origin: Origin, *, serves_damaged: bool) -> None:
        super().__init__(swarm.world, machine, every_steps=8, batch=32)
        self.assigned: tuple[int, ...] = ()
        self._world = swarm.world
        self._machine = machine
        self._origin = origin
        self._serves_damaged = serves_damaged
        self._is_damaged: dict[int, bool] = {}

    def submit(self, effect: ev.Effect) -> None:
        match effect:
            case chunks.AssignChunks(assigned):
                self.assigned = assigned
            case chunks.ReadPiece(peer, number, chunk, offset):
                is_damaged = self._serves_damaged and chunk % 10 == 0
                body = (b"!" if is_damaged else b"x") * min(PIECE_BYTES, CHUNK_BYTES - offset)
                self._deliver_after(0.001, chunks.PieceRead(peer, number, chunk, body))
            case chunks.StorePiece(chunk, offset, body):
                self._is_damaged[chunk] = self._is_damaged.get(chunk, False) or body[:1] != b"x"
                if offset + len(body) == CHUNK_BYTES:
                    error = "damaged" if self._is_damaged.pop(chunk) else ""
                    self._deliver_after(0.001, chunks.ChunkChecked(chunk, error, is_damaged=bool(error)))
            case chunks.DownloadChunk(chunk):
                self._origin.sent[chunk] += 1 if self._origin.is_up else 0
                error = "" if self._origin.is_up else "connection refused"
                self._deliver_after(3 * CHUNK_BYTES / LINK_BYTES_PER_S, chunks.ChunkChecked(chunk, error))
            case _:
                super().submit(effect)

    def _deliver_after(self, seconds: float, event: ev.Input) -> None:
        self._world.after(seconds, lambda: self._machine.deliver(event))


class ChunkSwarm:
    """A simulated swarm and the web server that hosts its data."""

    def __init__(self, *, are_divided: bool, seed: int = 3, has_urls: bool = True) -> None:
        network = NetworkModel(delay_s=0.02, upload_bytes_per_s=LINK_BYTES_PER_S)
        self.swarm = SimSwarm(seed, SwarmSettings(every_steps=100), network)
        self.origin = Origin()
        self.workers: dict[str, ChunkWorkers] = {}
        self._are_divided = are_divided
        self._has_urls = has_urls

    def add(
        self, name: str, *, held: range = range(0), serves_damaged: bool = False, disk_bytes: float = math.inf
    ) -> SimNode:
        self.swarm.chunks = ChunkSettings(
            sizes=(CHUNK_BYTES,) * CHUNK_COUNT,
            train_chunk_count=CHUNK_COUNT - HELD_OUT_CHUNKS,
            are_divided=self._are_divided,
            has_urls=self._has_urls,
            held=held,
            disk_bytes=disk_bytes,
        )

        def make_workers(machine: Machine) -> ChunkWorkers:
            self.workers[name] = ChunkWorkers(self.swarm, machine, self.origin, serves_damaged=serves_damaged)
            return self.workers[name]

        seeds = tuple(node.name for node in self.swarm.alive()[:2])
        return self.swarm.add(name, seeds, make_workers=make_workers)

    def downloads_complete(self) -> bool:
        return all(node.node.chunks.held and not node.node.chunks.missing for node in self.swarm.alive())

    def run(self, seconds: float, until: Callable[[], bool]) -> float:
        started_at = self.swarm.world.now()
        assert self.swarm.run(seconds, until), "timed out"
        return self.swarm.world.now() - started_at


@pytest.mark.slow
def test_server_sends_each_chunk_about_once() -> None:
    """One node downloads each chunk, and the other five fetch it from peers, even if the server is down."""
    scenario = ChunkSwarm(are_divided=False)
    for number in range(6):
        scenario.add(f"n{number}")
    scenario.run(400.0, lambda: len(scenario.origin.sent) == CHUNK_COUNT)
    scenario.swarm.run(3.0)
    assert not scenario.downloads_complete()
    scenario.origin.is_up = False
    scenario.run(400.0, scenario.downloads_complete)
    assert sum(scenario.origin.sent.values()) <= 1.5 * CHUNK_COUNT


@pytest.mark.slow
def test_chunks_are_reassigned_after_a_crash() -> None:
    """Every chunk must be assigned to exactly one running node. There is no server, so chunks come from peers."""
    scenario = ChunkSwarm(are_divided=True, has_urls=False)
    first = scenario.add("n0", held=range(CHUNK_COUNT))
    for number in range(1, 5):
        scenario.add(f"n{number}")

    def is_fully_assigned() -> bool:
        assigned = Counter(chunk for node in scenario.swarm.alive() for chunk in scenario.workers[node.name].assigned)
        train_chunks = range(CHUNK_COUNT - HELD_OUT_CHUNKS)
        return scenario.downloads_complete() and all(assigned[chunk] == 1 for chunk in train_chunks)

    scenario.run(200.0, is_fully_assigned)
    held = [node.node.chunks.held.bit_count() for node in scenario.swarm.alive()]
    assert held[0] == CHUNK_COUNT and all(count < 0.6 * CHUNK_COUNT for count in held[1:])
    lost = scenario.workers["n3"].assigned
    scenario.swarm.kill("n3")
    scenario.run(10.0, lambda: first.node.membership.members.alive_count == 3)
    scenario.run(
        5.0, lambda: {*lost} <= {chunk for n in scenario.swarm.alive() for chunk in scenario.workers[n.name].assigned}
    )
    scenario.run(60.0, is_fully_assigned)


def test_peer_serving_damaged_chunks_is_reported_and_avoided() -> None:
    scenario = ChunkSwarm(are_divided=False, has_urls=False, seed=1)  # with some seeds, the liar is never asked
    scenario.add("n0", held=range(CHUNK_COUNT))
    liar = scenario.add("n1", held=range(CHUNK_COUNT), serves_damaged=True)
    victim = scenario.add("n2")
    scenario.run(200.0, scenario.downloads_complete)
    failed = victim.events_named("chunk_failed")
    assert [event.get("peer") for event in failed] == [liar.key.hex()[:8]] * len(failed) and 1 <= len(failed) <= 2


def test_last_copy_of_a_chunk_is_never_deleted() -> None:
    """Each of two disks fits only two thirds of the data. Together they must still hold every chunk."""
    scenario = ChunkSwarm(are_divided=True)
    limit = int(CHUNK_COUNT * 2 / 3) * CHUNK_BYTES
    for number in range(2):
        scenario.add(f"n{number}", disk_bytes=limit)
    scenario.swarm.run(60.0)
    held = [node.node.chunks.held for node in scenario.swarm.alive()]
    assert all(bitmap.bit_count() * CHUNK_BYTES <= limit for bitmap in held)
    assert (held[0] | held[1]).bit_count() == CHUNK_COUNT


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_downloads_complete_on_a_lossy_network(seed: int) -> None:
    scenario = ChunkSwarm(are_divided=False, seed=seed)
    for number in range(5):
        scenario.add(f"n{number}")
    scenario.swarm.run(5.0)
    scenario.swarm.kill("n2")
    scenario.swarm.network.model = NetworkModel(delay_s=0.1, jitter_s=0.05, loss=0.05, link_life_s=10.0)
    scenario.run(600.0, scenario.downloads_complete)
