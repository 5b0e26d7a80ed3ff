"""Encodes a member's evidence for an audit: the losses of its latest steps, its parameters, and part of a gradient.

Parameters are sent with 24 of their 32 bits. That is a relative error of 1e-5, which hardly changes a gradient, and an
audit of a million parameters takes 3.2 MB instead of 4.2.
"""

import struct
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import Part, Reader, join, malformed

STEPS_MAX = 1 << 15  # the maximum number of steps whose losses are sent: 131 kB
GRADIENT_MAX = 1 << 14  # the maximum number of gradient values that are sent: 66 kB
PARAMETERS_MAX = 1 << 24  # size of the largest model that can be audited: 50 MB
WORK_BYTES_MAX = 3 * PARAMETERS_MAX + (1 << 20)
_COUNTS = struct.Struct("<IQQI")


@dataclass(frozen=True, slots=True)
class Work:
    """A member's evidence of its training, taken between two steps.

    Attributes:
        shard: The index of the shard that the member trains on.
        steps: The number of the member's steps since it joined.
        samples: The number of samples in those steps.
        losses: float32[n], the losses of its latest steps, oldest first.
        batches: uint32[n], the batch sizes of the same steps.
        x: float32[dim], its current parameters.
        gradient: The gradient of the last batch at x, restricted to `audited_parameters`.
    """

    shard: int
    steps: int
    samples: int
    losses: NDArray[np.float32]
    batches: NDArray[np.uint32]
    x: NDArray[np.float32]
    gradient: NDArray[np.float32]


def audited_parameters(dim: int, challenge: int) -> slice:
    """Return the evenly spaced parameters whose gradient an audit checks.

    `challenge` is the audit's random challenge, so a member cannot predict these parameters.
    """
    stride = -(-dim // GRADIENT_MAX)
    return slice(challenge % stride, dim, stride)


def encode_work(work: Work) -> bytes:
    counts = _COUNTS.pack(work.shard, work.steps, work.samples, len(work.losses))
    bits = work.x.astype("<f4").view("<u4") + np.uint32(0x80)  # round to the nearest 24-bit value
    return join(
        Part("counts", counts, is_incompressible=True),
        Part("losses", work.losses.astype("<f4").tobytes(), is_incompressible=True),
        Part("batches", work.batches.astype("<u4").tobytes()),
        Part("x", bits.view(np.uint8).reshape(-1, 4)[:, 1:].tobytes(), is_incompressible=True),
        Part("gradient", work.gradient.astype("<f4").tobytes()),
    ).body


def decode_work(body: bytes, dim: int, challenge: int) -> Work:
    """Decode the evidence for a model of `dim` parameters. Raises PeerError("DECODE_FAILED").

    `challenge` is the audit's random challenge.
    """
    reader = Reader(body, WORK_BYTES_MAX)
    shard, steps, samples, loss_count = _COUNTS.unpack(reader.take("counts", _COUNTS.size))
    if loss_count > STEPS_MAX or loss_count > steps:
        raise malformed(f"the losses of {loss_count} steps, after {steps}")
    losses = np.frombuffer(reader.take("losses", 4 * loss_count), "<f4")
    batches = np.frombuffer(reader.take("batches", 4 * loss_count), "<u4")
    bits = np.zeros((dim, 4), np.uint8)
    bits[:, 1:] = np.frombuffer(reader.take("x", 3 * dim), np.uint8).reshape(-1, 3)
    x = bits.view("<f4")[:, 0].astype(np.float32)
    gradient = np.frombuffer(reader.take("gradient", 4 * len(range(dim)[audited_parameters(dim, challenge)])), "<f4")
    reader.end()
    if not all(np.isfinite(array).all() for array in (losses, x, gradient)):
        raise malformed("a number that is not finite")
    return Work(shard, steps, samples, losses, batches, x, gradient)
