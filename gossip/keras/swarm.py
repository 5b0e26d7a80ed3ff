"""A Keras model as a member of a swarm."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any

from gossip.arrays.blocks import LeafBlocks
from gossip.arrays.model import user_model
from gossip.keras.backends import TorchBackend
from gossip.keras.torch_blocks import torch_model
from gossip.keras.variables import ModelVariables
from gossip.loop.arguments import DEFAULT_LISTEN, DEFAULT_SCALING, loop_options
from gossip.loop.fingerprint import Fingerprint
from gossip.loop.frozen_part import FrozenPart
from gossip.loop.member import MEAN_WITHIN_S, LoopMember
from gossip.loop.same_settings import digest_if_long, user_settings
from gossip.loop.saved_member import SavedMember, SavedProgress
from gossip.rule import Rule

# For each model that has left an unfinished run, the state with which it can rejoin.
_departed_members: weakref.WeakKeyDictionary[Any, SavedMember] = weakref.WeakKeyDictionary()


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
        self._variables = variables = ModelVariables(model)
        settings = {key: digest_if_long(value) for key, value in user_settings({} if same is None else same)}

        def donor_loss() -> Any:
            variables.flush()
            return loss and loss()

        device_model = torch_model if isinstance(variables.backend, TorchBackend) else LeafBlocks
        exchanged = user_model(variables.weights, variables, options.rule, loss and donor_loss, device_model)
        exchanged = replace(exchanged, frozen=FrozenPart(names=list(variables.frozen)))
        options = replace(
            options, fingerprint=Fingerprint(variables.settings | settings, variables.frozen), progress=progress
        )
        previous_member = _departed_members.pop(model, None)
        super().__init__(exchanged, options, steps or 0, name, None if progress else previous_member, scaling)
        self._keras_model = model
        self.backend = variables.backend
        self._others_steps = round(super().progress * self.total_steps) - self.own_steps  # until this member joined
        variables.flush()

    @property
    def own_steps(self) -> int:
        """The steps that this member has made in the run, also before a restart."""
        return self._sync.steps

    @property
    def progress(self) -> float:
        """The completed fraction of the run, 0 to 1, including own steps that the node has not counted yet."""
        own_progress = (self._others_steps + self.own_steps) / self.total_steps
        return min(1.0, max(super().progress, own_progress))

    @property
    def rate_factor(self) -> float:
        """The factor on the next step's learning rate."""
        return self._trainer.step_controls()[0]

    def step(self) -> None:
        try:
            super().step()
        finally:
            self._variables.flush()

    def catch_up(self, patience_s: float) -> None:
        super().catch_up(patience_s)
        self._variables.flush()

    def wait_for_end(self) -> None:
        super().wait_for_end()
        self._variables.flush()

    @contextmanager
    def mean(self, within_s: float = MEAN_WITHIN_S) -> Iterator[int]:
        try:
            with super().mean(within_s) as models:
                self._variables.flush()
                yield models
        finally:
            self._variables.flush()

    def end_alone(self) -> None:
        """End the run early, as its only member."""
        self._node.call(lambda engine: engine.node.progress.vote_to_end("fit has stopped", time.perf_counter()))
        self.wait_for_end()

    def notify(self, text: str) -> None:
        """Tell the user something, as the node does."""
        self._node.notify(text)

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        super().__exit__(exc_type, error, trace)
        if exc_type is None:
            self._variables.flush()
        if self.saved_on_exit is not None:
            _departed_members[self._keras_model] = self.saved_on_exit
