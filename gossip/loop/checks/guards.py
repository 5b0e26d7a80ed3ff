"""Notices a member's mistakes in the same way for every library. An adapter says what it can see with `Probes`."""

import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from gossip.errors import SpecError
from gossip.loop.checks.local_state import LocalState
from gossip.loop.model.mirror import Vector
from gossip.loop.node import BackgroundNode
from gossip.swarm.protocol.members.scales import Scales

COMPARE_EVERY_S = 2.0  # of local state, learning rates and inputs with the peers', which may wait for a GPU
# The steps after a download that are checked. Lookahead writes its slow weights back after five or six steps.
WATCHED_STEPS = 12
# Models with fewer values are not checked, because an ordinary step could happen to move them back to their old
# weights.
SAMPLED_VALUES_MIN = 64
DOWNLOAD_CHANGE_MIN = 0.05  # a model is checked only if the download changed its weights by more than this share
IDLE_STEPS_MAX = 128  # more than gradients are ever accumulated for
SAMPLE_SIZE = 4096  # of each tensor; enough to meet one of the rows that those steps change in a large embedding


@dataclass(frozen=True, slots=True, kw_only=True)
class Probes:
    """What an adapter can tell of its loop. The functions are called on the loop's thread, between steps."""

    # Returns about this many evenly spaced values of each trained tensor, with all updates, as one new float32 vector.
    sample_weights: Callable[[int], Vector] = lambda count: np.zeros(0, np.float32)
    # Returns the optimizer's name and peak rate. The argument says whether this member has made steps before.
    scales: Callable[[bool], Scales] = lambda has_trained: Scales("", 0.0)
    optimizer: str = ""  # the name of its class, if the library has such a thing
    current_rate: Callable[[], float] = lambda: 0.0  # 0 if it is unknown
    local_state: LocalState = field(default_factory=LocalState)
    is_private: Callable[[], bool] = lambda: False  # if so, peers learn nothing that depends on its data
    # What the user can do about steps that restore the weights from before `join`, and about steps without effect.
    overwriting_advice: str = "Go on with the weights that join has loaded, and load checkpoints before join"
    idle_advice: str = "Check that the step trains the model that join got"


class Guards:
    """The checks of one member. Create them before the swarm's model is downloaded."""

    def __init__(self, probes: Probes) -> None:
        self.scales = probes.scales(False)
        self._probes = probes
        self._next_comparison_at = 0.0
        self._initial_sample = probes.sample_weights(SAMPLE_SIZE)
        self._distance = 0.0  # from the initial weights, after the last step
        self._watched_steps = 0  # those that are still to be checked
        self._idle_steps: int | None = 0  # None once a step has changed the weights
        self._before_step = self._initial_sample

    def on_joined(self, has_trained: bool) -> None:
        self.scales = self._probes.scales(has_trained)
        self._before_step = self._probes.sample_weights(SAMPLE_SIZE)
        self._distance = _norm(self._before_step - self._initial_sample)
        is_detectable = len(self._initial_sample) >= SAMPLED_VALUES_MIN
        is_detectable &= self._distance > DOWNLOAD_CHANGE_MIN * _norm(self._initial_sample) > 0
        self._watched_steps = WATCHED_STEPS if is_detectable else 0

    def on_inputs(self, rms: float) -> None:
        """Record the root mean square of the model's first inputs."""
        if not self._probes.is_private():
            self.scales.on_inputs(rms)
            self._next_comparison_at = 0.0

    def on_batch(self, checksum: int) -> None:
        """Record the 32-bit checksum of the batch of one early step, the same step on all members."""
        if not self._probes.is_private():
            self.scales.on_batch(checksum)
            self._next_comparison_at = 0.0

    def publish_rate(self, node: BackgroundNode) -> None:
        """Tell the peers the current learning rate at once, and again after the next step."""
        node.set_status(scales=self.scales.encode(self._probes.current_rate()))
        self._next_comparison_at = 0.0

    def check_step(self, node: BackgroundNode) -> None:
        """Look at the result of a step before it is shared. Raises SpecError if it has undone most of the download."""
        if not self._watched_steps and self._idle_steps is None:
            return
        sample = self._probes.sample_weights(SAMPLE_SIZE)
        if self._watched_steps:
            if (distance := _norm(sample - self._initial_sample)) < self._distance / 4:
                raise SpecError(
                    "a step has replaced the swarm's weights by those from before join, which would spoil the others' "
                    f"models. {self._probes.overwriting_advice}"
                )
            self._watched_steps, self._distance = self._watched_steps - 1, distance
        if self._idle_steps is not None:
            is_idle = sample.size and np.array_equal(sample, self._before_step)
            self._idle_steps = self._idle_steps + 1 if is_idle else None
        if self._idle_steps == IDLE_STEPS_MAX:
            self._idle_steps = None
            node.notify(
                f"this member's first {IDLE_STEPS_MAX} steps have not changed the parameters that gossip sees, so the "
                f"common model learns nothing from them. {self._probes.idle_advice}"
            )

    def after_step(self, node: BackgroundNode) -> bool:
        """Compare with the peers if that is due, and return whether it was. Call it once their updates are applied."""
        if self._idle_steps:
            self._before_step = self._probes.sample_weights(SAMPLE_SIZE)
        if (now := time.perf_counter()) < self._next_comparison_at:
            return False
        self._next_comparison_at = now + COMPARE_EVERY_S
        scales, rate, state = self.scales, self._probes.current_rate(), self._probes.local_state
        node.owner_rate.on_rate(rate)
        node.set_status(scales=scales.encode(rate))
        others = [status.scales for status in node.others]
        drift_warnings = scales.drift_warnings(rate, others, node.progress)
        for warning in (*scales.warnings(others), *scales.repeat_warnings(others), *drift_warnings):
            node.notify(warning)
        if local_sketch := state.sketch():
            node.set_status(buffer_sketch=b"" if self._probes.is_private() else local_sketch)
            if warning := state.new_warning(local_sketch, (status.buffer_sketch for status in node.others)):
                warnings.warn(warning, stacklevel=5)
        return True


def _norm(values: Vector) -> float:
    return float(np.linalg.norm(values.astype(np.float64)))
