"""NumPy or JAX arrays as a member of a swarm."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossip.arrays.leaves import Leaves
from gossip.arrays.model import user_model
from gossip.arrays.moments import OptimizerState
from gossip.errors import SpecError
from gossip.loop.arguments import DEFAULT_LISTEN, DEFAULT_SCALING, loop_options
from gossip.loop.fingerprint import Fingerprint
from gossip.loop.member import MEAN_WITHIN_S, LoopMember
from gossip.loop.node import LoopOptions
from gossip.loop.same_settings import digest_if_long, user_settings
from gossip.loop.sampler import ShardSampler
from gossip.loop.saved_member import SavedMember
from gossip.rule import Rule


def join(
    params: Any,
    ticket: str | SavedMember | None = "",
    *,
    steps: int | None = 0,
    state: Any = None,
    name: str = "arrays",
    listen: str = DEFAULT_LISTEN,
    advertise: str = "",
    meet: str | Sequence[str] = (),
    open_port: bool = False,
    upload: str = "",
    folder: str | Path | None = None,
    loss: Callable[[Any], Any] | None = None,
    fresh: bool = False,
    scaling: str = DEFAULT_SCALING,
    rule: Rule | None = None,
    same: Mapping[str, Any] | None = None,
    samples: int | None = None,
) -> Swarm:
    """Join a swarm, or start a new one. Go on with `swarm.params`, which for a newcomer are the swarm's.

    If the run folder holds an unfinished run of these parameters, its member rejoins that swarm. The arguments that are
    not listed here are as for `gossip.torch.join`.

    Args:
        params: An array, or nested dicts, lists and tuples of arrays; with JAX, any pytree. They are never changed.
            Floating-point leaves are exchanged, and all others stay local.
        ticket: The ticket of the swarm to join, or the member that `load` returns. Without one, a new swarm is started.
        steps: The length of the run, in steps of all members together. A joiner uses the swarm's value.
        state: The optimizer's state, which you then also pass to `step`. Adam's second moments or SGD's momentum in it
            are averaged, which matters if the members' data are non-IID.
        loss: Takes parameters, and returns their loss on a few held-out samples. A joining member uses it to check the
            models that it downloads from peers.

    Raises:
        GossipError: If an argument is invalid, the parameters differ in names or shapes from the swarm's, or the swarm
            cannot be reached.
    """
    options = loop_options(ticket, listen, advertise, meet, open_port, upload, folder, fresh, rule, samples)
    settings = {key: digest_if_long(value) for key, value in user_settings({} if same is None else same)}
    return Swarm(params, state, replace(options, fingerprint=Fingerprint(settings)), steps or 0, name, loss, scaling)


class Swarm(LoopMember):
    """The membership of NumPy or JAX parameters in a swarm, as returned by `join`."""

    def __init__(
        self,
        params: Any,
        state: Any,
        options: LoopOptions,
        steps: int,
        name: str,
        loss: Callable[[Any], Any] | None,
        scaling: str,
    ) -> None:
        self._leaves = leaves = Leaves(params)
        self._state = OptimizerState(state, leaves)
        self._holds_mean = False
        donor_loss = None if loss is None else lambda: loss(leaves.tree())
        model = user_model(leaves, self._state, options.rule, donor_loss)
        super().__init__(model, options, steps, name, scaling=scaling)

    @property
    def params(self) -> Any:
        """The current parameters: after `join` the swarm's, in `mean` the average, and at the end the final model."""
        return self._leaves.tree()

    def step(self, params: Any, state: Any = None) -> Any:  # type: ignore[override]
        """Count a training step, and return its result with the peers' updates. Waits only while the run is paused.

        The step is lengthened or shortened as the swarm's algorithm asks, as if by a factor on the learning rate.

        Args:
            params: The result of one step on what `params`, or the last call of this method, has returned.
            state: The optimizer's state, if `join` got it. The result is then `(params, state)`.

        Raises:
            GossipError: If the structure or a shape has changed, a value is not finite, or this is called inside `jit`.
        """
        if self._holds_mean:
            raise SpecError("swarm.step() was called inside `with swarm.mean()`; make no steps in that block")
        given = self._leaves.take(params)
        self._state.take(state)
        super().step()
        params = self._leaves.result_of_step(given, self._trainer.step_controls()[0])
        return params if state is None else (params, self._state.result_of_step())

    @contextmanager
    def mean(self, within_s: float = MEAN_WITHIN_S) -> Iterator[int]:
        """Make `params` the members' average for the duration of a `with` block. Yields the number of models in it.

        This asks up to eight neighbours, and warns if some do not answer within `within_s` seconds. Once the run is
        over, it waits for the final model instead, which stays loaded.
        """
        own = self._leaves.state()
        try:
            with super().mean(within_s) as models:
                self._holds_mean = True
                yield models
        finally:
            self._holds_mean = False
            if not self._trainer.holds_final_model:
                self._leaves.restore(own)

    def catch_up(self, patience_s: float) -> None:
        """Do nothing: the loop goes on with the result of `step`, and would lose updates that arrive elsewhere."""

    def score(self, evaluate: Any, samples: int, *, name: str = "score", within_s: float = MEAN_WITHIN_S) -> float:
        """Return a metric on all members' held-out samples, as `gossip.torch.Swarm.score` does.

        `evaluate` takes the parameters, and returns the metric's mean over this member's `samples`.
        """
        measure = (lambda: evaluate(self.params)) if callable(evaluate) else evaluate
        return super().score(measure, samples, name=name, within_s=within_s)

    def sampler(self, data: Sized) -> ShardSampler:
        """Return an iterable over this member's share of the indices of a dataset that all members have."""
        self.on_dataset(len(data), is_shared=True)
        return ShardSampler(data, lambda: self.key, lambda: self.keys)

    def _serve_downloads(self) -> None:
        if not self._leaves.are_donated:
            super()._serve_downloads()
