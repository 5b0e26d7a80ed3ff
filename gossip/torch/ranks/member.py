"""Makes the ranks of a DistributedDataParallel model act as one member of a swarm.

Only the first rank communicates with the swarm's other members, and averages the model with them. At steps that all
ranks know in advance, it shares the swarm's attributes (rendezvous.py), and broadcasts what has changed in the model
(updates.py). So all ranks end their loops after the same step.
"""

import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager, nullcontext
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import distributed, nn

from gossip.errors import GossipError
from gossip.loop.election import Election
from gossip.loop.member import MEAN_WITHIN_S, Layout
from gossip.loop.model.user_model import UserModel
from gossip.loop.saving.saved_member import SavedMember
from gossip.loop.saving.termination import Termination
from gossip.loop.scoring import Pooled, checked_score
from gossip.rule import Rule
from gossip.torch.decisions import share_scheduler
from gossip.torch.optim.optimizers import Optimizers
from gossip.torch.plain.interface import LoopSwarm
from gossip.torch.plain.plain_loop import PlainLoop
from gossip.torch.ranks.updates import Changes, broadcast_changes, take_changes, track_changes
from gossip.torch.rendezvous import Rendezvous, find_wrapper, without_buffer_broadcasts
from gossip.torch.sampler import SwarmSampler, new_sampler
from gossip.torch.swarm import Swarm, hook_steps
from gossip.torch.swarm_reference import SavedByReference
from gossip.torch.values.buffers import Buffers
from gossip.torch.values.parameters import user_model
from gossip.torch.values.tensors import Tensors
from gossip.torch.values.trained_values import TrainedValues

# The interval of broadcasts while no steps are made, as in a paused run, which keep the other ranks current.
IDLE_BROADCAST_EVERY_S = 5.0
# How long the first rank waits in `mean` for the other ranks, which may never call it. The shorter timeout applies if
# they did not call it last time.
JOINT_MEAN_TIMEOUT_S = 10.0
JOINT_MEAN_SHORT_TIMEOUT_S = 1.0
# Attributes of the first rank's Swarm that every rank has, as of the last broadcast.
STATE_ATTRIBUTES = ("ticket", "folder", "progress", "total_steps", "members", "key", "keys", "is_over", "is_paused")
TRAINING_ATTRIBUTES = ("scales_rate", "rate_scale", "step_share", "is_non_iid", "is_private", "digest")
LOOP_ATTRIBUTES = ("has_own_data", "has_peers", "planned_steps", "peers_rate")


def message_device(model: nn.Module, backend: str) -> torch.device | None:
    """Return the device through which tensors in CPU memory have to be broadcast, or None if they need none."""
    device = next(model.parameters()).device
    return device if "nccl" in backend and device.type != "cpu" else None


class Ranks(PlainLoop, SavedByReference):
    """The result of `join` on each rank, with the same attributes and methods as `Swarm`."""

    scored_members: frozenset[bytes] = frozenset()
    digest: str | None
    is_over: bool
    is_paused: bool
    key: bytes
    keys: tuple[bytes, ...]
    progress: float
    total_steps: int
    is_private: bool
    has_own_data: bool
    has_peers: bool
    planned_steps: int
    peers_rate: float

    def __init__(
        self,
        group: Any,
        model: nn.Module,
        optimizer: Optimizers,
        join: Callable[[], Swarm],
        renormalise: bool = True,
        counts_steps: bool = True,
        shared_buffers: Sequence[str] = (),
        rule: Rule | None = None,
        values: TrainedValues | None = None,
    ) -> None:
        """Call `join` on the first rank of `group`. If that fails, raise GossipError on all ranks."""
        self.model = model
        self.optimizer = optimizer
        self._group = group
        self._rank = distributed.get_rank(self._group)
        self._world_size = distributed.get_world_size(self._group)
        self.trained_values = values or TrainedValues(model, optimizer)
        self._user_model = user_model(
            model, optimizer, shared_buffers=shared_buffers, rule=rule, values=self.trained_values
        )
        self._member: Swarm | None = None
        self._buffers = Buffers(model, self.trained_values.average, shared_buffers) if self._rank else None
        self._tracked_model: UserModel | None = None  # the first rank's, whose changes the others get
        self._wrapper = find_wrapper(model)
        self._steps = 0
        self._broadcast_at = time.perf_counter()
        self._broadcast_s = 0.0  # how long the last broadcast of tensors took
        self.is_first = self._rank == 0  # only this rank communicates with other members
        self._rendezvous = Rendezvous(group)
        self._joint_mean_timeout_s = JOINT_MEAN_TIMEOUT_S
        self._rendezvous.wait_for_all_ranks("join")
        self._run_and_broadcast(lambda _: setattr(self, "_member", join()))
        on_step = self.step if counts_steps else None
        member = self._member
        pairs = None if member is None else lambda: member._sync.pairs
        self._hooks = hook_steps(model, optimizer, self._step_controls, on_step, pairs, renormalise, self._announces)
        self._termination = None if self.is_first else Termination()
        self._batch = 0
        if counts_steps:
            self._infer_batch_size(model, self._hooks)
        self._become_newest()

    def _announces(self) -> bool:
        return self._member is not None and self._member._data_may_differ()

    def _step_controls(self) -> tuple[float, float]:
        factor, renormalisation, holds_first_step = self._controls
        return 0.0 if holds_first_step and not self._steps else factor, renormalisation

    def step(self) -> None:
        """Count an optimizer step, and broadcast if that is due. All ranks call this, and all get any GossipError."""
        self._step_in_loop(self._count_step)

    def _count_step(self) -> None:
        self._steps += 1
        self._rendezvous.on_step()
        if self._member is not None:
            self._member.count()
        while (self._steps >= self._steps_per_broadcast or self.is_paused) and not self.is_over:
            self._run_and_broadcast(lambda member: member.catch_up(IDLE_BROADCAST_EVERY_S))

    def resume_at(self, fraction: float) -> None:
        """Like `Swarm.resume_at`. All ranks call this."""
        if fraction > 0:
            self._run_and_broadcast(lambda member: member.resume_at(fraction))
        elif self._member is not None:
            self._member.resume_at(0.0)

    def wait_for_end(self) -> None:
        """Wait for the end of the run without making steps. All ranks must call this."""
        self._rendezvous.wait_for_all_ranks("swarm.wait_for_end()")
        self._wait(iter(()) if self._member is None else self._member._serve_until_end())

    def stop_early(self) -> bool:
        """Like `Swarm.stop_early`. All ranks must call this."""
        self._rendezvous.wait_for_all_ranks("a `break`")
        self._wait(iter(()) if self._member is None else self._member._vote_by_leaving())
        return bool(self._rendezvous.share(self._member and self._member._has_voted_by_leaving))

    def on_saved_to_continue(self) -> None:
        if self._member is not None:
            self._member.on_saved_to_continue()

    def publish_rate(self) -> None:
        if self._member is not None:
            self._member.publish_rate()

    def restore_final_buffers(self) -> None:
        if self._member is not None:
            self._member.restore_final_buffers()

    def _wait(self, waits: Iterator[float]) -> None:
        is_done = False

        def wait_until_next_broadcast(_: Swarm) -> None:
            nonlocal is_done
            deadline = time.perf_counter() + IDLE_BROADCAST_EVERY_S
            is_done = all(time.perf_counter() < deadline for _ in waits)

        while not self._rendezvous.share(is_done):
            self._run_and_broadcast(wait_until_next_broadcast)

    def log(self, *, loss: Any = None, accuracy: Any = None, **values: Any) -> None:
        if self._member is not None:
            self._member.log(loss=loss, accuracy=accuracy, **values)

    def on_evaluation(self, values: Mapping[str, Any]) -> None:
        if self._member is not None:
            self._member.on_evaluation(values)

    @property
    def sees_loss(self) -> bool:
        return self._member is not None and self._member.sees_loss

    def status(self) -> list[dict[str, Any]]:
        """Return a record for each member on the first rank, and an empty list on the other ranks."""
        return [] if self._member is None else self._member.status()

    @contextmanager
    def mean(self, within_s: float = MEAN_WITHIN_S) -> Iterator[int]:
        """Load the members' mean temporarily, like `Swarm.mean`. Either all ranks call this, or only the first."""
        is_called_by_all = self._rendezvous.is_called_by_all("swarm.mean()", self._joint_mean_timeout_s)
        self._joint_mean_timeout_s = JOINT_MEAN_TIMEOUT_S if is_called_by_all else JOINT_MEAN_SHORT_TIMEOUT_S
        if not is_called_by_all:
            if not self.is_first:
                warnings.warn(
                    "the first rank has entered swarm.mean() without the other ranks, so this rank holds the member's "
                    "own model instead of the mean; call torch.distributed.barrier() before swarm.mean()",
                    stacklevel=3,
                )
            # The yielded number counts the models in the mean. The other ranks hold only this member's model.
            with nullcontext(1) if self._member is None else self._member.mean(within_s) as model_count:
                yield model_count
            return
        with nullcontext(0) if self._member is None else self._member.mean(within_s) as local_count:
            self._run_and_broadcast(lambda _: None)
            yield self._rendezvous.share(local_count)
        self._run_and_broadcast(lambda _: None)

    def score(self, evaluate: Any, samples: int, *, name: str = "score", within_s: float = MEAN_WITHIN_S) -> float:
        """Like `Swarm.score`. All ranks call this, each with its own samples, or all with the same."""
        with self.mean(within_s) if callable(evaluate) else nullcontext():
            is_final = self._member is not None and self._member._has_final_model
            value = evaluate() if callable(evaluate) else evaluate
        readings = self._rendezvous.gather(checked_score(value, samples))
        if len(set(readings)) > 1:
            samples = sum(count for _, count in readings)
            value = sum(mean * count for mean, count in readings) / samples
        self.on_evaluation({name: checked_score(value, samples)[0]})
        return self.pool(name, value, samples, within_s if is_final else None).value

    def agree_on(self, scheduler: Any) -> None:
        """Like `Swarm.agree_on`. All ranks call this."""
        self._hooks.callback(share_scheduler(cast(Swarm, self), scheduler))

    def pool(self, name: str, value: Any, samples: int, final_within_s: float | None = None) -> Pooled:
        checked_score(value, samples)  # on every rank, so that none waits for one that has failed
        pooled: Pooled = self._rendezvous.share(
            self._member and self._member.pool(name, value, samples, final_within_s)
        )
        self.scored_members = pooled.members
        return pooled

    def agree_on_count(self, name: str, wanted: int | None) -> int:
        return int(self._rendezvous.share(self._member and self._member.agree_on_count(name, wanted)))

    def elect(self, name: str, decide: Callable[[Election], Any]) -> Any:
        results = []
        self._run_and_broadcast(lambda member: results.append(member.elect(name, decide)))
        return self._rendezvous.share(results)[0]

    def keep_recipe_batch(self) -> None:
        if self._member is not None:
            self._member.keep_recipe_batch()

    def vote_to_end(self, reason: str) -> None:
        if self._member is not None:
            self._member.vote_to_end(reason)

    def saved(self) -> SavedMember | None:
        """Return the state needed to rejoin on the first rank, and None on the other ranks."""
        return None if self._member is None else self._member.saved()

    def sampler(self, data: Sized) -> SwarmSampler:
        """Return a sampler that shards a dataset among the members, and this member's shard among its ranks."""
        self._divides_data = True
        return new_sampler(self, data, self._rank, self._world_size)

    def on_dataset(self, samples: int, *, is_shared: bool) -> None:
        if self._member is not None:
            self._member.on_dataset(samples, is_shared=is_shared)

    def check_split(self, training: Any) -> None:
        if self._member is not None:
            self._member.check_split(training)

    def with_bulletin(self, action: Callable[[Any], Any], on_all_ranks: bool = True) -> Any:
        """Call `action` on the first rank. With `on_all_ranks`, all ranks call this, and get its result."""
        result = None if self._member is None else self._member.with_bulletin(action)
        return self._rendezvous.share(result) if on_all_ranks else result

    def on_batch_size(self, samples: int) -> None:
        """Record the samples that each rank has in one optimizer step."""
        self._batch = samples
        if self._member is not None:
            self._member.on_batch_size(samples * self._world_size)

    @property
    def unwatched_progress(self) -> float:
        return self.progress

    @property
    def exchanged_tensors(self) -> Sequence[torch.Tensor]:
        return cast(Tensors, self._user_model.tensors).all()

    def notify(self, line: str) -> None:
        if self._member is not None:
            self._member.notify(line)

    def _on_plain_loop(self) -> None:
        if self._member is not None:
            self._member._on_plain_loop()

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._hooks.close()
        if exc_type is None:
            self._rendezvous.wait_for_all_ranks("the end of the `with` block")
            self._run_and_broadcast(lambda member: member.__exit__(None, None, None))
            if self.is_over and self._rendezvous.share(self.trained_values.copies.were_updated):
                self.trained_values.copies.on_final_model()
            self._rendezvous.wait_until_read()
        else:
            self._rendezvous.fail(exc_type.__name__)
            if self._member is not None:
                self._member.__exit__(exc_type, error, trace)
        self._rendezvous.close()
        if self._termination is not None:
            self._termination.close()

    def _run_and_broadcast(self, action: Callable[[Any], None]) -> None:
        """Call `action` with the first rank's Swarm, and broadcast the new state.

        If `action` fails, all ranks raise GossipError.
        """
        state = None
        cause = None
        started_at = time.perf_counter()
        if self.is_first:
            try:
                with without_buffer_broadcasts(self._wrapper):  # it may call the user's `loss`
                    action(self._member)
                state = self._state(time.perf_counter() - started_at)
            except Exception as error:  # a user's rule may raise anything, and the other ranks must not wait forever
                state = str(error) if isinstance(error, GossipError) else repr(error)
                cause = error
        state = self._rendezvous.share(state)
        if isinstance(state, str):
            self._rendezvous.wait_until_read()
            raise GossipError(state) from cause
        attributes, self._controls, self._steps_per_broadcast, layout, changes, buffers = state
        if self._buffers is not None:
            self._buffers.write(buffers)
        vars(self).update(attributes)
        self._broadcast_tensors(layout, changes)
        self._steps = 0
        self._broadcast_at = time.perf_counter()

    def _state(self, sync_s: float) -> Any:
        """Return (attributes, step controls, steps until the next broadcast, new layout, changes, buffers).

        The step controls are the learning rate factor, the strength of batch renormalisation, and whether the first
        step is held (loop/sync/gradient_pairs.py).

        The number of steps is chosen so that applying peers' updates, which took `sync_s` seconds, and sending them on
        stay within their share of the loop's time. A streamed model exchanges less instead.
        """
        assert self._member is not None
        trainer = self._member._trainer
        elapsed_s = max(1e-6, time.perf_counter() - self._broadcast_at)
        period = trainer.sync.every
        if trainer.model.is_streamed:
            trainer.exchange_cpu.loop_s += self._broadcast_s if self._steps else 0.0
        else:
            period = max(period, round(self._steps * (sync_s + self._broadcast_s) / elapsed_s / trainer.sync.budget))
        # DistributedDataParallel does not average the gradients of external tensors, nor of those unfrozen after its
        # creation. The ranks then differ in more than gossip's changes.
        are_ranks_equal = not (trainer.model.frozen.unfrozen or self.trained_values.external)
        changes = take_changes(trainer.model) if are_ranks_equal and trainer.model is self._tracked_model else None
        if changes is None:
            self._tracked_model = trainer.model
            track_changes(trainer.model)
        names = *STATE_ATTRIBUTES, *TRAINING_ATTRIBUTES, *LOOP_ATTRIBUTES
        attributes = {name: getattr(self._member, name) for name in names}
        trainer.sync.hold_step_if_due()
        policy, pairs = trainer.policy, trainer.sync.pairs
        controls = policy.rate_factor() * pairs.lengthening, policy.controls.renormalisation, pairs.is_held
        buffers, self._member.common_buffers.taken = self._member.common_buffers.taken, {}
        return attributes, controls, max(period, 1 + pairs.is_held), self._new_layout(), changes, buffers

    def _new_layout(self) -> Layout | None:
        """Return the first rank's layout (its set of averaged tensors), or None if it was already broadcast."""
        current_layout = self._user_model.names, self._user_model.frozen.unfrozen
        return None if self._member is None or self._member.layout == current_layout else self._member.layout

    def _broadcast_tensors(self, layout: Layout | None, changes: Changes) -> None:
        """Broadcast the changes to the first rank's model and optimizer, so that the ranks do not diverge."""
        started_at = time.perf_counter()
        self._user_model = (layout and self._user_model.with_layout(*layout)) or self._user_model
        device = message_device(self.model, distributed.get_backend(self._group))
        broadcast_changes(self._user_model, changes, self._group, device)
        self._broadcast_s = time.perf_counter() - started_at if self._steps else 0.0


if TYPE_CHECKING:  # mypy checks that both provide what a plain loop needs
    _LOOP_SWARMS: tuple[type[LoopSwarm], type[LoopSwarm]] = (Swarm, Ranks)
