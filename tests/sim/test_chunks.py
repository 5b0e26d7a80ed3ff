"""Tests how simulated nodes fetch chunks of a data set from a server and from each other during training."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable

import pytest

from gossip.protocol.chunks.transfer import ChunkSettings
from gossip.protocol.interface import chunk_events as chunks
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import PIECE_BYTES
from gossip.sim.machine import IdleWorkers, Machine
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings

COUNT = 40
HELD_OUT = 8  # the last chunks
SIZE = 300_000
LINK_BYTES_PER_S = 1_250_000  # 10 mbit/s


class Origin:
    """A web server: counts what it sends."""

    def __init__(self) -> None:
        self.sent: Counter[int] = Counter()
        self.is_up = True


class Chunks(IdleWorkers):
    """Workers that track chunks without storing them. With `serves_damaged`, every tenth chunk served is corrupt."""

    def __init__(self, swarm: SimSwarm, machine: Machine, origin: Origin, *, is_liar: bool) -> None:
        super().__init__(swarm.world, machine, 8, 32)
        self.dealt: tuple[int, ...] = ()
        self._world, self._machine, self._origin, self._is_liar = swarm.world, machine, origin, is_liar
        self._is_damaged: dict[int, bool] = {}

    def submit(self, effect: ev.Effect) -> None:
        match effect:
            case chunks.AssignChunks(dealt):
                self.dealt = dealt
            case chunks.ReadPiece(peer, number, chunk, offset):
                is_damaged = self._is_liar and chunk % 10 == 0
                body = (b"!" if is_damaged else b"x") * min(PIECE_BYTES, SIZE - offset)
                self._soon(0.001, chunks.PieceRead(peer, number, chunk, body))
            case chunks.StorePiece(chunk, offset, body):
                self._is_damaged[chunk] = self._is_damaged.get(chunk, False) or body[:1] != b"x"
                if offset + len(body) == SIZE:
                    why = "damaged" if self._is_damaged.pop(chunk) else ""
                    self._soon(0.001, chunks.ChunkChecked(chunk, why, is_damaged=bool(why)))
            case chunks.DownloadChunk(chunk):
                self._origin.sent[chunk] += 1 if self._origin.is_up else 0
                why = "" if self._origin.is_up else "connection refused"
                self._soon(3 * SIZE / LINK_BYTES_PER_S, chunks.ChunkChecked(chunk, why))
            case _:
                super().submit(effect)

    def _soon(self, seconds: float, event: ev.Input) -> None:
        self._world.after(seconds, lambda: self._machine.deliver(event))


class Scene:
    """A simulated swarm and the web server that hosts its data."""

    def __init__(self, *, are_divided: bool, seed: int = 3, has_urls: bool = True) -> None:
        network = NetworkModel(delay_s=0.02, upload_bytes_per_s=LINK_BYTES_PER_S)
        self.swarm = SimSwarm(seed, SwarmSettings(every_steps=100), network)
        self.origin = Origin()
        self.workers: dict[str, Chunks] = {}
        self._are_divided, self._has_urls = are_divided, has_urls

    def add(self, name: str, *, held: range = range(0), is_liar: bool = False, disk_bytes: float = math.inf) -> SimNode:
        self.swarm.chunks = ChunkSettings(
            sizes=(SIZE,) * COUNT,
            to_train_on=COUNT - HELD_OUT,
            are_divided=self._are_divided,
            has_urls=self._has_urls,
            held=held,
            disk_bytes=disk_bytes,
        )

        def make(machine: Machine) -> Chunks:
            self.workers[name] = Chunks(self.swarm, machine, self.origin, is_liar=is_liar)
            return self.workers[name]

        seeds = tuple(node.name for node in self.swarm.alive()[:2])
        return self.swarm.add(name, seeds, make_workers=make)

    def have_all(self) -> bool:
        return all(node.node.chunks.held and not node.node.chunks.missing for node in self.swarm.alive())

    def run(self, seconds: float, until: Callable[[], bool]) -> float:
        began = self.swarm.world.now()
        assert self.swarm.run(seconds, until), "timed out"
        return self.swarm.world.now() - began


@pytest.mark.slow
def test_a_server_sends_about_one_copy_to_six_nodes_and_is_not_needed_after_that() -> None:
    """One node downloads each chunk, and the other five fetch it from peers, even if the server is down."""
    scene = Scene(are_divided=False)
    for number in range(6):
        scene.add(f"n{number}")
    scene.run(400.0, lambda: len(scene.origin.sent) == COUNT)
    scene.swarm.run(3.0)
    assert not scene.have_all()
    scene.origin.is_up = False
    scene.run(400.0, scene.have_all)
    assert sum(scene.origin.sent.values()) <= 1.5 * COUNT


def test_data_is_dealt_out_and_given_on_when_a_node_dies() -> None:
    """Every chunk is assigned to exactly one live node. Without a server, newcomers fetch theirs from peers."""
    scene = Scene(are_divided=True, has_urls=False)
    first = scene.add("n0", held=range(COUNT))
    for number in range(1, 5):
        scene.add(f"n{number}")

    def is_dealt() -> bool:
        dealt = Counter(chunk for node in scene.swarm.alive() for chunk in scene.workers[node.name].dealt)
        return scene.have_all() and [dealt[chunk] for chunk in range(COUNT - HELD_OUT)] == [1] * (COUNT - HELD_OUT)

    scene.run(200.0, is_dealt)
    held = [node.node.chunks.held.bit_count() for node in scene.swarm.alive()]
    assert held[0] == COUNT and all(count < 0.6 * COUNT for count in held[1:])
    lost = scene.workers["n3"].dealt
    scene.swarm.kill("n3")
    scene.run(10.0, lambda: first.node.membership.members.living == 3)
    scene.run(5.0, lambda: {*lost} <= {chunk for n in scene.swarm.alive() for chunk in scene.workers[n.name].dealt})
    scene.run(60.0, is_dealt)


def test_who_gives_damaged_chunks_is_named_and_avoided() -> None:
    scene = Scene(are_divided=False, has_urls=False)
    scene.add("n0", held=range(COUNT))
    liar = scene.add("n1", held=range(COUNT), is_liar=True)
    victim = scene.add("n2")
    scene.run(200.0, scene.have_all)
    failed = victim.said("chunk_failed")
    assert [event.get("peer") for event in failed] == [liar.key.hex()[:8]] * len(failed) and 1 <= len(failed) <= 2


def test_what_no_other_has_is_never_deleted() -> None:
    """Each of two disks fits two thirds of the data, so together they must hold every chunk."""
    scene = Scene(are_divided=True)
    limit = int(COUNT * 2 / 3) * SIZE
    for number in range(2):
        scene.add(f"n{number}", disk_bytes=limit)
    scene.swarm.run(60.0)
    held = [node.node.chunks.held for node in scene.swarm.alive()]
    assert all(each.bit_count() * SIZE <= limit for each in held)
    assert (held[0] | held[1]).bit_count() == COUNT


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_a_lossy_swarm_gets_everything(seed: int) -> None:
    scene = Scene(are_divided=False, seed=seed)
    for number in range(5):
        scene.add(f"n{number}")
    scene.swarm.run(5.0)
    scene.swarm.kill("n2")
    scene.swarm.network.model = NetworkModel(delay_s=0.1, jitter_s=0.05, loss=0.05, link_life_s=10.0)
    scene.run(600.0, scene.have_all)
