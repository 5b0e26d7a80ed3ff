"""Enforces Opacus's differential privacy: only noised steps may change the model, up to the planned number.

The updates that this member of the swarm sends to its peers are computed from the model and the optimizer's state. They
are post-processing of the noised steps, and so have the same privacy guarantee. A step is "spent" once it counts
against the privacy budget.
"""

import gc
import sys
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer

from gossip.errors import SpecError
from gossip.torch.optim.optimizers import call_after_each_step, parameter_owners, stepping_optimizer
from gossip.torch.pickling import UnsavedHook
from gossip.torch.privacy.secret_noise import keep_opacus_secret
from gossip.torch.values.parameters import RUNNING_STATISTIC_NAMES
from gossip.util.atomic_files import write_atomically

STEP_COUNT_FILE = "private.steps"  # in the run folder
# Each write of the step count adds this fraction in advance, so that 10,000 steps need fewer than 600 writes.
RESERVED_FRACTION = 0.01


class StepCountFile:
    """Stores a number of steps as the size of a file, so that not even a power failure lowers it.

    Waiting for the disk can take longer than a step. So each write also reserves some future steps, and `close`
    subtracts the reserved steps that were not made. After a crash, all reserved steps count as spent.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._steps = 0
        self._reserved = 0  # the count that was last written, including reserved steps

    def read(self, default: int = 0) -> int:
        """Return the stored count, or `default` if there is no file."""
        return self._path.stat().st_size if self._path.exists() else default

    def record(self, steps: int) -> None:
        """Make sure that a count of at least `steps` is on the disk. Call this before the step. Raises OSError."""
        self._steps = steps
        if steps > self.read():
            self._reserved = steps + int(steps * RESERVED_FRACTION)
            write_atomically(self._path, b"." * self._reserved)

    def close(self) -> None:
        """Lower the count to the recorded steps, unless another process has changed the file."""
        with suppress(OSError):  # a count that is too high is safe
            if self._steps < self._reserved == self.read():
                write_atomically(self._path, b"." * self._steps)


class Privacy:
    """Guards a member's private steps. It is inactive until Opacus wraps an optimizer, before or after `begin`."""

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], shared_buffers: Sequence[str], step_limit: int | None
    ) -> None:
        """Detect Opacus, and validate the step limit.

        Args:
            model: The unwrapped module.
            optimizers: The unwrapped optimizers.
            shared_buffers: Must be empty with Opacus, because buffers get no noise.
            step_limit: The most steps that this member may make in the run, or None for no limit.

        Raises:
            SpecError: If `step_limit` is invalid or is given without Opacus, or if buffers are shared with Opacus.
        """
        keep_opacus_secret()
        self.step_limit = step_limit  # the step limit, which `join` calls `private_steps`
        self._shared_buffers = shared_buffers
        self._spent_steps = dict.fromkeys(map(stepping_optimizer, optimizers), 0)
        self._probe_parameters: list[nn.Parameter] = []  # the first trained parameter of each optimizer
        for optimizer in optimizers:
            trained = [parameter for parameter in parameter_owners([optimizer]) if parameter.requires_grad]
            self._probe_parameters += trained[:1]
        # Each probe parameter's `summed_grad` at the last check. False stands for a missing attribute.
        self._summed_grads: list[object] = [False] * len(self._probe_parameters)
        names = [name.rpartition(".")[0] for name, _ in model.named_buffers() if name.endswith(RUNNING_STATISTIC_NAMES)]
        self._norm_layer_names = {model.get_submodule(name): name for name in names}
        self._optimizers_by_wrapper: dict[Any, Optimizer] = {}  # the keys are DPOptimizers
        self._noised_optimizers: set[Optimizer] = set()  # optimizers whose current step has had noise added
        self._issued_warnings: set[str] = set()
        self._hooks = ExitStack()
        self.uses_opacus = False  # whether Opacus has been detected
        self._initial_wrappers = self._new_wrappers() if self._summed_grads_changed() else {}
        if step_limit is not None and (type(step_limit) is not int or step_limit < 1):
            raise SpecError(
                f"private_steps={step_limit!r}: expected a whole number from 1, such as epochs * len(loader)"
            )
        if step_limit and not self.uses_opacus:
            raise SpecError("private_steps: expected an optimizer of Opacus; call make_private first, then join")

    @property
    def spent(self) -> int:
        return max(self._spent_steps.values())

    @property
    def is_budget_spent(self) -> bool:
        return self.step_limit is not None and self.spent >= self.step_limit

    def begin(
        self, folder: Path, steps: int, notify: Callable[[str], object], on_batch: Callable[[], None]
    ) -> ExitStack:
        """Watch the steps until the returned stack is closed. `steps` is the count to use if the folder has none."""
        self._file = StepCountFile(folder.absolute() / STEP_COUNT_FILE)
        self._hooks.callback(self._file.close)
        self._notify = notify
        self._on_batch = on_batch
        self._spent_steps = dict.fromkeys(self._spent_steps, self._file.read(default=steps))
        for optimizer in self._spent_steps:
            hook = optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step))
            self._hooks.enter_context(UnsavedHook(hook))
            self._hooks.enter_context(
                call_after_each_step(optimizer, partial(self._noised_optimizers.discard, optimizer))
            )
        self._watch(self._initial_wrappers, "")
        return self._hooks

    def detect_opacus(self) -> bool:
        """Check again for Opacus, and return whether this member trains with it."""
        if not self.uses_opacus and self._summed_grads_changed():
            self._watch(self._new_wrappers(), "from now on ")
            for norm in self._norm_layer_names:
                self._before_forward(norm)
        return self.uses_opacus

    def warn(self, text: str) -> None:
        if text not in self._issued_warnings:
            self._issued_warnings.add(text)
            warnings.warn(text, stacklevel=3)

    def _summed_grads_changed(self) -> bool:
        """Detect Opacus cheaply: a DPOptimizer sets `summed_grad` on its parameters when created, and in each step."""
        before = self._summed_grads
        self._summed_grads = [getattr(parameter, "summed_grad", False) for parameter in self._probe_parameters]
        return any(old is not new for old, new in zip(before, self._summed_grads, strict=True))

    def _new_wrappers(self) -> dict[Any, Optimizer]:
        """Find new DPOptimizers through the garbage collector, because an optimizer has no reference to its wrapper."""
        wrappers = self._find_wrappers()
        marked = {
            optimizer
            for optimizer in self._spent_steps
            if any(hasattr(parameter, "summed_grad") for parameter in parameter_owners([optimizer]))
        }
        if gc.get_freeze_count() and not marked.issubset(wrappers.values()):
            # After `gc.freeze()`, the search skips all older objects. Freezing them again also freezes the newer ones,
            # so collect the garbage among those first.
            gc.collect()
            gc.unfreeze()
            try:
                wrappers = self._find_wrappers()
            finally:
                gc.freeze()
        self.uses_opacus |= bool(wrappers)
        if wrappers and self._shared_buffers:
            raise SpecError(
                "shared_buffers would be sent without Opacus's noise; let all members join without shared_buffers"
            )
        return {
            wrapper: optimizer for wrapper, optimizer in wrappers.items() if wrapper not in self._optimizers_by_wrapper
        }

    def _find_wrappers(self) -> dict[Any, Optimizer]:
        opacus = sys.modules.get("opacus.optimizers")
        classes = [opacus.DPOptimizer] if opacus else []
        for cls in classes:
            classes += cls.__subclasses__()
        # Not gc.get_objects: holding a tuple that another thread is still building makes that thread fail.
        instances = [
            wrapper
            for wrapper in gc.get_referrers(*classes)
            if type(wrapper) in classes and "step_hook" in vars(wrapper)
        ]
        return {
            wrapper: optimizer
            for wrapper in instances
            for optimizer in self._spent_steps
            if wrapper.param_groups is optimizer.param_groups
        }

    def _watch(self, wrappers: dict[Any, Optimizer], start_text: str) -> None:
        """Intercept the steps of these DPOptimizers. `start_text`, "from now on " or "", goes into the notice."""
        if wrappers and not self._optimizers_by_wrapper:
            remaining = (
                f"{max(0, self.step_limit - self.spent):,} more steps" if self.step_limit else "the steps of its loop"
            )
            self._notify(
                f"with Opacus, this member {start_text}sends noised updates for {remaining}, "
                "and no losses or accuracies"
            )
            # Use a global hook, because a hook on a layer would be inherited by deep copies of the model.
            if self._norm_layer_names:
                self._hooks.enter_context(register_module_forward_pre_hook(self._before_forward))
            if self.spent and not self.step_limit:
                self.warn(f"this member has spent {self.spent:,} steps before; limit the total with private_steps=")
        self._optimizers_by_wrapper |= wrappers
        for wrapper in wrappers:
            wrapper.pre_step = partial(self._pre_step, wrapper, wrapper.pre_step)
            self._hooks.callback(vars(wrapper).pop, "pre_step", None)

    def _pre_step(self, wrapper: Any, pre_step: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
        """Wrap Opacus's `pre_step`, which clips, adds noise and updates the accountant. False skips the step."""
        self._on_batch()
        if self.step_limit and self._spent_steps[self._optimizers_by_wrapper[wrapper]] >= self.step_limit:
            wrapper._check_skip_next_step()  # BatchMemoryManager queues an entry for each batch
            return False
        if is_noised := pre_step(*args, **kwargs):
            self._count_step(wrapper)
        return is_noised

    def _count_step(self, wrapper: Any) -> None:
        if not wrapper.noise_multiplier:
            self.warn("noise_multiplier is 0, so this member's updates are not private")
        self._spent_steps[self._optimizers_by_wrapper[wrapper]] += 1
        self._file.record(self.spent)
        self._noised_optimizers.add(self._optimizers_by_wrapper[wrapper])

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        known_wrappers = set(self._optimizers_by_wrapper)
        if optimizer in self._noised_optimizers or not self.detect_opacus():
            return
        if optimizer not in self._optimizers_by_wrapper.values():
            self.warn(f"Opacus does not wrap this {type(optimizer).__name__}, so its steps must use no private data")
            return
        self._watch(self._new_wrappers(), "")  # make_private may have been called since the last step
        new_wrappers = [
            wrapper
            for wrapper, inner in self._optimizers_by_wrapper.items()
            if inner is optimizer and wrapper not in known_wrappers
        ]
        if not new_wrappers or new_wrappers[0].params[0].summed_grad is None or self.is_budget_spent:
            raise SpecError(
                "this step has no noise, or exceeds private_steps; use the optimizer that make_private returns"
            )
        self._count_step(new_wrappers[0])

    def _before_forward(self, layer: nn.Module, *_: Any) -> None:
        if self.uses_opacus and layer.training and layer in self._norm_layer_names:
            raise SpecError(
                f"layer {self._norm_layer_names[layer]} would send running statistics of private data without noise; "
                "keep it in evaluation mode, or let all members replace it with GroupNorm"
            )
