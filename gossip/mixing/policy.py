"""The exchange policy: what a node offers, how far it follows a peer, and what it learns from each update.

The mixer does the arithmetic of an exchange, and asks its policy at each decision. The built-in trainer and a user's
loop get the same `ExchangePolicy` from their `Replica`; they differ in its config, and in what they can tell it.

    update -> Trust -> what stays of it -> UpdateAlignment, or the labels -> non-IID?

Non-IID data bring dense exchanges (protocol/exchanging/density.py), batch renormalisation (kernels/norm.py) and, where
the model is mixed often enough, drift correction (drift.py). A user's loop gets control variates too
(control_variates.py).

Trust measures almost the same cosine as `UpdateAlignment` for each single peer, and follows that peer less only if it
exceeds what the other peers show.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.mixing.config import PolicyConfig
from gossip.mixing.control_variates import ControlVariates
from gossip.mixing.drift import DriftCorrection, MixingPeriod, Shares
from gossip.mixing.heterogeneity import UpdateAlignment
from gossip.mixing.second_moments import importance
from gossip.mixing.trust import Trust
from gossip.mixing.update import Update, Vector

# Added to a block's score for each exchange since it was last mixed. It only breaks ties: of blocks with equal drift
# (all 0 in the last rounds of a run) the oldest is offered first.
AGE_SCORE = np.float32(1e-30)


class Policy:
    """What a mixer asks of its policy. These answers are plain gossip averaging: every peer is followed in full."""

    range_kept = 0.0  # the least share of a block's range that an exchange leaves

    def scores(self, drift: Vector, ages: NDArray[np.int32]) -> Vector:
        """A new float32[blocks], not negative where `drift` is not: the blocks with the highest scores are offered.

        drift: float32[blocks], since each was last mixed. ages: int32[blocks], exchanges since then.
        """
        return drift + AGE_SCORE * ages.astype(np.float32)

    def share_of(self, update: Update) -> float:
        """The share of an update that may stay, 0 to 1. It has been made to x, and is called once for each."""
        return 1.0

    def accepts(self, update: Update, *vectors: Vector) -> bool:
        """Whether what is left of the update may stay. If not, the policy has taken it from the vectors."""
        return True

    def learn(self, update: Update, failed: NDArray[np.bool_]) -> None:
        """Take note of what has stayed of an update. failed: bool[its blocks], true where nothing was mixed."""

    @property
    def seems_non_iid(self) -> bool:
        """Whether updates call for more exchanges, because they keep pointing the same way."""
        return False


class ExchangePolicy(Policy):
    """The policy that ships. Only the trainer's thread changes it; other threads may read properties and `correct`."""

    def __init__(
        self,
        n_blocks: int,
        config: PolicyConfig,
        statistics: Sequence[slice],
        has_own_data: bool,
        *,
        exchanged_blocks: float | None = None,
        is_adam: bool = False,
    ) -> None:
        """statistics: where x has running statistics. has_own_data: other members' labels are unknown.

        exchanged_blocks: those that are not frozen; None for all.
        """
        self.config = config
        self.trust = Trust(config.trust, statistics)
        self.is_non_iid = False  # known to be so, and others are there
        self.shares = Shares()  # of the next steps
        self.drift: DriftCorrection | None = None  # the trainer's thread may replace it at any time
        self.control_variates: ControlVariates | None = None  # likewise
        self._n_blocks, self._statistics = n_blocks, statistics
        self._alignment = UpdateAlignment(n_blocks, config.heterogeneity) if has_own_data else None
        self._period = MixingPeriod(exchanged_blocks or n_blocks, is_adam, config.drift)
        self._steps: int | None = None
        self._has_mixed = False
        self._importance: Vector | None = None  # float32[blocks], positive

    # -- For the mixer -------------------------------------------------------------------------------

    def scores(self, drift: Vector, ages: NDArray[np.int32]) -> Vector:
        return super().scores(drift if self._importance is None else drift * self._importance, ages)

    def share_of(self, update: Update) -> float:
        return self.trust.share_of(update) if self.config.trust.enabled else 1.0

    def accepts(self, update: Update, *vectors: Vector) -> bool:
        return self.trust.accepts(update, *vectors)

    def learn(self, update: Update, failed: NDArray[np.bool_]) -> None:
        for learner in (self._alignment, self.control_variates):
            if learner is not None:
                learner.add(update, failed)
        mixed = update.blocks[~failed]
        self._has_mixed = True
        self._period.on_mixed(mixed.size)
        if self.drift is not None:
            self.drift.on_mixed(mixed)

    # -- For the trainer -----------------------------------------------------------------------------

    @property
    def seems_non_iid(self) -> bool:
        return self._alignment is not None and self._alignment.seems_non_iid

    @property
    def seems_iid(self) -> bool:
        """Whether updates show that the members' data are IID. False while that is unknown."""
        return self._alignment is not None and self._alignment.seems_iid

    @property
    def is_clearly_non_iid(self) -> bool:
        """Whether our own updates leave no doubt, so that other members are to be told."""
        return self._alignment is not None and self._alignment.is_clear

    def on_non_iid_reported(self, is_reported: bool) -> None:
        """Whether another member has such evidence."""
        if self._alignment is not None:
            self._alignment.is_reported = is_reported

    def judge_by(self, loss: Callable[[int], float], gradient: Callable[[], Vector]) -> None:
        """The trainer has common samples: see `Trust.judge_by`. Without any, only long updates are cut."""
        self.trust.judge_by(loss, gradient)

    def wants_gradient(self, steps: int, given: int) -> bool:
        """Whether `trust.on_gradient` is due after so many steps, when so many were found on these common samples."""
        config = self.config.trust
        return config.enabled and (steps % config.gradient_every_steps == 0 or given < config.known_from)

    def on_new_state(self) -> None:
        """Training begins or goes on, perhaps with another x."""
        self.trust.forget_updates()
        self.end_corrections()

    def end_corrections(self) -> None:
        """The model is x, until `on_steps` decides otherwise."""
        self.drift = self.control_variates = None
        self.shares = Shares()

    def on_pause(self) -> None:
        """No steps follow, so ranges may shrink as fast as the models meet."""
        self.range_kept = 0.0

    def on_second_moments(self, squares: Vector) -> None:
        """Take Adam's second moments, float32[n * BLOCK], to weight blocks by them."""
        if self.config.offer.by_importance:
            self._importance = importance(squares, self.config.offer.importance_min)

    def on_steps(
        self, steps: int, *, labels_differ: bool = False, can_correct: bool = True, has_lost_peer: bool = False
    ) -> None:
        """Decide `is_non_iid`, `drift` and `shares`. steps: that x contains.

        labels_differ: from the others', where those are known. With own data, it goes by updates instead. Control
        variates cost no bytes, so they begin on weaker evidence. can_correct: the trainer can hold back its steps.
        has_lost_peer: the control variates of the remaining members no longer add up to zero, so each begins anew.
        """
        self._period.on_steps(0 if self._steps is None else max(0, steps - self._steps))
        self._steps, config = steps, self.config.heterogeneity
        differ = may_differ = labels_differ
        if self._alignment is not None:
            differ = self._alignment.is_established
            has_begun = self.control_variates is not None
            may_differ = differ or (not self.seems_iid if has_begun else self._alignment.value > config.non_iid_above)
        may_act = self._has_mixed and steps >= config.acts_from_steps
        self.is_non_iid = differ and may_act
        if has_lost_peer or not (may_differ and may_act and self.config.control_variates.enabled):
            self.control_variates = None
        elif self.control_variates is None:
            self.control_variates = ControlVariates(
                self._n_blocks, steps, self.config.control_variates, self._statistics
            )
        is_dense = self.is_non_iid and self._period.is_short
        self.range_kept = self.config.drift.range_kept if is_dense else 0.0
        if not (is_dense and can_correct and self.config.drift.enabled):
            self.drift = None
        elif self.drift is None:
            self.drift = DriftCorrection(self._n_blocks, self._statistics)
        self.shares = Shares() if self.drift is None else self._period.shares

    # -- What a checkpoint keeps ---------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """What the policy has concluded, as plain JSON: the record of each peer, and whether data are IID.

        Vectors are left out, since they belong to the model as it is now, and a few exchanges estimate them again.
        """
        return {"trust": self.trust.state()} | ({"alignment": self._alignment.state()} if self._alignment else {})

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, which is empty up to version 0.3.0. Raises KeyError, TypeError or ValueError."""
        if "trust" in state:
            self.trust.restore(state["trust"])
        if "alignment" in state and self._alignment is not None:
            self._alignment.restore(state["alignment"])
