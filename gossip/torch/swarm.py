"""A PyTorch model and its optimizer as a member of a swarm."""

import math
import warnings
import weakref
from collections.abc import Callable, Sequence, Sized
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from types import TracebackType
from typing import Any, cast

import msgspec
from torch import Tensor, jit, nn
from torch.optim import Optimizer

from gossip.errors import SpecError
from gossip.loop.arguments import DEFAULT_SCALING
from gossip.loop.checks.guards import Probes
from gossip.loop.launch import environment
from gossip.loop.member import LoopMember
from gossip.loop.model.fingerprint import Fingerprint
from gossip.loop.model.frozen_part import DIGEST_PREFIX
from gossip.loop.options import LoopOptions
from gossip.loop.saving.saved_member import SavedMember
from gossip.loop.sync.gradient_pairs import GradientPairs
from gossip.loop.sync.means import wait_for
from gossip.node.naming import without_host_name
from gossip.swarm.protocol.interface.events import DataSize
from gossip.torch.decisions import share_scheduler
from gossip.torch.gradients import GradientSampler, watch_gradients
from gossip.torch.loss_watch import LossWatch
from gossip.torch.optim.optimizer_state import TorchOptimizerState
from gossip.torch.optim.optimizers import (
    Optimizers,
    call_after_each_step,
    parameter_owners,
    stepping_optimizer,
    unwrap_optimizers,
)
from gossip.torch.optim.saved_progress import add_progress_to_state_dicts, loaded_progress, store_progress_in_optimizer
from gossip.torch.optim.scaled_rate import ScaledRate
from gossip.torch.pickling import UnsavedHook
from gossip.torch.plain.best_model import BestModel
from gossip.torch.plain.final_file import FILE_NAME, save_final_model
from gossip.torch.plain.loop_checks import BatchCheck, ScheduleCheck
from gossip.torch.plain.other_averages import OtherAverage
from gossip.torch.plain.plain_loop import PlainLoop
from gossip.torch.privacy.opacus import Privacy
from gossip.torch.readings import Readings
from gossip.torch.rendezvous import find_process_group
from gossip.torch.renormalisation import Renormalisation
from gossip.torch.sampler import SwarmSampler, new_sampler
from gossip.torch.scales import current_rate, optimizer_scales, watch_inputs
from gossip.torch.settings import SameSettings, collect_settings
from gossip.torch.swarm_reference import SavedByReference
from gossip.torch.values.buffers import Buffers
from gossip.torch.values.common_buffers import CommonBuffers
from gossip.torch.values.frozen_values import frozen_tensors
from gossip.torch.values.moving_average import has_average
from gossip.torch.values.overwrites import sample_weights
from gossip.torch.values.parameters import user_model
from gossip.torch.values.tensors import Tensors
from gossip.torch.values.trained_values import TrainedValues

# The swarm that each model is currently in.
_active_swarms: weakref.WeakKeyDictionary[nn.Module, weakref.ref[Swarm]] = weakref.WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class ManuallyCountedOptimizers:
    """Marks optimizers whose steps are not counted automatically. The caller calls `swarm.step` instead."""

    optimizers: Sequence[Optimizer]


def hook_steps(
    model: nn.Module,
    optimizer: Optimizers,
    controls: Callable[[], tuple[float, float]],
    on_step: Callable[[], None] | None,
    pairs: Callable[[], GradientPairs] | None = None,
    renormalise: bool = True,
    announces: Callable[[], bool] = lambda: True,
) -> ExitStack:
    """Install the hooks that scale the learning rate, renormalise BatchNorm layers and report steps.

    Args:
        model: The unwrapped module.
        optimizer: One optimizer or several.
        controls: Returns the learning rate factor and the strength of renormalisation.
        on_step: Called after each step of the last optimizer.
        pairs: Returns what measures the gradients, if this process does that.
        renormalise: Whether to use batch renormalisation.
        announces: Returns whether to print a line about renormalisation once the data count as non-IID.

    Returns:
        A stack that removes the hooks when it is closed.
    """
    optimizers = unwrap_optimizers(optimizer)
    layers = Renormalisation(model, announces)

    def update_layers(stepped: Optimizer) -> None:
        """Set the renormalisation strength of all layers except those that another optimizer trains.

        Those layers may be between their forward and backward passes. In a GAN, for example, the generator's backward
        pass may follow the discriminator's step.
        """
        others = (
            parameter_owners(optimizers).keys() - parameter_owners([stepped]).keys() if len(optimizers) > 1 else set()
        )
        layers.set_strength(controls()[1], others)  # [1] is the strength of renormalisation

    def after_step(stepped: Optimizer) -> None:
        if on_step is not None and stepped is optimizers[-1]:
            on_step()
        if renormalise:
            update_layers(stepped)

    with ExitStack() as hooks:
        hooks.callback(layers.set_strength, 0.0)
        for opt in optimizers:  # `controls()[0]` is the learning rate factor
            hooks.callback(ScaledRate(stepping_optimizer(opt), lambda: controls()[0]).remove)
        if pairs is not None:
            hooks.callback(watch_gradients(list(map(stepping_optimizer, optimizers)), pairs))
        for opt in optimizers:
            hooks.enter_context(call_after_each_step(opt, partial(after_step, opt)))
        return hooks.pop_all()


def _warn_on_load_state_dict(model: nn.Module, incompatible_keys: Any) -> None:
    # Modules that version 0.6.0 pickled inside a swarm have this hook, and refer to it by name.
    swarm = _active_swarms[model]() if model in _active_swarms else None
    if swarm is not None and len(swarm.keys) > 1 and swarm.digest is None:
        warnings.warn(
            "load_state_dict inside a swarm changes the weights that are averaged with peers: the other members' "
            "models move towards the loaded weights, or this member downloads theirs again. Load checkpoints before "
            "calling join(), or after the `with` block",
            stacklevel=4,
        )


class Swarm(PlainLoop, LoopMember, SavedByReference):
    """A PyTorch model's membership in a swarm, as returned by `join`.

    Optimizer steps are counted automatically. With several optimizers, only the last one's steps count.

    Attributes:
        model: The user's module, without wrappers.
        optimizer: The user's optimizer or list of optimizers, without wrappers.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizers,
        options: LoopOptions,
        steps: int,
        name: str,
        loss: Callable[[], Any] | None,
        counts_steps: bool = True,
        scaling: str = DEFAULT_SCALING,
        renormalise: bool = True,
        *,
        shared_buffers: Sequence[str] = (),
        is_rank: bool = False,
        has_optimizer: bool = True,
        private_steps: int | None = None,
        values: TrainedValues | None = None,
        same: SameSettings = None,
    ) -> None:
        """Join or start a swarm; see `join` for the arguments.

        If `counts_steps` is False, the caller calls `step`. `is_rank` means that this process is the first of several
        DistributedDataParallel ranks that form one member. The caller then installs the step hooks. Without
        `has_optimizer`, the loop changes the weights itself, and `optimizer` only lists them.
        """
        if model in _active_swarms:
            raise SpecError("this model is in a swarm already; leave that swarm first")
        optimizers = unwrap_optimizers(optimizer)
        self.trained_values = values or TrainedValues(model, optimizer)
        self.trained_values.check_optimizer_trains_model()
        self.model = model
        self.optimizer = optimizer
        if is_rank and private_steps is not None:
            raise SpecError("private_steps: not supported with several ranks; limit the steps in your own loop")
        privacy = Privacy(model, optimizers, shared_buffers, private_steps)
        self._privacy = privacy
        self._has_several_ranks = is_rank
        self._own_steps_sampler = None if has_optimizer or is_rank else GradientSampler()

        def guarded_loss() -> Any:
            # The loss decides which donors' models are accepted, so peers could learn about private data from that
            # choice. Check on every call, because Opacus may be added after joining.
            return 0.0 if loss is None or privacy.uses_opacus else loss()

        donor_loss = None if loss is None or privacy.uses_opacus else guarded_loss
        exchanged_model = user_model(model, optimizers, donor_loss, shared_buffers, options.rule, self.trained_values)
        self._buffers = Buffers(model, self.trained_values.average, shared_buffers)
        self.common_buffers = CommonBuffers(self._buffers, privacy.detect_opacus)
        self._downloads: tuple[object, int] | None = None  # the trainer and its count, when the buffers last followed
        self._has_agreed_on_buffers = self._holds_final_buffers = False
        probes = Probes(
            sample_weights=partial(sample_weights, [tensor for tensor in model.parameters() if tensor.requires_grad]),
            scales=partial(optimizer_scales, stepping_optimizer(optimizers[0])),
            optimizer=", ".join(type(stepping_optimizer(optimizer)).__name__ for optimizer in optimizers),
            current_rate=partial(current_rate, optimizers[0]),
            local_state=self._buffers.too_large,
            is_private=privacy.detect_opacus,
            overwriting_advice=(
                "The optimizer or the loop writes back a copy that gossip cannot find. Keep that copy in the "
                "optimizer's state, one tensor for each parameter, and load checkpoints before join"
            ),
        )
        self._has_stepped = False
        self.planned_steps = steps if isinstance(steps, int) else 0
        # These serve plain loops only, since a trainer's callback sees to the schedule, the data and the files.
        self._schedule_check = ScheduleCheck(optimizers[0])
        self._batch_check: BatchCheck | None = None
        self._other_average: OtherAverage | None = None
        self._best_model: BestModel | None = None
        self._unexchanged_count = 0  # trained tensors that are not exchanged, as of the last warning
        self._optimizers = optimizers
        # The other ranks would lack the state, and copies of the weights in it would undo a later download.
        if not (is_rank or self.trained_values.copies):
            self._optimizer_state = TorchOptimizerState(list(map(stepping_optimizer, optimizers)))
        options = replace(
            options, progress=loaded_progress(optimizers[0]), read_attachment=self.common_buffers.offer.read
        )
        options = replace(options, fingerprint=Fingerprint(collect_settings(model, same), frozen_tensors(model)))
        options = without_host_name(options) if privacy.uses_opacus else options
        super().__init__(exchanged_model, options, steps, name, scaling=scaling, probes=probes, user_object=model)
        self._keep_final_model(
            FILE_NAME,
            lambda path: save_final_model(path, self.model, self.exchanged_tensors, self.trained_values, self.digest),
        )
        with ExitStack() as on_failure:
            on_failure.callback(self._abort_join)
            on_failure.callback(self._termination.close)
            privacy_hooks = privacy.begin(self.folder, self._trainer.steps, self._node.notify, self._on_batch)
            on_failure.enter_context(privacy_hooks)
            self._loss_watch = LossWatch(
                optimizers, lambda: self._measurements.wants_loss and not privacy.uses_opacus, self._on_losses
            )
            on_failure.callback(self._loss_watch.close)
            self._compare_with_others()
            if (external := len(self.trained_values.external)) > self._unexchanged_count:
                self._node.notify(f"also exchanging {external} of the optimizer's tensors that are outside the model")

            def controls() -> tuple[float, float]:
                # Look `_trainer` up in each call, because it is replaced when frozen parameters start being exchanged.
                return self._trainer.step_controls()

            on_step = self.step if counts_steps else None
            self._hooks = ExitStack()
            if not is_rank:
                self._hooks = hook_steps(
                    model, optimizer, controls, on_step, lambda: self._sync.pairs, renormalise, self._data_may_differ
                )
                if counts_steps:
                    self._infer_batch_size(model, self._hooks)
            self._hooks.enter_context(privacy_hooks)
            self._hooks.callback(self._loss_watch.close)
            self._hooks.enter_context(add_progress_to_state_dicts(optimizers[0], self.saved))
            if not isinstance(model, jit.ScriptModule):  # TorchScript modules do not support hooks
                self._hooks.callback(watch_inputs(model, self._guards.on_inputs))
                load_hook = model.register_load_state_dict_post_hook(_warn_on_load_state_dict)
                self._hooks.enter_context(UnsavedHook(load_hook))
            on_failure.pop_all()
        _active_swarms[model] = weakref.ref(self)
        self._become_newest()

    def _check_model_matches_swarm(self, names: tuple[str, ...]) -> None:
        if has_average(names) and not has_average(self._model.names):  # the swarm does without the one that was found
            names = (
                *self._model.names[:-1],
                names[-1] if names[-1].startswith(DIGEST_PREFIX) else self._model.names[-1],
            )
        super()._check_model_matches_swarm(names)

    def _on_joined(self) -> None:
        is_back = self._options.resume_from is not None
        if is_back:
            self.common_buffers.restore(self.folder, with_saved=self._has_loaded_checkpoint)
        if self._node.has_downloaded or (self._options.ticket and not is_back):
            self.common_buffers.download(self._node)
        self._downloads = self._trainer, self._trainer.downloads
        self.common_buffers.begin(self.folder)

    def _follow_downloads(self) -> None:
        """Take the swarm's buffers again if its model has replaced this member's since the last step."""
        before, self._downloads = self._downloads, (self._trainer, self._trainer.downloads)
        if before != self._downloads and self._trainer.downloads:
            self.common_buffers.download(self._node, is_required=False)

    def _on_final_model(self, models: int) -> None:
        if not self._has_agreed_on_buffers:
            self._has_agreed_on_buffers = True
            self.common_buffers.delete_file()
            if self._other_average and self._buffers.add(self._other_average.changed_tensors(), has_changed=True):
                self.notify(
                    "this loop's moving average is too large to be copied at the end, and differs from the other "
                    "members'; to share it, pass it to join as average="
                )
            if not self.common_buffers.agree(self._node, self._trainer.steps):
                self._report_no_common_model("this member could not get the final values of the model's buffers")
        if not self._holds_final_buffers:
            self.restore_final_buffers()

    def restore_final_buffers(self) -> None:
        self._holds_final_buffers = True
        self.common_buffers.restore_final()
        self._buffers.set_batch_counters(self.total_steps)

    def _save_unfinished(self, *, is_voluntary: bool = False) -> None:
        super()._save_unfinished(is_voluntary=is_voluntary)
        with suppress(RuntimeError):  # the GPU may have failed
            self.common_buffers.save()

    @property
    def peers_rate(self) -> float:
        return self._guards.scales.rate_like(status.scales for status in self._node.others)

    def publish_rate(self) -> None:
        self._guards.publish_rate(self._node)

    @property
    def is_over(self) -> bool:
        """True when the run has ended, or this member has made its `private_steps`."""
        return self._privacy.is_budget_spent or super().is_over

    @property
    def progress(self) -> float:
        """The completed fraction of the run, 0 to 1. A schedule based on it gives late joiners the same rate."""
        self._schedule_check.progress_reads += 1
        return self.unwatched_progress

    @property
    def rate_scale(self) -> float:
        """The factor by which the loop should multiply its learning rate itself; 1 wherever gossip does that.

        Without an optimizer, read it for each step: it is the swarm's gain, and now and then 0 for one step, to measure
        the gradients' noise. With `scaling="none"`, it is the gain that the swarm could bear.
        """
        if self._own_steps_sampler is None or not self.scales_rate:
            return super().rate_scale
        self._sync.pairs.enable(is_adaptive=False)  # only now, since a loop that ignores the factor gains nothing
        return self._trainer.policy.rule_state.scale * self._sync.pairs.factor

    @property
    def unwatched_progress(self) -> float:
        return self._node.progress

    @property
    def exchanged_tensors(self) -> Sequence[Tensor]:
        return cast(Tensors, self._model.tensors).all()

    @property
    def has_own_data(self) -> bool:
        return bool(self._options.samples or environment.current().own_data)

    def _data_may_differ(self) -> bool:
        """Return False if the members divide one dataset. Its parts may still look non-IID just after a join."""
        return self.has_own_data or not self._found_data_size.is_shared

    @property
    def has_peers(self) -> bool:
        return bool(self._options.ticket or self._node.others)

    def notify(self, line: str) -> None:
        self._node.notify(line)

    def _on_plain_loop(self) -> None:
        self._watch_stop_signals()
        if self._batch_check is None:
            assert self._final_file is not None
            self._final_file.names_earlier_files = True
            self._batch_check = BatchCheck(self.model, self._on_batch_checksum)
            self._hooks.callback(self._batch_check.close)
            self._best_model = BestModel(self.model, lambda: self.exchanged_tensors)

    def _on_end_together(self) -> None:
        if self._best_model is not None and not self.is_private:  # its choice of a model depends on its data
            self._best_model.share(self, self.notify, has_own_data=self.has_own_data)

    @property
    def is_private(self) -> bool:
        """Whether this member trains with Opacus."""
        return self._privacy.uses_opacus

    def _on_logged_loss(self) -> None:
        self._loss_watch.close()

    @property
    def sees_loss(self) -> bool:
        """Whether the loop's `backward` has shown its loss."""
        return self._loss_watch.has_reported

    def _on_losses(self, losses: dict[int, Tensor]) -> None:
        if self._shares_metrics:
            first, *others = losses.values()
            self._measurements.on_loss(sum((other.to(first.device) for other in others), first))
            if others:
                self._measurements.on_values({f"loss_{number}": loss for number, loss in losses.items()})

    def _reading_starter(self) -> Callable[[Any], Any]:
        return Readings().start

    def count(self) -> None:
        self._loss_watch.on_step()
        super().count()

    @property
    def _shares_metrics(self) -> bool:
        return not self._privacy.detect_opacus()

    def _on_batch(self) -> None:
        self._idle_watch.on_step()  # one Opacus step may accumulate thousands of batches

    def step(self) -> None:
        """Count a step that gossip cannot see, such as the replay of a CUDA graph. Waits only while the run is paused.

        Raises:
            GossipError: If the model holds invalid numbers, or the loop has replaced the weights that this member
                downloaded by the weights that it had before joining.
        """
        if not self._has_stepped and find_process_group(self.model) is not None:
            raise SpecError("DistributedDataParallel has wrapped this model after join(); wrap it first, on all ranks")
        self._has_stepped, self._holds_final_buffers = True, False
        self._loss_watch.on_step()
        if self._own_steps_sampler is not None and self._sync.pairs.wants_gradient:
            self._sync.pairs.on_gradient(self._own_steps_sampler.sample(list(self.model.parameters())))
        if self._batch_check is not None:
            self._batch_check.on_step()
            if notice := self._schedule_check.on_step(self._loop, self._had_peers, self._are_schedules_followed):
                self._node.notify(notice)
        self.trained_values.average.follow_until_begun()
        self._step_in_loop(super().step)
        if self._had_peers:  # the loop updates its average after the step
            self.trained_values.average.advance_count(int(self.unwatched_progress * self.total_steps) - 1)

    def saved(self) -> SavedMember | None:
        """Return the state needed to rejoin as the same member, or None once it has left."""
        if (member := super().saved()) is None or self.is_private:
            return member
        # Record recent changes to frozen parameters. Otherwise, on rejoining, the model would be rejected for having
        # different pretrained weights.
        self.trained_values.frozen.check()
        return msgspec.structs.replace(  # `unfrozen` is a bit mask of tensors, in hexadecimal
            member, unfrozen=f"{int(member.unfrozen, 16) | self._model.frozen.newly_trained_mask():x}"
        )

    def _after_step(self) -> None:
        # With Opacus, do not start sharing frozen parameters that the loop changes: these changes have no privacy
        # noise.
        if not self.is_private:
            self.trained_values.frozen.on_step()
        super()._after_step()
        self._follow_downloads()
        self.common_buffers.on_step()
        is_plain_loop = self._batch_check is not None
        if is_plain_loop and self._had_peers and not (self._other_average or has_average(self._model.names)):
            self._other_average = OtherAverage(self.model)

    def _on_comparison(self) -> None:
        self._warn_of_exchange_mismatches()

    def _warn_of_exchange_mismatches(self) -> None:
        exchanged = set(self.exchanged_tensors)
        unexchanged = sum(tensor not in exchanged for tensor in self.trained_values.find_external_parameters())
        if unexchanged > self._unexchanged_count:
            self._unexchanged_count = unexchanged
            warnings.warn(
                f"gossip does not exchange {unexchanged} of the optimizer's tensors, which are outside the model, "
                "so their values will differ between members; all members should add them to their optimizers "
                "before they join a new swarm",
                stacklevel=6,
            )
        if self.is_private and any(
            parameter in exchanged and not parameter.requires_grad for parameter in self.model.parameters()
        ):
            self._privacy.warn(
                "the swarm exchanges parameters that are frozen in this member's model; values that the loop writes "
                "to them are sent without noise, so these values must not depend on private data"
            )

    def sampler(self, data: Sized) -> SwarmSampler:
        """Return a sampler for a DataLoader, which shards a dataset among the current members."""
        if self._privacy.detect_opacus():
            self._privacy.warn("other members know which samples swarm.sampler picks; use Opacus's Poisson sampling")
        self._divides_data = True
        return new_sampler(self, data)

    def agree_on(self, scheduler: Any) -> None:
        """Make a ReduceLROnPlateau lower the rate on all members alike, once most of their schedulers want to.

        Keep calling its `step`, with the result of `score`. Raises SpecError for other schedulers.
        """
        self._hooks.callback(share_scheduler(self, scheduler))
        self._schedule_check.is_settled = True

    def _data_size(self) -> DataSize:
        if not self.is_private:
            return super()._data_size()
        # Publish only a size that the user has stated, and only to within a factor of two.
        return DataSize(2 ** round(math.log2(self._options.samples)) if self._options.samples else 0)

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._hooks.close()
        _active_swarms.pop(self.model, None)
        privacy = self._privacy
        try:
            # A private member that has no steps left to make keeps serving its peers until the run ends.
            if (
                exc_type is None
                and privacy.uses_opacus
                and not self._has_several_ranks
                and (privacy.is_budget_spent or not privacy.step_limit)
            ):
                wait_for(self._serve_until_end(ignore_idle=True))
        except BaseException as interruption:
            exc_type = type(interruption)
            raise
        finally:
            super().__exit__(exc_type, error, trace)
            if exc_type is None and self._node.is_over:
                self.trained_values.copies.on_final_model()
            if self.saved_on_exit is not None:
                store_progress_in_optimizer(self._optimizers[0], self.saved_on_exit)
