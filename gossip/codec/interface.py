"""What an exchange asks of a codec. To write one from three pure functions, see compressor.py.

    offerer      offer ──►                                     ──► apply: x -= update, [policy], finish
    responder              respond: x += update, [policy], answer

A `Codec` is a description that any number of nodes may share. Its `Coder` has one node's state, and moves that node's
x. The replica chooses the blocks, and its policy may drop a part of each update.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import Encoded
from gossip.codec.momentum import BlockMoments

Vector = NDArray[np.float32]
Blocks = NDArray[np.int32]  # numbers of blocks, ascending
Mask = NDArray[np.bool_]


class Codec(ABC):
    """How the values of an exchange are sent. Members train together only if their codecs have the same name."""

    name: str
    bits: float = 0.0  # per parameter in a message, at most; 0: as many as each exchange asks for

    @abstractmethod
    def coder(self, ref: Vector, seed: int) -> Coder:
        """The coder of one node. ref: its x when each block was last mixed, which the coder keeps up to date."""


class AnyOffered(Protocol):
    """What a node remembers of its offer until the answer comes."""

    @property
    def blocks(self) -> Blocks: ...


class AnyOffer(AnyOffered, Protocol):
    @property
    def momentum(self) -> BlockMoments | None: ...
    @property
    def offered(self) -> AnyOffered: ...


class AnyAnswer(Protocol):
    @property
    def failed(self) -> Mask: ...
    @property
    def momentum(self) -> BlockMoments | None: ...


class Applied(NamedTuple):
    """What a coder has added to n blocks of x: levels * by. The replica zeroes the levels that it takes back."""

    levels: NDArray[Any]  # int8 or float32[n, BLOCK]
    by: Vector  # float32[n]
    failed: Mask  # bool[n]: not mixed
    context: Any  # for the coder's later calls in this exchange
    failures: int
    refusals: int  # of the failures: the peer was too far away
    gap_squares: float  # |peer - x|^2 over the mixed blocks
    squares: float  # |x|^2 likewise
    moved_squares: float  # |update|^2
    failure_levels: float = 0.0  # in a failed block the peer is at least about so many levels away; 0 if unknown


class Coder(ABC):
    """One node's side of a codec. Each has its own types of offers and answers.

    The trainer's thread calls it. Encoding, decoding and `range_codes` may run on another, and change no state.
    """

    needs_survey = True  # all blocks must be measured before the next exchange

    @abstractmethod
    def blocks_max(self, bits: int, with_momentum: bool) -> int:
        """How many blocks fit into one body, and their answer into another."""

    @abstractmethod
    def measure(self, x: Vector, drift: Vector, blocks: Blocks) -> None:
        """Write |x - ref|^2 of these blocks to drift, float32[all blocks]; -1 for one that cannot be offered."""

    @abstractmethod
    def offer(self, x: Vector, blocks: Blocks, bits: int, momentum: BlockMoments | None) -> AnyOffer: ...

    @abstractmethod
    def respond(self, x: Vector, offer: Any, unmoved: Mask) -> Applied:
        """Move x half way to the offer, except in `unmoved` blocks. May raise PeerError before x changes."""

    @abstractmethod
    def answer(self, x: Vector, offer: Any, applied: Applied, momentum: BlockMoments | None, peer: bytes) -> AnyAnswer:
        """The answer that tells exactly what has stayed of `respond`'s update."""

    @abstractmethod
    def apply(self, x: Vector, offered: Any, answer: Any) -> Applied:
        """Subtract from x what the responder has added."""

    @abstractmethod
    def encode_offer(self, offer: Any) -> Encoded: ...

    @abstractmethod
    def decode_offer(self, body: bytes, closed: Mask | None = None) -> AnyOffer:
        """closed: bool[all blocks], frozen ones, which nobody may offer. Raises PeerError."""

    @abstractmethod
    def encode_answer(self, answer: Any) -> Encoded: ...

    @abstractmethod
    def decode_answer(self, body: bytes, offered: Any) -> AnyAnswer:
        """Raises PeerError."""

    def compact_offer(self, x: Vector, blocks: Blocks, bits: int, momentum: BlockMoments | None) -> AnyOffer:
        """Like `offer`, in a form that takes fewer bytes and more CPU time, if the codec has one."""
        return self.offer(x, blocks, bits, momentum)

    # -- For a coder with state ----------------------------------------------------------------------

    def on_surveyed(self) -> None:
        """Every block has been measured since the last call."""
        self.needs_survey = False

    def lost_blocks(self) -> NDArray[np.int64]:
        """Blocks that are offered before all others, to be replaced by a peer's."""
        return np.zeros(0, np.int64)

    def on_followed(self, blocks: Blocks, applied: Applied, share: float) -> None:  # noqa: B027
        """The policy has let this share of an update stay."""

    def finish(self, x: Vector, offered: Any, answer: Any, peer: bytes, is_trusted: bool) -> tuple[int, ...]:
        """End an exchange that we began. Returns the lost blocks that were replaced by the peer's."""
        return ()

    def allow(self, blocks: Blocks, distances: Vector) -> None:  # noqa: B027
        """Rounding may put peers this far from us in these blocks: float32[n], root mean squares. On any thread."""

    def range_codes(self, blocks: slice) -> NDArray[np.uint8]:
        """A byte of state per block for a joining node, 0 to RANGE_CODE_MAX."""
        return np.zeros(blocks.stop - blocks.start, np.uint8)

    def on_loaded(self, blocks: slice, range_codes: NDArray[np.uint8]) -> None:
        """These blocks were replaced by a donor's."""
        self.needs_survey = True

    def arrays(self) -> dict[str, NDArray[Any]]:
        """What a checkpoint keeps and restores in place."""
        return {}

    def counters(self) -> dict[str, float]:
        return {}

    def restore_counters(self, counters: Mapping[str, float]) -> None:  # noqa: B027
        """Continue from a checkpoint's `counters`."""
