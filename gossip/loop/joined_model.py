"""Joins a user's model to a swarm: starts its node, checks that the model matches, and restarts for a new layout.

A model's layout says which of its tensors are averaged. Its fingerprint summarises the settings and frozen weights that
must be equal on all members.
"""

import math
import secrets
import time
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from gossip.errors import GossipError, NetworkError, SpecError
from gossip.loop import local_swarm
from gossip.loop.launch import environment
from gossip.loop.model.fingerprint import Fingerprint
from gossip.loop.model.mismatch import ModelMismatchError
from gossip.loop.model.user_model import UserModel, without_external_tensors
from gossip.loop.node import BackgroundNode
from gossip.loop.options import LoopOptions
from gossip.loop.saving.common_model import CommonModel
from gossip.loop.saving.folder_checkpoint import FolderCheckpoints, OptimizerState, checkpointed_member, load_checkpoint
from gossip.loop.saving.resuming import find_resumable_member
from gossip.loop.saving.saved_member import SavedMember
from gossip.loop.saving.starting_weights import StartingWeights
from gossip.loop.sync.downloads import Progress
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.loop.sync.means import wait_for
from gossip.node.folder import RunFolder, RunLock
from gossip.swarm.description import RunDescription
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.protocol.interface.messages import FragmentRequest, fingerprint_index
from gossip.swarm.protocol.newcomers.resuming import PROGRESS_LAG_MAX
from gossip.swarm.protocol.resume_state import with_model_samples
from gossip.swarm.transfer.files import Read

FRAGMENT_TIMEOUT_S = 600.0  # joining fails if no fragment of the swarm's model arrives for this long
FINGERPRINT_TIMEOUT_S = 60.0  # long, because a fingerprint may be queued behind fragments
FINGERPRINT_SOURCES_MAX = 3  # the maximum number of members that are asked for their fingerprints
STEP_COUNT_TIMEOUT_S = 1.0  # timeout for the node to count the loop's last steps
PROGRAMS_CHECKPOINT = "the program's checkpoint"
LAYOUT_WAIT_S = 60.0  # warn if a peer has not adopted the unfrozen parameters after this long


class JoinedModel:
    """A user's model with the trainer and node that exchange it. All three are replaced when the layout changes."""

    _may_resume_by_count = False  # whether the loop may call `_resume_at`
    _optimizer_state: OptimizerState | None = None  # set by an adapter before it joins

    def __init__(self, description: RunDescription) -> None:
        self._description = description
        self._checkpointed: SavedMember | None = None  # if its weights are still to be loaded from the run folder
        self._has_compared_fingerprints = self._has_loaded_checkpoint = False
        self._starting_weights: StartingWeights | None = None
        self._restored_weights: Read | None = None  # the starting weights, if the node's restart is to load them
        self._knows_progress = False  # whether the program's weights came with their progress, or the loop has begun
        self._origin = ""  # of the weights that the member has had since its start, unless it has downloaded others
        self._steps_before: int | None = None  # those in the run folder's log, if the member has been there before

    def _find_earlier_run(
        self, model: UserModel, options: LoopOptions, previous_member: SavedMember | None, any_scaling: bool
    ) -> tuple[LoopOptions, RunLock | None]:
        """Return options that continue an unfinished run or a loaded checkpoint, and the lock of that run's folder.

        With `any_scaling`, the program has not chosen one, so a run continues with the one that it began with.
        """
        loaded = options.progress
        options = replace(options, progress=None)
        if options.resume_from is not None:
            member = options.resume_from
            self._knows_progress, self._origin = True, PROGRAMS_CHECKPOINT
            folder = options.run_dir or Path(member.folder)
            if member.current_swarm_file(folder) is not None and not (options.fresh or RunFolder(folder).is_finished):
                options = replace(options, resume_from=self._checkpoint_beyond(member.model_samples, folder) or member)
            return options, None
        known = previous_member.swarm.swarm_id if previous_member else loaded.swarm_id if loaded else ""
        found = find_resumable_member(
            options, self._description, lambda names: model.with_layout(names, 0) is not None, any_scaling, known
        )
        if found is None:
            if loaded is not None and previous_member is None and not (options.ticket or options.fresh):
                options = replace(options, progress=loaded.for_new_swarm(self._description))
            if options.progress is not None:
                self._knows_progress, self._origin = True, f"{PROGRAMS_CHECKPOINT}, in a new swarm"
            return options, None
        member, lock = found
        self._steps_before = member.steps
        is_in_memory = previous_member is not None and previous_member.node_key == member.node_key
        if previous_member is not None and is_in_memory:  # it matches the model's current weights
            member = previous_member
        member = member if loaded is None else loaded.applied_to(member)
        if member.notes:
            self._knows_progress, self._origin = True, "the model in memory" if is_in_memory else PROGRAMS_CHECKPOINT
        kept = None if is_in_memory else self._checkpoint_beyond(member.model_samples, Path(member.folder))
        return replace(options, resume_from=kept or member), lock

    def _checkpoint_beyond(self, samples: float, folder: Path) -> SavedMember | None:
        """Choose the folder's checkpoint and return its member, if it is further than the program's own."""
        kept = checkpointed_member(folder)
        # The program's has all of its state, and need not be replaced for a step that was counted a moment later.
        if kept is None or (samples and kept.model_samples <= samples + 1):
            return None
        self._checkpointed, self._origin = kept, f"the model saved in {folder}"
        return kept

    def _open_checkpoints(self) -> None:
        assert self._node.folder is not None
        self._common_model = CommonModel(self._trainer)
        self._checkpoints = FolderCheckpoints(
            self._node.folder, self._trainer, self._optimizer_state, self._node.model_notes, self._node.notify
        )

    def _abort_join(self) -> None:
        self._begin_loop(announces=False)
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
            error = ModelMismatchError(names, names, difference)
            error.settings = peer_fingerprints[0].settings
            raise error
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
        if (saved_member := options.resume_from) is not None:
            names = saved_member.description.layout
            unfrozen = int(saved_member.unfrozen, 16)
            if (names, unfrozen) != (model.names, 0):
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
                self._sync.do_jobs(local_swarm.POLL_S if self._node.waits_for_others else 0.1, may_run_jobs)
                is_ready = self._sync.may_step.is_set() or self._node.has_ended.is_set()
                # The node stays until `LoopAsTrainer.finish` is called, so do not wait for it in a run that is over.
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
                    self._open_checkpoints()
                    return
                elif self._node.waits_for_others:
                    self._node.wake()
                else:
                    share = self._node.downloaded_share
                    notice = (
                        f"{share:.0%} of the swarm's model has been downloaded, "
                        f"and the run is {self._node.progress:.0%} complete"
                        if share or self._node.others
                        else "looking for a member that has the swarm's model"
                    )
                    if not progress.should_continue(share, notice):
                        raise NetworkError(f"no part of the swarm's model has arrived for {FRAGMENT_TIMEOUT_S:.0f} s")
        except BaseException:  # including Ctrl-C, because the caller has no object with which to stop the node
            self._abort_join()
            raise

    def _start(self, model: UserModel, options: LoopOptions, lock: RunLock | None = None) -> None:
        self._model = model
        self._options = options
        saved = options.resume_from or options.progress
        steps = saved.steps if saved else 0
        self._trainer = LoopAsTrainer(model, secrets.randbits(63), steps, PolicyConfig(rule=options.rule))
        self._sync = self._trainer.sync
        self._trainer.policy.restore(options.resume_from.policy if options.resume_from else {})
        self._load_or_keep_weights()
        self._node = BackgroundNode(self._trainer, self._description.with_layout(model.names), options, lock)
        self._layouts_last_matched_at = time.perf_counter()

    def _load_or_keep_weights(self) -> None:
        """Load the weights that the node is to start with. Keep the program's if they may turn out to be further."""
        member = self._options.resume_from
        may_be_replaced = member is not None or self._options.ticket or self._options.secret_file
        if self._may_resume_by_count and may_be_replaced and not (self._knows_progress or self._starting_weights):
            self._starting_weights = StartingWeights(Path(member.folder) if member else None, self._trainer)
        if self._checkpointed is not None:
            load_checkpoint(self._checkpointed, self._trainer, self._optimizer_state)
            self._has_loaded_checkpoint, self._checkpointed = True, None
        if self._restored_weights is not None:
            self._trainer.load(self._restored_weights)
            self._restored_weights = None

    def _resume_at(self, fraction: float) -> None:
        """Take the loop's word, before its first step, that the weights it had at `join` have come this far.

        If a model that is far behind has replaced them, the node restarts with them as its checkpoint. Raises SpecError
        if the other members would not adopt them.
        """
        samples = fraction * self._node.total_steps
        lead = fraction - self._node.progress
        if self._knows_progress or lead <= 0:
            return
        if not self._has_loaded_checkpoint and self._node.resume_own_model_at(samples):
            self._origin = PROGRAMS_CHECKPOINT
            return
        read = self._starting_weights.reader(self._trainer) if self._starting_weights else None
        if lead <= PROGRESS_LAG_MAX or read is None or (member := self.saved()) is None:
            return
        start_together = self._options.secret_file or environment.current().local_folder
        if self._steps_before is None and not (start_together or self._node.has_restarted_peer):
            raise SpecError(
                f"this program resumes at {fraction:.0%} of the run, but the swarm is at {self._node.progress:.0%} "
                "and takes no model from a newcomer; start the first member from this checkpoint, or join without it"
            )
        self._sync.leave(is_consistent=False)
        self._node.stop_to_restart()
        self._trainer.close()
        self._restored_weights, self._origin = read, PROGRAMS_CHECKPOINT
        member = msgspec.structs.replace(member, notes=with_model_samples(member.notes, samples), policy={})
        self._start_and_wait(self._model, replace(self._options, resume_from=member, ticket=""))
        self._sync.sync_now()

    def _begin_loop(self, *, announces: bool = True) -> None:
        """Forget the weights from before `join`, and say what a member that is not new continues from."""
        self._knows_progress = True
        if self._starting_weights is not None:
            self._starting_weights.delete()
            self._starting_weights = None
        origin, self._origin = self._origin, ""
        steps_before, self._steps_before = self._steps_before, None
        if not announces or not (origin or steps_before):
            return
        fresh = "--fresh" if environment.current().run else "fresh=True"
        origin = "the other members' model" if self._node.has_downloaded else origin
        self._node.notify(
            f"continuing at {self._node.progress:.0%} of the run, from {origin}; {fresh} begins anew"
            if origin
            else f"the work of this member's {steps_before:,} steps is lost, since neither it nor another member has "
            "the model; it starts again from the program's weights"
        )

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
        self._checkpoints.close()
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
