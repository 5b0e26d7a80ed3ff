"""The interface between an exchange and its codec. To write a codec from three pure functions, see compressor.py.

    offerer      offer ──►                                     ──► apply: x -= update, [policy], finish
    responder              respond: x += update, [policy], answer

A `Codec` is a stateless description that any number of nodes may share. It creates a `Coder` for each node, which holds
that node's state and updates its flat parameter vector x. The caller (mixing/replica.py) chooses the blocks. At the
points marked [policy], the caller may revert a part of the update that it considers harmful.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import Encoded
from gossip.codec.momentum import BlockMoments

Vector = NDArray[np.float32]
Blocks = NDArray[np.int32]  # block indices, ascending
Mask = NDArray[np.bool_]


class Codec(ABC):
    """A wire format for the values of an exchange. Members train together only if their codecs' names match."""

    name: str
    bits: float = 0.0  # the maximum bits per parameter in a message; 0 if each exchange chooses its own bit width

    @abstractmethod
    def coder(self, ref: Vector, seed: int) -> Coder:
        """Create one node's coder.

        Args:
            ref: The value of each parameter after its last exchange. The coder keeps it up to date.
            seed: The seed for random rounding.
        """


class AnyOfferRecord(Protocol):
    """The record that a node keeps of its offer until the answer arrives."""

    @property
    def blocks(self) -> Blocks: ...


class AnyOffer(AnyOfferRecord, Protocol):
    @property
    def momentum(self) -> BlockMoments | None: ...
    @property
    def offered(self) -> AnyOfferRecord: ...


class AnyAnswer(Protocol):
    @property
    def failed(self) -> Mask: ...
    @property
    def momentum(self) -> BlockMoments | None: ...


class Applied(NamedTuple):
    """The update that a coder has added to n blocks of x, as quantised `levels` times a scale for each block.

    If the caller reverts a part of the update, it sets those levels to 0.
    """

    levels: NDArray[Any]  # int8 or float32[n, BLOCK]
    scales: Vector  # float32[n], the value of one level in each block
    failed: Mask  # bool[n], true for the blocks that could not be averaged
    context: Any  # private data for the coder's later calls in this exchange
    failures: int  # number of failed blocks
    refusals: int  # blocks that failed because the peer was too far away
    gap_squares: float  # |peer - x|^2 over the mixed blocks
    squares: float  # |x|^2 over the mixed blocks
    moved_squares: float  # |update|^2
    failure_levels: float = 0.0  # approximate lower bound on the distance in a failed block, in levels; 0 if unknown


class Coder(ABC):
    """One node's encoder and decoder. Each subclass defines its own types of offers and answers.

    The trainer's thread calls the methods. Encoding, decoding and `range_codes` change no state, and may run on another
    thread.
    """

    needs_survey = True  # whether `measure` must cover all blocks (a survey) before the next exchange

    @abstractmethod
    def blocks_max(self, bits: int, with_momentum: bool) -> int:
        """Return the largest number of blocks for which both the offer and its answer fit into one message each."""

    @abstractmethod
    def measure(self, x: Vector, drift: Vector, blocks: Blocks) -> None:
        """Write each block's `|x - ref|^2` to drift, float32[all blocks], or -1 if the block cannot be offered."""

    @abstractmethod
    def offer(self, x: Vector, blocks: Blocks, bits: int, momentum: BlockMoments | None) -> AnyOffer: ...

    @abstractmethod
    def respond(self, x: Vector, offer: Any, unmoved: Mask) -> Applied:
        """Move x half way to the offered values. May raise PeerError before x changes.

        The `unmoved` blocks keep their values, because a concurrent exchange with the same peer covers them.
        """

    @abstractmethod
    def answer(self, x: Vector, offer: Any, applied: Applied, momentum: BlockMoments | None, peer: bytes) -> AnyAnswer:
        """Build the answer, which holds exactly the part of the update from `respond` that was kept."""

    @abstractmethod
    def apply(self, x: Vector, offered: Any, answer: Any) -> Applied:
        """Subtract from x what the responder has added."""

    @abstractmethod
    def encode_offer(self, offer: Any) -> Encoded: ...

    @abstractmethod
    def decode_offer(self, body: bytes, closed: Mask | None = None) -> AnyOffer:
        """Decode a peer's offer.

        Args:
            body: The message body.
            closed: bool[all blocks], marks the frozen blocks, which must not be offered.

        Raises:
            PeerError: If the offer is malformed.
        """

    @abstractmethod
    def encode_answer(self, answer: Any) -> Encoded: ...

    @abstractmethod
    def decode_answer(self, body: bytes, offered: Any) -> AnyAnswer:
        """Decode a peer's answer to our offer. Raises PeerError if it is malformed."""

    def compact_offer(self, x: Vector, blocks: Blocks, bits: int, momentum: BlockMoments | None) -> AnyOffer:
        """Like `offer`, in a form that takes fewer bytes and more CPU time, if the codec has one."""
        return self.offer(x, blocks, bits, momentum)

    # -- For a coder with state ----------------------------------------------------------------------

    def on_surveyed(self) -> None:
        """Record that `measure` has covered every block since the last call."""
        self.needs_survey = False

    def lost_blocks(self) -> NDArray[np.int64]:
        """Return the blocks that no peer can decode. They are offered first, to be replaced by a peer's values."""
        return np.zeros(0, np.int64)

    def on_followed(self, blocks: Blocks, applied: Applied, share: float) -> None:  # noqa: B027
        """Record which fraction of an update the caller has accepted."""

    def finish(self, x: Vector, offered: Any, answer: Any, peer: bytes, is_trusted: bool) -> tuple[int, ...]:
        """End an exchange that we started. Return the `lost_blocks` that were replaced with the peer's values."""
        return ()

    def allow(self, blocks: Blocks, distances: Vector) -> None:  # noqa: B027
        """Keep these blocks decodable although the peers' values differ from ours by a known rounding error.

        `distances`, float32[n], holds each block's rms error. Any thread may call this method.
        """

    def range_codes(self, blocks: slice) -> NDArray[np.uint8]:
        """Return one byte of coder state per block, 0 to RANGE_CODE_MAX, to be sent with a model download."""
        return np.zeros(blocks.stop - blocks.start, np.uint8)

    def on_loaded(self, blocks: slice, range_codes: NDArray[np.uint8]) -> None:
        """Reset the state of blocks that were overwritten by a model download."""
        self.needs_survey = True

    def arrays(self) -> dict[str, NDArray[Any]]:
        """Return the arrays that a checkpoint saves, and restores in place."""
        return {}

    def counters(self) -> dict[str, float]:
        return {}

    def restore_counters(self, counters: Mapping[str, float]) -> None:  # noqa: B027
        """Continue from a checkpoint's `counters`."""
