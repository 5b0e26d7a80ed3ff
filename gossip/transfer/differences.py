"""Encodes a model as its difference from the starting weights, which takes a few bits for each value.

Each member keeps the weights with which it first joined in its run folder. A request names them by a digest for each
fragment, so a new head on a pretrained model costs only its own fragments in full. codec/difference.py has the bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np

from gossip.codec.body import Encoded
from gossip.codec.difference import BITS_MAX, EXACT, bits_for, decode_difference, encode_difference
from gossip.codec.fragment import blocks_in
from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.protocol.interface.messages import FragmentRequest, Purpose
from gossip.transfer.files import ModelForm, Read, Snapshot

# A newcomer's rounding error at most, as a share of the rms of the weights. The loss grows with its square.
NOISE_SHARE = 0.004
FINE_BITS = 2  # more, for a mean, which no exchange refines, and for whole values, where they add little
# On a slow link, the final mean's rounding error may be this share of the distance between members in their offers,
# which is about twice that between their models. It adds a sixteenth to the variance of the models around their mean.
DISTANCE_SHARE = 0.09


def starting_weights(form: ModelForm, read: Read, folder: Path, layout: int) -> Snapshot:
    """The weights with which this member first joined; those that `read` gives now, if the folder has none.

    Args:
        form: Of the model.
        read: Reads it.
        folder: The member's run folder.
        layout: Tells the vectors of one run apart. The weights of any other are deleted.

    Raises:
        SpecError: If the disk has no room.
    """
    path = folder.absolute() / f"start-{layout:x}.weights"  # the user's loop may change its working directory
    for stale_path in {*path.parent.glob("start-*.weights")} - {path}:
        stale_path.unlink()
    return Snapshot(form, read, path)


class Differences:
    """Any thread may encode and decode.

    Args:
        start: The starting weights.
        read: Reads the model as others are to get it now, on any thread; returns None where it cannot yet.
        is_coarse: Newcomers get the fewest bits that will do, and their exchanges refine the blocks.
    """

    def __init__(self, start: Snapshot, read: Callable[[Blocks], Vector | None], is_coarse: bool) -> None:
        self.start, self.read, self.is_coarse = start, read, is_coarse
        self.digests = tuple(map(start.digest, start.form.fragments()))
        self.final_distance = 0.0  # between members, relative to their weights, if the final mean is to save bytes

    def encode(self, request: FragmentRequest, x: Vector) -> Encoded:
        """x: the finite values of the fragment, float32[n, BLOCK]."""
        blocks = blocks_in(self.start.form.blocks, request.index)
        is_same_start = request.start == self.digests[request.index]
        if request.purpose == Purpose.FINAL:
            encoded = self._encode(blocks, x, True, FINE_BITS, DISTANCE_SHARE * self.final_distance)
            if is_same_start:
                return encoded
            rounded, _ = self.decode(blocks, encoded.body)  # the same values as all others get
            return self._encode(blocks, rounded, False, BITS_MAX)
        if is_same_start:
            return self._encode(blocks, x, True, 0 if self.is_coarse and request.purpose == Purpose.JOIN else FINE_BITS)
        return self._encode(blocks, x, False, FINE_BITS)

    def decode(self, blocks: Blocks, body: bytes) -> tuple[Vector, Vector]:
        """The values, float32[n, BLOCK], and the rms error of each block. Raises PeerError."""
        x, noise, is_from_start = decode_difference(body, blocks.size)
        return x + self.start.read(blocks) if is_from_start else x, noise

    def _encode(
        self, blocks: Blocks, x: Vector, is_from_start: bool, extra_bits: int, allowed_error: float = 0.0
    ) -> Encoded:
        """noise: a rounding error that is allowed in any case, as a share of the rms of the weights."""
        # Running variances in one block may differ by many orders of magnitude.
        if blocks[-1] >= self.start.form.trained_blocks or np.abs(x).max() > MAGNITUDE_MAX / 2:
            return encode_difference(x, EXACT, False)
        values = x - self.start.read(blocks) if is_from_start else x
        weight_rms = float(np.sqrt(np.median(np.einsum("ij,ij->i", x, x)) / BLOCK))
        bits = bits_for(values, NOISE_SHARE * weight_rms) + extra_bits
        if allowed_error:
            bits = min(bits, max(1 + extra_bits, bits_for(values, allowed_error * weight_rms)))
        return encode_difference(values, min(BITS_MAX, bits), is_from_start)
