"""Takes the part of a peer's update that the policy rejects back out of the model.

The codec applies an update first. policy.py then judges it, by the peer's record (trust.py) or by its distance
(outliers.py).
"""

import math

import numpy as np

from gossip.codec.interface import Applied, Blocks, Coder, Mask, Vector
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.outliers import Distance, rms
from gossip.swarm.mixing.policy import ExchangePolicy
from gossip.swarm.mixing.store import ParameterStore
from gossip.swarm.mixing.update import Update

NORM_SAMPLE_SIZE = 4096  # number of parameters that are sampled to estimate the model's magnitude


class Defence:
    """Reviews the updates of one node's exchanges.

    Args:
        store: Holds the model.
        policy: Judges the updates.
        coder: Is told how much of each update was accepted.
        has_statistics: bool[blocks], true for the blocks with running statistics.
        seed: For the choice of the values that remain of a clipped update.
    """

    def __init__(
        self, store: ParameterStore, policy: ExchangePolicy, coder: Coder, has_statistics: Mask, seed: int
    ) -> None:
        self._store = store
        self._policy = policy
        self._coder = coder
        self._has_statistics = has_statistics
        self._rng = np.random.default_rng(seed)

    def review(self, blocks: Blocks, applied: Applied, peer: bytes) -> tuple[Update, bool]:
        """Revert the part of an update that the defence rejects.

        Returns the accepted part, and whether the entire update was accepted.
        """
        x = self._store.x
        ref = self._store.ref
        levels = applied.levels
        update = Update(peer, blocks, levels, applied.scales, (applied.moved_squares / levels.size) ** 0.5)
        store_update = update._replace(blocks=self._store.rows_of(blocks))
        if self._policy.judges_by_distance:
            share = self._share_by_distance(blocks, applied, store_update)
        else:
            share = self._policy.accepted_share(update)
        has_changed = update.norm > 0.0
        if share < 1.0:
            store_update.subtract_from(x, ref)
            # Keep a random subset of the values. Keeping a fraction share^2 of them scales the norm by `share`.
            levels *= self._rng.random(levels.shape, np.float32) < share * share
            store_update.add_to(x, ref)
            has_changed = bool(levels.any())
        self._store.variances.widen(x)
        if has_changed and not self._policy.accepts(store_update, x, ref):
            levels[:] = share = 0
        self._coder.on_followed(blocks, applied, share)
        return update, bool(share == 1.0)

    def _share_by_distance(self, blocks: Blocks, applied: Applied, store_update: Update) -> float:
        """Return 0 if the peer is an outlier, and otherwise the root of the fraction of values that clipping leaves.

        Running statistics move further than weights, so they count only for a suspect (see outliers.py). They alone
        reveal its unnormalised inputs, since batch normalisation hides these from the weights.
        """
        is_judged = ~self._has_statistics[blocks] | (store_update.peer in self._policy.suspects)

        def own_norm() -> float:
            """Return the magnitude of our weights in these blocks before the update.

            Some tensors are initialised to 0, so the model's median magnitude serves as a lower bound.
            """
            before = self._store.x.reshape(-1, BLOCK)[store_update.blocks] - store_update.change
            model_values = self._store.rule_values
            sample_stride = model_values.size // NORM_SAMPLE_SIZE | 1
            median_magnitude = float(np.median(np.abs(model_values[::sample_stride])))
            return max(rms(before[is_judged]), median_magnitude)

        self._policy.outliers.on_blocks(store_update.peer, blocks.size)
        distance = Distance.of(applied, is_judged)
        if not self._policy.is_near(store_update.peer, distance, own_norm):
            return 0.0
        return math.sqrt(self._policy.clipped_fraction(store_update.peer, distance))

    def on_own_drift(self, blocks: Blocks, drift: Vector) -> None:
        """Note how far our own steps have moved these blocks. `drift` is squared, and has a value for every block."""
        if not (self._policy.judges_by_distance and self._policy.steps):
            return
        drift = drift[blocks[~self._has_statistics[blocks]]]
        if drift.size:
            self._policy.outliers.on_own_drift(math.sqrt(max(0.0, float(drift.mean())) / BLOCK))
