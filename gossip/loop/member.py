"""Defines `LoopMember`, through which a user's training loop takes part in a swarm."""

import math
import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from gossip.errors import GossipError, NetworkError, SpecError
from gossip.loop import local_swarm
from gossip.loop.arguments import DEFAULT_SCALING, check_scaling, chosen_scaling, describe_run
from gossip.loop.checks.guards import Guards, Probes
from gossip.loop.checks.held_out import check_held_out_rows
from gossip.loop.checks.idle_watch import IdleWatch
from gossip.loop.election import Election
from gossip.loop.joined_model import JoinedModel
from gossip.loop.launch import environment, failures
from gossip.loop.launch.invitation import invite_to_program
from gossip.loop.launch.output_copy import show_on_board
from gossip.loop.launch.program_notes import program_notes
from gossip.loop.look import LookRecorder
from gossip.loop.measurements import Measurements, start_reading
from gossip.loop.model.user_model import UserModel
from gossip.loop.options import LoopOptions
from gossip.loop.saving.final_file import FinalFile
from gossip.loop.saving.resuming import OtherRunError, abandoned_runs, last_interruption
from gossip.loop.saving.saved_member import SavedMember
from gossip.loop.saving.termination import Termination
from gossip.loop.scoring import Pooled, agree_on_count, checked_score, pool
from gossip.loop.stop_vote import StopSignals, is_worth_waiting
from gossip.loop.streams.bulletin import Bulletin
from gossip.loop.sync.downloads import Progress
from gossip.loop.sync.means import Waits, wait_for
from gossip.node.history import KEEP_REQUEST, speed_up_text
from gossip.swarm.engine import Engine
from gossip.swarm.mixing.warmup import warm_up
from gossip.swarm.protocol.ending.ending import Outcome
from gossip.swarm.protocol.interface.events import UNKNOWN_SIZE, DataSize
from gossip.swarm.protocol.interface.messages import OWNERS_MAX
from gossip.swarm.protocol.missing_data import DATA_STAYED_AWAY
from gossip.swarm.protocol.run_state.metrics import Reading

MEAN_WITHIN_S = 30.0  # default timeout for downloading peers' models in `mean`
STEP_COUNT_WAIT_SHARE = 0.04  # fraction of a long step's duration that the loop may wait for the node to count it
END_MARGIN_STEPS = 4  # the run's end counts as near from this many steps before it is expected
# Timeouts of `wait_for_end`.
CUT_OFF_S = 10.0  # how long to wait for members that have fallen silent, once all connections are lost
# Until a departure is noticed, a loop counts that member's steps too. A survivor that lacks so much may end the run.
LOST_SHARE_MAX = 0.1
IDLE_S = 600.0  # how long to wait while no member makes a step; long, because peers may be evaluating
FIRST_STEP_S = 5.0  # how long to wait for any peer to report its first step

# The swarm's description of the model, and the bit mask of the unfrozen tensors (see frozen_part.py).
Layout = tuple[tuple[str, ...], int]
# For each model that has left an unfinished run, the state with which it can rejoin.
_departed_members: weakref.WeakKeyDictionary[Any, SavedMember] = weakref.WeakKeyDictionary()

_members: weakref.WeakSet[LoopMember] = weakref.WeakSet()  # of this process


class LoopMember(JoinedModel):
    """A training loop's membership in a swarm, as a context manager.

    The constructor joins the swarm and loads its parameters into the model. The end of the `with` block leaves it. The
    user can evaluate and save the model at any time.
    """

    def __init__(
        self,
        model: UserModel,
        options: LoopOptions,
        steps: int,
        name: str,
        previous_member: SavedMember | None = None,
        scaling: str = DEFAULT_SCALING,
        *,
        probes: Probes | None = None,
        user_object: Any = None,
    ) -> None:
        """Start or join a swarm. If the run folder holds an unfinished run, resume as its member.

        Args:
            model: The model to exchange.
            options: The node's options, including the ticket.
            steps: The length of a new swarm's run; see `total_steps`.
            name: The name of a new swarm.
            previous_member: The state with which this same model object last left a swarm.
            scaling: How a new swarm scales the learning rate.
            probes: What the guards can see of the loop.
            user_object: The library's model, by which `previous_member` is remembered from one membership to the next.

        Raises:
            GossipError: If an argument is invalid, or the swarm cannot be joined.
        """
        asks_for_scaling = scaling is not DEFAULT_SCALING and scaling == "members"
        check_scaling(scaling := chosen_scaling(scaling))
        if not options.ticket and options.resume_from is None and not (isinstance(steps, int) and steps > 0):
            raise SpecError(
                "steps: expected the number of optimizer steps that one machine would make, such as steps=100_000"
            )
        options.machine.check()

        def on_compiling() -> None:
            if not local_swarm.wait_for_first_member():  # which compiles them for all
                options.on_notice("compiling kernels, once on this machine; this can take a minute")

        warm_up(on_compiling)
        options = local_swarm.with_invitation(options)
        super().__init__(describe_run(model, steps, name, scaling))
        self._user_object = user_object
        if user_object is not None:
            previous_member = _departed_members.pop(user_object, previous_member)
        self._guards = Guards(probes or Probes())
        options = replace(options, scales=self._guards.scales.encode()) if probes else options
        options = replace(options, on_departure=self._on_departure)
        # The state for rejoining with this model, or None if the run has ended.
        self.saved_on_exit: SavedMember | None = None
        self._measurements = Measurements(lambda: (self._trainer, self._node), self._reading_starter())
        self._pid = os.getpid()
        self._thread = threading.get_ident()
        self._idle_watch = IdleWatch()
        self._is_alone = self._had_peers = self._has_unchecked_step = False
        self._final_file: FinalFile | None = None
        self._found_data_size = UNKNOWN_SIZE
        self._bulletin = Bulletin(lambda: self._node)
        self._batch = 0
        self._recorder: LookRecorder | None = None  # only under `gossip plan`
        self.scored_members: frozenset[bytes] = frozenset()  # those whose samples the last pooled metric covered
        self._has_final_model = self._has_left = self._votes_to_end = self._is_out_of_steps = False
        self._has_voted_by_leaving = False
        self._stop_signals: StopSignals | None = None  # only in a plain loop
        self._joined_at = time.perf_counter()
        self._may_vote = False  # whether the loop has made a step since it joined, voted or was saved to be continued
        self._earlier_interruption = last_interruption()
        failures.withdraw()
        try:
            options, lock = self._find_earlier_run(model, options, previous_member, scaling is DEFAULT_SCALING)
            seen = probes or Probes()
            program = program_notes(seen.optimizer, seen.scales(self._knows_progress).rate)
            self._join(model, replace(options, program=program), lock)
        except (NetworkError, OtherRunError) as error:
            is_network = isinstance(error, NetworkError)
            failures.report(failures.Reason.CANNOT_JOIN if is_network else failures.Reason.OTHER_RUN, str(error))
            raise
        try:
            self._check_model_matches_swarm(model.names)
            if asks_for_scaling and not self.scales_rate:
                warnings.warn('scaling="members" has no effect: this swarm was started without it', stacklevel=4)
            self._sync.sync_now()
            self._on_joined()
            self._guards.on_joined(has_trained=self._trainer.steps > 0)
        except BaseException:
            self._abort_join()
            raise
        if not self._may_resume_by_count:
            self._begin_loop()
        self._termination = Termination(self._save_on_termination)
        _members.add(self)
        launch = environment.current()
        is_output_kept = launch.local_folder or (self.folder / KEEP_REQUEST).exists()  # by its launcher or supervisor
        if launch.look_file:
            self._recorder = LookRecorder(Path(launch.look_file), float(launch.look_seconds), seen, self._trainer)
        else:
            show_on_board(self.folder, copies_output=bool(launch.run) and not is_output_kept)
        is_first = not (options.ticket or options.secret_file or launch.local_folder or launch.look_file)
        if launch.run and is_first:
            invite_to_program(self.ticket, launch, self.folder)

    def _on_joined(self) -> None:
        """Hook for local state that must match the swarm's model, which is loaded."""

    @property
    def ticket(self) -> str:
        """The ticket with which others join this swarm. Keep it secret, like a password."""
        return self._node.ticket

    @property
    def folder(self) -> Path:
        """This member's run folder."""
        assert self._node.folder is not None
        return self._node.folder

    @property
    def progress(self) -> float:
        """The completed fraction of the run, 0 to 1. A schedule based on it gives late joiners the same rate."""
        return self._node.progress

    @property
    def total_steps(self) -> int:
        """The length of the run: one machine's optimizer steps, or with `scaling="none"` those of all members."""
        return self._node.total_steps

    @property
    def members(self) -> int:
        """The number of members that are training, including this one; 1 while it is cut off from its peers."""
        self._serve_downloads()
        return 1 if self._node.cut_off_from else len(self._node.members)

    @property
    def rate_scale(self) -> float:
        """The factor by which the loop should multiply its learning rate itself; 1 wherever gossip does that.

        So it is the swarm's gain for a loop without an optimizer, and in a swarm with `scaling="none"`. It leaves out
        the part that `step_share` applies for non-IID data.
        """
        if self.scales_rate:
            return 1.0
        policy = self._trainer.policy
        return policy.rule_state.gain / max(1.0, policy.controls.rate)

    @property
    def scales_rate(self) -> bool:
        """Whether the swarm raises its members' learning rates, and counts what their steps are worth."""
        return self._sync.scales_rate

    @property
    def step_share(self) -> float:
        """The factor that the averaging algorithm applies to the next step's learning rate.

        It includes the weight of this member's data, but not the factor that `scaling="members"` applies.
        """
        policy = self._trainer.policy
        return policy.rate_factor() / policy.rule_state.scale / policy.rate.by_owner

    @property
    def is_private(self) -> bool:
        """Whether this member trains with differential privacy."""
        return False

    @property
    def is_non_iid(self) -> bool:
        """Whether exchanges have shown that the members' data are non-IID."""
        return self._trainer.policy.is_non_iid

    @property
    def is_over(self) -> bool:
        """Whether the swarm has made its steps, or its owner has ended the run.

        Raises:
            GossipError: If the node has failed.
        """
        self._raise_failure()
        self._serve_downloads()
        if self._node.is_over or self._node.has_ended.is_set():
            return True
        if notice := self._idle_watch.on_poll(time.perf_counter()):
            self._node.notify(notice)
        return False

    def step(self) -> None:
        """Count an optimizer step, and apply peers' updates. Blocks only while the run is paused.

        Raises:
            GossipError: If the model holds NaN or infinity. The member then leaves without sending those values.
        """
        if os.getpid() != self._pid:
            raise GossipError(
                "this process is a fork of the one that joined the swarm; join in the process that trains"
            )
        self._idle_watch.on_step()
        self._thread = threading.get_ident()
        if not self._node.is_over:
            self._guards.check_step(self._node)
            self._sync.on_step()
            self._after_step()
            return
        self._trainer.holds_final_model = False
        self._sync.pairs.end_step()
        if not self._node.has_ended.is_set():
            self._sync.after_last_step()

    def _serve_downloads(self) -> None:
        """Let joining members download the model while the loop reads properties but makes no steps.

        A download may need a copy of the model, which only the user's thread can make.
        """
        if (os.getpid(), threading.get_ident()) == (self._pid, self._thread) and not self._node.has_ended.is_set():
            self._sync.whole.refresh_download_snapshot()

    # -- For a loop in several processes, see torch/ranks/member.py --------------------------------------------

    def count(self) -> None:
        """Count a step without syncing the model. Call `catch_up` to sync it."""
        self._idle_watch.on_step()
        self._has_unchecked_step = True
        self._sync.count()
        self._termination.on_step()

    def catch_up(self, patience_s: float) -> None:
        """Apply all updates that have arrived from peers, unless the run is over.

        Args:
            patience_s: The timeout in seconds while the run is paused. Nothing is applied if it expires.

        Raises:
            GossipError: If the model holds NaN or infinity.
        """
        if self._has_unchecked_step:
            self._has_unchecked_step = False
            self._guards.check_step(self._node)
        if not self._node.is_over and self._sync.wait_while_paused(patience_s):
            self._sync.sync_now()
            self._after_step()

    @property
    def layout(self) -> Layout:
        """The swarm's description of the model, and the mask of the tensors unfrozen since it began."""
        return self._model.names, self._model.frozen.unfrozen

    @property
    def is_paused(self) -> bool:
        return not (self._sync.may_step.is_set() or self._node.is_over or self._node.has_ended.is_set())

    @property
    def every(self) -> int:
        """The current number of steps between two syncs of the model."""
        return self._sync.every

    @property
    def key(self) -> bytes:
        """This member's public key."""
        return self._node.key

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The public keys of all members that are training, including this one."""
        return self._node.stepping_members

    # ----------------------------------------------------------------------------------------------------

    def log(self, *, loss: Any = None, accuracy: Any = None, **values: Any) -> None:
        """Record figures for `gossip status`, the board and the run's curves. With Opacus, nothing is recorded.

        Each is a number or a tensor with one. It is read about once a second, without waiting for a GPU.

        Args:
            loss: The training loss. It replaces the one that gossip finds in a PyTorch loop's `backward`.
            accuracy: The accuracy, from 0 to 1.
            **values: Other figures. The peers get those of an evaluation, whose names begin like `val_` or `eval_`.

        Raises:
            SpecError: If a figure is not one number.
        """
        if not self._shares_metrics:
            return
        if loss is not None:
            self._on_logged_loss()
            self._measurements.on_loss(loss)
        if known := {name: value for name, value in (values | {"accuracy": accuracy}).items() if value is not None}:
            self._measurements.on_values(known)

    def on_evaluation(self, values: Mapping[str, Any]) -> None:
        """Record a trainer's figures on this member's held-out samples, and tell the peers."""
        if self._shares_metrics:
            self._measurements.on_evaluation(values)

    def _on_logged_loss(self) -> None:
        """Hook for an adapter that finds the loss by itself."""

    def _reading_starter(self) -> Callable[[Any], Any]:
        """Hook for an adapter's `start_reading`."""
        return start_reading

    def status(self) -> list[dict[str, Any]]:
        """Return a dict for each member, this one first, with its last reported loss, steps and traffic."""
        return self._node.records()

    @contextmanager
    def mean(self, within_s: float = MEAN_WITHIN_S) -> Iterator[int]:
        """Load the mean of the members' models for the duration of a `with` block, to evaluate or save it.

        Make no steps inside the block. The mean covers up to nine members, and leaves out members whose updates are
        being rejected as faulty. Warns if peers could not be reached. Once the run is over, this waits for the final
        model instead, which stays loaded.

        Args:
            within_s: The timeout for the downloads, in seconds. Only what arrives in time is averaged.

        Yields:
            The number of models in the mean.
        """
        if not self._node.is_over:
            self.catch_up(within_s)
        if self._node.is_over:
            outcome = self._load_final_model(self._trainer.load_final_model(self._node))
            yield 1 if outcome is None else outcome.models
            return
        earlier_members = set(self._node.members)
        with self._trainer.holding_mean(self._node, within_s) as (models, left_out):
            self._node.refresh()
            member_count = len(earlier_members.intersection(self._node.members))
            if models + left_out < min(member_count, 1 + OWNERS_MAX) and not self._node.is_over:
                held = "this member's own parameters" if models == 1 else f"the mean of only {models} models"
                warnings.warn(
                    f"swarm.mean() could not reach {member_count - models - left_out} of the {member_count} members "
                    f"within {within_s:g} s, so the model holds {held}; a router or a slow connection may be the "
                    "cause",
                    stacklevel=3,
                )
            yield models

    def score(self, evaluate: Any, samples: int, *, name: str = "score", within_s: float = MEAN_WITHIN_S) -> float:
        """Return a metric of the swarm's model on all members' held-out samples. All members should call this.

        During the run, the result has the latest value of each peer, so no member waits for another. Once the run is
        over, it is the score of the final model, which stays loaded. With Opacus, this member's value is not sent.

        Args:
            evaluate: Returns the metric's mean over this member's held-out samples. It is called inside `mean`, which
                downloads the peers' models. To save that, pass a number: the metric of the model that is loaded.
            samples: The number of these samples.
            name: Tells several metrics apart.
            within_s: How long to wait for the peers' models, and at the end for their values.

        Raises:
            SpecError: If the metric or `samples` is not a number.

        Example:
            >>> import torch, gossip.torch
            >>> model, held_out = torch.nn.Linear(2, 1, bias=False), torch.zeros(8, 2)
            >>> with gossip.torch.join(model, None, steps=100, listen="127.0.0.1:0") as swarm:
            ...     swarm.score(lambda: (model(held_out) - 2).square().mean(), len(held_out))
            4.0
        """
        checked_score(0.0, samples)
        if self._has_left:
            warnings.warn(
                "after the `with` block, swarm.score() covers only this member's samples; call it inside the block, "
                "after the last step",
                stacklevel=2,
            )
            return checked_score(evaluate() if callable(evaluate) else evaluate, samples)[0]
        with self.mean(within_s) if callable(evaluate) else nullcontext():
            is_final = self._has_final_model
            value = evaluate() if callable(evaluate) else evaluate
        pooled = self.pool(name, value, samples, within_s if is_final else None)
        self.on_evaluation({name: checked_score(value, samples)[0]})
        if is_final and (outcome := self._node.outcome) and len(pooled.members) < outcome.models:
            self._node.notify(
                f"the final score covers the samples of only {len(pooled.members)} of the {outcome.models} members; "
                "all should call swarm.score() once more after their loops"
            )
        return pooled.value

    def pool(self, name: str, value: Any, samples: int, final_within_s: float | None = None) -> Pooled:
        """Pool a value with the peers' latest ones. See `scoring.pool`."""
        own = Reading(self.key, *checked_score(value, samples))
        pooled = pool(self._node, name, own, is_published=self._shares_metrics, final_within_s=final_within_s)
        self.scored_members = pooled.members
        return pooled

    def agree_on_count(self, name: str, wanted: int | None) -> int:
        """See `scoring.agree_on_count`."""
        return agree_on_count(self._node, name, wanted)

    def elect(self, name: str, decide: Callable[[Election], Any]) -> Any:
        """Call `decide` with an election among the members, who all hold the final model, and return its result."""
        self._trainer.holds_final_model = True  # the result stays, even if the loop has stepped since the final mean
        with closing(Election(self._trainer, self._node, name)) as election:
            return decide(election)

    def keep_recipe_batch(self) -> None:
        """Record, on the first member, that the run's length counts steps of the batch size that it has now."""

        def keep(engine: Engine) -> None:
            membership = engine.node.membership
            membership.set_status(recipe_batch=membership.status.recipe_batch or self._batch)

        if self.scales_rate:
            self._node.call(keep)

    def vote_to_end(self, reason: str) -> None:
        """Vote to end the run for all, which happens once most members do. "" withdraws the vote."""

        def vote(engine: Engine) -> None:
            engine.node.progress.vote_to_end(reason, time.perf_counter())
            engine.act(lambda now: engine.node.membership.broadcast_updates(engine.node.links.up))

        self._node.call(vote)
        if reason and not self._votes_to_end:
            self._node.notify(f"{reason} votes to end the run, which ends for all once most members do")
        self._votes_to_end = bool(reason)

    @property
    def _shares_metrics(self) -> bool:
        return True

    def __enter__(self) -> Any:
        self._watch_stop_signals()
        return self

    def _watch_stop_signals(self) -> None:
        self._stop_signals = self._stop_signals or StopSignals()
        self._stop_signals.watch()

    def on_saved_to_continue(self) -> None:
        """Record that the program has saved this member. If it leaves before another step, it means to come back."""
        self._may_vote = False

    def _vote_by_leaving(self) -> Waits[None]:
        """Vote to end the run, because a plain loop has ended early, and wait for the others while that is worthwhile.

        A member that is alone, or was told to stop by a signal, only leaves, so that it can continue later.
        """
        signals, may_vote, self._may_vote = self._stop_signals, self._may_vote, False
        if signals is None or signals.has_arrived or not may_vote or self.is_private or self._is_out_of_steps:
            return
        self._flush_step_count()
        # A member that this thread drives cannot go on while this one waits.
        is_blocking = any(m is not self and not m._has_left and m._thread == self._thread for m in list(_members))
        if self._node.is_over or not self._node.others or is_blocking:
            return
        self.vote_to_end("the loop has ended early, and so")
        voted_at, voted_progress = time.perf_counter(), self._node.progress
        try:
            with closing(self._serve_until_end(ignore_idle=True)) as waits:
                for wait_s in waits:
                    waited_s, progress = time.perf_counter() - voted_at, self._node.progress
                    if signals.has_arrived or not is_worth_waiting(
                        waited_s, voted_at - self._joined_at, progress - voted_progress, 1 - progress
                    ):
                        break
                    yield wait_s
            self._has_voted_by_leaving = not signals.has_arrived
        finally:
            if not self._node.is_over:
                self.vote_to_end("")
                self._node.set_out_of_steps(False)
                self._is_out_of_steps = False

    def stop_early(self) -> bool:
        """Vote to end the run, as a `break` does, and wait for the outcome. Return False if it only leaves."""
        wait_for(self._vote_by_leaving())
        return self._has_voted_by_leaving

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Leave the swarm, with the final model if the run is over. A `with` block that ends early votes for that."""
        try:
            if exc_type is None and not self._has_left:
                self._measurements.poll(wait=True)
                self.stop_early()
        except BaseException as interruption:
            exc_type = type(interruption)
            raise
        finally:
            if self._stop_signals is not None:
                self._stop_signals.close()
            self._leave(exc_type)

    def _leave(self, exc_type: type[BaseException] | None) -> None:
        if self._recorder is not None and exc_type is None:
            self._recorder.on_leaving()
        self._has_left = True
        with closing(self._termination), closing(self._trainer):  # an accepted download may still have to be loaded
            # Sync the model first, because the node's final averaging waits for this sync.
            self._sync.leave(is_consistent=exc_type is None)
            if exc_type is None and not self._node.is_over:
                self._flush_step_count()
                if self._is_out_of_steps and self._had_peers and self._sync.is_alone:
                    self._end_if_nearly_done()
            is_over = self._node.is_over
            self.saved_on_exit = None if is_over else self.saved()
            if self.saved_on_exit is not None and self._user_object is not None:
                _departed_members[self._user_object] = self.saved_on_exit
            if self._options.run_dir is None or (exc_type is not None and issubclass(exc_type, Exception)):
                abandoned_runs[self.folder] = self._earlier_interruption
            try:
                if exc_type is None and is_over and self._node.failure is None:
                    self._load_final_model(self._trainer.load_final_model(self._node))  # while the peers are there
                    if self.digest:
                        self._on_end_together()
                    self._report(self._load_final_model(self._trainer.finish(self._node)))
                else:
                    # First, since the others may have to pause.
                    self._node.stop("the loop has ended" if is_over else "the loop was stopped before the run's end")
                    self._save_unfinished(is_voluntary=exc_type is None and not is_over)
            finally:
                self._checkpoints.close()
                self._node.stop("the loop has ended")
                self._sync.may_step.clear()
            if exc_type is None:
                self._raise_failure()
                if not is_over:
                    self._sync.sync_now()

    def _save_unfinished(self, *, is_voluntary: bool = False) -> None:
        """Save the model of a member that leaves before the end, and say so."""
        if self._trainer.holds_final_model:
            return
        is_saved = self._sync.is_finite and self._checkpoints.save()
        where = f"its model is saved in {self.folder}, and the same command continues" if is_saved else ""
        if self._node.end_reason == DATA_STAYED_AWAY:
            self._report_no_common_model(f"{DATA_STAYED_AWAY}, so this one stops", where and f"{where} without them")
        elif is_voluntary and (self._had_peers or self._options.ticket):
            advice = "To get that model, train until swarm.is_over, or call swarm.wait_for_end() after the last step"
            why = f"this member leaves early, at {self.progress:.0%} of the run, without the final model"
            self._report_no_common_model(f"{why}. {advice}" if self._node.others else why, where)
        elif where:
            self._node.notify(f"this member stops at {self.progress:.0%} of the run; {where}")

    def _save_on_termination(self, is_ending: bool) -> None:
        if not is_ending:
            self._checkpoints.save()
            return
        self._sync.leave(is_consistent=False)
        self._node.stop("its process ends")
        self._save_unfinished()

    def _on_departure(self) -> None:
        if self._node.waits_for_data:
            self._common_model.restore()
        if self._final_file is not None:
            self._node.notify(self._final_file.write_before_departure())

    def _load_final_model(self, waits: Waits[Outcome | None]) -> Outcome | None:
        if self._model.is_streamed and (tensor := self._model.first_non_finite_tensor()):
            self._leave_with_non_finite_model(tensor)  # or peers would wait for its slices
        is_first_call = not self._trainer.holds_final_model
        self._checkpoints.close()
        outcome = wait_for(waits)
        self._has_final_model = outcome is not None and bool(outcome.digest)
        if outcome is None and not self._sync.is_finite:
            self._leave_with_non_finite_model(self._model.first_non_finite_tensor())
        if outcome is not None and outcome.digest:
            self._on_final_model(outcome.models)
        if self._final_file is not None:
            self._final_file.write()
        # A deployed program that fails before it has written its own file can be run again from this model.
        if is_first_call and (self.folder / KEEP_REQUEST).exists():
            self._checkpoints.save()
        elif is_first_call and self._final_file is not None and self._final_file.is_written:
            self._checkpoints.delete()
        return outcome

    def _on_final_model(self, models: int) -> None:
        """Hook for local state that must match the common model, which is loaded and is the mean of so many models."""

    def _on_end_together(self) -> None:
        """Hook for the last thing that the members do together, once their loops have ended with the common model."""

    def _keep_final_model(self, name: str, save: Callable[[Path], None]) -> FinalFile:
        """Have `save` write the final model to this file in the run folder, since the program may fail to save it."""
        self._final_file = FinalFile(self.folder / name, save)
        return self._final_file

    def _report(self, outcome: Outcome | None) -> None:
        node, outcome = self._node, outcome or Outcome()
        model = "the final model"
        apart = f"{node.silent_members} of the members fell silent, and may have ended with another model"
        if outcome.digest and node.silent_members >= outcome.models:
            part = f"this member ends with {outcome.digest}, the mean of only {outcome.models} members' models"
            self._report_no_common_model(f"the swarm may have split: {apart}", part)
            model = "this side's model"
        elif outcome.digest:
            line = f"the common model is {outcome.digest}, the mean of {outcome.models} members' models"
            node.notify(f"{line}; {apart}" if node.silent_members else line)
            if node.speed_up and not environment.current().local_folder:  # else the launcher says it
                node.notify(f"while this member trained, the swarm was {speed_up_text(node.speed_up)}")
        elif node.is_last_survivor:
            node.notify("the other members are gone, so this one has finished the run alone")
        elif outcome.note:
            warnings.warn(text := f"the final averaging is incomplete: {outcome.note}", stacklevel=5)
            failures.report(failures.Reason.NO_COMMON_MODEL, text)
            model = "this member's own model"
        was_alone = not (self._had_peers or self._options.ticket)  # then the program saves what it would without gossip
        if self._final_file is not None and not was_alone and (notice := self._final_file.notice(model)):
            node.notify(notice)

    def _report_no_common_model(self, *parts: str) -> None:
        self._node.notify(text := "; ".join(filter(None, parts)))
        failures.report(failures.Reason.NO_COMMON_MODEL, text)

    @property
    def digest(self) -> str | None:
        """Identifies the common final model: members with the same digest have bit-identical values.

        It is None until that model is loaded, and if this member keeps its own.
        """
        return self._node.outcome.digest if self._has_final_model and self._node.outcome else None

    def wait_for_end(self) -> None:
        """Stay in the swarm without further steps, so that the final model is loaded when the `with` block ends.

        Returns when the run is over, no other member trains, or nobody has made a step for ten minutes.
        """
        wait_for(self._serve_until_end())

    def _serve_until_end(self, ignore_idle: bool = False) -> Waits[None]:
        """Answer exchanges without making steps. With `ignore_idle`, keep waiting even if no peer makes steps."""
        self._flush_step_count()
        self._is_out_of_steps = True
        if self._node.is_over or (self._sync.is_alone and not self._node.cut_off_from):
            return
        self._node.notify("this member has made its steps, and waits for the final model; Ctrl-C leaves without it")
        linked_at = time.perf_counter()
        progress = Progress(lambda _: None, math.inf if ignore_idle else IDLE_S)
        first_step_deadline = math.inf if ignore_idle else linked_at + FIRST_STEP_S + 2 * self._sync.step_s
        while (
            not self._node.has_ended.wait(0.1)
            and not self._node.is_over
            and progress.should_continue(self.progress, "")
        ):
            self._sync.sync_now()
            # Declaring that this member has no steps left pauses its node, and a paused node cannot change its layout.
            # So declare it only while no change of layout is pending.
            self._node.set_out_of_steps(self._node.unfrozen == self._model.frozen.unfrozen)
            self._restart_if_layout_changed()
            if not self._sync.is_alone:
                linked_at = time.perf_counter()
            elif self._are_others_gone(time.perf_counter() - linked_at):
                self._end_if_nearly_done()
                if not self._node.is_over:
                    self._node.notify("no other member is left to make the remaining steps")
                break
            if self._node.cut_off_from or any(status.step for status in self._node.others):
                first_step_deadline = math.inf
            elif time.perf_counter() > first_step_deadline:
                break
            yield 0.0
        if not (ignore_idle or self._node.is_over):
            self._node.set_out_of_steps(False)  # unpause the node, or a further step would block forever

    def _end_if_nearly_done(self) -> None:
        if self.progress >= 1 - LOST_SHARE_MAX:
            self._node.end_alone()

    def _are_others_gone(self, unlinked_s: float) -> bool:
        node = self._node
        return unlinked_s > CUT_OFF_S or not (node.silent_members if node.cut_off_from else node.others)

    def on_dataset(self, samples: int, *, is_shared: bool) -> None:
        """Record the size of the loop's dataset, which counts unless `join` was given `samples`."""
        if not is_shared or samples >= self._found_data_size.samples:  # a smaller one is probably for validation
            self._found_data_size = DataSize(samples, is_shared)

    def check_split(self, training: Any) -> None:
        """Raise SpecError if the first dataset that the loop divides has rows that another member holds out."""
        if self._shares_metrics and not (self._options.samples or self._bulletin.has_posted("held_out")):
            check_held_out_rows(self._bulletin, training, is_joiner=bool(self._options.ticket))

    def with_bulletin(self, action: Callable[[Bulletin], Any], on_all_ranks: bool = True) -> Any:
        """Return the result of `action`, which may publish what this member knows of its data."""
        return action(self._bulletin)

    def on_batch_size(self, samples: int) -> None:
        """Record the samples in one optimizer step. With fewer than the first member has, a step counts less."""
        self._batch = self._trainer.loop_batch = 0 if self.is_private else min(max(0, int(samples)), 2**32 - 1)

    def _data_size(self) -> DataSize:
        """Return the size by which the swarm weights this member's steps."""
        return DataSize(self._options.samples) if self._options.samples else self._found_data_size

    def resume_at(self, fraction: float) -> None:
        """Record, before the first step, that the weights which the model had at `join` have come this far."""
        if fraction > 0:
            try:
                self._resume_at(min(1.0, fraction))
            except GossipError as error:  # before the loop, which would otherwise leave the swarm
                self.__exit__(type(error), error, None)
                raise
            self._guards.on_joined(has_trained=self._trainer.steps > 0)  # it may have those weights again
        self._begin_loop()

    def _after_step(self) -> None:
        self._raise_failure()
        self._trainer.data_size, self._trainer.loop_batch = self._data_size(), self._batch
        self._is_out_of_steps, self._may_vote = False, True
        if self._stop_signals is not None:
            self._stop_signals.watch()
        self._begin_loop()
        # Wait until the progress includes this step, so that `is_over` is current before the next slow step starts.
        # A streamed model's node is busy after a step, so its loop waits only when the end may be near.
        is_midway = 0 < self._sync.progress_at(self._sync.steps + END_MARGIN_STEPS) < 1
        if self._sync.has_long_steps and not (self._model.is_streamed and is_midway):
            self._node.wait_until_counted(STEP_COUNT_WAIT_SHARE * self._sync.step_s)
        if not self._sync.is_finite:
            self._leave_with_non_finite_model(self._model.first_non_finite_tensor())
        if self._recorder is not None:
            self._recorder.on_steps(self._trainer, self.total_steps, self._node.progress)
        was_alone = self._is_alone
        self._is_alone = self._node.is_left_alone
        if self._is_alone and not was_alone and not self._node.is_over and not self._node.expects_others:
            self._node.notify("all other members have left, and this one trains on alone")
        self._measurements.poll()
        self._termination.on_step()
        self._common_model.on_step(self._node.all_heard_at)
        self._checkpoints.on_step()
        self._restart_if_layout_changed()
        self._compare_with_others()

    def _compare_with_others(self) -> None:
        self._had_peers |= bool(self._node.others)
        if self._guards.after_step(self._node):
            self._on_comparison()

    def _on_comparison(self) -> None:
        """Hook for an adapter's own checks that may wait for a GPU. It is called every few seconds."""

    def _on_batch_checksum(self, checksum: int) -> None:
        if not self._found_data_size.is_shared:  # else gossip divides the data
            self._guards.on_batch(checksum)

    def _leave_with_non_finite_model(self, tensor: str) -> NoReturn:
        self._node.fail(self._trainer.steps, self._trainer.loss)
        where = f", first in {tensor}" if tensor else ""
        raise GossipError(
            f"the model holds invalid numbers after {self._trainer.steps:,} steps{where}, so it has left the swarm; "
            "a smaller learning rate may help"
        )
