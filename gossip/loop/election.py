"""Gives all members one model other than the final mean, such as the best one that any of them has saved.

It runs after the final mean, while the members are still linked. Each publishes its candidate's score, the others
download the winner's weights without rounding, and each then publishes whose weights it holds. Unless those reports
agree, they try again without that winner. A member that leaves or crashes is not waited for.
"""

import zlib
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import cached_property
from typing import NamedTuple

import numpy as np

from gossip.codec.interface import Vector
from gossip.errors import PeerError
from gossip.kernels.blocks import BLOCK
from gossip.loop.node import BackgroundNode
from gossip.loop.scoring import pool
from gossip.loop.sync.downloads import Progress
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.loop.sync.means import wait_for
from gossip.swarm.protocol.exchanging.data_weight import bounded
from gossip.swarm.protocol.interface.messages import OFFER_TAG_BYTES, OWNERS_MAX, FragmentRequest
from gossip.swarm.protocol.run_state.metrics import Reading
from gossip.swarm.transfer.files import FragmentBuffer
from gossip.swarm.transfer.mean import DISTANCE_RATIO_MAX
from gossip.swarm.transfer.transfer import Fragments

ATTEMPTS = 3
PATIENCE_S = 600.0  # for a living member; long, because it may still be evaluating the final model
SLOW_LINK_BYTES_PER_S = 100e3  # a peer's download is waited for as long as it would take at this rate
NO_CANDIDATE = 1e300  # a published score must be finite


class Candidate(NamedTuple):
    """A member's proposal. The lowest score wins, and `load` puts its weights into the model."""

    score: float
    load: Callable[[], object]


class _Copy:
    """A model's exact values, in a temporary file of the run folder."""

    def __init__(self, trainer: LoopAsTrainer, node: BackgroundNode) -> None:
        self.blocks = list(trainer.model.storage_format.fragments())
        self.buffer = FragmentBuffer(node.folder)

    def put(self, index: int, values: Vector) -> None:
        self.buffer.put(b"", index, values.astype("<f4", copy=False).tobytes())

    def encoded(self, index: int) -> bytes | None:
        return self.buffer.get(b"", index)

    def get(self, index: int) -> Vector:
        return np.frombuffer(self.encoded(index) or b"", "<f4").astype(np.float32).reshape(-1, BLOCK)

    def fragments(self) -> Fragments:
        return ((blocks, self.get(index)) for index, blocks in enumerate(self.blocks))


class Election:
    """One choice of a model. All members make the same choices in the same order, each under its own `name`.

    Use it on the user's thread, once the final model is loaded, and `close` it afterwards.
    """

    def __init__(self, trainer: LoopAsTrainer, node: BackgroundNode, name: str) -> None:
        self._trainer = trainer
        self._node = node
        self._name = name
        self._resources = ExitStack()
        self._patience_s = PATIENCE_S + 4 * trainer.model.tensors.size / SLOW_LINK_BYTES_PER_S

    @cached_property
    def _before(self) -> _Copy:
        """The model as it was. It is copied only once some member has proposed another."""
        return self._copy_model()

    def close(self) -> None:
        self._resources.close()

    def choose(self, candidate: Candidate | None) -> float | None:
        """Load the best of the members' candidates, and return its score. With None, the model is as it was."""

        def load(_: Sequence[Reading]) -> _Copy:
            assert candidate is not None
            candidate.load()
            return self._copy_model()

        return self._agree(NO_CANDIDATE if candidate is None else candidate.score, load)

    def average(self, weight: int) -> bool:
        """Load the weighted mean of the members' loaded models, and return whether there is one.

        The member with the most weight averages its own model with up to OWNERS_MAX others.
        """
        self._offer("part", self._before)
        return self._agree(-weight if weight > 0 else NO_CANDIDATE, self._mean) is not None

    def gather(self, topic: str, value: float) -> dict[bytes, float]:
        """Return the members' values by their keys. Those that are not finite are left out."""
        readings = self._publish(topic, value if abs(value) < NO_CANDIDATE else NO_CANDIDATE)
        return {reading.key: reading.value for reading in readings if abs(reading.value) < NO_CANDIDATE}

    def _agree(self, score: float, make_model: Callable[[Sequence[Reading]], _Copy]) -> float | None:
        failed: set[bytes] = set()
        score = score if abs(score) < NO_CANDIDATE else NO_CANDIDATE  # also for NaN
        for attempt in range(ATTEMPTS):
            readings = self._publish(f"score {attempt}", score)
            ranked = [reading for reading in readings if reading.value < NO_CANDIDATE and reading.key not in failed]
            if not ranked:
                break
            before = self._before  # which a candidate may now replace
            ranked.sort(key=lambda reading: (reading.value, reading.key))
            winner, topic = ranked[0], f"model {attempt}"
            is_own = winner.key == self._node.key
            model = self._offer(topic, make_model(ranked)) if is_own else self._download(topic, winner.key)
            held = -1 if model is None else zlib.crc32(winner.key)
            reports = self._publish(f"holds {attempt}", held)
            if model is not None and all(report.value == held for report in reports):
                self._trainer.sync.whole.write(model.fragments())
                return winner.value
            self._trainer.sync.whole.write(before.fragments())
            failed.add(winner.key)
        if failed:
            self._node.notify(f"the members could not pass on {self._name}, so this one keeps the model that it has")
        return None

    def _publish(self, topic: str, value: float) -> Sequence[Reading]:
        """Return all members' values, once the living ones have published theirs."""
        own, name = Reading(self._node.key, float(value), 1), f"{self._name}: {topic}"
        return pool(self._node, name, own, is_published=True, final_within_s=self._patience_s).readings

    def _mean(self, ranked: Sequence[Reading]) -> _Copy:
        """Average our model, which is the first, with the peers'. Equal values stay exactly as they are."""
        ranked = ranked[: 1 + OWNERS_MAX]
        total, *weights = bounded([max(1, min(2**32, round(-reading.value))) for reading in ranked])
        mean = self._before
        for reading, weight in zip(ranked[1:], weights, strict=True):
            if (other := self._download("part", reading.key)) is None:
                continue
            total += weight
            earlier, mean = mean, self._new_copy()
            for index, (_, values) in enumerate(earlier.fragments()):
                mean.put(index, values + weight / total * (other.get(index) - values))
            for used in {earlier, other} - {self._before}:
                used.buffer.close()
        return mean

    def _new_copy(self) -> _Copy:
        copy = _Copy(self._trainer, self._node)
        self._resources.enter_context(closing(copy.buffer))
        return copy

    def _copy_model(self) -> _Copy:
        copy, read = self._new_copy(), self._trainer.sync.whole.reader()
        for index, blocks in enumerate(copy.blocks):
            copy.put(index, read(blocks))
        return copy

    def _tag(self, topic: str) -> bytes:
        return zlib.crc32(f"{self._name}: {topic}".encode(errors="replace")).to_bytes(OFFER_TAG_BYTES)

    def _offer(self, topic: str, copy: _Copy) -> _Copy:
        self._node.offers[self._tag(topic)] = copy.encoded
        self._resources.callback(self._node.offers.pop, self._tag(topic))
        return copy

    def _download(self, topic: str, member: bytes) -> _Copy | None:
        """Return what a member offers, or None if it does not arrive whole, or is absurdly far from our model."""
        copy = self._new_copy()
        progress = Progress(self._node.notify, self._patience_s)
        requests = [FragmentRequest(index, self._tag(topic)) for index in range(len(copy.blocks))]
        arrived: set[int] = set()

        def on_fragment(_: bytes, index: int, body: bytes) -> None:
            if len(body) != 4 * BLOCK * copy.blocks[index].size:
                raise PeerError("DECODE_FAILED", "this is not the fragment that was asked for")
            copy.buffer.put(b"", index, body)
            arrived.add(index)

        def should_continue() -> bool:
            return not self._node.has_left and progress.should_continue(len(arrived), f"downloading {self._name}")

        wait_for(self._node.download([member], requests, on_fragment, should_continue))
        return copy if len(arrived) == len(requests) and self._is_plausible(copy) else None

    def _is_plausible(self, copy: _Copy) -> bool:
        squared_distance = squared_norm = 0.0
        for index, (blocks, values) in enumerate(copy.fragments()):
            if not np.isfinite(values).all():
                return False
            is_weight = blocks < self._trainer.model.storage_format.trained_blocks
            own = self._before.get(index)[is_weight].astype(np.float64)
            squared_distance += np.square(values[is_weight] - own).sum()
            squared_norm += np.square(own).sum()
        return squared_distance <= DISTANCE_RATIO_MAX**2 * squared_norm or not squared_norm
