"""Joins a user's model to a swarm: starts its node, checks that the model matches, and restarts for a new layout.

A model's layout says which of its tensors are averaged. Its fingerprint summarises the settings and frozen weights that
must be equal on all members.
"""

from __future__ import annotations

import math
import secrets
import time
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from gossip.errors import GossipError, NetworkError
from gossip.loop.downloads import Progress
from gossip.loop.fingerprint import Fingerprint
from gossip.loop.folder_checkpoint import checkpointed_member, load_weights
from gossip.loop.means import wait_for
from gossip.loop.node import BackgroundNode, LoopOptions, ModelMismatchError
from gossip.loop.resuming import find_resumable_member
from gossip.loop.saved_member import SavedMember
from gossip.loop.starting_weights import StartingWeights
from gossip.loop.trainer import LoopTrainer
from gossip.loop.user_model import UserModel, without_external_tensors
from gossip.mixing.config import PolicyConfig
from gossip.protocol.interface.messages import FragmentRequest, fingerprint_index
from gossip.protocol.newcomers.resuming import PROGRESS_LAG_MAX
from gossip.protocol.resume_state import with_model_samples
from gossip.runs import RunLock
from gossip.spec import Experiment
from gossip.spec.experiment import from_canonical

FRAGMENT_TIMEOUT_S = 600.0  # joining fails if no fragment of the swarm's model arrives for this long
FINGERPRINT_TIMEOUT_S = 60.0  # long, because a fingerprint may be queued behind fragments
FINGERPRINT_SOURCES_MAX = 3  # the maximum number of members that are asked for their fingerprints
STEP_COUNT_TIMEOUT_S = 1.0  # timeout for the node to count the loop's last steps
LAYOUT_WAIT_S = 60.0  # warn if a peer has not adopted the unfrozen parameters after this long


class JoinedModel:
    """A user's model with the trainer and node that exchange it. All three are replaced when the layout changes."""

    _may_resume_by_count = False  # whether the loop may call `_resume_at`

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._checkpointed: SavedMember | None = None  # if its weights are still to be loaded from the run folder
        self._has_compared_fingerprints = False
        self._starting_weights: StartingWeights | None = None
        self._restores_starting_weights = False
        self._knows_progress = False  # whether the weights came with their progress, or the loop has begun

    def _find_earlier_run(
        self, model: UserModel, options: LoopOptions, previous_member: SavedMember | None, any_scaling: bool
    ) -> tuple[LoopOptions, RunLock | None]:
        """Return options that continue an unfinished run or a loaded checkpoint, and the lock of that run's folder.

        With `any_scaling`, the program has not chosen one, so a run continues with the one that it began with.
        """
        lock = None
        loaded_progress = options.progress
        options = replace(options, progress=None)
        if options.resume_from is None:
            resumable = find_resumable_member(
                options, self._experiment, lambda names: model.with_layout(names, 0) is not None, any_scaling
            )
            if resumable is not None:
                saved_member, lock = resumable
                if previous_member is not None and previous_member.node_key == saved_member.node_key:
                    # Prefer the state kept in memory. Unlike the run folder, it matches the model's current weights.
                    saved_member = previous_member
                elif (kept := checkpointed_member(Path(saved_member.folder))) and (
                    loaded_progress is None or loaded_progress.steps < kept.steps
                ):
                    saved_member = self._checkpointed = kept
                    loaded_progress = None
                    options.on_notice(f"resuming from the model that this member saved after {kept.steps:,} steps")
                options = replace(
                    options,
                    resume_from=saved_member if loaded_progress is None else loaded_progress.applied_to(saved_member),
                )
            elif loaded_progress is not None and previous_member is None and not (options.ticket or options.fresh):
                options = replace(options, progress=loaded_progress.for_new_swarm(self._experiment))
                if options.progress is not None:
                    options.on_notice("a new swarm continues from the checkpoint's progress; fresh=True starts at 0")
        return options, lock

    def _abort_join(self) -> None:
        self._drop_starting_weights()
        self._node.stop("it could not join")
        self._trainer.close()

    def _check_model_matches_swarm(self, names: tuple[str, ...]) -> None:
        """Raise ModelMismatchError unless settings and frozen values match the swarm's.

        `names` is the local model's description.
        """
        self._compare_fingerprints(names)
        has_same_description = self._model.names in (names, without_external_tensors(names))
        if not has_same_description and not self._model.frozen.matches_by_sketch(self._node.others):
            raise ModelMismatchError(names, self._model.names)

    def _may_change_model(self, names: tuple[str, ...]) -> bool:
        """Return whether the node's jobs may run while it joins. Raise ModelMismatchError for an incompatible model.

        Jobs are functions that the node queues for the user's thread. They write to a streamed model's tensors, so they
        must wait for the compatibility check: a rejected model has to stay unchanged.
        """
        frozen = self._model.frozen
        others = self._node.others
        if not (others or self._trainer.transfer.is_loading):
            return True
        # Peers have unfrozen more tensors. Frozen values can be compared only after a restart with their layout.
        if frozen.merged_mask(others) != frozen.unfrozen:
            return False
        self._check_model_matches_swarm(names)
        return True

    def _compare_fingerprints(self, names: tuple[str, ...]) -> None:
        """Raise ModelMismatchError if the fingerprints differ. Runs once, when a peer with our layout is known."""
        local_fingerprint = self._options.fingerprint
        if self._has_compared_fingerprints:
            return
        members = self._node.comparable_peers()
        if not members:
            return
        self._has_compared_fingerprints = True
        if not (peer_fingerprints := self._fetch_fingerprints(members[:FINGERPRINT_SOURCES_MAX])):
            self._node.notify(
                "no member has sent its model's settings, so they were not compared; the link may be too slow"
            )
        elif difference := next(filter(None, map(local_fingerprint.difference, peer_fingerprints)), ""):
            raise ModelMismatchError(names, names, difference)
        elif unmatched := max(map(local_fingerprint.unmatched_keys, peer_fingerprints)):
            self._node.notify(
                "these settings were not compared with all members, because only some members pass them to join: "
                f"{unmatched}"
            )

    def _fetch_fingerprints(self, members: list[bytes]) -> list[Fingerprint]:
        """Download these members' fingerprints, until one has the same keys of `join(same=...)` as ours."""
        fingerprints: list[Fingerprint] = []
        local_fingerprint = self._options.fingerprint
        deadline = time.perf_counter() + FINGERPRINT_TIMEOUT_S

        def on_fragment(member: bytes, index: int, body: bytes) -> None:
            if (remote := Fingerprint.decode(body)) is not None:
                fingerprints.append(remote)

        def should_continue() -> bool:
            has_time = time.perf_counter() < deadline and not self._node.has_ended.is_set()
            return has_time and all(map(local_fingerprint.unmatched_keys, fingerprints))

        request = FragmentRequest(fingerprint_index(self._trainer.replica.fragments))
        wait_for(self._node.download(members, [request], on_fragment, should_continue))
        return fingerprints

    def _join(self, model: UserModel, options: LoopOptions, lock: RunLock | None) -> None:
        """Join the swarm. If the swarm started with a different set of frozen parameters, adopt its layout."""
        may_run_jobs = partial(self._may_change_model, model.names)
        self._knows_progress = bool(options.progress or (options.resume_from and options.resume_from.notes))
        if (saved_member := options.resume_from) is not None:
            names = from_canonical(saved_member.experiment.encode()).model.torch
            unfrozen = int(saved_member.unfrozen, 16)
            if names and (names, unfrozen) != (model.names, 0):
                model = model.with_layout(names, unfrozen) or model
        try:
            self._start_and_wait(model, options, lock, may_run_jobs)
        except ModelMismatchError as error:
            if error.names == model.names or (rebuilt := model.with_layout(error.names, 0)) is None:
                raise
            self._start_and_wait(rebuilt, options, None, may_run_jobs)

    def _start_and_wait(
        self,
        model: UserModel,
        options: LoopOptions,
        lock: RunLock | None = None,
        may_run_jobs: Callable[[], bool] = lambda: True,
    ) -> None:
        """Start a node and wait until it has a model. Restart it whenever peers have unfrozen more parameters.

        The node's queued jobs run only while `may_run_jobs` returns True; see `LoopSteps.do_jobs`.
        """
        progress = Progress(options.on_notice, FRAGMENT_TIMEOUT_S)
        has_state = bool(options.resume_from and options.resume_from.notes)
        self._start(model, options, lock)
        try:
            while True:
                self._sync.do_jobs(0.1, may_run_jobs)
                is_ready = self._sync.may_step.is_set() or self._node.has_ended.is_set()
                # The node stays until `LoopTrainer.finish` is called, so do not wait for it in a run that is over.
                if self._node.is_over:
                    is_ready |= not self._trainer.transfer.is_loading
                self._raise_failure()
                if is_ready:
                    self._node.refresh()  # a learning rate schedule reads the progress before the first step
                if self._node.unfrozen != self._model.frozen.unfrozen and (saved_member := self.saved()) is not None:
                    saved_member = saved_member if has_state else msgspec.structs.replace(saved_member, notes={})
                    self._start(
                        self._stop_for_unfreezing(self._node.unfrozen), replace(options, resume_from=saved_member)
                    )
                elif is_ready:
                    return
                else:
                    share = self._node.downloaded_share
                    notice = (
                        f"{share:.0%} of the swarm's model has been downloaded, "
                        f"and the run is {self._node.progress:.0%} complete"
                    )
                    if not progress.should_continue(share, notice):
                        raise NetworkError(f"no part of the swarm's model has arrived for {FRAGMENT_TIMEOUT_S:.0f} s")
        except BaseException:  # including Ctrl-C, because the caller has no object with which to stop the node
            self._abort_join()
            raise

    def _start(self, model: UserModel, options: LoopOptions, lock: RunLock | None = None) -> None:
        model_spec = msgspec.structs.replace(self._experiment.model, torch=model.names)
        self._model = model
        self._options = options
        saved = options.resume_from or options.progress
        steps = saved.steps if saved else 0
        self._trainer = LoopTrainer(model, secrets.randbits(63), steps, PolicyConfig(rule=options.rule))
        self._sync = self._trainer.sync
        self._trainer.policy.restore(options.resume_from.policy if options.resume_from else {})
        if self._checkpointed is not None:
            load_weights(self._checkpointed, self._trainer)
            self._checkpointed = None
        self._save_or_restore_starting_weights(options.resume_from)
        self._node = BackgroundNode(
            self._trainer, msgspec.structs.replace(self._experiment, model=model_spec), options, lock
        )
        self._layouts_last_matched_at = time.perf_counter()

    def _save_or_restore_starting_weights(self, member: SavedMember | None) -> None:
        if self._starting_weights is not None:
            if self._restores_starting_weights:
                self._restores_starting_weights = False
                self._starting_weights.restore(self._trainer)
        elif self._may_resume_by_count and member is not None and not member.notes:
            self._starting_weights = StartingWeights(Path(member.folder), self._trainer)

    def _resume_at(self, fraction: float) -> None:
        """Take the loop's word, before its first step, that the weights it had at `join` have come this far.

        If a download has replaced them by a model that is far behind, the node restarts with them as its checkpoint.
        """
        samples = fraction * self._node.total_steps
        lead = fraction - self._node.progress
        if self._knows_progress or lead <= 0 or self._node.resume_own_model_at(samples):
            return
        weights = self._starting_weights
        if lead <= PROGRESS_LAG_MAX or weights is None or not weights.can_restore(self._trainer):
            return
        if (member := self.saved()) is None:
            return
        self._node.notify(f"the loop resumes at {fraction:.0%} of the run, ahead of the swarm, so it keeps its weights")
        self._sync.leave(is_consistent=False)
        self._node.stop_to_restart()
        self._trainer.close()
        self._restores_starting_weights = True
        member = msgspec.structs.replace(member, notes=with_model_samples(member.notes, samples), policy={})
        self._start_and_wait(self._model, replace(self._options, resume_from=member, ticket=""))
        self._sync.sync_now()

    def _drop_starting_weights(self) -> None:
        """Forget the weights from before `join`, once the loop has begun."""
        self._knows_progress = True
        if self._starting_weights is not None:
            self._starting_weights.delete()
            self._starting_weights = None

    def _stop_for_unfreezing(self, unfrozen: int) -> UserModel:
        """Stop the node, and return the model with the mask `unfrozen`, for the restart."""
        self._node.stop_to_restart()
        self._trainer.close()
        model = self._model.with_layout(self._model.names, unfrozen)
        assert model is not None
        return model

    def _restart_if_layout_changed(self) -> None:
        """Restart the node with a longer vector if any member has unfrozen parameters. See frozen_part.py."""
        frozen = self._model.frozen
        if not frozen.full_mask or self._node.is_over:
            return
        unfrozen = self._node.unfrozen | frozen.newly_trained_mask()
        if unfrozen == frozen.unfrozen:
            self._warn_if_layouts_differ()
            return
        self._flush_step_count()
        if self._node.is_over or not self._sync.may_step.is_set() or (saved_member := self.saved()) is None:
            return
        old_trainer = self._trainer
        old_trainer.sync.leave(is_consistent=True)
        model = self._stop_for_unfreezing(unfrozen)
        old_trainer.sync.sync_now()
        self._start_and_wait(model, replace(self._options, resume_from=saved_member, ticket=""))
        self._trainer.loss = old_trainer.loss
        self._trainer.accuracy = old_trainer.accuracy
        self._sync.sync_now()

    def _warn_if_layouts_differ(self) -> None:
        frozen = self._model.frozen
        now = time.perf_counter()
        if not frozen.unfrozen or all(map(frozen.has_same_layout, self._node.others)):
            self._layouts_last_matched_at = max(self._layouts_last_matched_at, now)
        elif now > self._layouts_last_matched_at + LAYOUT_WAIT_S:
            self._layouts_last_matched_at = math.inf
            warnings.warn(
                f"parameters were unfrozen, and for {LAYOUT_WAIT_S:.0f} s another member has exchanged nothing with "
                "this one: it probably makes no steps",
                stacklevel=2,
            )

    def saved(self) -> SavedMember | None:
        """Return the state needed to rejoin as the same member, or None once it has left."""
        return self._node.saved()

    def _flush_step_count(self) -> None:
        """Have the node count all steps, so that it notices if the loop's last step has completed the run."""
        if not self._node.has_ended.is_set():
            self._node.wait_until_counted(STEP_COUNT_TIMEOUT_S)
            self._node.recount()

    def _raise_failure(self) -> None:
        failure = self._node.failure
        if isinstance(failure, GossipError):
            raise failure
        if failure is not None:
            raise GossipError(f"the node has failed ({failure!r}); the model is unchanged") from failure
