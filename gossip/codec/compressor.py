"""Builds a codec from three pure NumPy functions. See `Float32` and examples/compressor.py for examples.

The messages of an exchange have these parts:

    offer:   codec's name, block bitmap, length, payload, [momentum]
    answer:  codec's name, failed bitmap, dropped bitmap, length, payload, [momentum]

The failed bitmap marks the blocks that were not averaged. The dropped bitmap marks each value whose update the
responder has discarded, because the update seemed harmful or because a concurrent exchange covers the same block. A
compressor therefore does not have to handle either case. This bitmap is mostly zeros, which lz4 shrinks by a factor of
250.
"""

import math
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.bits import pack_bits, take_bits
from gossip.codec.body import Encoded, Part, Reader, join, malformed, name_parts
from gossip.codec.interface import Applied, Blocks, Codec, Coder, Mask, Vector
from gossip.codec.momentum import MOMENTUM_BLOCK_BYTES, BlockMoments, momentum_parts, take_momentum
from gossip.codec.offer import BYTES_FOR_BLOCKS, blocks_part, take_blocks
from gossip.errors import PeerError, SpecError
from gossip.kernels import exchange
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.swarm.protocol.interface.messages import DEFAULT_CODEC, RULE_NAME_FORM, is_rule_name

Rows = NDArray[np.float32]  # [blocks, BLOCK]

BITS_MAX = 64
SPARE_BYTES = 64  # bytes that a payload may use beyond its `bits`, for a seed or a header
# A block is refused if its update exceeds this multiple of max(1, the block's largest magnitude). A harmful update is
# reverted by subtracting it. After a much larger update, float32 rounding would already have destroyed the original
# values.
UPDATE_MULTIPLE_MAX = 64.0


class Compressor(Codec):
    """A codec without state. Set `name` and `bits`, and write `offer`, `answer` and `apply`.

    `name` has 1 to 24 letters, digits and "._+-". Change it with every change of the format.
    `bits` is the maximum number of bits per parameter in an offer or an answer. Each message may use 64 extra bytes.

    `values` is a finite float32[blocks, 256] that may be overwritten. An exception on a peer's bytes rejects that
    message, and so does an update that is not finite. Several threads may call these methods at once.
    """

    @abstractmethod
    def offer(self, values: Rows, rng: np.random.Generator) -> bytes:
        """Encode the offerer's values."""

    @abstractmethod
    def answer(self, offer: bytes, values: Rows, rng: np.random.Generator) -> bytes:
        """Encode the update: about (the offerer's values - the responder's `values`) / 2.

        No error feedback is needed: whatever the encoding omits remains as a difference between the two models, and
        later exchanges average it.
        """

    @abstractmethod
    def apply(self, answer: bytes, blocks: int) -> Rows:
        """Decode the update in an answer, [blocks, 256]. The result must be the same on every machine.

        Both sides call this with the same bytes. The responder adds the result, and the offerer subtracts it.
        """

    def coder(self, ref: Vector, seed: int) -> Coder:
        """Validate the compressor with a trial exchange, and return one node's coder.

        Raises:
            SpecError: If the name or `bits` is invalid, or the trial fails. In a swarm, such a mistake would look like
                a bad peer.
        """
        class_name = type(self).__name__
        name = getattr(self, "name", None)
        if not is_rule_name(name) or name == DEFAULT_CODEC:
            raise SpecError(f"{class_name}.name = {name!r}: expected {RULE_NAME_FORM}, and not {DEFAULT_CODEC!r}")
        if not isinstance(self.bits, int | float) or not 0 < self.bits <= BITS_MAX:
            raise SpecError(
                f"{class_name}.bits = {self.bits!r}: expected the bits per parameter, above 0 and up to {BITS_MAX}"
            )
        x = np.random.default_rng(0).standard_normal(8 * BLOCK, np.float32)
        x[-BLOCK:] = 0.0
        trial_coder = _Coder(self, x.copy(), 0)
        offer = trial_coder.offer(x * np.float32(1.01), np.arange(8, dtype=np.int32), 0, None)
        try:
            applied = trial_coder.respond(x, offer, np.zeros(8, np.bool_))
            decoded = trial_coder.decode_answer(
                trial_coder.encode_answer(trial_coder.answer(x, offer, applied, None, b"")).body, offer.offered
            )
        except PeerError as error:
            message = (
                f"{class_name} fails in a trial exchange of random numbers and a block of zeros: {error.__cause__!r}"
            )
            raise SpecError(message) from error
        if not np.array_equal(decoded.update, applied.levels):
            raise SpecError(f"{class_name}.apply gave two updates for one answer; put any seed into the answer")
        return _Coder(self, ref, seed)


class Float32(Compressor):
    """A codec without compression: both nodes end with the exact mean of their values."""

    name = "float32"
    bits = 32

    def offer(self, values: Rows, rng: np.random.Generator) -> bytes:
        return values.astype("<f4").tobytes()

    def answer(self, offer: bytes, values: Rows, rng: np.random.Generator) -> bytes:
        offered_values = np.frombuffer(offer, "<f4").reshape(values.shape)
        return ((offered_values - values) / 2).astype("<f4").tobytes()

    def apply(self, answer: bytes, blocks: int) -> Rows:
        return np.frombuffer(answer, "<f4").reshape(blocks, BLOCK)


class _OfferRecord(NamedTuple):
    blocks: Blocks
    with_momentum: bool


class _Offer(NamedTuple):
    blocks: Blocks
    payload: bytes
    momentum: BlockMoments | None

    @property
    def offered(self) -> _OfferRecord:
        return _OfferRecord(self.blocks, self.momentum is not None)


class _Answer(NamedTuple):
    failed: Mask  # bool[n]
    dropped: Mask  # bool[n, BLOCK]
    payload: bytes
    momentum: BlockMoments | None
    update: Rows  # what the responder has added; not sent


class _Coder(Coder):
    """Frames a compressor's payloads, validates the updates that it decodes, and applies them to x."""

    def __init__(self, codec: Compressor, ref: Vector, seed: int) -> None:
        self._codec = codec
        self._ref = ref
        self._n_blocks = ref.size // BLOCK
        self._block_bytes = math.ceil(codec.bits * BLOCK / 8)
        self._rng = np.random.default_rng([seed, 1])

    def blocks_max(self, bits: int, with_momentum: bool) -> int:
        bytes_per_block = self._block_bytes + BLOCK // 8 + (MOMENTUM_BLOCK_BYTES if with_momentum else 0)
        return (BYTES_FOR_BLOCKS - 2 * SPARE_BYTES) // bytes_per_block  # spare bytes for the payload and the name

    def measure(self, x: Vector, drift: Vector, blocks: Blocks) -> None:
        exchange.measure(x, self._ref, blocks, np.zeros_like(drift), drift, blocks)

    def offer(self, x: Vector, blocks: Blocks, bits: int, momentum: BlockMoments | None) -> _Offer:
        payload = self._codec.offer(x.reshape(-1, BLOCK)[blocks], self._rng)
        return _Offer(blocks, self._check_payload("offer", payload, blocks.size), momentum)

    def respond(self, x: Vector, offer: _Offer, unmoved: Mask) -> Applied:
        values = x.reshape(-1, BLOCK)[offer.blocks]
        failed = ~(np.abs(values).max(1) <= MAGNITUDE_MAX)
        values[failed] = 0.0
        with self._as_peer_error():
            payload = self._check_payload("answer", self._codec.answer(offer.payload, values, self._rng), len(values))
        update = self._decode_update(payload, len(values))
        return self._add(x, offer.blocks, update.copy(), failed, unmoved)._replace(context=(payload, update))

    def answer(self, x: Vector, offer: _Offer, applied: Applied, momentum: BlockMoments | None, peer: bytes) -> _Answer:
        payload, update = applied.context
        dropped = applied.levels != update  # `applied.levels` is the update, with 0 for each discarded value
        dropped[~applied.levels.any(1)] = True  # mark all of an unchanged block, so that the bitmap compresses better
        return _Answer(applied.failed, dropped, payload, momentum, applied.levels)

    def apply(self, x: Vector, offered: _OfferRecord, answer: _Answer) -> Applied:
        return self._add(x, offered.blocks, -answer.update, answer.failed, answer.failed)

    def _add(self, x: Vector, blocks: Blocks, update: Rows, failed: Mask, unmoved: Mask) -> Applied:
        """Add `update` to x in the blocks that do not fail, and copy these blocks to ref.

        `ref` holds each parameter's value after its last exchange. `update` is set to 0 in place in the blocks that
        fail, and in the `unmoved` blocks, which must keep their values.
        """
        values = x.reshape(-1, BLOCK)[blocks]
        peaks = np.abs(values).max(1)
        refused = ~failed & (np.abs(update).max(1) > UPDATE_MULTIPLE_MAX * np.maximum(peaks, 1.0, dtype=np.float64))
        failed = failed | refused | ~(np.abs(values + update).max(1) <= MAGNITUDE_MAX)
        values = values[~failed]
        gap_squares = 4 * _sum_of_squares(update[~failed])  # |peer - x|^2, since the update is half the difference
        update[failed | unmoved] = 0.0
        mixed_blocks = blocks[~failed]
        x.reshape(-1, BLOCK)[mixed_blocks] = self._ref.reshape(-1, BLOCK)[mixed_blocks] = values + update[~failed]
        # The statistics fields of `Applied`: failed blocks, refused blocks, |peer - x|^2, |x|^2 and |update|^2.
        sums = int(failed.sum()), int(refused.sum()), gap_squares, _sum_of_squares(values), _sum_of_squares(update)
        return Applied(update, np.ones(blocks.size, np.float32), failed, None, *sums)

    def _decode_update(self, payload: bytes, n: int) -> Rows:
        with self._as_peer_error():
            update = np.array(self._codec.apply(payload, n), np.float32, order="C")
            if update.shape != (n, BLOCK):
                raise ValueError(f"an update of shape {update.shape}, expected {(n, BLOCK)}")
            if not np.abs(update).max() <= MAGNITUDE_MAX:
                raise ValueError(f"an update that is not finite, or above {MAGNITUDE_MAX:.0f}")
        return update

    @contextmanager
    def _as_peer_error(self) -> Iterator[None]:
        """Convert any exception that a compressor raises on a peer's bytes into a PeerError."""
        try:
            with np.errstate(all="ignore"):
                yield
        except Exception as error:
            raise malformed(f"codec {self._codec.name}: {error!r:.200}") from error

    def _check_payload(self, method: str, payload: bytes, n: int) -> bytes:
        if isinstance(payload, bytes) and len(payload) <= self._bytes_max(n):
            return payload
        description = f"{len(payload)} bytes" if isinstance(payload, bytes) else type(payload).__name__
        raise SpecError(
            f"{type(self._codec).__name__}.{method} returned {description} for {n} blocks: expected bytes, at most "
            f"{self._bytes_max(n)} with bits = {self._codec.bits}"
        )

    def _bytes_max(self, n: int) -> int:
        return n * self._block_bytes + SPARE_BYTES

    # -- Bodies --------------------------------------------------------------------------------------

    def encode_offer(self, offer: _Offer) -> Encoded:
        return self._body(offer, blocks_part(offer.blocks, self._n_blocks))

    def encode_answer(self, answer: _Answer) -> Encoded:
        failed = pack_bits(answer.failed)
        dropped = pack_bits(answer.dropped)
        return self._body(answer, Part("failed_bitmap", failed), Part("dropped_bitmap", dropped))

    def _body(self, message: _Offer | _Answer, *bitmaps: Part) -> Encoded:
        payload = Part("length", len(message.payload).to_bytes(4, "little")), Part("payload", message.payload)
        return join(*name_parts(self._codec.name), *bitmaps, *payload, *momentum_parts(message.momentum))

    def decode_offer(self, body: bytes, closed: Mask | None = None) -> _Offer:
        """Decode a peer's offer. `closed` marks the frozen blocks, which must not be offered."""
        reader = Reader(body).expect_codec(self._codec.name)
        blocks = take_blocks(reader, self._n_blocks, self.blocks_max(0, False), closed)
        payload = self._take_payload(reader, blocks.size)
        momentum = take_momentum(reader, blocks.size)
        reader.end()
        if blocks.size > self.blocks_max(0, momentum is not None):
            raise malformed(f"{blocks.size} blocks offered: their answer would not fit into a body")
        return _Offer(blocks, payload, momentum)

    def decode_answer(self, body: bytes, offered: _OfferRecord) -> _Answer:
        reader = Reader(body).expect_codec(self._codec.name)
        n = offered.blocks.size
        failed = take_bits(reader, "failed_bitmap", n)
        dropped = take_bits(reader, "dropped_bitmap", n * BLOCK).reshape(n, BLOCK)
        payload = self._take_payload(reader, n)
        momentum = take_momentum(reader, n - int(failed.sum())) if offered.with_momentum else None
        reader.end()
        return _Answer(failed, dropped, payload, momentum, self._decode_update(payload, n) * ~dropped)

    def _take_payload(self, reader: Reader, n: int) -> bytes:
        length = int.from_bytes(reader.take("length", 4), "little")
        if length > self._bytes_max(n):
            raise malformed(f"a payload of {length} bytes for {n} blocks, expected at most {self._bytes_max(n)}")
        return bytes(reader.take("payload", length))


def _sum_of_squares(values: Rows) -> float:
    return float(np.square(values).sum())
