"""Does the arithmetic of a mean of the members' models, slice by slice, and keeps the slices until they are loaded.

protocol/ending/ decides which slices come from which peer. A slice of the mean is rounded once, by the member that
averages it, and then travels without loss (codec/mean_slice.py). So all members end with the same bits.
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from gossip.codec.interface import Blocks, Mask, Vector
from gossip.codec.mean_slice import Rounded, decode_slice, encode_slice, round_blocks
from gossip.errors import PeerError
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import RANGES
from gossip.swarm.mixing.outliers import unrelated_models
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.protocol.interface import mean_events as ev
from gossip.swarm.protocol.interface.messages import MEAN_DIGEST_BYTES, SliceRequest
from gossip.swarm.transfer.files import FragmentBuffer

OWN = b""  # stands for this member among the keys of its peers
# Where the codec has not measured a block's range, it is this multiple of the members' distance in that block.
RANGE_PER_DISTANCE = 4.0
DISTANCE_MIN = 1e-3
# An exchange's range is twice the distance that few values of two members exceed, since a block that fails there is
# lost. Here it is only sent again, so less suffices. A member is closer still to the mean than to another member.
RANGE_SHARE, RESULT_RANGE_SHARE = 0.7, 0.4
COMPARED_VALUES = 4_096  # of each slice, in the search for outliers
# A mean is rejected if it is further from our model than this multiple of our model's norm.
DISTANCE_RATIO_MAX = 3.0
_CONTRIBUTION, _RESULT = b"contribution", b"result"

ReadIfReady = Callable[[Blocks], Vector | None]


class Means:
    """One member's side of all means. One thread at a time may call it; any thread may read a finished `Mean`.

    Args:
        replica: Holds the model.
        read_final: Reads blocks of the model as training has left it, on any thread.
        read_current: Reads blocks of the model while it trains, on any thread.
        unrounded_from: The first block of the buffers, which are never rounded, like running statistics.
    """

    def __init__(
        self, replica: Replica, read_final: ReadIfReady, read_current: ReadIfReady, unrounded_from: float = math.inf
    ) -> None:
        self.folder: Path | None = None  # where slices are kept; None for memory
        self.jobs: dict[int, Mean] = {}
        self._model = _Model(replica, unrounded_from)
        self._read_final = read_final
        self._read_current = read_current

    @property
    def blocks(self) -> int:
        return self._model.blocks.size

    def prepare(self) -> ev.MeanPrepared:
        return ev.MeanPrepared(self.blocks, BLOCK, tuple(sorted(self._model.replica.policy.trust.distrusted)))

    def carry_out(self, effect: ev.MeanEffect) -> ev.MeanInput | None:
        """Do the work of any effect but PrepareMean and LoadMean, and return its result."""
        match effect:
            case ev.BeginMean(job, slices, bits, is_final):
                read = self._read_final if is_final else self._read_current
                self.jobs[job] = Mean(self._model, read, slices, bits, FragmentBuffer(self.folder))
            case ev.DropMean(job):
                self.jobs.pop(job).close()
            case ev.EncodeSlice():
                return self._encode(effect)
            case ev.DecodeSlice(job):
                return self.jobs[job].decode(effect)
            case ev.AverageSlice(job):
                return self.jobs[job].average(effect)
            case ev.DigestMean(job):
                return self.jobs[job].finish(job)
        return None

    def close(self) -> None:
        while self.jobs:
            self.jobs.popitem()[1].close()

    def _encode(self, effect: ev.EncodeSlice) -> ev.SliceEncoded:
        request = effect.request
        if effect.job:
            rounded = self.jobs[effect.job].slice_for(request)
        elif request.slices <= self.blocks <= request.slices * request.BLOCKS_MAX:
            rounded = self._model.rounded(self._read_current, request)
        else:
            rounded = None
        if rounded is None:
            return ev.SliceEncoded(effect.peer, request.number, None)
        wanted = rounded.only(_mask(request.blocks, len(rounded.spacings)))
        return ev.SliceEncoded(effect.peer, request.number, encode_slice(wanted, request.sent_bits))


class _Model:
    """Divides a member's model into slices, and chooses the spacing of each block."""

    def __init__(self, replica: Replica, unrounded_from: float) -> None:
        self.replica = replica
        self.blocks: Blocks = np.flatnonzero(~replica.store.frozen_blocks).astype(np.int32)
        # The values of one such block may differ by many orders of magnitude.
        self.is_unrounded: Mask = replica.has_statistics | (np.arange(replica.store.blocks) >= unrounded_from)

    def blocks_in(self, index: int, slices: int) -> Blocks:
        return self.blocks[index * self.blocks.size // slices : (index + 1) * self.blocks.size // slices]

    def rounded(self, read: ReadIfReady, request: SliceRequest) -> Rounded | None:
        """Return our own values of a slice, or None if they cannot be read or are not finite."""
        blocks = self.blocks_in(request.index, request.slices)
        values = read(blocks)
        return None if values is None or not np.isfinite(values).all() else self.round(blocks, values, request.bits)

    def round(self, blocks: Blocks, values: Vector, bits: int, models: int = 1, share: float = RANGE_SHARE) -> Rounded:
        """Round so finely that `bits` just tell apart the values within this share of a block's measured range."""
        first = int(blocks[0])
        codes = self.replica.coder.range_codes(slice(first, int(blocks[-1]) + 1))[blocks - first]
        magnitudes = np.sqrt(np.einsum("ij,ij->i", values, values, dtype=np.float64) / BLOCK)
        distance = max(DISTANCE_MIN, self.replica.policy.rule_state.distance)
        ranges = np.where(codes > 0, share * RANGES[codes], RANGE_PER_DISTANCE * distance * magnitudes + RANGES[1])
        spacings = np.where(self.is_unrounded[blocks], 0.0, np.minimum(ranges, RANGES[-1]) / 2 ** (bits - 1))
        return round_blocks(values, spacings.astype(np.float32), models)


class Mean:
    """The slices of one job: those that peers contribute, this member's own contributions, and those of the mean."""

    def __init__(self, model: _Model, read: ReadIfReady, slices: int, bits: int, buffer: FragmentBuffer) -> None:
        self.digest = b""
        self.is_plausible = True  # false if `finish` has found the mean absurdly far from our model
        self._model = model
        self._read_if_ready = read
        self._slices = slices
        self._bits = bits
        self._buffer = buffer
        self._received: dict[tuple[int, bool], dict[bytes, Rounded]] = {}  # by slice, `is_result` and peer

    def close(self) -> None:
        self._buffer.close()

    def slice_for(self, request: SliceRequest) -> Rounded | None:
        """Return the slice that a peer asks for. A member without children contributes its own values."""
        stored = self._get(_RESULT if request.is_result else _CONTRIBUTION, request.index)
        return stored or (None if request.is_result else self._model.rounded(self._read_if_ready, request))

    def decode(self, effect: ev.DecodeSlice) -> ev.SliceDecoded:
        request = effect.request
        own = self._read(self._model.blocks_in(request.index, self._slices))
        is_wanted = _mask(request.blocks, len(own))
        try:
            part, has_failed = decode_slice(effect.body, request.sent_bits, own[is_wanted])
        except PeerError:
            return ev.SliceDecoded(request.number, is_valid=False)
        received = self._received.setdefault((request.index, request.is_result), {})
        if request.blocks and (whole := received.get(effect.peer)):
            whole.levels[is_wanted] = part.levels
            whole.spacings[is_wanted] = part.spacings
        elif request.blocks:  # the slice has been averaged without this peer
            return ev.SliceDecoded(request.number, is_valid=False)
        else:
            received[effect.peer] = part
        if has_failed.any():
            is_wanted[is_wanted] = has_failed
            return ev.SliceDecoded(request.number, np.packbits(is_wanted).tobytes())
        if request.is_result:
            self._put(_RESULT, request.index, self._received.pop((request.index, True))[effect.peer])
        return ev.SliceDecoded(request.number)

    def average(self, effect: ev.AverageSlice) -> ev.SliceAveraged:
        model = self._model
        blocks = model.blocks_in(effect.index, self._slices)
        received = self._received.get((effect.index, False), {})
        parts = {peer: received.pop(peer) for peer in effect.peers if peer in received}
        values = {OWN: self._read(blocks)} | {peer: part.values for peer, part in parts.items()}
        outliers = self._outliers(values, model.replica.has_statistics[blocks])
        counts = {key: parts[key].models if key in parts else 1 for key in values if key not in outliers}
        mean = _weighted_mean([values[key] for key in counts], list(counts.values()))
        model.replica.store.variances.pool(mean, blocks, [(values[key], count) for key, count in counts.items()])
        share = RESULT_RANGE_SHARE if effect.is_result else RANGE_SHARE
        rounded = model.round(blocks, mean, self._bits, sum(counts.values()), share)
        self._put(_RESULT if effect.is_result else _CONTRIBUTION, effect.index, rounded)
        if effect.is_result or not received:
            self._received.pop((effect.index, False), None)
        return ev.SliceAveraged(effect.job, effect.index, tuple(outliers))

    def finish(self, job: int) -> ev.MeanDigested:
        """Hash the complete mean, and compare it with our model."""
        digest = hashlib.sha256()
        models = []
        squared_distance = squared_norm = 0.0
        for index in range(self._slices):
            blocks = self._model.blocks_in(index, self._slices)
            rounded = self._result(index)
            values = rounded.values
            digest.update(values.astype("<f4", copy=False).data)
            models.append(rounded.models)
            is_weight = ~self._model.is_unrounded[blocks]
            own = self._read(blocks)[is_weight]
            squared_distance += np.square(values[is_weight] - own, dtype=np.float64).sum()
            squared_norm += np.square(own, dtype=np.float64).sum()
        self.digest = digest.digest()[:MEAN_DIGEST_BYTES]
        self.is_plausible = squared_distance <= DISTANCE_RATIO_MAX**2 * squared_norm or not squared_norm
        return ev.MeanDigested(job, self.digest, min(models))

    def fragments(self) -> Iterator[tuple[Blocks, Vector]]:
        """Yield the blocks of each slice of the mean, int32[n], with their values, float32[n, BLOCK]."""
        for index in range(self._slices):
            yield self._model.blocks_in(index, self._slices), self._result(index).values

    def _outliers(self, values: Mapping[bytes, Vector], is_statistic: Mask) -> Sequence[bytes]:
        """Return the keys of the models that would spoil the mean, by their weights or their running statistics."""
        config = self._model.replica.policy.config.trust
        if not config.enabled:
            return ()
        stride = values[OWN].size // COMPARED_VALUES | 1
        weights = {key: rows[~is_statistic].ravel()[::stride] for key, rows in values.items()}
        statistics = {key: rows[is_statistic] for key, rows in values.items()}
        # Running statistics get a wider limit. They depend on each member's data, so even between healthy members their
        # distance may be as large as their norm.
        return unrelated_models(weights, config, 1.0) or unrelated_models(statistics, config, config.outlier_ratio)

    def _read(self, blocks: Blocks) -> Vector:
        """Read our own values. Those that are not finite count as 0, so that they cannot spoil a mean."""
        values = self._read_if_ready(blocks)
        assert values is not None, "a job begins only once the model can be read"
        return values if np.isfinite(values).all() else np.nan_to_num(values, posinf=0.0, neginf=0.0)

    def _result(self, index: int) -> Rounded:
        rounded = self._get(_RESULT, index)
        assert rounded is not None, "the mean is read only once it is complete"
        return rounded

    def _put(self, kind: bytes, index: int, rounded: Rounded) -> None:
        levels = rounded.levels
        is_narrow = -(2**15) <= levels.min() and levels.max() < 2**15
        parts = np.int32(rounded.models), rounded.spacings, levels.astype(np.int16) if is_narrow else levels
        self._buffer.put(kind, index, b"".join(part.tobytes() for part in parts))

    def _get(self, kind: bytes, index: int) -> Rounded | None:
        if (data := self._buffer.get(kind, index)) is None:
            return None
        count = self._model.blocks_in(index, self._slices).size
        start = 4 + 4 * count
        levels = np.frombuffer(data, f"i{(len(data) - start) // (count * BLOCK)}", offset=start)
        spacings = np.frombuffer(data, np.float32, count, offset=4)
        return Rounded(levels.astype(np.int32).reshape(-1, BLOCK), spacings, int(np.frombuffer(data, np.int32, 1)[0]))


def _weighted_mean(values: Sequence[Vector], weights: Sequence[int]) -> Vector:
    """Return the mean, computed so that equal values stay exactly as they are."""
    first = values[0]
    offset = np.zeros(first.shape)
    for other, weight in zip(values[1:], weights[1:], strict=True):
        offset += weight / sum(weights) * np.subtract(other, first, dtype=np.float64)
    return (first + offset).astype(np.float32)


def _mask(bitmap: bytes, count: int) -> Mask:
    """Return the blocks that a request's bitmap marks, bool[count]. An empty bitmap marks all."""
    if not bitmap:
        return np.ones(count, np.bool_)
    return np.unpackbits(np.frombuffer(bitmap, np.uint8), count=count).astype(np.bool_)
