"""Encodes a model as its difference from the starting weights, which takes a few bits for each value.

Each member saves its *starting weights*, the weights with which it first joined, in its run folder. A request for a
fragment contains a digest of the requester's starting weights in that fragment. If the sender has the same digest, it
sends the difference; otherwise it sends absolute values. So if members add different heads to one pretrained model,
only the head is sent in full. The wire format is in codec/difference.py.
"""

import math
from collections.abc import Callable
from pathlib import Path

import numpy as np

from gossip.codec.body import Encoded
from gossip.codec.difference import BITS_MAX, FLOAT32_BITS, bits_for, encode_difference, peaks_of, read_difference
from gossip.codec.fragment import blocks_in_fragment
from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.swarm.protocol.interface.messages import FragmentRequest
from gossip.swarm.transfer.files import ModelStorageFormat, Read, Snapshot

# The largest rounding error of a download, as a share of the weights' rms. The loss grows with the error's square.
RELATIVE_ERROR_MAX = 0.004
# Extra bits per value in two cases: for a model that is not refined later, and for absolute values, which need many
# bits anyway.
FINE_BITS = 2


def starting_weights(storage_format: ModelStorageFormat, read: Read, folder: Path, layout: int) -> Snapshot:
    """Return the weights with which this member first joined. If the folder has none, save the current ones.

    Args:
        storage_format: The model's size and dtype.
        read: Reads blocks of the model.
        folder: The member's run folder.
        layout: Identifies the parameter layout. Saved weights of any other layout are deleted.

    Raises:
        SpecError: If the disk is full.
    """
    path = folder.absolute() / f"start-{layout:x}.weights"  # the user's loop may change its working directory
    for stale_path in {*path.parent.glob("start-*.weights")} - {path}:
        stale_path.unlink()
    return Snapshot(storage_format, read, path, needs_digests=True)


class Differences:
    """Encodes and decodes fragments relative to the starting weights. Any thread may call it.

    Args:
        start: The starting weights.
        read: Reads blocks of the model to be served, on any thread. Returns None if they are not available yet.
        is_coarse: Whether to send joining nodes as few bits as possible. Later averaging with peers corrects the
            rounding error.
    """

    def __init__(self, start: Snapshot, read: Callable[[Blocks], Vector | None], is_coarse: bool) -> None:
        self.start = start
        self.read = read
        self.is_coarse = is_coarse
        self.digests = start.digests()

    def encode(self, request: FragmentRequest, x: Vector) -> Encoded:
        """Encode the requested fragment, given its finite values x, float32[n, BLOCK]."""
        blocks = blocks_in_fragment(self.start.storage_format.blocks, request.index)
        has_same_starting_weights = request.start == self.digests[request.index]
        # In the calls of `_encode`, True sends the difference from the starting weights, and False absolute values.
        if has_same_starting_weights:
            return self._encode(blocks, x, True, 0 if self.is_coarse else FINE_BITS)
        return self._encode(blocks, x, False, FINE_BITS)

    def decode(self, blocks: Blocks, body: bytes) -> tuple[Vector, Vector]:
        """Return a fragment's values, float32[n, BLOCK], and each block's rms error. Raises PeerError if malformed."""
        rounded = read_difference(body, blocks.size)
        base = self.start.read(blocks) if rounded.is_relative_to_initial else np.zeros((blocks.size, BLOCK), np.float32)
        return rounded.add_to(base), rounded.noise

    def _encode(self, blocks: Blocks, x: Vector, is_relative_to_initial: bool, extra_bits: int) -> Encoded:
        """Choose a bit width, and encode x or its difference from the starting weights."""
        # Send buffers and huge values unrounded. Running variances in one block may differ by many orders of magnitude.
        if blocks[-1] >= self.start.storage_format.trained_blocks or peaks_of(x).max() > MAGNITUDE_MAX / 2:
            return encode_difference(x, FLOAT32_BITS, False)
        values = x
        if is_relative_to_initial:
            start = self.start.read(blocks)
            values = np.subtract(x, start, out=start)
        weight_rms = math.sqrt(np.sort(np.einsum("ij,ij->i", x, x))[len(x) // 2] / BLOCK)  # of the median block
        bits = bits_for(values, RELATIVE_ERROR_MAX * weight_rms) + extra_bits
        return encode_difference(values, min(BITS_MAX, bits), is_relative_to_initial)
