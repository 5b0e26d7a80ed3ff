"""Makes a Keras optimizer's learning rate follow the swarm: its schedule, and the algorithm's factor.

Keras compiles the rate into the training step, so both come from a pair of numbers that the step reads. The optimizer's
own variables stay as they are, and so do its checkpoints and the rate that callbacks see.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import keras
import numpy as np

from gossip.keras.variables import ModelVariables, find_optimizers, steps_made
from gossip.loop.callbacks.decisions import replaced
from gossip.swarm.protocol.members.scales import Scales

schedules = keras.optimizers.schedules
REPEAT_ADVICE = "Pass shuffle=True to fit(), or give the shuffling of each member's dataset another seed"
DRIFT_ADVICE = "Let all change the rate alike, with a LearningRateSchedule, LearningRateScheduler or ReduceLROnPlateau"


class Rates:
    """Controls the rates of a model's optimizers, inside `attached`.

    Args:
        model: The compiled model.
        planned: The steps that `fit` would make alone; 0 if unknown.
        total: The steps of the whole run.
        own_steps: The steps that this member has made in the run.
    """

    def __init__(self, model: Any, planned: int, total: int, own_steps: int) -> None:
        self._model = model
        self._shortest, self._longest = sorted((planned or total, total))
        self._own_steps = own_steps
        self._values = np.array([1, 0], np.float32)  # the factor, and the run's progress
        self._is_jax = keras.backend.backend() == "jax"
        self._input: Any = None if self._is_jax else keras.Variable(self._values, trainable=False, dtype="float32")

    @property
    def controls(self) -> list[float]:
        """The arguments of the last `set`."""
        return [float(value) for value in self._values]

    def set(self, factor: float, progress: float) -> None:
        """Set the next step's controls."""
        self._values = np.array([factor, progress], np.float32)
        if keras.backend.backend() == "torch":  # `assign` would upload an array, and wait for the GPU to do so
            for element, value in zip(self._input.value.data, (factor, progress), strict=True):
                element.fill_(value)
        elif not self._is_jax:
            self._input.assign(self._values)

    @contextmanager
    def attached(self) -> Iterator[None]:
        model = self._model
        with ExitStack() as hooks:
            for optimizer in find_optimizers(model):
                hooks.enter_context(
                    replaced(optimizer, "apply", partial(self._apply, optimizer, self._rate(optimizer)))
                )
            plain_function = model.train_function
            with replaced(model, "train_step", self._jax_step) if self._is_jax else nullcontext():
                model.make_train_function(force=True)
            if self._is_jax:
                model.train_function = partial(self._jax_function, model.train_function)
            own_function = model.train_function
            try:
                yield
            finally:
                if model.train_function is own_function:  # else the model was compiled again, after Ctrl-C
                    model.train_function = plain_function

    def _rate(self, optimizer: Any) -> Callable[[Callable[[], Any]], Any]:
        """Return a function that computes the rate of a step, given Keras's own."""
        schedule = optimizer._learning_rate
        if not isinstance(schedule, schedules.LearningRateSchedule):
            return lambda own_rate: keras.ops.cast(own_rate(), "float32") * self._controls()[0]
        start = max(0, steps_made(optimizer) - self._own_steps)  # made before this run
        length = min(max(_last_step(schedule) - start, self._shortest), self._longest)

        def rate(own_rate: Callable[[], Any]) -> Any:
            step = keras.ops.cast(keras.ops.round(self._controls()[1] * length), "int32") + start
            return keras.ops.cast(schedule(step), "float32") * self._controls()[0]

        return rate

    def _controls(self) -> Any:
        return self._input if self._is_jax else self._input.value

    def _apply(self, optimizer: Any, rate: Any, apply: Any, *args: Any, **kwargs: Any) -> Any:
        if self._input is None:  # JAX, outside the step of `fit`
            return apply(*args, **kwargs)
        with replaced(optimizer, "_get_current_learning_rate", rate):
            return apply(*args, **kwargs)

    # A jitted step cannot read a variable, so the controls travel at the end of its state.

    def _jax_function(self, function: Any, state: Any, batches: Any) -> Any:
        logs, state = function((*state, self._values), batches)
        return logs, state[:-1]

    def _jax_step(self, train_step: Any, state: Any, batch: Any) -> Any:
        self._input = controls = state[-1]
        try:
            logs, state = train_step(state[:-1], batch)
        finally:
            self._input = None
        return logs, (*state, controls)


def optimizer_scales(variables: ModelVariables, has_trained: bool) -> Scales:
    """Return the first optimizer's name and peak rate. If the member `has_trained`, a callback may have lowered it."""
    if not variables.optimizers:
        return Scales("", 0.0, REPEAT_ADVICE, DRIFT_ADVICE)
    name, schedule = type(variables.optimizers[0]).__name__, variables.optimizers[0]._learning_rate
    rates: list[Any] = [0.0 if has_trained else current_rate(variables)]
    if isinstance(schedule, schedules.LearningRateSchedule):
        rates += [getattr(schedule, key, None) for key in ("initial_learning_rate", "warmup_target")]
        rates += schedule.values if isinstance(schedule, schedules.PiecewiseConstantDecay) else []
    peak = max(rate for rate in rates if isinstance(rate, int | float))
    return Scales("Adam" if "Adam" in name else name, peak, REPEAT_ADVICE, DRIFT_ADVICE)


def current_rate(variables: ModelVariables) -> float:
    """Return the first optimizer's rate, or 0 for a schedule, which follows the swarm anyway."""
    rate = variables.optimizers[0]._learning_rate if variables.optimizers else None
    return float(variables.backend.read(rate)) if isinstance(rate, keras.Variable) else 0.0


def _last_step(schedule: Any) -> int:
    """Return the step at which a schedule ends, or 0 if it goes on."""
    if isinstance(schedule, schedules.CosineDecay):
        return int(schedule.decay_steps + (schedule.warmup_steps if schedule.warmup_target is not None else 0))
    return int(schedule.decay_steps) if isinstance(schedule, schedules.PolynomialDecay) and not schedule.cycle else 0
