"""Infers the batch size of a loop that does not show its DataLoader, from the model's inputs in the first steps."""

from typing import Any

import torch
from torch import jit, nn
from torch.utils._pytree import tree_leaves

from gossip.torch.pickling import UnsavedHook

# So many steps in a row must have the same size, or the first dimension is something else, such as a graph's nodes.
EQUAL_STEPS = 3
WATCHED_STEPS = 8  # the first steps may include a trial pass, or an epoch's short last batch


class BatchSizeWatch:
    """Adds up the lengths of the model's first input in each step, so that accumulated batches count together."""

    def __init__(self, model: nn.Module) -> None:
        self._sizes = [0]  # of each step, including the current one
        self._is_done = isinstance(model, jit.ScriptModule)  # which has no hooks
        self._hook: UnsavedHook | None = None
        if not self._is_done:
            self._hook = UnsavedHook(model.register_forward_pre_hook(self._on_call, with_kwargs=True))

    def on_step(self) -> int:
        """Return the samples in a step once, as soon as they are known, and otherwise 0."""
        if self._is_done:
            return 0
        last = self._sizes[-EQUAL_STEPS:]
        size = last[0] if last == EQUAL_STEPS * last[:1] else 0
        self._is_done = bool(size) or len(self._sizes) == WATCHED_STEPS
        if self._is_done and any(self._sizes):  # without the hook, a compiled model would be compiled again
            self.close()
        self._sizes.append(0)
        return size

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def _on_call(self, _: nn.Module, args: Any, kwargs: Any) -> None:
        if not torch.compiler.is_compiling() and torch.is_grad_enabled():
            tensors = (leaf for leaf in tree_leaves((args, kwargs)) if torch.is_tensor(leaf) and leaf.ndim)
            self._sizes[-1] += next((tensor.size(0) for tensor in tensors), 0)
