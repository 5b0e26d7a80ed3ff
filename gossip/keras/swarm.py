"""A Keras model as a member of a swarm."""

import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

from gossip.arrays.blocks import LeafBlocks
from gossip.arrays.model import user_model
from gossip.errors import SpecError
from gossip.keras.backends import TorchBackend, rank_count
from gossip.keras.rates import current_rate, optimizer_scales
from gossip.keras.saved_state import SavedState
from gossip.keras.settings import ADAPT_ADVICE
from gossip.keras.torch_blocks import torch_model
from gossip.keras.variables import ModelVariables
from gossip.loop.arguments import DEFAULT_LISTEN, DEFAULT_SCALING, loop_options
from gossip.loop.checks.guards import Probes
from gossip.loop.election import Election
from gossip.loop.member import MEAN_WITHIN_S, LoopMember
from gossip.loop.model.fingerprint import Fingerprint
from gossip.loop.model.frozen_part import FrozenPart
from gossip.loop.model.mismatch import ModelMismatchError
from gossip.loop.model.same_settings import digest_if_long, user_settings
from gossip.loop.model.user_model import UserModel, describe_tensors
from gossip.loop.options import LoopOptions
from gossip.loop.saving.saved_member import SavedProgress
from gossip.loop.sync.gradient_pairs import GradientPairs
from gossip.rule import Rule

FINAL_NAME = "final.weights.h5"  # the final model's file in the run folder


class Swarm(LoopMember):
    """A Keras model's membership in a swarm. The callback creates it, and counts its steps.

    `progress` is that of a restored backup. The other arguments are as for `gossip.torch.join`.
    """

    def __init__(
        self,
        model: Any,
        ticket: str | None = "",
        progress: SavedProgress | None = None,
        *,
        steps: int | None = 0,
        name: str = "keras",
        listen: str = DEFAULT_LISTEN,
        advertise: str = "",
        meet: str | Sequence[str] = (),
        open_port: bool = False,
        upload: str = "",
        folder: str | Path | None = None,
        loss: Callable[[], Any] | None = None,
        fresh: bool = False,
        scaling: str = DEFAULT_SCALING,
        rule: Rule | None = None,
        same: Mapping[str, Any] | None = None,
        samples: int | None = None,
    ) -> None:
        options = loop_options(ticket, listen, advertise, meet, open_port, upload, folder, fresh, rule, samples)
        self.variables = variables = ModelVariables(model)
        settings = {key: digest_if_long(value) for key, value in user_settings({} if same is None else same)}

        def donor_loss() -> Any:
            variables.flush()
            return loss and loss()

        exchanged = _user_model(variables, options.rule, loss and donor_loss, 0)
        fingerprint = Fingerprint(variables.settings | settings, variables.frozen, variables.advice)
        options = replace(options, fingerprint=fingerprint, progress=progress)
        probes = Probes(
            sample_weights=variables.sample_weights,
            scales=partial(optimizer_scales, variables),
            optimizer=", ".join(type(optimizer).__name__ for optimizer in variables.optimizers),
            current_rate=partial(current_rate, variables),
            local_state=variables.local_state,
            overwriting_advice="Load weights before fit(), not in a callback or in train_step",
            idle_advice="Check the learning rate, and that train_step applies its gradients to this model",
        )
        self.saved_state = SavedState(model, variables)
        if rank_count(model) == 1:  # the other ranks would lack the state
            self._optimizer_state = self.saved_state
        try:
            super().__init__(exchanged, options, steps or 0, name, scaling=scaling, probes=probes, user_object=model)
        except ModelMismatchError as error:
            has_vocabulary = any(name.endswith(".vocabulary") for name in variables.advice)
            if error.names == exchanged.names or not has_vocabulary:
                raise
            raise SpecError(f"{error}. Another vocabulary may be the cause. {ADAPT_ADVICE}") from error
        self.backend = variables.backend
        variables.flush()
        self._keep_final_model(FINAL_NAME, partial(_save_weights, model, variables))

    def _start(self, model: UserModel, options: LoopOptions, lock: Any = None) -> None:
        self.variables.flush()  # a restart with another layout must see the edits made in the last one
        super()._start(model, options, lock)

    @property
    def own_steps(self) -> int:
        """The steps that this member has made in the run, also before a restart."""
        return self._sync.steps

    @property
    def rate_factor(self) -> float:
        """The factor on the next step's learning rate. A held step has that of the steps after it."""
        if self.pairs.is_held:
            return self._trainer.policy.rate_factor() * self.pairs.lengthening
        return self._trainer.step_controls()[0]

    @property
    def pairs(self) -> GradientPairs:
        """Decides which steps are held."""
        return self._sync.pairs

    def step(self) -> None:
        self.saved_state.write_pending()
        try:
            super().step()
        finally:
            self.variables.flush()

    def catch_up(self, patience_s: float) -> None:
        super().catch_up(patience_s)
        self.variables.flush()

    def wait_for_end(self) -> None:
        super().wait_for_end()
        self.variables.flush()

    @contextmanager
    def mean(self, within_s: float = MEAN_WITHIN_S) -> Iterator[int]:
        try:
            with super().mean(within_s) as models:
                self.variables.flush()
                yield models
        finally:
            self.variables.flush()

    def elect(self, name: str, decide: Callable[[Election], Any]) -> Any:
        try:
            return super().elect(name, decide)
        finally:
            self.variables.flush()

    def end_alone(self) -> None:
        """End the run early, as its only member."""
        self._node.call(lambda engine: engine.node.progress.vote_to_end("fit has stopped", time.perf_counter()))
        self.wait_for_end()

    def on_inputs(self, rms: float) -> None:
        """Record the root mean square of the first batch's inputs, which members compare."""
        self._guards.on_inputs(rms)

    def on_batch(self, checksum: int) -> None:
        """Record the checksum of an early batch, which shows whether members repeat each other's."""
        if not self._bulletin.has_posted("streams"):  # else gossip divides the data
            self._guards.on_batch(checksum)

    def notify(self, text: str) -> None:
        """Tell the user something, as the node does."""
        self._node.notify(text)

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        super().__exit__(exc_type, error, trace)
        if exc_type is None:
            self.variables.flush()
        if exc_type is None and self.digest and self._had_peers:
            self._warn_of_late_changes()

    def _warn_of_late_changes(self) -> None:
        if names := self.variables.names_in(self.variables.changed_mask(self._model.frozen.unfrozen, is_due=True)):
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            warnings.warn(
                f"the non-trainable weights {names[0]}{more} first changed at the end of the run, so they stay local, "
                "and the members' models may give different answers; update them earlier, or after fit()",
                stacklevel=2,
            )


def _save_weights(model: Any, variables: ModelVariables, path: Path) -> None:
    """Write a file for `model.load_weights`. Raises OSError, or SpecError if Keras cannot save this model."""
    variables.flush()
    variables.backend.fill_variables()
    try:
        model.save_weights(path)
    except OSError:
        raise
    except Exception as error:  # a layer's own code may run, and must not end the run
        raise SpecError(f"Keras's save_weights has failed: {error}") from error


def _user_model(variables: ModelVariables, rule: Rule, loss: Callable[[], Any] | None, mask: int) -> UserModel:
    """Describe the model for the node, with the non-trainable variables in `mask` among the exchanged ones."""
    device_model = torch_model if isinstance(variables.backend, TorchBackend) else LeafBlocks
    layout = variables.exchanged(mask)
    names = describe_tensors(zip(variables.weights.names, variables.weights.shapes, strict=True))
    exchanged_names = set(variables.names_in(mask))
    frozen = FrozenPart(
        unfrozen=mask,
        full_mask=variables.full_mask,
        newly_trained_mask=partial(variables.changed_mask, mask),
        names=[name for name in variables.frozen if name not in exchanged_names],
    )

    def with_layout(swarm_names: tuple[str, ...], unfrozen: int) -> UserModel | None:
        return _user_model(variables, rule, loss, unfrozen) if swarm_names == names else None

    model = user_model(layout.weights, layout, rule, loss, device_model)
    return replace(model, names=names, frozen=frozen, with_layout=with_layout)
