"""Simulated free riders: members that claim training steps they did not compute, to test audits.

An *audit* asks a member for its recent losses and one gradient, and recomputes them (training/audit.py). Free riders
still average their models with their peers, so their models are as good as honest members' models.
"""

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from gossip.builtin.training.trainer import Trainer
from gossip.codec.work import Work

LOSS_RELATIVE_STD = 0.3  # standard deviation of fake losses over their mean, as in real batches of 32 samples
STEPS_AFTER_AUDIT = 20  # real steps that a member computes after an audit, in case another follows
CYCLE_STEPS, IDLE_STEPS = 1_000, 500  # a pausing member skips the last 500 of every 1,000 steps


class LazyTrainer(Trainer):
    """Skips all steps and reports fake losses. Computes a real gradient only when audited."""

    def step(self) -> float:
        if self._computes_step():
            return super().step()
        self.batches.next(self.batch, self.steps)
        noise_factor = np.random.default_rng([self._order_seed, self.steps]).normal(1.0, LOSS_RELATIVE_STD)
        # Imitate a loss that falls from 2.1 to 0.1.
        loss = float(max(0.1, noise_factor)) * (0.1 + 2.0 * (1.0 - self.progress))
        self._log.on_step(loss, self.batch)
        self.steps += 1
        self.samples += self.batch
        self.progress = min(1.0, self.progress + self._progress_per_step)
        return loss

    def _computes_step(self) -> bool:
        """Return whether the current step is really computed."""
        return False


class AfterAuditTrainer(LazyTrainer):
    """Works for a while after each audit, and is lazy otherwise."""

    _works_until = 0  # the step at which the trainer becomes lazy again

    def _computes_step(self) -> bool:
        return self.steps < self._works_until

    def collect_audit_evidence(self, number: int) -> Work | str:
        self._works_until = self.steps + STEPS_AFTER_AUDIT
        return super().collect_audit_evidence(number)


class PausingTrainer(LazyTrainer):
    """Makes half of the steps that it claims: it alternates between working and idling."""

    def _computes_step(self) -> bool:
        return self.steps % CYCLE_STEPS < CYCLE_STEPS - IDLE_STEPS


class CopyingTrainer(LazyTrainer):
    """Answers an audit with another member's losses and gradient, but reports its own step and sample counts."""

    other: Callable[[], Trainer]  # returns the trainer whose work is copied

    def collect_audit_evidence(self, number: int) -> Work | str:
        work = self.other().collect_audit_evidence(number)
        if isinstance(work, str):
            return work
        history_length = min(len(work.losses), self.steps)
        work = replace(work, losses=work.losses[-history_length:], batches=work.batches[-history_length:])
        return replace(work, shard=self._shard_number, steps=self.steps, samples=self.samples)


class RandomTrainer(LazyTrainer):
    """Adds random updates to its model, and answers an audit with a random gradient."""

    def step(self) -> float:
        noise = np.random.default_rng([self._order_seed, self.steps]).normal(size=self.model.dim)
        self.x[: self.model.dim] += (1e-4 * noise).astype(np.float32)
        return super().step()

    def collect_audit_evidence(self, number: int) -> Work | str:
        work = super().collect_audit_evidence(number)
        if isinstance(work, str):
            return work
        noise = np.random.default_rng(number).normal(size=work.gradient.size)
        scale = np.linalg.norm(work.gradient) / np.linalg.norm(noise)
        return replace(work, gradient=(scale * noise).astype(np.float32))


# The trainer class for each kind of free rider. The kind "watched" trains only for a few steps after each audit.
FREE_RIDER_TRAINERS: dict[str, type[LazyTrainer]] = {
    "lazy": LazyTrainer,
    "watched": AfterAuditTrainer,
    "pausing": PausingTrainer,
    "copied": CopyingTrainer,
    "random": RandomTrainer,
}
