"""Sends and receives a whole large model, as its difference from the starting weights.

Each member keeps the weights with which it first joined in its run folder. A request names them by a digest for each
fragment, so a new head on a pretrained model costs only its own fragments in full.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from gossip.codec.body import Encoded
from gossip.codec.difference import BITS_MAX, EXACT, bits_for, decode_difference, encode_difference, is_difference
from gossip.codec.fragment import decode_fragment, encode_fragment, fragment_count, fragment_of
from gossip.codec.interface import Vector
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.protocol.interface.messages import FragmentRequest, Purpose
from gossip.streaming.device import DeviceModel
from gossip.streaming.exchanges import StreamedReplica
from gossip.streaming.files import Bodies, Snapshot, blocks_of

# A newcomer's rounding error at most, as a share of the rms of the weights. The loss grows with its square.
NOISE_SHARE = 0.004
FINE_BITS = 2  # more, for a mean, which no exchange refines, and for whole values, where they add little


class Handover:
    """Any thread may encode and decode. is_final: the model no longer changes. served: fragments, so far."""

    def __init__(self, model: DeviceModel, folder: Path, layout: int, replica: StreamedReplica | None = None) -> None:
        """layout: tells the vectors of one run apart. Raises SpecError where the disk has no room.

        replica: whose exchanges refine coarse blocks. Without one, newcomers get fine ones.
        """
        folder = folder.absolute()  # the user's loop may change its working directory
        self._model, self._replica, self.folder = model, replica, folder
        path = folder / f"start-{layout:x}.weights"
        for other in {*folder.glob("start-*.weights")} - {path}:
            other.unlink()
        self.start = Snapshot(model, path)
        self.digests = tuple(map(self.start.digest, range(fragment_count(model.blocks))))
        self.is_final, self.served = False, 0
        self._own: Snapshot | None = None  # while the tensors hold another model
        self._lock = threading.Lock()  # for `_own`

    def requests(self, purpose: Purpose) -> list[FragmentRequest]:
        return [FragmentRequest(index, digest, purpose) for index, digest in enumerate(self.digests)]

    def encode(self, request: FragmentRequest) -> Encoded | None:
        """None where the fragment is not finite, or not ready."""
        index, blocks = request.index, blocks_of(self._model, request.index)
        if request.purpose == Purpose.FINAL and not self.is_final:
            return None
        with self._lock:
            x = self._model.read(blocks) if self._own is None else self._own.values(index)
        if not np.isfinite(x).all():
            return None
        self.served += 1
        if self._replica and not request.start:  # version 0.4.0
            whole = fragment_of(x.ravel(), None, 0, np.zeros(blocks.size, np.uint8))
            self._replica.on_given(blocks, _noise_of_8_bits(x))
            return None if whole is None else encode_fragment(whole)
        if request.start != self.digests[index]:
            if request.purpose == Purpose.FINAL:  # the same values as all others get
                x = self.decode(index, self._encode(index, x, True, FINE_BITS).body)[0]
            return self._encode(index, x, False, BITS_MAX if request.purpose == Purpose.FINAL else FINE_BITS)
        if request.purpose != Purpose.JOIN or not self._replica:
            return self._encode(index, x, True, FINE_BITS)
        encoded = self._encode(index, x, True, 0)
        self._replica.on_given(blocks, decode_difference(encoded.body, blocks.size).noise)
        return encoded

    def keep(self, bodies: Bodies, member: bytes, index: int, body: bytes) -> None:
        """Raises PeerError for a body that cannot be decoded."""
        if is_difference(body):
            decode_difference(body, blocks_of(self._model, index).size)
        else:
            decode_fragment(body, self._model.blocks, index)
        bodies.put(member, index, body)

    def load(self, bodies: Bodies, donors: Sequence[bytes], *, is_lasting: bool = True) -> None:
        """Give the model each fragment from the first of these donors that has sent it, or else its starting weights.

        A block stays as it is if it is nearer to the donor's than the rounded copy is, as in a recent checkpoint.
        """
        for index in range(len(self.digests)):
            blocks = blocks_of(self._model, index)
            if (body := next(filter(None, (bodies.get(donor, index) for donor in donors)), None)) is None:
                self._model.write(blocks, self.start.values(index), is_lasting=is_lasting)
                continue
            x, noise = self.decode(index, body)
            if is_lasting and self._replica:
                own = self._model.read(blocks)
                is_near = np.square(own - x).mean(1) < 2 * np.square(noise)  # that distance contains the noise once
                x[is_near] = own[is_near]
                self._replica.on_received(blocks, noise)
            self._model.write(blocks, x, is_lasting=is_lasting)

    def write_mean(self, bodies: Bodies, members: Sequence[bytes], *, with_own: bool = False) -> None:
        """Give the model the mean of what these members have sent. The same bodies give the same bits everywhere."""
        for index in range(len(self.digests)):
            blocks = blocks_of(self._model, index)
            found = [self.decode(index, body)[0] for member in members if (body := bodies.get(member, index))]
            first, *others = [self._model.read(blocks), *found] if with_own else found
            offset = sum(each - first for each in others) / np.float32(1 + len(others))
            self._model.write(blocks, (first + offset).astype(np.float32, copy=False), is_lasting=False)

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Within this context the tensors may hold another model. Peers are sent our own, which is then restored."""
        path, was_held = self.folder / "own.weights", bool(self._replica and self._replica.is_held)
        path.unlink(missing_ok=True)
        own, is_wanted = Snapshot(self._model, path), True
        self._hold(own, True)
        try:
            yield
        except GeneratorExit:  # the context was dropped, not left: the user has loaded another model, which stays
            is_wanted = False
            raise
        finally:
            for index in range(len(self.digests) if is_wanted else 0):
                self._model.write(blocks_of(self._model, index), own.values(index), is_lasting=False)
            self._hold(None, was_held)
            path.unlink(missing_ok=True)

    def _hold(self, own: Snapshot | None, is_held: bool) -> None:
        with self._lock:
            self._own = own
            if self._replica:
                self._replica.is_held = is_held

    def _encode(self, index: int, x: Vector, is_from_start: bool, more_bits: int) -> Encoded:
        # Running variances in one block may differ by many orders of magnitude.
        if blocks_of(self._model, index)[-1] >= self._model.trained_blocks or np.abs(x).max() > MAGNITUDE_MAX / 2:
            return encode_difference(x, EXACT, False)
        values = x - self.start.values(index) if is_from_start else x
        size = float(np.sqrt(np.median(np.einsum("ij,ij->i", x, x)) / BLOCK))
        bits = bits_for(values, NOISE_SHARE * size) + more_bits
        return encode_difference(values, min(BITS_MAX, bits), is_from_start)

    def decode(self, index: int, body: bytes) -> tuple[Vector, Vector]:
        """The values, float32[n, BLOCK], and the rms error of each block. Raises PeerError."""
        if not is_difference(body):
            x = decode_fragment(body, self._model.blocks, index).values
            return x, _noise_of_8_bits(x)
        x, noise, is_from_start = decode_difference(body, blocks_of(self._model, index).size)
        return x + self.start.values(index) if is_from_start else x, noise


def _noise_of_8_bits(x: Vector) -> Vector:
    return np.asarray(np.abs(x).max(1) / (127 * 12**0.5), np.float32)
