"""Connects one node's training to the update rule (gossip/rule) and to the defence (trust.py, outliers.py).

A *replica* is the object that carries out the exchanges of one node's model.

Every trainer uses `ExchangePolicy`, through its `Replica`. The defence checks each update first, and the rule
receives only the part that the defence has accepted.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.codec.projections import RANK_MAX
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.rule import Controls, Layout
from gossip.rule.candidates import Candidates
from gossip.rule.look_ahead import LookAhead
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.learning_rate import RateFactor
from gossip.swarm.mixing.outliers import Distance, Outliers, cosine, rms
from gossip.swarm.mixing.trust import Trust
from gossip.swarm.mixing.update import Update, Vector
from gossip.swarm.protocol.interface.events import NON_IID_THRESHOLD, SetRateScale

# Added to a block's score for each exchange since it was last mixed. It only breaks ties: of blocks with equal drift,
# the oldest is offered first.
AGE_SCORE = np.float32(1e-30)
# The weight of a new measurement in the moving average of the distance to peers, if the distance has risen and if it
# has fallen. The average rises fast because too high a learning rate does its harm within a few exchanges.
DISTANCE_RISE_WEIGHT, DISTANCE_FALL_WEIGHT = 0.5, 0.1
# Two nodes' low-rank projections count as opposed below this cosine. The threshold is well below 0, because an honest
# node that joins with new classes often has a negative cosine.
OPPOSED_COSINE = -0.5


class ExchangePolicy:
    """Runs one member's update rule and defence. One thread at a time may change it; others may read `controls`."""

    def __init__(self, layout: Layout, config: PolicyConfig, statistics: Sequence[slice] = (), seed: int = 0) -> None:
        """`statistics` lists the spans of x that hold running statistics. `seed` seeds the defence's spot checks."""
        self.config = config
        self.layout = layout
        self._rule = config.rule
        self.trust = Trust(config.trust, statistics, seed)
        self.forget_distances()
        self.suspects: Collection[bytes] = ()  # see outliers.py; any thread may replace the collection
        # Low-rank updates differ from block updates in norm and effect, so they have separate statistics.
        self._low_rank_trust = Trust(config.trust, statistics, seed + 1)
        self._has_common_samples = False
        self.look_ahead = LookAhead()  # a trainer that can afford to follow its own steps replaces it
        self.rule_state = self._rule.init(layout)
        self.controls = self._controls_at(0.0)  # the rule's settings for the next step
        self.rate = RateFactor(self.rule_state, config.gain)
        self.steps = 0
        self._is_paused = False
        self._run_start: tuple[int, float] | None = None  # steps and progress when training started or resumed

    # -- For the replica -----------------------------------------------------------------------------

    def scores(self, drift: Vector, ages: NDArray[np.int32], candidates: Candidates) -> Vector:
        """Score the blocks that an offer may hold: those with the highest scores are offered.

        Args:
            drift: float32[n], the squared distance that each block has moved since it was last averaged; -1 if the
                block is not finite.
            ages: int32[n], the number of exchanges since each block was last averaged.
            candidates: Further information about the blocks, for the rule.

        Returns:
            A new float32[n], not negative where `drift` is not.
        """
        age_scores = AGE_SCORE * ages.astype(np.float32)
        self.rule_state.candidates = candidates
        scores = np.asarray(self._rule.offer(self.rule_state, np.fmax(drift, 0.0)), np.float32)
        if scores.shape != drift.shape or not scores.min() >= 0.0:
            raise SpecError(f"{type(self._rule).__name__}.offer: expected {drift.size} scores, each 0 or more")
        return scores + age_scores

    def on_distance(self, distance: float) -> None:
        """Record the distance between a peer's offer and our blocks, relative to the norm of our blocks."""
        state = self.rule_state
        distance = min(distance, 1.0)  # unrelated models are about that far apart
        weight = DISTANCE_RISE_WEIGHT if distance > state.distance else DISTANCE_FALL_WEIGHT
        state.distance += weight * (distance - state.distance)

    @property
    def outer_momentum(self) -> float:
        """The outer momentum coefficient for the next exchange. It is 0 while training is paused."""
        return 0.0 if self._is_paused else self.controls.outer_momentum

    @property
    def judges_by_distance(self) -> bool:
        """Whether updates are judged by `is_near`, because there are no common samples for `accepted_share`."""
        return self.config.trust.enabled and not self._has_common_samples

    def forget_distances(self) -> None:
        """Discard all recorded distances, for example after a download has replaced the model."""
        self.outliers = Outliers(self.config.trust)
        self._low_rank_outliers = Outliers(self.config.trust)

    def is_near(self, peer: bytes, distance: Distance | None, own_norm: Callable[[], float]) -> bool:
        """Return whether a peer is near enough to accept its update. See `Outliers.accepts`."""
        return self.outliers.accepts(peer, distance, own_norm, not self._is_paused, is_suspect=peer in self.suspects)

    def clipped_fraction(self, peer: bytes, distance: Distance | None) -> float:
        """Return the fraction of a near peer's update to keep. While training is paused, nothing is clipped."""
        return 1.0 if self._is_paused else self.outliers.clipped_fraction(peer, distance, self.rate.swarm.top_weight)

    def are_projections_near(self, peer: bytes, peer_projections: Vector, own_projections: Vector) -> bool:
        """Return whether a peer's low-rank projections are near enough to ours to be averaged."""
        if not self.judges_by_distance:
            return True
        distance = rms(peer_projections - own_projections)
        if not distance:
            return True
        is_near = self._low_rank_outliers.accepts(
            peer, Distance(distance), lambda: rms(own_projections), not self._is_paused
        )
        # An honest peer with unusual data differs most in exactly these directions, so distance alone proves nothing.
        # Distant projections are dropped only if they also point against our own projections.
        return is_near or cosine(peer_projections, own_projections) > OPPOSED_COSINE

    def on_peer_steps(self, peer: bytes, steps: int, own_steps: int) -> None:
        """Record a peer's step count and ours, to estimate its relative speed."""
        if self.judges_by_distance:
            self.outliers.on_steps(peer, steps, own_steps)
            self._low_rank_outliers.on_steps(peer, steps, own_steps)

    def accepted_share(self, update: Update) -> float:
        """Return the share of an update to keep, 0 to 1. Call it once per update, after adding it to x."""
        return self.trust.accepted_share(update) if self.config.trust.enabled else 1.0

    def accepts(self, update: Update, *vectors: Vector) -> bool:
        """Return whether the remaining part of an update is accepted. If not, subtract it from `vectors`."""
        return self.trust.accepts(update, *vectors)

    @property
    def judges_low_rank(self) -> bool:
        """Whether low-rank updates are tested on common samples, by `accepts_low_rank`."""
        return self._has_common_samples and self.config.trust.enabled

    def accepts_low_rank(self, update: Update, x: Vector) -> bool:
        """Return whether a low-rank update is accepted in full. If not, subtract it from x."""
        if self._low_rank_trust.accepted_share(update) == 1.0:
            return self._low_rank_trust.accepts(update, x)
        update.subtract_from(x)
        return False

    def learn(self, update: Update, failed: NDArray[np.bool_]) -> None:
        """Pass the accepted part of an update to the rule. `failed`, bool[n], marks blocks that were not mixed."""
        if self._is_paused:
            return
        blocks = update.blocks
        change = update.change
        if np.count_nonzero(failed):
            blocks = blocks[~failed]
            change = change[~failed]
        self.layout.clear_untrained(blocks, change)
        self._rule.exchange(self.rule_state, blocks, change)

    # -- For the trainer -----------------------------------------------------------------------------

    def on_steps(self, x: Vector, steps: int, progress: float) -> None:
        """Run the rule after `steps` more optimizer steps. It may change x, and `controls` is recomputed."""
        self.steps += steps
        self._rule.step(self.rule_state, x.reshape(-1, BLOCK), steps)
        self.look_ahead.on_steps(x, steps, self.controls.look_ahead)
        self._estimate_run_length(progress)
        self.outliers.period = self._low_rank_outliers.period = min(self.steps, self.rule_state.measured.period)
        progress = min(1.0, progress)
        self.rate.on_steps(x.reshape(-1, BLOCK), steps, progress, self.controls)
        self.controls = self._controls_at(progress)

    def _estimate_run_length(self, progress: float) -> None:
        """Estimate how many steps this node would make in the whole run.

        Only the progress since this node started training counts, because it may have joined late.
        """
        if self._run_start is None:
            self._run_start = self.steps, progress
        first_steps, first_progress = self._run_start
        if progress > first_progress:
            self.rule_state.run_steps = (self.steps - first_steps) / (progress - first_progress)

    def _controls_at(self, progress: float) -> Controls:
        controls = self._rule.controls(self.rule_state, progress)
        is_valid = isinstance(controls, Controls) and controls.share > 0 and controls.rate >= 0
        is_valid = is_valid and 0 <= controls.outer_momentum < 1 and 0 <= controls.logit_adjustment < 1
        if not (is_valid and 0 <= controls.rank <= RANK_MAX):
            raise SpecError(
                f"{type(self._rule).__name__}.controls returned {controls!r}: expected Controls with a share above 0, "
                f"a rate of 0 or more, a rank from 0 to {RANK_MAX}, and an outer momentum and a logit adjustment "
                "from 0 to below 1"
            )
        return controls if self.look_ahead.own_steps or not controls.look_ahead else controls._replace(look_ahead=0.0)

    def set_rate_scale(self, swarm: SetRateScale) -> None:
        self.rate.swarm = swarm
        self.rule_state.measured.relative_speed = swarm.speed

    def rate_factor(self) -> float:
        """Return the factor on the next step's learning rate. Any thread may call it."""
        return self.rate.value(self.controls)

    def on_own_loss(self, loss: float, x: Vector, ref: Vector) -> bool:
        """Record a training loss, and return whether recent updates were reverted in x and `ref`."""
        has_reverted = self._low_rank_trust.on_own_loss(loss, x) | self.trust.on_own_loss(loss, x, ref)
        if has_reverted:
            self.look_ahead.forget()
            self._rule.reset(self.rule_state)
        return has_reverted

    @property
    def is_non_iid(self) -> bool:
        """Whether the members' data appear to be non-IID. Only for reporting: the rule does not use it."""
        return self.controls.heterogeneity >= NON_IID_THRESHOLD

    def should_send_full_update(self, peer: bytes) -> bool:
        """Return whether the peer should still be moved towards our model if we refuse to move towards its model."""
        return self.judges_by_distance or self.trust.has_worse_model(peer)

    def use_common_samples(self, loss: Callable[[int], float], gradient: Callable[[], Vector]) -> None:
        """Judge updates on common samples from now on. See `Trust.use_common_samples`."""
        self.trust.use_common_samples(loss, gradient)
        self._low_rank_trust.use_common_samples(loss, gradient)
        self._has_common_samples = True
        # Distances are no longer measured from now on, so a peer that is marked as an outlier would stay marked
        # forever.
        self.forget_distances()

    def seed_spot_checks(self, seed: int) -> None:
        """Seed the defence's spot checks anew. A live node's other seeds follow from its public key."""
        self.trust.rng.seed(seed)
        self._low_rank_trust.rng.seed(seed + 1)

    def on_gradient(self, gradient: Vector, loss: float) -> None:
        """Record a gradient on the common samples. See `Trust.on_gradient`."""
        self.trust.on_gradient(gradient, loss)
        self._low_rank_trust.gradient = self.trust.gradient

    def wants_gradient(self, steps: int, gradient_count: int) -> bool:
        """Return whether `on_gradient` is due, given the steps and the gradients on the current common samples."""
        config = self.config.trust
        return config.enabled and (steps % config.gradient_every_steps == 0 or gradient_count < config.min_observations)

    def on_new_state(self) -> None:
        """Prepare for training to start or resume, possibly with another x."""
        self.trust.forget_updates()
        self._low_rank_trust.forget_updates()
        self._rule.reset(self.rule_state)
        self.look_ahead.forget()
        self.rate.on_new_model()
        self._is_paused = False
        self.trust.is_training = self._low_rank_trust.is_training = True
        self._run_start = None

    def on_pause(self) -> None:
        """Stop passing updates to the rule: without training steps, they carry no information about the data."""
        self._is_paused = True
        self.look_ahead.forget()
        self.trust.is_training = self._low_rank_trust.is_training = False

    # -- Checkpoints ---------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the policy's state as plain JSON: the record of each peer, the persistence, and the gain's rise.

        Vectors are left out, since they belong to the model as it is now, and a few exchanges estimate them again.
        """
        return {
            "trust": self.trust.state(),
            "low_rank_trust": self._low_rank_trust.state(),
            "peak_distance": self.outliers.peak,
            "persistence": self.rule_state.measured.persistence,
            "ramp": self.rate.rise,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state`. It is empty in checkpoints of version 0.3.0 and older.

        Raises KeyError, TypeError or ValueError if the state is malformed.
        """
        if "trust" in state:
            self.trust.restore(state["trust"])
        if "low_rank_trust" in state:
            self._low_rank_trust.restore(state["low_rank_trust"])
        self.outliers.peak = float(state.get("peak_distance", 0.0))
        self.rule_state.measured.persistence = float(state.get("persistence", 0.0))
        self.rate.rise = max(1.0, float(state.get("ramp", 1.0)))
        self.controls = self._controls_at(0.0)
