"""Samples an optimizer's gradients for loop/sync/gradient_pairs.py, without waiting for a GPU."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import LBFGS, SGD, Optimizer

from gossip.loop.sync.gradient_pairs import GradientPairs, Sample
from gossip.rule.signal import sample_stride
from gossip.torch.optim.optimizers import after_closure, is_capturing_cuda_graph, parameter_owners
from gossip.torch.pickling import UnsavedHook
from gossip.torch.values.transfers import Transfers, new_buffer


class GradientSampler:
    """Reads the same values of some parameters' gradients each time."""

    def __init__(self) -> None:
        self._transfers = Transfers()

    def sample(self, parameters: Sequence[Tensor]) -> Sample:
        """Start to copy the values to the CPU. Those of a parameter without a gradient are 0."""
        trained = [parameter for parameter in parameters if parameter.requires_grad]
        stride = sample_stride(sum(parameter.numel() for parameter in trained))
        parts: dict[torch.device, list[Tensor]] = {}
        offset = 0
        for parameter in trained:
            parts.setdefault(parameter.device, []).append(_strided_gradient(parameter, -offset % stride, stride))
            offset += parameter.numel()
        buffers = [np.zeros(0, np.float32)]
        for device, tensors in parts.items():
            values = torch.cat(tensors).real.float()
            buffers.append(new_buffer(values.numel(), is_pinned=device.type == "cuda"))
            self._transfers.download(values, buffers[-1])
        has_arrived = self._transfers.fence()
        return lambda: np.concatenate(buffers) if has_arrived(False) else None


def _strided_gradient(parameter: Tensor, first: int, stride: int) -> Tensor:
    if (gradient := parameter.grad) is None:
        return parameter.new_zeros(len(range(first, parameter.numel(), stride)))
    return gradient.detach().to_dense().reshape(-1)[first::stride]


def watch_gradients(optimizers: Sequence[Optimizer], pairs: Callable[[], GradientPairs]) -> Callable[[], None]:
    """Give `pairs()` the gradients that it wants, of the optimizer with most values. Returns what ends this.

    They are read before the step, since some optimizers overwrite them. With Opacus, they have their noise by then.
    """
    optimizer = max(optimizers, key=lambda each: sum(map(Tensor.numel, parameter_owners([each]))))
    if isinstance(optimizer, LBFGS):  # one of its steps has gradients at many weights
        return lambda: None
    sampler = GradientSampler()

    def read() -> None:
        pairs().on_gradient(sampler.sample(list(parameter_owners([optimizer]))))

    def before_step(_: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        pairs().enable(is_adaptive=not isinstance(optimizer, SGD))
        is_wanted = pairs().wants_gradient and not is_capturing_cuda_graph()
        return after_closure(args, kwargs, read) if is_wanted else None

    return UnsavedHook(optimizer.register_step_pre_hook(torch.compiler.disable(before_step))).remove
