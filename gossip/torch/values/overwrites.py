"""Detects changes to weights that do not come from gradients, by sampling each tensor.

PyTorch's tensor version counters cannot detect these changes, because writes through `.data` do not increment them.
"""

import time
from collections.abc import Iterable, Sequence

import torch

from gossip.loop.model.mirror import Vector
from gossip.torch.values.blocks import strided_sample

# The interval between checks, each of which waits for the GPU. Additional checks follow steps 1, 2, 4, 8 and so on.
CHECK_EVERY_S = 5.0
# A relative change counts if it exceeds both EPSILON_FACTOR times the dtype's epsilon and CHANGE_MIN. Merging and
# unmerging an adapter causes smaller rounding errors.
EPSILON_FACTOR = 4
CHANGE_MIN = 1e-5


class FrozenChanges:
    """Finds the frozen parameters that the loop itself updates, such as a moving average or a target network."""

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self.changed: set[torch.Tensor] = set()
        dense_parameters = list(filter(_is_plain, parameters))
        # A frozen parameter that shares memory with a trained parameter is expected to change, so it is not watched.
        trained = {tensor.data_ptr() for tensor in dense_parameters if tensor.requires_grad}
        self._samples = {
            tensor: strided_sample(tensor) for tensor in dense_parameters if tensor.data_ptr() not in trained
        }
        self._steps = 0
        self._next_check_at = 0.0

    def on_step(self) -> None:
        """Count a step, and run `check` if it is due."""
        self._steps += 1
        if self._steps.bit_count() == 1 or time.perf_counter() > self._next_check_at:
            self.check()

    def ignore(self, exchanged: Iterable[torch.Tensor]) -> None:
        """Stop watching tensors that are now averaged with peers."""
        for tensor in exchanged:
            self._samples.pop(tensor, None)

    def check(self) -> None:
        """Update `changed`.

        Once any tensor has changed beyond rounding, all differing tensors are added, even those with tiny changes.
        Tensors in `changed` are then exchanged with peers. Each change of the set of exchanged tensors makes all
        members restart their networking, so adding the tensors together saves restarts.
        """
        self._next_check_at = time.perf_counter() + CHECK_EVERY_S
        changes = {}
        for tensor, old_sample in self._samples.items():
            if tensor.requires_grad or not _is_plain(tensor):
                continue
            sample = strided_sample(tensor)
            if sample.shape == old_sample.shape:
                # Round the old values to the current dtype, so that a cast of the model does not count as a change.
                difference = sample - old_sample.to(sample.device, tensor.dtype).float()
                changes[tensor] = difference.norm() / sample.norm().clamp(min=1e-30)
        relative_changes = dict(
            zip(changes, _concatenate_on_cpu([tensor.reshape(1) for tensor in changes.values()]).tolist(), strict=True)
        )
        if any(
            size > max(CHANGE_MIN, EPSILON_FACTOR * torch.finfo(tensor.dtype).eps)
            for tensor, size in relative_changes.items()
        ):
            self.changed.update(tensor for tensor, size in relative_changes.items() if size > 0)
            self.ignore(self.changed)


def sample_weights(parameters: Sequence[torch.Tensor], count: int) -> Vector:
    """Return about `count` values of each of these parameters that holds ordinary floats."""
    return _concatenate_on_cpu([strided_sample(tensor, count) for tensor in filter(_is_plain, parameters)]).numpy()


def _is_plain(tensor: torch.Tensor) -> bool:
    """Return whether a tensor holds ordinary floats, and is not quantized, sparse or offloaded."""
    is_dense = type(tensor.data) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_meta
    return is_dense and tensor.is_floating_point() and tensor.element_size() > 1


def _concatenate_on_cpu(vectors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Concatenate vectors on the CPU, with a single transfer from their device."""
    return (
        torch.cat([tensor.to(vectors[0].device) for tensor in vectors]).cpu()
        if vectors
        else torch.zeros(0, device="cpu")
    )
