"""A cross-entropy that corrects for a member's class shares. training/logit_adjustment.py explains it."""

from collections.abc import Mapping, Set
from typing import Any

import numpy as np
import torch
from torch import nn

from gossip.errors import SpecError
from gossip.rule import Rule
from gossip.rule.class_ratios import class_ratios, exclusivity


class AdjustedLoss(nn.Module):
    """Replaces `nn.CrossEntropyLoss` on members whose data have different class shares.

    All members should use it. Without gradients, as in an evaluation, it is the plain cross-entropy. The counts of
    `labels` shape every gradient, so Opacus's guarantee holds only if they are public.

    Args:
        labels: The class indices of all of this member's training samples.
        shares: Each class's share, or its number of samples, in the data of all members together. Defaults to equal
            shares.
        members: About how many members take part. It defaults to the fewest that these shares allow, which gives the
            weakest correction.
        strength: The weight of the logit-adjusted loss, from 0 to 1. The plain loss has the rest. By default it is a
            half, and less if the member is nearly alone with its classes, which only the plain loss separates.
        weight: A weight for each class, as for `nn.CrossEntropyLoss`. All members should pass the same.
        ignore_index: Samples with this label do not count, neither in `labels` nor in a batch.
        label_smoothing: As for `nn.CrossEntropyLoss`.

    Raises:
        SpecError: If an argument is not as described.
    """

    def __init__(
        self,
        labels: Any,
        shares: Any = None,
        *,
        members: float = 1,
        strength: float | None = None,
        weight: Any = None,
        ignore_index: int = -100,
        label_smoothing: float = 0.0,
    ) -> None:
        super().__init__()
        indices = _as_vector("labels", labels, "the class index of each of this member's training samples")
        indices = indices if indices.is_floating_point() else indices.long()[indices.long() != ignore_index]
        if indices.is_floating_point() or not len(indices) or indices.min() < 0:
            raise SpecError(f"labels={labels!r:.60}: expected class indices, which are whole numbers from 0")
        self._classes, self._counts = indices.unique(return_counts=True)
        self._shares = _for_each_class("shares", shares)
        if self._shares is not None and self._shares.min() == 0:
            raise SpecError(f"shares={shares!r:.60}: expected a number above 0 for each class")
        for name, value in (("label_smoothing", label_smoothing), ("strength", 0 if strength is None else strength)):
            if not (isinstance(value, int | float) and 0 <= value <= 1):
                raise SpecError(f"{name}={value!r:.60}: expected a number from 0 to 1")
        if not (isinstance(members, int | float) and members >= 1):
            raise SpecError(f"members={members!r:.60}: expected a number from 1")
        self._members = members
        self._given_strength = strength
        self._strength = 0.0
        self._ignore_index = ignore_index
        self._smoothing = label_smoothing
        # Not buffers, so that they are neither saved with the model nor compared with peers.
        self._class_weights = _for_each_class("weight", weight)
        self._ratios = torch.zeros(0)

    def forward(self, logits: Any, labels: torch.Tensor, num_items_in_batch: Any = None) -> torch.Tensor:
        """Return the mean loss of a batch.

        Args:
            logits: [batch, classes], or a Hugging Face model's output with such `logits`.
            labels: [batch], the class indices.
            num_items_in_batch: The samples of the whole step, which Hugging Face's `Trainer` passes.

        Raises:
            SpecError: If the shapes do not fit each other, or the arguments of the constructor.
        """
        logits = getattr(logits, "logits", logits)
        if logits.ndim != 2 or labels.shape != logits.shape[:1] or labels.is_floating_point() or logits.shape[1] < 2:
            raise SpecError(
                f"logits of shape {list(logits.shape)} and labels of shape {list(labels.shape)} ({labels.dtype}): "
                "expected [batch, classes] with at least two classes, and a class index for each sample; flatten "
                "tokens or pixels into the batch"
            )
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        if len(self._ratios) != logits.shape[1]:
            self._fit_to_classes(logits.shape[1])
        self._ratios = ratios = self._ratios.to(logits)
        self._class_weights = weights = None if self._class_weights is None else self._class_weights.to(logits)
        labels = labels.long()
        counts = self._counted(labels, len(ratios))
        options: dict[str, Any] = {"ignore_index": self._ignore_index, "label_smoothing": self._smoothing}
        loss = nn.functional.cross_entropy(logits, labels, weights, reduction="sum", **options)
        if logits.requires_grad and torch.is_grad_enabled():
            # The targets are the smoothed ones times the ratios, normalised. They are never built, since with a large
            # vocabulary each copy takes gigabytes: the ratios act as class weights, and the norm divides each loss.
            scaled_weights = ratios if weights is None else ratios * weights
            losses = nn.functional.cross_entropy(
                logits + ratios.log(), labels, scaled_weights, reduction="none", **options
            )
            norms = torch.lerp(ratios[labels * counts], ratios.mean(), self._smoothing)
            loss = torch.lerp(loss, (losses / norms).sum(), self._strength)
        if num_items_in_batch is not None:
            return loss / num_items_in_batch
        total = (counts if weights is None else counts * weights[labels * counts]).sum()
        return loss / torch.where(total > 0, total, 1)  # a batch of ignored samples has no loss

    def _counted(self, labels: torch.Tensor, classes: int) -> torch.Tensor:
        """Return bool[batch], which is false for an ignored sample."""
        counts = labels != self._ignore_index
        # On a GPU this check would wait for the device, so there PyTorch's own assertion stops the run.
        if labels.is_cpu and len(wrong := labels[counts & ((labels < 0) | (labels >= classes))]):
            raise SpecError(
                f"a batch has the label {int(wrong[0])}: expected 0 to {classes - 1}, as the logits, or "
                f"{self._ignore_index} for a sample to ignore"
            )
        return counts

    def _fit_to_classes(self, classes: int) -> None:
        """Compute the ratios and the strength, once the logits show how many classes there are."""
        if self._classes.max() >= classes:
            raise SpecError(
                f"labels go up to {int(self._classes.max())}: expected at most {classes - 1}, as the logits"
            )
        for name, values in (("shares", self._shares), ("weight", self._class_weights)):
            if values is not None and len(values) != classes:
                raise SpecError(f"{name} has {len(values)} numbers: expected {classes}, one for each logit")
        shares = np.ones(classes) if self._shares is None else self._shares.numpy()
        counts = np.bincount(self._classes.numpy(), self._counts.numpy(), classes).astype(np.float64)
        self._ratios = torch.from_numpy(class_ratios(counts, shares))
        members = max(self._members, float(self._ratios.max()))  # nobody has more than all samples of a class
        strength = min(Rule.logit_adjustment, 1 - exclusivity(counts, shares, members))
        self._strength = strength if self._given_strength is None else self._given_strength


def _for_each_class(name: str, values: Any) -> torch.Tensor | None:
    """Return finite numbers from 0 as a float64 vector, or None for None. Raises SpecError."""
    if values is None:
        return None
    expected = "a list with a positive number for each class, in the order of the logits"
    vector = _as_vector(name, values, expected).double()
    if not (vector.isfinite().all() and vector.min() >= 0):
        raise SpecError(f"{name}={values!r:.60}: expected {expected}")
    return vector


def _as_vector(name: str, values: Any, expected: str) -> torch.Tensor:
    """Return a tensor, an array or any sequence of numbers as a vector in CPU memory. Raises SpecError."""
    try:
        vector = torch.tensor(values.tolist() if hasattr(values, "tolist") else list(values), device="cpu")
    except TypeError, ValueError, RuntimeError:
        vector = torch.zeros(0)
    if vector.ndim != 1 or not len(vector) or isinstance(values, Mapping | Set):
        raise SpecError(f"{name}={values!r:.60}: expected {expected}")
    return vector
