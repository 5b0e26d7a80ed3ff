"""Makes one member of the processes, or ranks, in which Keras trains a model with DistributedDataParallel.

Only the first rank joins the swarm. Before each step, the others get its weights, its optimizer's averaged state and
its learning rate. They stop when it does, whatever their own callbacks decide.
"""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import keras

from gossip.errors import SpecError
from gossip.keras.fit_call import FitCall
from gossip.keras.rates import Rates
from gossip.keras.swarm import Swarm
from gossip.keras.variables import ModelVariables
from gossip.loop.callbacks.decisions import replaced
from gossip.loop.checks.loop_watch import LoopWatch

# How long the other ranks wait while the first downloads, averages or is paused. If it dies, they fail at once.
WAIT_MAX = timedelta(days=365)


@dataclass(slots=True)
class SwarmView:
    """What the other ranks know of the swarm. The attributes are those of `Swarm`."""

    ticket: str
    key: bytes
    total_steps: int
    own_steps: int
    digest: str | None = None
    progress: float = 0.0
    members: int = 1


class Ranks:
    """Keeps all ranks in step with the first until `fit` ends. All of them create it at the start of training.

    Attributes:
        hooks: Is closed when `fit` ends.
    """

    def __init__(self, model: Any, call: FitCall) -> None:
        import torch
        import torch.distributed as dist

        if call.callback_list is None:
            raise SpecError("in several processes, gossip's callback needs fit() or a keras.callbacks.CallbackList")
        self.is_first = dist.get_rank() == 0
        self.hooks = ExitStack()
        self._torch = torch
        self._model = model
        self._group = dist.new_group(backend="gloo", timeout=WAIT_MAX)
        self._swarm: Swarm | None = None  # on the first rank
        self._view: SwarmView | None = None  # on the others
        self.hooks.callback(LoopWatch(call.frame, self.hooks.close).stop)
        for event in ("on_train_batch_begin", "on_train_batch_end", "on_test_begin", "on_epoch_end", "on_train_end"):
            self.hooks.enter_context(replaced(call.callback_list, event, partial(self._after, event)))

    def lead(self, swarm: Swarm, rates: Rates) -> None:
        """Let the other ranks begin. Only the first calls this, once it has joined."""
        self._swarm, self._rates, self._variables = swarm, rates, swarm.variables
        self._broadcast(SwarmView(swarm.ticket, swarm.key, swarm.total_steps, swarm.own_steps))
        self._share(with_weights=True)

    def fail(self, error: BaseException) -> None:
        """Tell the other ranks that the first could not join."""
        self._broadcast(str(error) or type(error).__name__)
        self.hooks.close()

    def follow(self, planned: int) -> SwarmView:
        """Wait until the first rank has joined. Raises SpecError if it could not. `planned` is as for `Rates`."""
        view: SwarmView | str = self._broadcast(None)
        if isinstance(view, str):
            self.hooks.close()
            raise SpecError(f"the first rank could not join the swarm: {view}")
        self._view, self._variables = view, ModelVariables(self._model)
        self._rates = Rates(self._model, planned, view.total_steps, view.own_steps)
        self.hooks.enter_context(self._rates.attached())
        self._share(with_weights=True)
        return view

    def _after(self, event: str, call_callbacks: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        call_callbacks(*args, **kwargs)
        self._share(with_weights=event not in ("on_train_batch_end", "on_epoch_end"))
        if event == "on_train_end":
            self.hooks.close()

    def _share(self, with_weights: bool) -> None:
        """Give all ranks the first one's decisions, and its weights if those are asked for or training stops."""
        state = None
        if (swarm := self._swarm) is not None:
            told = swarm.digest, swarm.progress, len(swarm.keys)
            state = self._model.stop_training, swarm.layout[1], self._rates.controls, told
        self._model.stop_training, mask, controls, told = self._broadcast(state)
        if (view := self._view) is not None:
            view.digest, view.progress, view.members = told
            self._rates.set(*controls)
        if with_weights or self._model.stop_training:
            layout = self._variables.exchanged(mask)
            parts = filter(None, (layout.weights, layout.squares, layout.momentum))
            rates = [optimizer._learning_rate for optimizer in self._variables.optimizers]
            variables = [variable for part in parts for variable in part.variables]
            variables += [rate for rate in rates if isinstance(rate, keras.Variable)]
            sent = [self._torch.distributed.broadcast(one.value.data, 0, async_op=True) for one in variables]
            for work in filter(None, sent):
                work.wait()

    def _broadcast(self, value: Any) -> Any:
        values = [value]
        self._torch.distributed.broadcast_object_list(values, 0, self._group, self._torch.device("cpu"))
        return values[0]
