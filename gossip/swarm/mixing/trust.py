"""Limits a peer's influence on our model, based on the measured effect of its updates and never on its claims.

Three rules apply to an update of our parameter vector x:

1. Trials. We measure the loss on common samples with and without a suspect update. If the update raises the loss, it
   is reverted, and its peer is ignored for a while, each time for longer. An update is suspect if its norm is far above
   the baseline (see below), if the loss of our next batch jumps, if its peer is new, or if it covers much of the model
   and its peer has a poor record. Each reverted update counts as a *strike* against its peer.
2. Steady harm. A peer whose updates raise the loss slightly but consistently is trusted less, and finally not at all.
   The dot product of an update with the gradient on the common samples estimates its effect on the loss. Each peer is
   compared with the other peers, because with non-IID data even honest updates may appear harmful.
3. Persistence. An honest peer moves towards us in each exchange, so its next update points elsewhere. A peer whose
   updates keep pointing the same way has either unusual data or a malicious goal. A fresh gradient tells which: the
   peer is trusted only if its updates help as much as the others' do.

Trials and fresh gradients cost CPU time, so a good record earns spot checks: after a peer has passed n of them, the
next one is made with the probability 1 / (n + 1). An update that is larger than any that has passed always gets its
trial, and so does every suspect update after the last step. A failure erases the record.

Rules 2 and 3 exempt a peer whose updates are of ordinary norm and hardly change the loss: once a small model has
converged, each member pulls towards the optimum of its own samples, always the same way and harmlessly.

The *baseline* is the median over the peers that we have known longest. So an attacker cannot shift it by joining under
many new keys, and neither can a bad minority. If there are no common samples (common_samples.py), outliers.py judges
the peers instead.

To add a rule, put its thresholds into `TrustConfig` and what it remembers into `PeerStats`. Then have it mark updates
as suspect in `accepted_share`, or lower the share in `_share_by_record`. Give it a row in analysis/bench/ablation.py.
"""

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.updates import products, update_moving_average
from gossip.swarm.mixing.config import PEERS_MAX, Band, TrustConfig
from gossip.swarm.mixing.peer_stats import PeerBaseline, PeerStats, update_mean_and_variance
from gossip.swarm.mixing.update import Update, Vector

# Maximum number of updates since our last step that are kept so that they can be reverted. Without a limit they would
# pile up after the last step of a run.
REVERTIBLE_UPDATES_MAX = 8
SPOT_CHECK_EVERY_MAX = 32  # however good a peer's record is, one in this many suspect updates is tested


class Trust:
    """Judges a node's peers by their effect on the loss. `vectors` are the arrays that updates change, x first."""

    def __init__(self, config: TrustConfig, statistics: Sequence[slice] = (), seed: int = 0) -> None:
        """Create an empty record. `statistics` lists the spans of x that hold running statistics.

        Those blocks count only in trials. They move much further than weights and have no true gradient, so honest
        peers would seem persistent and harmful.
        """
        self._config = config
        self.rng = random.Random(seed)  # for spot checks
        self.is_training = True  # False after the last step, when no later step could reveal or repair any harm
        # The last entry is False, and stands for all further blocks.
        self._has_statistics = np.zeros(max((span.stop // BLOCK + 2 for span in statistics), default=1), np.bool_)
        for span in statistics:
            self._has_statistics[span.start // BLOCK : -(-span.stop // BLOCK)] = True
        # `checks` counts the comparisons of an update with a fresh gradient, and `reverted` the reverted updates.
        self.trials = self.checks = self.reverted = 0
        # Number of updates that were reverted only at our next step. The peer does not revert its half of the exchange.
        self.reverted_late = 0
        self._common_loss: Callable[[int], float] | None = None
        self._common_gradient: Callable[[], Vector] | None = None
        self._peers: dict[bytes, PeerStats] = {}  # in the order in which we met them
        self._baseline = PeerBaseline()
        self._updates = 0  # total over all peers
        self._horizon = config.horizon  # a peer is active if it sent any of the last `horizon` updates
        # The mean gradient on the common samples, divided by their loss: float32[blocks, BLOCK].
        self.gradient: Vector | None = None
        self._updates_since_step: deque[Update] = deque(maxlen=REVERTIBLE_UPDATES_MAX)
        self._steps = 0
        self._own_loss = self._own_variance = 0.0  # moving mean and variance of our training loss

    def use_common_samples(self, loss: Callable[[int], float], gradient: Callable[[], Vector] | None = None) -> None:
        """Use common samples from now on. Both functions evaluate the current x; `loss` takes a number of samples."""
        self._common_loss = loss
        self._common_gradient = gradient

    @property
    def distrusted(self) -> set[bytes]:
        """The peers that have clearly and repeatedly done harm.

        Brief harm is not enough, because an honest peer is harmful for a short time after an attacker has corrupted its
        model. Persistence is not enough either: a slow member lags behind, so its updates always point backwards.
        """
        return {key for key, peer in self._peers.items() if self._is_hostile(peer)}

    def has_worse_model(self, key: bytes) -> bool:
        """Whether rule 2 has found this peer's model to be worse than ours."""
        return key in self._peers and self._harm_score(self._peers[key]) == 1.0

    def _is_hostile(self, peer: PeerStats) -> bool:
        config = self._config
        if peer.strikes >= config.min_observations:
            return True
        if peer.updates < config.memory or self._trust_score(peer):
            return False
        if peer.strikes > 0 and peer.persistence.value > config.report_persistence:
            return True
        # An update moves half way to the peer's model, in the fraction `share` of the blocks. So 2 * effect / share
        # estimates by how much the peer's loss exceeds our loss. `gross_harm[0]` is the tolerated relative excess.
        return self._harm_score(peer) == 1.0 and 2 * peer.effect > config.gross_harm[0] * peer.share

    # -- What a checkpoint keeps ---------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the record of each peer as plain JSON, oldest first. May be called on any thread."""
        peers = [[key.hex(), peer.state()] for key, peer in list(self._peers.items())]
        return {"updates": self._updates, "peers": peers}

    def restore(self, state: dict[str, Any]) -> None:
        """Restore the result of `state`. Raises KeyError, TypeError or ValueError if it is malformed.

        A restored peer is left out of the baseline until its next update, because its saved update norm may be
        outdated.
        """
        updates = int(state["updates"])
        peers = {bytes.fromhex(key): msgspec.convert(peer, PeerStats) for key, peer in state["peers"][:PEERS_MAX]}
        for peer in peers.values():
            peer.seen_at = min(peer.seen_at, updates - self._horizon)
        self._peers = peers
        self._updates = updates
        self._baseline = PeerBaseline()

    # -- Our own steps -------------------------------------------------------------------------------

    def on_gradient(self, gradient: Vector, loss: float) -> None:
        """Add a gradient on a batch of common samples, divided by its `loss`, to the moving average."""
        if not math.isfinite(loss):
            return
        if self.gradient is None:
            self.gradient = np.zeros_like(gradient).reshape(-1, BLOCK)
        update_moving_average(self.gradient.ravel(), gradient, 1 / max(loss, 1e-6), 1 / self._config.min_observations)

    def on_own_loss(self, loss: float, *vectors: Vector) -> bool:
        """Record a training loss. If it has jumped, test recent updates, and return whether any were reverted."""
        config = self._config
        is_usual_loss = loss - self._own_loss <= config.loss_jump_sigmas * self._own_variance**0.5
        updates_to_test = (
            () if is_usual_loss or self._steps < config.min_observations else reversed(self._updates_since_step)
        )
        reverted = sum(self._fails_trial(update, vectors) for update in updates_to_test)
        self._updates_since_step.clear()
        self.reverted_late += reverted
        if reverted:
            return True
        self._steps += 1
        weight = 1 / min(config.memory, self._steps)
        self._own_loss, self._own_variance = update_mean_and_variance(self._own_loss, self._own_variance, loss, weight)
        return False

    def forget_updates(self) -> None:
        """Forget recent updates, which can no longer be reverted because x was replaced."""
        self._updates_since_step.clear()

    # -- Updates of peers ----------------------------------------------------------------------------

    def accepted_share(self, update: Update) -> float:
        """Record an update that has been added to x, and return the share of it to keep, 0 to 1."""
        config = self._config
        if not (norm := update.norm):  # no block could be decoded
            # The peer's trust score still matters, because a decoding failure widens the codec's quantisation ranges,
            # and may cause our blocks to be replaced with the peer's values.
            stats = self._peers.get(update.peer, PeerStats())
            return 0.0 if stats.ignored else self._trust_score(stats)
        update = update.without(self._has_statistics.take(update.blocks, mode="clip"))
        peer, baseline_norm = self._record(update.peer, norm)
        is_large = norm > config.length_ratio_max * baseline_norm
        is_unprecedented = norm > peer.passed_ratio * baseline_norm
        peer.is_suspect = peer.strikes > 0 or peer.on_trial > 0
        peer.is_suspect |= is_large and (is_unprecedented or self._is_spot_check_due(peer.passed))
        peer.on_trial = max(0, peer.on_trial - 1)
        if self.gradient is not None:
            peer.add(update, self.gradient, config)
        if peer.ignored:
            peer.ignored -= 1
            return 0.0
        if len(self._peers) < config.peers_min:
            return 1.0
        return self._share_by_record(peer, update)

    def accepts(self, update: Update, *vectors: Vector) -> bool:
        """Return whether the part of an update that `accepted_share` kept is accepted.

        If not, subtract it from `vectors`.
        """
        peer = self._peers.get(update.peer)
        if peer is None or self._common_loss is None:
            return True
        if peer.is_suspect and self._fails_trial(update, vectors):
            return False
        self._updates_since_step.append(update)
        return True

    def _record(self, key: bytes, norm: float) -> tuple[PeerStats, float]:
        """Count an update. Return its peer's record and the baseline norm (with one peer, its previous norm)."""
        config = self._config
        peer = self._peers.get(key)
        is_large = norm > config.length_ratio_max * self._baseline.length
        should_recompute_baseline = peer is None or is_large or self._updates % config.memory == 0
        if peer is None:
            if len(self._peers) == PEERS_MAX:
                del self._peers[min(self._peers, key=lambda other: self._peers[other].seen_at)]
            peer = self._peers[key] = PeerStats(on_trial=config.probation if self._updates >= self._horizon else 0)
        self._updates = peer.seen_at = self._updates + 1
        previous_norm = peer.length
        peer.length = norm
        if should_recompute_baseline:
            active = [stats for stats in self._peers.values() if stats.seen_at > self._updates - self._horizon]
            self._baseline = PeerBaseline.of(active[: config.baseline_peers], config)
        return peer, self._baseline.length if len(self._peers) > 1 else previous_norm

    def _is_spot_check_due(self, passed: int) -> bool:
        return not self.is_training or self.rng.random() * min(passed + 1, SPOT_CHECK_EVERY_MAX) < 1

    # -- Rule 1: trials ------------------------------------------------------------------------------

    def _fails_trial(self, update: Update, vectors: tuple[Vector, ...]) -> bool:
        """Test an applied update. If it raises the loss, revert it, give its peer a strike, and return True."""
        self.trials += 1
        config = self._config
        peer = self._peers[update.peer]
        if self._relative_loss_increase(update, vectors[0]) <= 1.0:
            peer.strikes = max(0, peer.strikes - 1)
            peer.passed += 1
            if self._baseline.length > 0.0:
                peer.passed_ratio = max(peer.passed_ratio, update.norm / self._baseline.length)
            return False
        update.subtract_from(*vectors)
        self.reverted += 1
        peer.ignored = config.probation * min(1 << peer.strikes, self._updates)
        peer.strikes += 1
        peer.passed = peer.passed_checks = 0
        peer.passed_ratio = 0.0
        return True

    def _relative_loss_increase(self, update: Update, x: Vector) -> float:
        """Return how much an applied update raises the loss on common samples, as a multiple of the tolerance."""
        assert self._common_loss is not None
        config = self._config
        blocks = x.reshape(-1, BLOCK)
        loss = self._common_loss(self._config.trial_samples)
        updated = blocks[update.blocks]
        blocks[update.blocks] = updated - update.change
        loss_without = self._common_loss(config.trial_samples)
        blocks[update.blocks] = updated
        if loss_without == math.inf:  # no update can make an infinite loss worse
            return 0.0
        relative_tolerance, absolute_tolerance = (
            config.gross_harm if len(self._peers) < config.peers_min else config.loss_tolerance
        )
        return (loss - loss_without) / (relative_tolerance * loss_without + absolute_tolerance)

    # -- Rules 2 and 3: a peer's record --------------------------------------------------------------

    def _share_by_record(self, peer: PeerStats, update: Update) -> float:
        """Return the fraction of an update to keep, given its peer's statistics.

        If the peer seems harmful or persistent, its updates are also compared with fresh gradients, and an update that
        covers much of the model gets a trial.
        """
        config = self._config
        if not (self._persistence_score(peer) or self._harm_score(peer)) or self._is_exempt(peer):
            return 1.0
        is_wide = self.gradient is not None and len(update.blocks) >= config.wide_share * len(self.gradient)
        peer.is_suspect |= is_wide and self._is_spot_check_due(peer.passed)
        is_gradient_check_due = peer.checked.count < config.min_observations or (
            peer.updates % config.min_observations == 0 and self._is_spot_check_due(peer.passed_checks)
        )
        if not is_gradient_check_due or self._common_gradient is None:
            return self._trust_score(peer)
        self.checks += 1
        gradient = self._common_gradient().reshape(-1, BLOCK)
        product, squares = products(gradient, update.blocks, update.levels, update.scales)
        # Rarer checks weigh more, so that a peer that turns bad is not protected by its record for longer.
        peer.checked.add(product, squares, max(config.min_observations, config.memory // (peer.passed_checks + 1)))
        trust = self._trust_score(peer)
        peer.passed_checks = peer.passed_checks + 1 if trust == 1.0 and product < 0.0 else 0
        return trust

    def _trust_score(self, peer: PeerStats) -> float:
        """Return how far to trust a peer, 0 to 1, by comparing its updates with those of others."""
        config = self._config
        is_helpful = peer.checked.count >= config.min_observations and peer.checked.value < config.helpful_cosine
        if is_helpful or self._is_exempt(peer):
            return 1.0
        trust = 1.0 - self._harm_score(peer)
        persistence = self._persistence_score(peer)
        if not peer.checked.count or not persistence:
            return trust
        # `checked` and `uphill` are mean cosines between updates and gradients. They are positive if updates do harm.
        baseline = max(config.helpful_cosine, self._baseline.uphill)
        return min(trust, 1.0 - persistence * _ramp(peer.checked.value - baseline, config.unhelpful))

    def _is_exempt(self, peer: PeerStats) -> bool:
        """Return whether rules 2 and 3 skip this peer, because its updates are small and hardly change the loss."""
        config = self._config
        has_same_loss = 2 * math.sqrt(peer.effect * peer.effect + peer.variance) < config.same_loss_share * peer.share
        has_ordinary_norm = peer.length <= config.ordinary_ratio * self._baseline.length
        return has_same_loss and has_ordinary_norm and not peer.strikes

    def _persistence_score(self, peer: PeerStats) -> float:
        """Return a score from 0 to 1 for how consistently a peer's updates point the same way."""
        config = self._config
        baseline = self._baseline.persistence
        if peer.updates < config.min_observations or baseline is None:
            return 0.0
        return _ramp(peer.persistence.value - max(baseline, config.ordinary_ratio * baseline), config.persistence)

    def _harm_score(self, peer: PeerStats) -> float:
        """Return a score from 0 to 1 for how much a peer's updates raise the loss on average."""
        config = self._config
        baseline = self._baseline.effect
        if peer.updates < config.min_observations or peer.effect <= 0.0 or baseline is None:
            return 0.0
        standard_error = math.sqrt(self._baseline.variance / min(peer.updates, config.memory))
        return _ramp((peer.effect - max(0.0, baseline)) / max(standard_error, 1e-12), config.harm_sigmas)


def _ramp(value: float, band: Band) -> float:
    """Return 0 below the band and for NaN, 1 above it, and interpolate linearly within it."""
    low, high = band
    return min(1.0, (value - low) / (high - low)) if value > low else 0.0
