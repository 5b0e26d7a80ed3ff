"""Dimension exchange (Cybenko 1989): partners for the final averaging, when no node trains any more.

Nodes are ranked by their keys. In the first round, each node averages its model with the node whose rank differs in the
first bit. In the second round the ranks differ in the second bit, and so on. After k rounds, 2^k nodes all hold the
mean of their models, up to rounding errors.

Eight nodes need twelve exchanges this way. Random pairs need about thirty, and still leave the models further apart.
"""

from __future__ import annotations

from collections.abc import Iterable

# Even two nodes need several rounds: quantisation leaves a difference between their models, and each further exchange
# halves that difference.
ROUNDS_MIN = 3


class DimensionExchange:
    """The partners of one node, round by round. The nodes must be fully connected, so that they agree on the ranks."""

    def __init__(
        self, own_key: bytes, peer_keys: Iterable[bytes], exchanges: int = 1, rounds_min: int = ROUNDS_MIN
    ) -> None:
        """Plans the rounds for this node.

        Args:
            own_key: This node's key.
            peer_keys: The keys of all other nodes.
            exchanges: The number of exchanges needed to average the whole model once.
            rounds_min: The minimum number of rounds.
        """
        self._keys = sorted({own_key, *peer_keys})
        self._rank = self._keys.index(own_key)
        self._exchanges_per_round = self._exchanges_left = exchanges
        self._rounds_min = rounds_min
        self._dimensions = (len(self._keys) - 1).bit_length()
        self.round = 0
        self._skip_unpaired_rounds()

    @property
    def is_over(self) -> bool:
        return self.round >= max(self._rounds_min, self._dimensions) or not self._dimensions

    @property
    def is_exact(self) -> bool:
        """Whether all nodes end with the exact mean, which requires their number to be a power of two."""
        return len(self._keys).bit_count() == 1

    @property
    def is_repeating(self) -> bool:
        """Whether this round repeats an earlier round's partner. In an exact plan, the models should agree by then."""
        return self.round >= self._dimensions

    @property
    def partner(self) -> bytes | None:
        """The partner of this round; None if there is none."""
        if self.is_over:
            return None
        partner_rank = self._rank ^ (1 << (self.round % self._dimensions))
        return self._keys[partner_rank] if partner_rank < len(self._keys) else None

    @property
    def starts_exchange(self) -> bool:
        """Whether this node, and not its partner, begins the exchange of this round."""
        return self.is_over or not (self._rank >> (self.round % self._dimensions)) & 1

    def on_averaged(self, peer: bytes) -> None:
        """Records a completed exchange with `peer`, whichever side began it."""
        if peer != self.partner:
            return
        self._exchanges_left -= 1
        if self._exchanges_left == 0:
            self.next_round()

    def next_round(self) -> None:
        self._exchanges_left = self._exchanges_per_round
        self.round += 1
        self._skip_unpaired_rounds()

    def _skip_unpaired_rounds(self) -> None:
        """Skips rounds without a partner."""
        while not self.is_over and self.partner is None:
            self.round += 1
