"""The arithmetic of an exchange as PyTorch operations, where the parameters are: `DeviceModel` of streaming/device.py.

The formats are those of kernels/exchange.py and kernels/second_moments.py. A call that reads makes two transfers to the
CPU at most: a byte for each value that is sent, and a few numbers for each block. A call that writes makes none.

In place of a copy of the model, each block keeps a count sketch (Charikar et al. 2002) from when it was last written.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gossip.codec.interface import Blocks, Mask, Vector
from gossip.codec.momentum import Momentum
from gossip.codec.offer import Offer
from gossip.kernels.blocks import BLOCK
from gossip.kernels.exchange import CHECK_WEIGHTS
from gossip.kernels.ranges import CODE_OF_ONE, CODES_PER_OCTAVE, RANGE_CODE_MAX, RANGES
from gossip.mixing.second_moments import least
from gossip.mixing.update import Update
from gossip.streaming.device import Survey
from gossip.torch.blocks import TensorBlocks, upload
from gossip.torch.optimizers import holders
from gossip.torch.tensors import Tensors

SKETCH = 8  # float32 sums for each block: a drift is known to about a quarter
AT_ONCE = 1024  # blocks: 1 MB, which stays in a core's cache
SAMPLED = 512  # blocks from which the mean and the largest second moment are estimated


class TorchModel:
    """Allocates nothing until `begin`."""

    def __init__(
        self,
        tensors: Tensors,
        trained: int,
        adams: Sequence[torch.optim.Optimizer],
        norms: Sequence[tuple[slice, slice]],
    ) -> None:
        """trained: how many of the tensors. norms: where the vector has running means, and their variances."""
        self._tensors, self._trained, self._adams = tensors, trained, adams
        self._norms = [[tensors.starts.index(span.start) for span in both] for both in norms]
        self.blocks = -(-tensors.size // BLOCK)
        self.trained_blocks = -(-[*tensors.starts, tensors.size][trained] // BLOCK)
        self.resolution = max(torch.finfo(each.dtype).eps for each in tensors.all())
        self.is_bfloat16 = all(each.dtype == torch.bfloat16 for each in tensors.all())
        self.has_second_moments = bool(adams)
        self._device = tensors.all()[0].device
        self.check()

    def begin(self, seed: int) -> None:
        self._draw = torch.Generator(self._device).manual_seed(seed)  # the user's own random numbers stay as they are
        self._signs = self._upload(np.random.default_rng(seed).choice(np.array([-1, 1], np.float32), BLOCK))
        self._weights = self._upload(CHECK_WEIGHTS.astype(np.uint32).view(np.int32))
        self._sketches = torch.empty(self.blocks, SKETCH, dtype=torch.float32, device=self._device)
        for part, rows in self._rows(np.arange(self.blocks, dtype=np.int32)):
            self._sketches[part] = self._sketch(rows)

    def check(self) -> None:
        self._tensors.check()
        tensors, held = self._tensors.all(), holders(self._adams)
        states: list[Any] = [
            held[each][0].state.get(each, {}) if each in held else {} for each in tensors[: self._trained]
        ]
        self._x, self._means, self._squares = (
            TensorBlocks(each, self._tensors.starts, self._device)
            for each in (tensors, *([state.get(name) for state in states] for name in ("exp_avg", "exp_avg_sq")))
        )
        self._known_scale: tuple[torch.Tensor, torch.Tensor] | None = None
        self._adam_steps = next((state["step"] for state in states if "step" in state), 1)

    def changed(self) -> list[torch.Tensor]:
        """All tensors that exchanges write to."""
        self.check()
        return [each for each in (*self._x.tensors, *self._squares.tensors) if each is not None]

    def read(self, blocks: Blocks) -> Vector:
        return _download([self._x.read(blocks)])

    def write(self, blocks: Blocks, values: Vector, *, is_lasting: bool = True) -> None:
        self._x.write(blocks, self._upload(values))
        for _, variance in self._statistics(blocks):
            variance.clamp_(min=0)
        if is_lasting:
            self._sketches[self._upload(blocks).long()] = self._sketch(self._x.read(blocks))

    # -- The lattice codec ---------------------------------------------------------------------------

    def survey(self, blocks: Blocks) -> Survey:
        return Survey(*_download([torch.stack(self._survey(blocks[part], x), 1) for part, x in self._rows(blocks)]).T)

    def encode(self, blocks: Blocks, range_codes: NDArray[np.uint8], bits: int) -> Offer:
        per_step, symbols, checks = self._column(2.0 ** (bits - 1) / RANGES[range_codes]), [], []
        for part, rows in self._rows(blocks):
            points = rows.mul_(per_step[part]).round_().int()
            symbols.append((points & (2**bits - 1)).byte())
            checks.append(self._check(points >> bits))
        return Offer(blocks, range_codes, _download(checks).astype(np.uint16), _download(symbols).ravel(), None, bits)

    def decode(self, offer: Offer) -> tuple[NDArray[np.int8], Mask, Survey]:
        modulus, symbols, levels, figures = 2**offer.bits, self._upload(offer.symbols).view(-1, BLOCK), [], []
        per_step = self._column(modulus / 2 / RANGES[offer.range_codes])
        for part, rows in self._rows(offer.blocks):
            survey = self._survey(offer.blocks[part], rows)
            places = rows.mul_(per_step[part]).sub_(symbols[part])
            turns = (places / modulus).round_()
            figures.append(torch.stack([self._check(turns.int()).float(), *survey], 1))
            levels.append(turns.mul_(modulus).sub_(places).round_().clamp_(1 - modulus / 2, modulus / 2 - 1).char())
        checks, drift, size = _download(figures).T
        return _download(levels), checks != offer.checks, Survey(drift, size)

    def add(self, update: Update) -> None:
        blocks, levels, by = update.blocks, self._upload(update.levels), self._column(update.by)
        before = [(mean, variance, mean.clone(), variance / 2) for mean, variance in self._statistics(blocks)]
        for part, rows in self._rows(blocks):
            self._x.write(blocks[part], rows.addcmul_(levels[part].float(), by[part]), self._draw)
            self._sketches[self._upload(blocks[part]).long()] = self._sketch(rows)
        for mean, variance, mean_before, half in before:  # as in mixing/running_variances.py
            variance.add_((mean - mean_before).square()).clamp_(min=half)

    def _survey(self, blocks: Blocks, rows: torch.Tensor) -> list[torch.Tensor]:
        moved = self._sketch(rows) - self._sketches.index_select(0, self._upload(blocks))
        return [torch.linalg.vector_norm(each, dim=1) / math.sqrt(BLOCK) for each in (moved, rows)]

    def _sketch(self, rows: torch.Tensor) -> torch.Tensor:
        """Not a matrix product: in TensorFloat-32 its rounding error would exceed the drift."""
        return (rows * self._signs).view(len(rows), SKETCH, -1).sum(2)

    def _check(self, turns: torch.Tensor) -> torch.Tensor:
        return turns.mul_(self._weights).sum(1, dtype=torch.int32) >> 16 & 0xFFFF

    def _statistics(self, blocks: Blocks) -> list[list[torch.Tensor]]:
        """The mean and the variance of each batch normalisation, if these blocks hold any buffers."""
        norms = self._norms if blocks[-1] >= self.trained_blocks else []
        return [[self._tensors.all()[number].data for number in both] for both in norms]

    # -- Adam's second moments -----------------------------------------------------------------------

    def second_moments(self, blocks: Blocks) -> Momentum:
        unit, codes, levels = self._scale()[0], [], []
        for _, squares in self._rows(blocks, self._squares.read):
            roots = squares.div_(unit).sqrt_()
            code = (roots.amax(1).log2() * CODES_PER_OCTAVE + CODE_OF_ONE).ceil()
            roots *= 64 * ((CODE_OF_ONE - code) / CODES_PER_OCTAVE).exp2()[:, None]
            # The levels are now 1, 4, 16 and 64. This rounds to one of the nearest two, without bias.
            roots /= torch.empty_like(roots).uniform_(1, 4, generator=self._draw)
            levels.append(roots.clamp_(1, 64).log2_().div_(2).ceil_().byte())
            codes.append(torch.where((code > 0) & (code <= RANGE_CODE_MAX), code, 0).byte())
        both = _download(levels).ravel()
        return Momentum(0, _download(codes), *(np.packbits(both & bit, bitorder="little") for bit in (1, 2)))

    def average_second_moments(self, blocks: Blocks, given: Momentum) -> None:
        blocks, given = blocks[given.codes > 0], given.only(given.codes > 0)
        low, high = (np.unpackbits(each, bitorder="little").reshape(-1, BLOCK) for each in (given.signs, given.outer))
        (unit, largest), theirs = self._scale(), self._upload((1 + 3 * low) * (1 + 15 * high))
        scales = self._column(RANGES[given.codes] / 64) * unit.sqrt()
        floor = least(self._adams[0].param_groups[0]["betas"], self._adam_steps)
        for part, squares in self._rows(blocks, self._squares.read):
            mean = squares.sqrt().addcmul_(theirs[part].float(), scales[part]).div_(2).square_()
            mean.clamp_(max=squares.clamp_(min=largest)).clamp_(
                min=self._means.read(blocks[part]).square_().mul_(floor)
            )
            self._squares.write(blocks[part], mean)

    def _scale(self) -> tuple[torch.Tensor, torch.Tensor]:
        """The mean and the largest second moment, estimated once in a step."""
        if self._known_scale is None:
            some = self._squares.read(
                np.arange(0, self.trained_blocks, self.trained_blocks // SAMPLED | 1, dtype=np.int32)
            )
            self._known_scale = some.mean(), some.max()
        return self._known_scale

    # ------------------------------------------------------------------------------------------------

    def _rows(
        self, blocks: Blocks, read: Callable[[Blocks], torch.Tensor] | None = None
    ) -> Iterator[tuple[slice, torch.Tensor]]:
        """Parts of `blocks`, each with a copy of its values; those of the model unless `read` is given."""
        for first in range(0, blocks.size, AT_ONCE):
            part = slice(first, first + AT_ONCE)
            yield part, (read or self._x.read)(blocks[part])

    def _upload(self, array: NDArray[Any]) -> torch.Tensor:
        return upload(array, self._device)

    def _column(self, array: NDArray[Any]) -> torch.Tensor:
        return self._upload(array.astype(np.float32)[:, None])


def _download(parts: list[torch.Tensor]) -> NDArray[Any]:
    return torch.cat(parts).cpu().numpy()
