"""NumPy or JAX arrays as a member of a swarm."""

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any

from gossip.arrays.leaves import Leaves
from gossip.arrays.model import user_model
from gossip.arrays.model_file import FINAL_NAME, write_leaves
from gossip.arrays.probes import LostUpdates, layer_settings, probes
from gossip.arrays.saved_state import SavedState
from gossip.arrays.training import Training
from gossip.errors import SpecError
from gossip.loop.arguments import DEFAULT_LISTEN, DEFAULT_SCALING, loop_options
from gossip.loop.member import MEAN_WITHIN_S, LoopMember
from gossip.loop.model.fingerprint import Fingerprint
from gossip.loop.model.same_settings import digest_if_long, user_settings
from gossip.loop.model.user_model import UserModel
from gossip.loop.options import LoopOptions
from gossip.loop.sampler import ShardSampler
from gossip.loop.saving.saved_member import SavedMember
from gossip.loop.seeds import reseed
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
        params: An array, or nested dicts, lists and tuples of arrays; with JAX, any pytree, such as a `TrainState`.
            Weights and running statistics are exchanged, and an optimizer's state in it is treated like `state`. Arrays
            are never changed, but Flax NNX objects get new ones in place.
        ticket: The ticket of the swarm to join, or the member that `load` returns. Without one, a new swarm is started.
        steps: The steps that one machine would make. A joiner uses the swarm's value.
        state: The optimizer's state, which you then also pass to `step`. Adam's second moments or SGD's momentum in it
            are averaged, which matters if the members' data are non-IID. optax's schedules count the swarm's steps.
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
        self._first = Training(params, state)
        self._adopted: dict[tuple[str, ...], Training] = {}  # for the description of a swarm of version 0.7
        self._holds_mean = self._has_stepped = False
        self._lost_updates = LostUpdates()
        self._optimizer_state = self._saved_state = SavedState(lambda: self._training)
        if warning := self._first.optimizer.check():
            warnings.warn(warning, stacklevel=3)

        def describe(training: Training) -> UserModel:
            donor_loss = None if loss is None else lambda: loss(training.leaves.tree())
            return user_model(training.leaves, training.optimizer, options.rule, donor_loss)

        def with_layout(names: tuple[str, ...], unfrozen: int) -> UserModel | None:
            if names == model.names:
                return model
            plain = Training(params, state, is_plain=True)
            if (plain_model := describe(plain)).names != names:
                return None
            self._adopted[names] = plain
            return plain_model

        model = replace(describe(self._first), with_layout=with_layout)
        settings = dict(layer_settings(self._first.leaves)) | options.fingerprint.settings
        options = replace(options, fingerprint=Fingerprint(settings))
        super().__init__(model, options, steps, name, scaling=scaling, probes=probes(lambda: self._training))
        self._training.schedules.begin(self._swarm_steps)
        if self._swarm_steps and self._node.others and not self._trainer.steps:
            self._training.set_batch_counters(self._swarm_steps // len(self._node.others))
        elif self._has_loaded_checkpoint:
            self._training.set_batch_counters(self._trainer.steps)
        if self._saved_state.is_pending:
            self._leaves.undo_next_step()
        self._keep_final_model(FINAL_NAME, lambda path: write_leaves(path, self._leaves)).names_earlier_files = True
        self._leaves.updated_tree()
        self._compare_with_others()

    @property
    def _training(self) -> Training:
        return self._adopted.get(self._model.names, self._first) if hasattr(self, "_model") else self._first

    @property
    def _leaves(self) -> Leaves:
        return self._training.leaves

    @property
    def _swarm_steps(self) -> int:
        return round(self.progress * self.total_steps)

    def _check_model_matches_swarm(self, names: tuple[str, ...]) -> None:
        super()._check_model_matches_swarm(self._model.names if self._model.names in self._adopted else names)

    def _on_final_model(self, models: int) -> None:
        # The common model's answers depend on these counts, so they must be equal on all members.
        self._training.set_batch_counters(self.total_steps // models)

    @property
    def params(self) -> Any:
        """The current parameters: after `join` the swarm's, in `mean` the average, and at the end the final model."""
        return self._leaves.tree() if self._holds_mean else self._leaves.updated_tree()

    def step(self, params: Any, state: Any = None) -> Any:  # type: ignore[override]
        """Count a training step, and return its result with the peers' updates. Waits only while the run is paused.

        The step is lengthened or shortened as the swarm's algorithm asks, as if by a factor on the learning rate.
        With `scaling="members"`, a step is now and then undone, so that two gradients at the same weights can be
        compared. The next steps make up for it. After a restart, the first call returns the saved `state`, and undoes
        the step that was made without it.

        Args:
            params: The result of one step on what `params`, or the last call of this method, has returned.
            state: The optimizer's state, if `join` got it. The result is then `(params, state)`.

        Raises:
            GossipError: If the structure or a shape has changed, a value is not finite, or this is called inside `jit`.
        """
        if self._holds_mean:
            raise SpecError("swarm.step() was called inside `with swarm.mean()`; make no steps in that block")
        if not self._has_stepped and (self._options.ticket or self._node.others):
            reseed(self.key)  # only now, since the program may split its data after `join`
        self._has_stepped = True
        training, leaves = self._training, self._leaves
        training.take(params, state)
        if self._saved_state.is_pending:  # the step was made with a new optimizer, and is undone
            self._saved_state.hand_over()
            return leaves.updated_tree(), leaves.updated_state()
        training.report_step(self._sync.pairs)
        if notice := self._lost_updates.on_step(leaves, is_held=self._sync.pairs.is_held):
            self._node.notify(notice)
        before = [leaves.current(index) for index in range(leaves.trained)]
        super().step()
        training.end_step(self._trainer.step_controls()[0], self._swarm_steps)
        self._lost_updates.on_updates(leaves, before)
        params = leaves.updated_tree()
        training.watch_step(self._sync.pairs)
        return params if state is None else (params, leaves.updated_state())

    def _on_comparison(self) -> None:
        self._lost_updates.watch_another()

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
                self._leaves.updated_tree()
                yield models
        finally:
            self._holds_mean = False
            if not self._trainer.holds_final_model:
                self._leaves.restore(own)
            self._leaves.updated_tree()

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        super().__exit__(exc_type, error, trace)
        if exc_type is None:
            self._leaves.updated_tree()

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
