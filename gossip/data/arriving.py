"""Serves training batches from a data set whose chunks are still being downloaded, within a memory limit.

The trainer never waits for the disk or the network. It trains on a *round*, a few chunks that are shuffled together,
while the chunks of the next round are prefetched. If the prefetch is late, the trainer repeats the current round (data
echoing, Choi et al. 2019, arXiv:1907.05550).
"""

import random
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.data.chunks import Inputs, Manifest, checked_samples, sample_bytes
from gossip.data.sampler import BatchSampler, Draw, shuffled
from gossip.errors import DataError

# The minimum size of a round. A few chunks suffice, because each is a random sample of the data set. The minimum number
# of samples amortises the 0.1 ms that planning a round takes.
ROUND_CHUNKS_MIN = 8
ROUND_SAMPLES_MIN = 2_048


class ArrivingData:
    """A data set with the interface of `Dataset` that is filled as chunks arrive.

    Attributes:
        train_images, train_labels: Buffers with room for `slot_count` chunks. `ChunkSampler` fills them.
        test_images, test_labels: The held-out samples received so far, in order of arrival.
    """

    # `Dataset` has these two flags. `is_own` means that the samples are one node's local data. `is_given` means that
    # they are synthetic or were shared by a peer. Neither applies to downloaded chunks.
    is_own = is_given = False

    def __init__(self, manifest: Manifest, mean: tuple[float, ...], memory_bytes: float) -> None:
        """Allocate `memory_bytes` for the training samples, but at least enough for two rounds."""
        chunks = [chunk.samples for chunk in manifest.chunks if chunk.part == "train"]
        self.manifest = manifest
        self.mean = mean
        self.samples_per_slot = max(chunks)  # samples per slot
        self.chunks_per_round = max(
            ROUND_CHUNKS_MIN, -(-ROUND_SAMPLES_MIN // self.samples_per_slot)
        )  # chunks per round
        size = self.samples_per_slot * sample_bytes(manifest.shape, manifest.dtype)
        self.slot_count = min(len(chunks), max(2 * self.chunks_per_round, int(min(memory_bytes, 2**62) // size)))
        # The operating system commits pages on the first write, so unused slots cost no memory.
        self.train_images = np.empty((self.slot_count * self.samples_per_slot, *manifest.shape), manifest.dtype)
        self.train_labels = np.zeros(self.slot_count * self.samples_per_slot, np.uint16)
        self._test_images = np.empty((manifest.samples("test"), *manifest.shape), manifest.dtype)
        self._test_labels = np.empty(manifest.samples("test"), np.uint16)
        self._test_count = 0

    @property
    def test_images(self) -> Inputs:
        return self._test_images[: self._test_count]

    @property
    def test_labels(self) -> NDArray[np.uint16]:
        return self._test_labels[: self._test_count]

    def put(self, slot: int, number: int, content: bytes) -> int:
        """Copy a training chunk into a slot, and return its number of samples. Raises DataError if it is invalid."""
        images, labels = checked_samples(content, self.manifest, number)
        destination = slice(slot * self.samples_per_slot, slot * self.samples_per_slot + len(labels))
        self.train_images[destination] = images
        self.train_labels[destination] = labels
        return len(labels)

    def add_test_chunk(self, number: int, content: bytes) -> None:
        """Append a chunk of held-out samples. Raises DataError if it is invalid."""
        images, labels = checked_samples(content, self.manifest, number)
        destination = slice(self._test_count, self._test_count + len(labels))
        self._test_images[destination] = images
        self._test_labels[destination] = labels
        self._test_count += len(labels)


class ChunkSampler(BatchSampler):
    """Samples batches from this node's chunks. Each available chunk is used once per epoch.

    The training thread calls `next_batch`, `state` and `restore`, and the disk thread calls `load`. Any thread may call
    `assign` and `arrived`.
    """

    def __init__(
        self, data: ArrivingData, available: Iterable[int], read: Callable[[int], bytes | None], batch: int, seed: int
    ) -> None:
        """Load the first round.

        Args:
            data: The buffers to fill.
            available: The training chunks that are on disk, at least one.
            read: Returns a chunk's content, or None if it is missing.
            batch: The maximum batch size.
            seed: The seed for shuffling.

        Raises:
            DataError: If no chunk can be read.
        """
        super().__init__(batch)
        self.rounds = 0  # the number of rounds started so far
        self.on_load_needed: Callable[[], object] = lambda: None  # called when `load` has something to do
        self._data = data
        self._read = read
        self._seed = seed
        self._order_samples: Draw = shuffled
        self._lock = threading.Lock()
        self._available_chunks = set(available)
        self._assigned_chunks = sorted(self._available_chunks)
        # The chunks of this epoch's past, current and planned rounds.
        self._used_chunks: set[int] = set()
        self._slots: dict[int, tuple[int, int]] = {}  # chunk in memory -> its slot, and number of samples
        self._current_round_chunks: list[int] = []
        self._planned_chunks = self._choose_next_round()
        while self._planned_chunks and not self._slots:
            self.load()
        if not self._slots:
            raise DataError("none of the downloaded data can be read")
        self._next_order()

    def __len__(self) -> int:
        """Return the size of the whole training set, including chunks that have not arrived."""
        return self._data.manifest.samples("train")

    # -- The trainer's thread ------------------------------------------------------------------------

    def set_sample_order(self, draw: Draw) -> None:
        """Use `draw` to order the samples of the current round and all later ones."""
        self._order_samples = draw
        self._order = self._shuffled_indices(self._current_round_chunks)

    def round_indices(self) -> NDArray[np.int64]:
        """Return the sample indices of the current round."""
        return self._order

    def state(self) -> dict[str, Any]:
        """Return the position in the epoch as JSON-compatible data for `restore`.

        "round" lists the chunks of the current round. "done" is a hex bitmap of the chunks used in this epoch.
        """
        flags = np.zeros(len(self._data.manifest.chunks), np.bool_)
        with self._lock:
            flags[list(self._used_chunks - set(self._planned_chunks))] = True
        return {
            "epoch": self.epoch,
            "rounds": self.rounds,
            "position": self.position,
            "round": self._current_round_chunks,
            "done": np.packbits(flags).tobytes().hex(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from `state`, mid-round if that round's chunks are still available.

        Raises:
            DataError: If the state is malformed. The sampler is then unchanged.
        """
        try:
            epoch, rounds, position = (int(state[key]) for key in ("epoch", "rounds", "position"))
            current = [int(chunk) for chunk in state["round"]]
            flags = np.unpackbits(np.frombuffer(bytes.fromhex(state["done"]), np.uint8))
            done = {int(chunk) for chunk in np.flatnonzero(flags[: len(self._data.manifest.chunks)])}
        except (KeyError, TypeError, ValueError) as error:
            raise DataError(f"data position {dict(state)} was saved by another version") from error
        with self._lock:
            self.epoch = epoch
            self.rounds = rounds
            self._used_chunks = done
            self._planned_chunks = [chunk for chunk in current if chunk in self._available_chunks]
        if self._planned_chunks != current or not current:
            return
        self.load()
        if all(chunk in self._slots for chunk in current):
            self._current_round_chunks = current
            self._order = self._shuffled_indices(current)
            self.position = min(position, len(self._order))
            with self._lock:
                self._planned_chunks = self._choose_next_round()
            self.on_load_needed()

    def _next_order(self) -> None:
        """Advance to the planned round if it is loaded. Otherwise repeat the current round."""
        with self._lock:
            if self._planned_chunks and all(chunk in self._slots for chunk in self._planned_chunks):
                self._current_round_chunks = self._planned_chunks
                self._planned_chunks = []
            elif not self._current_round_chunks:  # the first round starts with the chunks that are loaded
                self._current_round_chunks = [chunk for chunk in self._planned_chunks if chunk in self._slots]
                self._planned_chunks = [chunk for chunk in self._planned_chunks if chunk not in self._slots]
            self.rounds += 1
            self._planned_chunks = self._planned_chunks or self._choose_next_round()
            is_loaded = all(chunk in self._slots for chunk in self._planned_chunks)
        self._order = self._shuffled_indices(self._current_round_chunks)
        self.position = 0
        if not is_loaded:
            self.on_load_needed()

    def _choose_next_round(self) -> list[int]:
        """Choose the next round among the available chunks, preferring those not yet used in this epoch."""
        remaining = [chunk for chunk in self._assigned_chunks if chunk not in self._used_chunks]
        if not remaining:
            self.epoch += 1
            self._used_chunks.clear()
            remaining = self._assigned_chunks
        candidates = [chunk for chunk in remaining if chunk in self._available_chunks] or [
            c for c in self._assigned_chunks if c in self._available_chunks
        ]
        rng = random.Random(f"{self._seed} {self.epoch} {self.rounds}")
        planned = rng.sample(candidates, min(self._data.chunks_per_round, len(candidates)))
        self._used_chunks.update(planned)
        return planned

    def _shuffled_indices(self, chunks: Iterable[int]) -> NDArray[np.int64]:
        samples_per_slot = self._data.samples_per_slot
        slots = [self._slots[chunk] for chunk in chunks]
        indices = np.concatenate(
            [np.arange(slot * samples_per_slot, slot * samples_per_slot + count) for slot, count in slots]
        )
        return self._order_samples(indices, np.random.RandomState([self._seed, self.rounds % 2**32]))

    # -- Other threads -------------------------------------------------------------------------------

    def assign(self, chunks: Iterable[int]) -> None:
        """Train on these chunks from the next round on."""
        with self._lock:
            self._assigned_chunks = sorted(chunks)
            self._used_chunks -= set(self._planned_chunks)
            self._planned_chunks = []

    def arrived(self, chunk: int) -> None:
        """Mark a chunk as downloaded, so that later rounds can use it."""
        with self._lock:
            self._available_chunks.add(chunk)

    def load(self) -> list[int]:
        """Read the chunks of the next round into memory.

        Returns:
            The numbers of the chunks that are no longer on disk.

        Raises:
            DataError: If a chunk holds an invalid label or feature.
        """
        lost: list[int] = []
        while True:
            with self._lock:
                chunk = next((chunk for chunk in self._planned_chunks if chunk not in self._slots), None)
                slot = None if chunk is None else self._free_slot()
            if chunk is None or slot is None:
                return lost
            content = self._read(chunk)
            count = self._data.put(slot, chunk, content) if content is not None else 0
            with self._lock:
                if count:
                    self._slots[chunk] = slot, count
                    continue
                lost.append(chunk)
                self._available_chunks.discard(chunk)
                self._planned_chunks = [other for other in self._planned_chunks if other != chunk]

    def _free_slot(self) -> int | None:
        """Return an empty slot, evicting an unneeded chunk if necessary. Return None if all slots are needed."""
        occupied = {slot for slot, _ in self._slots.values()}
        free = next((slot for slot in range(self._data.slot_count) if slot not in occupied), None)
        if free is not None:
            return free
        for chunk in self._slots:
            if chunk not in self._current_round_chunks and chunk not in self._planned_chunks:
                return self._slots.pop(chunk)[0]
        return None
