"""Unwraps the user's optimizers, and hooks into their steps. Parameter groups may change at any time."""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from types import MethodType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from gossip.errors import SpecError
from gossip.swarm.mixing.second_moments import lower_bound_factor
from gossip.torch.pickling import UnsavedHook

type Optimizers = Optimizer | Sequence[Optimizer]


def unwrap_optimizers(optimizer: Optimizers) -> list[Optimizer]:
    """Return the optimizers as a list, without the wrappers of Accelerate, Lightning or Opacus.

    Raises:
        SpecError: If the list is empty, or an object neither is nor wraps an optimizer.
    """
    optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    if not optimizers:
        raise SpecError("there is no optimizer; expected one that trains the model, or a list of several")
    return [_unwrapped(candidate) for candidate in optimizers]


def _unwrapped(candidate: Any) -> Optimizer:
    """Return the optimizer that accepts step hooks.

    A wrapper that skips `Optimizer.__init__` has no hooks, and may keep its optimizer under any name.
    """
    if hasattr(candidate, "optimizer"):
        return _unwrapped(candidate.optimizer)
    attributes = getattr(candidate, "__dict__", {})
    if "_optimizer_step_pre_hooks" in attributes or isinstance(attributes.get("base_optimizer"), Optimizer):
        return candidate
    if isinstance(candidate, Optimizer) and inner_optimizers(candidate):
        return _with_hooks(candidate)
    inner = {value for value in attributes.values() if isinstance(value, Optimizer)}
    if len(inner) != 1:
        raise SpecError(
            f"the steps of a {type(candidate).__name__} cannot be counted; expected a torch.optim.Optimizer. "
            "If it wraps optimizers, pass a list of them to join()"
        )
    return _unwrapped(inner.pop())


def inner_optimizers(wrapper: Optimizer) -> list[Optimizer]:
    """Return the optimizers that a wrapper keeps in a list or a dict."""
    values = [list(item.values()) if isinstance(item, Mapping) else item for item in vars(wrapper).values()]
    containers = [value for value in values if isinstance(value, list | tuple)]
    return [item for container in containers for item in container if isinstance(item, Optimizer)]


def _with_hooks(wrapper: Any) -> Optimizer:
    """Give step hooks to a wrapper of many optimizers, such as torchao's CPUOffloadOptimizer."""
    wrapper._optimizer_step_pre_hooks = OrderedDict()
    wrapper._optimizer_step_post_hooks = OrderedDict()
    step = wrapper.step
    hooked = Optimizer.profile_hook_step(lambda _, *args, **kwargs: step(*args, **kwargs))
    vars(hooked).update(vars(step))  # keep the attributes that a scheduler has set on `step`
    wrapper.step = MethodType(hooked, wrapper)
    return wrapper


def stepping_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the innermost base optimizer, whose `step` updates the parameters.

    For example, a sharpness-aware minimisation (SAM) wrapper has two step methods of its own, and calls
    `base_optimizer.step` for the actual update.
    """
    while isinstance(base := getattr(optimizer, "base_optimizer", None), Optimizer):
        optimizer = base
    return optimizer


def is_capturing_cuda_graph() -> bool:
    """Whether this thread is capturing a CUDA graph: operations are then recorded and not run, and waits are errors."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def call_after_each_step(optimizer: Optimizer, call: Callable[[], None]) -> ExitStack:
    """Call `call` once after each step, until the returned stack is closed.

    PyTorch runs step hooks twice if a subclass's `step` calls `super().step`, but `call` still runs only once. It does
    not run while a CUDA graph is being captured.
    """
    is_due = False

    def before(*_: Any) -> None:
        nonlocal is_due
        is_due = not is_capturing_cuda_graph()

    def after(*_: Any) -> None:
        nonlocal is_due
        if is_due:
            is_due = False
            call()

    hooks = ExitStack()
    untraced = torch.compiler.disable  # tracing the hooks would cause warnings
    hooks.enter_context(UnsavedHook(stepping_optimizer(optimizer).register_step_pre_hook(untraced(before))))
    hooks.enter_context(UnsavedHook(stepping_optimizer(optimizer).register_step_post_hook(untraced(after))))
    return hooks


def after_closure(
    args: tuple[Any, ...], kwargs: dict[str, Any], after: Callable[[], None], before: Callable[[], None] = lambda: None
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """In a step's pre-hook, have `after` called once the gradients are there: after the step's closure, or else now.

    Args:
        args: The hook's, which begin with the optimizer.
        kwargs: The hook's.
        after: Is called with no arguments.
        before: Is called before the closure, if there is one.

    Returns:
        What the hook must return.
    """
    closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
    if not callable(closure):
        after()
        return None
    before, after = torch.compiler.disable(before), torch.compiler.disable(after)

    def call(*closure_args: Any, **closure_kwargs: Any) -> Any:
        before()
        loss = closure(*closure_args, **closure_kwargs)
        after()
        return loss

    return (args, kwargs | {"closure": call}) if "closure" in kwargs else ((args[0], call, *args[2:]), kwargs)


def parameter_owners(optimizers: Sequence[Optimizer]) -> dict[nn.Parameter, tuple[Optimizer, dict[str, Any]]]:
    """Map each parameter to the optimizer and the parameter group that currently hold it."""
    return {
        parameter: (optimizer, group)
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }


def second_moment_bound(group: Mapping[str, Any], state: Mapping[str, Any]) -> float | torch.Tensor:
    """Return the factor c of the bound `second moment >= c * first moment ** 2` for one parameter of Adam.

    See mixing/second_moments.py. A fused or capturable Adam keeps its step count on the device, so the factor is then
    computed there, to avoid waiting. The count is clamped to 1, because it is 0 if GradScaler has skipped every step.
    """
    steps = state["step"]
    betas = [beta if _is_on_device(beta) else float(beta) for beta in group["betas"]]
    if not _is_on_device(steps):
        return lower_bound_factor((betas[0], betas[1]), max(1.0, float(steps)))
    steps = steps.clamp(min=1)
    # In some versions, `number ** tensor` uploads the number and waits for that.
    first, second = ((beta if _is_on_device(beta) else torch.full_like(steps, beta)) ** steps for beta in betas)
    return lower_bound_factor((first, second), 1)


def _is_on_device(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.device.type != "cpu"
