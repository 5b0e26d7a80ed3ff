"""Uploads and downloads whole models, for a node that joins.

Fragments have one of two encodings. The 8-bit encoding includes momentum and the codec's quantisation ranges
(codec/fragment.py). A member that has saved its initial weights requests the difference from these weights instead
(differences.py). It still supports the 8-bit encoding for peers that cannot use differences.

Fragments are stored unchanged until all have arrived, so a download never corrupts the member's current model.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby, repeat
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import Encoded
from gossip.codec.difference import is_difference, peaks_of, read_difference
from gossip.codec.fragment import blocks_in_fragment, decode_fragment, encode_fragment, make_fragment
from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.protocol.interface.events import DonorLoss, DonorsCompared
from gossip.swarm.protocol.interface.messages import FragmentRequest
from gossip.swarm.transfer.differences import Differences
from gossip.swarm.transfer.files import FragmentBuffer, Read, batches

# A whole model as a sequence of fragments. Each item holds block indices and their values, float32[n, BLOCK].
Fragments = Iterable[tuple[Blocks, Vector]]

COMPARED_FRAGMENTS = 8  # number of evenly spaced fragments on which models are compared


class DecodedFragment(NamedTuple):
    """A decoded fragment of n blocks."""

    values: Vector  # float32[n, BLOCK]
    noise: Vector  # float32[n], the rms rounding error of each block
    range_codes: NDArray[np.uint8]  # the sender's quantisation range of each block, encoded; 0 if not known
    momentum: Vector | None


class ModelTransfer:
    """One member's side of all transfers. Any thread may call `encode`, `check` and `decode`.

    Args:
        replica: The object that holds this member's model and averages it with peers.
        differences: The encoder for its starting weights, if it keeps any. Downloads are then buffered on disk.
    """

    def __init__(self, replica: Replica, differences: Differences | None = None) -> None:
        self.replica = replica
        self.differences = differences
        self._expects_download = True  # every member starts as a newcomer
        self._received_fragments: FragmentBuffer | None = None  # fragments, until they are accepted or dropped
        self._donors: tuple[bytes, ...] = ()  # the donors of those fragments, best first; set by `compare_donors`

    @property
    def digests(self) -> tuple[bytes, ...]:
        """The digest of each fragment of the starting weights; empty if this member keeps none."""
        return self.differences.digests if self.differences else ()

    def requests(self) -> list[FragmentRequest]:
        """Return the requests for all fragments of a model."""
        digests = self.digests or [b""] * self.replica.fragments
        return [FragmentRequest(index, digest) for index, digest in enumerate(digests)]

    def new_fragment_buffer(self) -> FragmentBuffer:
        """Create a buffer for a download. The caller must close it."""
        folder: Path | None = self.differences.start.path.parent if self.differences else None
        return FragmentBuffer(folder)

    # -- Fragments -----------------------------------------------------------------------------------

    def encode(self, request: FragmentRequest) -> Encoded | None:
        """Encode a requested fragment. Return None if it is not finite or not ready."""
        differences = self.differences
        blocks = self._blocks_in(request.index)
        if self.is_loading:
            return None
        # `request.start` is the digest of the requester's starting weights, or empty if it cannot use differences.
        if differences is None or not (request.start or differences.is_coarse):
            fragment = self.replica.downloads.fragment(request.index)
            return None if fragment is None else encode_fragment(fragment)
        x = differences.read(blocks)
        if x is None or not np.isfinite(peaks_of(x)).all():
            return None
        if request.start:
            encoded = differences.encode(request, x)
        elif (fragment := make_fragment(x.ravel(), None, 0, np.zeros(blocks.size, np.uint8))) is not None:
            encoded = encode_fragment(fragment)
        else:
            return None
        # Widen our quantisation ranges by the rounding error, so that the newcomer can decode the blocks that we send
        # it later.
        if differences.is_coarse:
            self.replica.coder.allow(blocks, self.check(request.index, encoded.body))
        return encoded

    def check(self, index: int, body: bytes) -> Vector:
        """Raise PeerError if a fragment is malformed, and otherwise return each block's rms error, float32[n]."""
        if self.differences and is_difference(body):
            return read_difference(body, self._blocks_in(index).size).noise
        return self.decode(index, body).noise

    def decode(self, index: int, body: bytes) -> DecodedFragment:
        """Decode a fragment in either encoding. Raises PeerError if it is malformed."""
        if self.differences and is_difference(body):
            values, noise = self.differences.decode(self._blocks_in(index), body)
            return DecodedFragment(values, noise, np.zeros(noise.size, np.uint8), None)
        fragment = decode_fragment(body, self.replica.store.blocks, index)
        # The 8-bit levels are peak / 127 apart, and the rms error of rounding is that spacing / sqrt(12).
        noise = fragment.x_peaks / np.float32(127 * math.sqrt(12))
        return DecodedFragment(fragment.values, noise, fragment.range_codes, fragment.momentum)

    def _blocks_in(self, index: int) -> Blocks:
        return blocks_in_fragment(self.replica.store.blocks, index)

    # -- A newcomer's model --------------------------------------------------------------------------

    @property
    def is_loading(self) -> bool:
        """Whether some of the swarm's model has arrived, and is neither accepted nor dropped yet."""
        return self._received_fragments is not None

    def begin(self) -> None:
        """Prepare for another download, after this member has fallen behind."""
        self.drop()
        self._expects_download = True

    def keep(self, donor: bytes, index: int, body: bytes, keeps_all_copies: bool) -> None:
        """Store a fragment that has passed `check`.

        Args:
            donor: The key of the peer that sent it.
            index: The fragment's index.
            body: The encoded fragment.
            keeps_all_copies: Whether this fragment is fetched from several donors, to compare them. If so, every
                donor's copy is kept; otherwise only the latest copy.
        """
        if not self._expects_download:  # the fragment arrived after the download ended
            return
        self._received_fragments = self._received_fragments or self.new_fragment_buffer()
        self._received_fragments.put(donor, index, body, replaces=not keeps_all_copies)

    def compare_donors(
        self, donors: Sequence[bytes], model_loss: Callable[[Fragments], float] | None, untrained: Read
    ) -> DonorsCompared:
        """Measure the loss of the swarm's model with and without each donor's fragments.

        Args:
            donors: The donors to compare. Fragments from any others are ignored from now on.
            model_loss: Computes the loss of a model on held-out samples. Without it all donors are equally good.
            untrained: Reads the values that stand in for missing fragments, unless there are starting weights.
        """

        def loss_with(*chosen_donors: bytes) -> float:
            return 0.0 if model_loss is None else model_loss(self._model_from_donors(chosen_donors, untrained))

        def donors_except(donor: bytes) -> list[bytes]:
            return [other for other in reversed(donors) if other != donor]

        loss_untrained = loss_with()
        losses = []
        for donor in donors:
            other_donors = donors_except(donor)
            loss = loss_with(donor, *other_donors)
            loss_without = loss_with(*other_donors) if other_donors else loss_untrained
            losses.append(DonorLoss(donor, loss, loss_without))
        best = min(losses, key=lambda entry: entry.loss if math.isfinite(entry.loss) else math.inf).peer
        self._donors = best, *donors_except(best)
        return DonorsCompared(tuple(losses), loss_untrained, growth=self._growth(untrained))

    def _growth(self, own: Read) -> float:
        """Return the norm of the downloaded weights over that of ours, without running statistics; 1 if ours are 0."""
        downloaded_squares = own_squares = 0.0
        for index in self._compared_fragments():
            if (fragment := self._preferred_fragment(index, self._donors)) is not None:
                blocks = self._blocks_in(index)
                is_weight = ~self.replica.has_statistics[blocks]
                downloaded_squares += np.square(fragment.values[is_weight], dtype=np.float64).sum()
                own_squares += np.square(own(blocks)[is_weight], dtype=np.float64).sum()
        return math.sqrt(downloaded_squares / own_squares) if own_squares else 1.0

    def _compared_fragments(self) -> list[int]:
        last = self.replica.fragments - 1
        return sorted({last * n // (COMPARED_FRAGMENTS - 1) for n in range(COMPARED_FRAGMENTS)})

    def compared_model(self, untrained: Read) -> Fragments:
        """Return the model that `accept` would load. If two donors sent a fragment, the better donor's is used."""
        return self._model_from_donors(self._donors, untrained)

    def accept(self, own: Read | None = None) -> None:
        """Replace the replica's model by the one that was compared.

        Args:
            own: Reads this member's current model. Pass it if the download was coarsely rounded. A block then keeps its
                current values if they are closer to the donor's true values than the rounded download is. That happens
                after a restart from a recent checkpoint.
        """
        decoded = _read_ahead(_joined(self._preferred_fragments(self._donors)))
        for blocks, (values, noise, range_codes, momentum) in decoded:
            if own is not None:
                own_values = own(blocks)
                errors = own_values - values
                # The squared distance to the download is our own squared error plus noise^2. So our own error is the
                # smaller of the two if that distance is below 2 noise^2.
                with np.errstate(over="ignore"):  # a diverged model is infinitely far away
                    is_own_more_accurate = np.einsum("ij,ij->i", errors, errors) < 2 * BLOCK * np.square(noise)
                values[is_own_more_accurate] = own_values[is_own_more_accurate]
            self.replica.downloads.load(blocks, values, range_codes, momentum, None if own is None else noise)
        self.replica.policy.forget_distances()
        self.drop()

    def drop(self) -> None:
        """End the download, and forget what has arrived."""
        if self._received_fragments is not None:
            self._received_fragments.close()
        self._received_fragments = None
        self._donors = ()
        self._expects_download = False

    def _preferred_fragments(self, donors: Sequence[bytes]) -> Iterator[tuple[Blocks, DecodedFragment | None]]:
        """Yield each fragment from the first of these donors that has sent it."""
        for index in range(self.replica.fragments):
            yield self._blocks_in(index), self._preferred_fragment(index, donors)

    def _preferred_fragment(self, index: int, donors: Sequence[bytes]) -> DecodedFragment | None:
        bodies = (self._received_fragments.get(donor, index) for donor in donors) if self._received_fragments else ()
        body = next(filter(None, bodies), None)
        return None if body is None else self.decode(index, body)

    def _model_from_donors(self, donors: Sequence[bytes], untrained: Read) -> Fragments:
        read = self.differences.start.read if self.differences else untrained
        return (
            (blocks, read(blocks) if fragment is None else fragment.values)
            for blocks, fragment in self._preferred_fragments(donors)
        )


def _joined(fragments: Iterable[tuple[Blocks, DecodedFragment | None]]) -> Iterator[tuple[Blocks, DecodedFragment]]:
    """Leave out the missing fragments, and join a few consecutive ones at a time, unless they have momentum."""
    for _, group in groupby(fragments, lambda pair: pair[1] and pair[1].momentum is None):
        for batch in batches((blocks, fragment) for blocks, fragment in group if fragment is not None):
            if batch[0][1].momentum is not None:
                yield from batch
                continue
            columns = zip(*((blocks, *fragment[:3]) for blocks, fragment in batch), strict=True)
            blocks, values, noise, range_codes = map(np.concatenate, columns)
            yield blocks, DecodedFragment(values, noise, range_codes, None)


def _read_ahead[Item](items: Iterator[Item]) -> Iterator[Item]:
    """Yield the items, while another thread makes the next one. None of them may be None."""
    with ThreadPoolExecutor(1) as thread:
        for item in thread.map(next, repeat(items), repeat(None), buffersize=1):
            if item is None:
                return
            yield item


def rows_reader(vector: Vector) -> Read:
    """Return a function that reads blocks from a flat float32 vector."""
    return lambda blocks: vector.reshape(-1, BLOCK)[blocks]


def assemble_into(fragments: Fragments, vector: Vector) -> Vector:
    """Write a model to a flat float32 vector of whole blocks, and return the vector."""
    for blocks, values in fragments:
        vector.reshape(-1, BLOCK)[blocks] = values
    return vector
