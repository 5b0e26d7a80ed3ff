"""A cross-entropy that corrects for a member's class shares. training/logit_adjustment.py explains it."""

from __future__ import annotations

from typing import Any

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
        label_smoothing: As for `nn.CrossEntropyLoss`.
        weight: The weight of the logit-adjusted loss, from 0 to 1. The plain loss has the rest. By default it is a
            half, and less if the member is nearly alone with its classes, which only the plain loss separates.

    Raises:
        SpecError: If an argument is not as described.
    """

    def __init__(
        self,
        labels: Any,
        shares: Any = None,
        *,
        members: float = 1,
        label_smoothing: float = 0.0,
        weight: float | None = None,
    ) -> None:
        super().__init__()
        indices = _as_vector("labels", labels, "the class index of each of this member's training samples")
        if indices.is_floating_point() or indices.min() < 0:
            raise SpecError(f"labels={labels!r:.60}: expected class indices, which are whole numbers from 0")
        self._counts = torch.bincount(indices.long()).double()
        self._shares = None if shares is None else _as_vector("shares", shares, "a number for each class").double()
        if self._shares is not None and not (self._shares.isfinite().all() and self._shares.min() > 0):
            raise SpecError(f"shares={shares!r:.60}: expected a number above 0 for each class")
        for name, value in (("label_smoothing", label_smoothing), ("weight", 0 if weight is None else weight)):
            if not (isinstance(value, int | float) and 0 <= value <= 1):
                raise SpecError(f"{name}={value!r:.60}: expected a number from 0 to 1")
        if not (isinstance(members, int | float) and members >= 1):
            raise SpecError(f"members={members!r:.60}: expected a number from 1")
        self._smoothing = label_smoothing
        self._members = members
        self._given_weight = weight
        self._weight = 0.0
        # Not a buffer, so that it is neither saved with the model nor compared with peers.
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
        if logits.ndim != 2 or labels.shape != logits.shape[:1] or labels.is_floating_point():
            raise SpecError(
                f"logits of shape {list(logits.shape)} and labels of shape {list(labels.shape)} ({labels.dtype}): "
                "expected [batch, classes], and a class index for each sample"
            )
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        classes = logits.shape[1]
        targets = nn.functional.one_hot(labels.long(), classes).to(logits.dtype)
        targets = (1 - self._smoothing) * targets + self._smoothing / classes
        loss = nn.functional.cross_entropy(logits, targets, reduction="sum")
        if logits.requires_grad:
            ratios = self._ratios_for(logits)
            targets = nn.functional.normalize(targets * ratios, p=1)
            adjusted = nn.functional.cross_entropy(logits + ratios.log(), targets, reduction="sum")
            loss = torch.lerp(loss, adjusted, self._weight)
        return loss / (len(labels) if num_items_in_batch is None else num_items_in_batch)

    def _ratios_for(self, logits: torch.Tensor) -> torch.Tensor:
        classes = logits.shape[1]
        if len(self._ratios) != classes:
            shares = torch.ones(classes, dtype=torch.float64) if self._shares is None else self._shares
            if len(self._counts) > classes:
                raise SpecError(
                    f"labels go up to {len(self._counts) - 1}: expected at most {classes - 1}, as the logits"
                )
            if len(shares) != classes:
                raise SpecError(f"shares has {len(shares)} numbers: expected {classes}, one for each logit")
            counts = nn.functional.pad(self._counts, (0, classes - len(self._counts)))
            self._ratios = torch.from_numpy(class_ratios(counts.numpy(), shares.numpy()))
            members = max(self._members, float(self._ratios.max()))  # nobody has more than all samples of a class
            weight = min(Rule.logit_adjustment, 1 - exclusivity(counts.numpy(), shares.numpy(), members))
            self._weight = weight if self._given_weight is None else self._given_weight
        self._ratios = self._ratios.to(logits)
        return self._ratios


def _as_vector(name: str, values: Any, expected: str) -> torch.Tensor:
    """Return a tensor, an array or any sequence of numbers as a vector in CPU memory. Raises SpecError."""
    try:
        vector = torch.tensor(values.tolist() if hasattr(values, "tolist") else list(values), device="cpu")
    except (TypeError, ValueError, RuntimeError):
        vector = torch.zeros(0)
    if vector.ndim != 1 or not len(vector):
        raise SpecError(f"{name}={values!r:.60}: expected {expected}")
    return vector
