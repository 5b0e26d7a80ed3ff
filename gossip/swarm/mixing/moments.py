"""Averages the optimizer's *moments* in an exchange: SGD's momentum, or Adam's second moments (second_moments.py).

Each node averages its own moments with the moments that it receives, independently of the peer. So the sum of the two
nodes' moments is preserved only on average, and lost moments need no correction.
"""

import numpy as np

from gossip.codec.interface import Blocks, Mask
from gossip.codec.momentum import BlockMoments, Momentum, SquareMeans
from gossip.kernels import momentum as momentum_kernels
from gossip.swarm.mixing.second_moments import SecondMoments
from gossip.swarm.mixing.statistics import ExchangeCounts
from gossip.swarm.mixing.store import Moments, ParameterStore

# On a fast link, a streamed model's second moments are averaged about once in this many steps. They change slowly, and
# cost the loop more time than the weights do.
MOMENTS_PERIOD_STEPS = 60


class MomentExchanges:
    """Quantises one node's moments for its messages, and averages them with those of its peers.

    The `moments` of its methods are those that `store.open` yields.

    Args:
        store: Holds the model.
        counts: Its `draws` counts the quantisations.
        seed: 0 to 2**64 - 1, for random rounding.
    """

    def __init__(self, store: ParameterStore, counts: ExchangeCounts, seed: int) -> None:
        self._store = store
        self._counts = counts
        self._seed = np.uint64(seed)
        self._square_means_credit = 0.0

    def quantise(self, moments: Moments, blocks: Blocks) -> BlockMoments | None:
        """Quantise our moments for a message."""
        if moments is None:
            return None
        rows = self._store.rows_of(blocks)
        if isinstance(moments, SecondMoments):
            return moments.encode_group_means(rows)
        self._counts.draws += 1
        key = momentum_kernels.derive_dither_key(self._seed, np.uint64(self._counts.draws))
        codes = np.empty(blocks.size, np.uint8)
        signs, magnitude_bits = np.empty((2, blocks.size * momentum_kernels.BLOCK_BYTES), np.uint8)
        momentum_kernels.quantise(moments, rows, np.uint64(key), codes, signs, magnitude_bits)
        return Momentum(int(key), codes, signs, magnitude_bits)

    def average(self, moments: Moments, mixed: Blocks, peer_moments: BlockMoments, is_mixed: Mask) -> int:
        """Average our moments with a peer's, and return the number of blocks averaged.

        `is_mixed` marks the blocks of `peer_moments` that are listed in `mixed`.
        """
        rows = self._store.rows_of(mixed)
        if mixed.size != is_mixed.size:
            peer_moments = peer_moments.only(is_mixed)
        if isinstance(moments, SecondMoments) and isinstance(peer_moments, SquareMeans):
            return moments.mix(rows, peer_moments)
        if isinstance(moments, np.ndarray) and isinstance(peer_moments, Momentum):
            return int(
                momentum_kernels.mix(
                    moments,
                    rows,
                    np.uint64(peer_moments.key),
                    peer_moments.codes,
                    peer_moments.signs,
                    peer_moments.magnitude_bits,
                )
            )
        return 0

    def are_square_means_due(self, period_steps: float, share_max: float) -> bool:
        """Count an offer on a fast link, and return whether it should carry second moments.

        `period_steps` is the number of steps after which a block is averaged again. At most `share_max` of the offers
        carry them, or their cost would keep a long period long.
        """
        self._square_means_credit += min(share_max, period_steps / MOMENTS_PERIOD_STEPS)
        is_due = self._square_means_credit >= 1
        self._square_means_credit -= is_due
        return is_due
