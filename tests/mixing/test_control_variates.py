"""Members whose steps lead each to a place of its own: a correction keeps them together, and changes nothing else."""

from __future__ import annotations

import numpy as np
import pytest

from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import ControlVariatesConfig, DriftConfig, HeterogeneityConfig, PolicyConfig, TrustConfig
from gossip.mixing.control_variates import ControlVariates
from gossip.mixing.mixer import Mixer
from gossip.mixing.policy import ExchangePolicy
from gossip.mixing.update import Update

CONFIG = ControlVariatesConfig()
ALWAYS = HeterogeneityConfig(iid_below=-2.0, non_iid_above=-2.0)
BLOCKS, MEMBERS = 4, 4
WHOLE = slice(0, BLOCKS * BLOCK)


class Members:
    """Each descends into a bowl of its own. The best model for all is the mean of their bottoms."""

    def __init__(self, corrects: bool, when: HeterogeneityConfig = ALWAYS) -> None:
        self.draw = np.random.default_rng(1)
        self.bottoms = self.draw.normal(5.0, size=(MEMBERS, BLOCKS * BLOCK)).astype(np.float32)
        self.xs = np.full_like(self.bottoms, 5.0)
        config = PolicyConfig(
            drift=DriftConfig(enabled=False),
            control_variates=ControlVariatesConfig(enabled=corrects),
            trust=TrustConfig(enabled=False),
            heterogeneity=when,
        )
        self.mixers = [Mixer(x, policy=ExchangePolicy(BLOCKS, config, (), has_own_data=True)) for x in self.xs]

    def train(self, steps: int, every: int, delay: int = 0) -> float:
        """Returns how far the members are from the best model. delay: steps that an answer takes."""
        answers = {}
        for step in range(1, steps + 1):
            self.xs += np.float32(0.005) * (self.bottoms - self.xs)
            for x, mixer in zip(self.xs, self.mixers, strict=True):
                mixer.policy.on_steps(step - 1)
                if mixer.policy.control_variates is not None:
                    x += mixer.policy.control_variates.due(WHOLE, step)
            i, j = self.draw.permutation(MEMBERS)[:2]
            if step % every == 0 and (offer := self.mixers[i].offer(self.xs[i], 1.0, skip_in_flight=True)):
                answers[step + delay] = i, offer.offered, self.mixers[j].respond(self.xs[j], offer)[0]
            if step in answers:
                i, offered, answer = answers.pop(step)
                self.mixers[i].apply(self.xs[i], offered, answer)
        return float(np.std(self.xs - self.bottoms.mean(0)))


@pytest.mark.parametrize(("every", "delay", "most"), [(4, 0, 0.7), (4, 8, 0.7), (4, 60, 1.0), (100, 0, 1.0)])
def test_members_stay_nearer_to_the_best_model_also_on_slow_links(every: int, delay: int, most: float) -> None:
    """What corrects by old news may swing up instead."""
    assert Members(True).train(2_000, every, delay) < most * Members(False).train(2_000, every, delay)


def test_a_correction_does_not_make_data_look_iid() -> None:
    """Members would exchange less because it works, and then drop it."""
    members = Members(True, HeterogeneityConfig())
    members.train(1_500, every=1)
    assert all(mixer.policy.seems_non_iid and not mixer.policy.seems_iid for mixer in members.mixers)


def test_running_statistics_and_failed_blocks_are_left_alone() -> None:
    """A variance could become negative."""
    correction, whole = ControlVariates(2, 0, CONFIG, [slice(10, BLOCK)]), slice(0, 2 * BLOCK)
    blocks, failed = np.arange(2, dtype=np.int32), np.array([False, True])
    correction.add(Update(b"", blocks, np.full((2, BLOCK), -1, np.int8), np.ones(2, np.float32), 1.0), failed)
    assert not correction.due(whole, 0).any(), "without a step"
    x = correction.due(whole, 5)
    assert (x[:10] < 0).all() and not x[10:].any()


@pytest.mark.parametrize("copied_at", [(1, 2, 3, 40), (2, 4, 5, 30, 40), (39, 40, 40), (40,)])
def test_every_step_is_corrected_once_however_the_copies_fall(copied_at: tuple[int, ...]) -> None:
    correction = ControlVariates(1, 0, CONFIG)
    update = Update(b"", np.zeros(1, np.int32), np.ones((1, BLOCK), np.int8), np.ones(1, np.float32), 1.0)
    correction.add(update, np.zeros(1, np.bool_))
    x = sum(correction.due(slice(0, BLOCK), steps) for steps in copied_at)
    assert x == pytest.approx(sum(CONFIG.gain * CONFIG.kept_per_step**step for step in range(40)), rel=1e-4)
