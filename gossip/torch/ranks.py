"""Processes that train one model together with DistributedDataParallel, as one member of a swarm.

The first rank is the member. After steps that all ranks know beforehand it gives the others the model's numbers, and
whatever a loop may ask its swarm for. So all of them end their loops after the same step.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from types import TracebackType
from typing import Any

import torch
from torch import distributed, nn

from gossip.errors import GossipError
from gossip.loop.member import MEAN_WITHIN_S, Layout
from gossip.loop.saved_member import SavedMember
from gossip.torch.optimizers import OneOrMore, listed
from gossip.torch.parameters import user_model
from gossip.torch.renormalisation import Renormalisation
from gossip.torch.sampler import SwarmSampler
from gossip.torch.swarm import Swarm, follow_steps

SHARE_OF_TIME = 0.02  # that the ranks may spend on sharing numbers
PAUSE_S = 5.0  # between two words to waiting ranks while the run is paused: they would take silence for a crash


@dataclass(frozen=True, slots=True)
class _Told:
    """What the first rank tells the others."""

    failure: str = ""
    is_paused: bool = False
    is_over: bool = False
    steps: int = 1  # until it tells them again
    ticket: str = ""
    progress: float = 0.0
    total_steps: int = 0
    key: bytes = b""
    members: tuple[bytes, ...] = ()
    scales_rate: bool = False
    rate_scale: float = 1.0
    step_share: float = 1.0
    is_non_iid: bool = False
    layout: Layout | None = None  # where it has changed


def message_device(model: nn.Module, backend: str) -> torch.device | None:
    """Where the ranks' messages are put; None leaves it to PyTorch.

    With NCCL that would take the current card, which is the first one on every rank unless the user has set it.
    """
    device = next(model.parameters()).device
    return device if "nccl" in backend and device.type != "cpu" else None


class Ranks:
    """What `join` returns on each rank; the same attributes and methods as Swarm."""

    def __init__(
        self,
        group: Any,
        model: nn.Module,
        optimizer: OneOrMore,
        join: Callable[[], Swarm],
        renormalise: bool = True,
        counts_steps: bool = True,
        shared_buffers: Sequence[str] = (),
    ) -> None:
        """group: of the ranks. join: called on the first one only. Raises GossipError on all ranks where it fails."""
        self.model, self.optimizer = model, optimizer
        self._group = group
        self._rank, self._ranks = distributed.get_rank(self._group), distributed.get_world_size(self._group)
        self._exchanged = user_model(model, optimizer, shared_buffers=shared_buffers)
        self._member: Swarm | None = None
        self._steps, self._shared_at = 0, time.monotonic()
        failure = ""
        if self._rank == 0:
            try:
                self._member = join()
            except GossipError as error:
                failure = str(error)
        self._share(failure)
        self._renormalisation, self._renormalises = Renormalisation(model, announces=self.is_first), renormalise
        self._hooks = ExitStack()
        follow_steps(self, listed(optimizer), counts_steps, self._hooks)

    @property
    def is_first(self) -> bool:
        """Whether this rank is the one that exchanges."""
        return self._rank == 0

    @property
    def ticket(self) -> str:
        return self._told.ticket

    @property
    def progress(self) -> float:
        return self._told.progress

    @property
    def total_steps(self) -> int:
        return self._told.total_steps

    @property
    def members(self) -> int:
        return len(self._told.members)

    @property
    def scales_rate(self) -> bool:
        return self._told.scales_rate

    @property
    def rate_scale(self) -> float:
        return self._told.rate_scale

    @property
    def step_share(self) -> float:
        return self._told.step_share

    @property
    def is_non_iid(self) -> bool:
        return self._told.is_non_iid

    @property
    def is_over(self) -> bool:
        return self._told.is_over

    def step(self) -> None:
        """The optimizer has made a step, on all ranks. Raises GossipError on all of them."""
        self._steps += 1
        if self._member is not None:
            self._member.count()
        if self._steps >= self._told.steps and not self._told.is_over:
            self._share()
            self._renormalisation.switch(self._renormalises and self.is_non_iid)

    def log(self, *, loss: Any = None, accuracy: float | None = None) -> None:
        if self._member is not None:
            self._member.log(loss=loss, accuracy=accuracy)

    def status(self) -> list[dict[str, Any]]:
        """On the first rank, a record for each member; none on the others."""
        return [] if self._member is None else self._member.status()

    @contextmanager
    def mean(self, within_s: float = MEAN_WITHIN_S) -> Iterator[int]:
        """As of any member. All ranks call it, and wait for the first one."""
        with nullcontext(0) if self._member is None else self._member.mean(within_s) as own:
            models, layout = self._from_first((own, self._new_layout()))
            self._share_numbers(layout)
            yield models
        self._share_numbers()

    def saved(self) -> SavedMember | None:
        """On the first rank, what this member needs to come back; None on the others."""
        return None if self._member is None else self._member.saved()

    def sampler(self, data: Sized) -> SwarmSampler:
        """Divides a dataset among the living members, and this member's part among its ranks."""
        return SwarmSampler(data, lambda: self._told.key, lambda: self._told.members, self._rank, self._ranks)

    def __enter__(self) -> Any:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._hooks.close()
        self._renormalisation.switch(False)
        failure = ""
        if self._member is not None:
            try:
                self._member.__exit__(kind, error, trace)
            except GossipError as wrong:
                failure = str(wrong)
        if kind is None:
            self._broadcast(failure)

    def _share(self, failure: str = "") -> None:
        """Wait for each other, and take the first rank's numbers. Raises GossipError on all ranks."""
        while True:
            began = time.monotonic()
            if self._member is not None and not failure:
                try:
                    self._member.catch_up(PAUSE_S)
                except GossipError as error:
                    failure = str(error)
            self._broadcast(failure, began)
            if not self._told.is_paused:
                break
        self._steps, self._shared_at = 0, time.monotonic()

    def _broadcast(self, failure: str, began: float | None = None) -> None:
        self._told: _Told = self._from_first(self._tell(failure, began) if self._rank == 0 else None)
        if self._told.failure:
            raise GossipError(self._told.failure)
        self._share_numbers(self._told.layout)

    def _from_first(self, value: Any) -> Any:
        box, first = [value], distributed.get_global_rank(self._group, 0)
        device = message_device(self.model, distributed.get_backend(self._group))
        distributed.broadcast_object_list(box, first, group=self._group, device=device)
        return box[0]

    def _new_layout(self) -> Layout | None:
        """On the first rank, what it exchanges by now, unless the ranks know that."""
        known = self._exchanged.names, self._exchanged.frozen.unfrozen
        return None if self._member is None or self._member.layout == known else self._member.layout

    def _share_numbers(self, layout: Layout | None = None) -> None:
        """Take the first rank's model, and what exchanges change of its optimizer: else the ranks step apart."""
        first = distributed.get_global_rank(self._group, 0)
        own = self._exchanged = (layout and self._exchanged.remade(*layout)) or self._exchanged
        for numbers in own.numbers, own.momentum, own.second_moments:
            if numbers is not None:
                numbers.check()
                for tensor in numbers.all():  # type: ignore[attr-defined]
                    distributed.broadcast(tensor.data, first, group=self._group)

    def _tell(self, failure: str, began: float | None) -> _Told:
        member = self._member
        if failure or member is None:
            return _Told(failure=failure or "the first rank has not joined")
        return _Told(
            is_paused=member.is_paused,
            is_over=member.is_over,
            steps=self._next(time.monotonic() - began if began else 0.0),
            ticket=member.ticket,
            progress=member.progress,
            total_steps=member.total_steps,
            key=member.key,
            members=member.keys,
            scales_rate=member.scales_rate,
            rate_scale=member.rate_scale,
            step_share=member.step_share,
            is_non_iid=member.is_non_iid,
            layout=self._new_layout(),
        )

    def _next(self, sharing_s: float) -> int:
        """Steps until the ranks share again: as often as the swarm wants numbers, within SHARE_OF_TIME."""
        assert self._member is not None
        step_s = (time.monotonic() - self._shared_at) / max(1, self._steps)
        return max(self._member.every, round(sharing_s / SHARE_OF_TIME / max(step_s, 1e-6)) if self._steps else 1)
