"""Decides from the hosts' records when they reached the target accuracy, and for how long they stalled."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

HARDEST_PER_ERROR = 4  # the number of hardest samples that are tried first, for each error that the target allows


class TargetCheck:
    """Tests whether parameters reach an accuracy on all held-out samples, with little CPU time.

    The test shares the CPU with the hosts, so it first tries the samples that were hardest for an earlier model. If
    those alone give too many errors, the other samples cannot change the result.
    """

    def __init__(self, model: nn.Module, images: Tensor, labels: Tensor, target: float) -> None:
        self._model = model
        self._images = images
        self._labels = labels
        self._errors_allowed = round((1 - target) * len(labels))
        self._hardest = images[:0], labels[:0]

    @torch.no_grad()
    def __call__(self, parameters: Tensor) -> bool:
        nn.utils.vector_to_parameters(parameters, self._model.parameters())
        hardest_images, hardest_labels = self._hardest
        if (self._model(hardest_images).argmax(1) != hardest_labels).sum() > self._errors_allowed:
            return False
        logits = self._model(self._images)
        losses = nn.functional.cross_entropy(logits, self._labels, reduction="none")
        hardest = losses.argsort(descending=True)[: HARDEST_PER_ERROR * self._errors_allowed]
        self._hardest = self._images[hardest], self._labels[hardest]
        return bool((logits.argmax(1) != self._labels).sum() <= self._errors_allowed)


def score_snapshots(folder: Path, reaches_target: TargetCheck, reached_at: dict[int, float]) -> None:
    """Test and delete the snapshots in `folder`. Adds the Unix time of each host's first success to `reached_at`."""
    for path in sorted(folder.glob("*.snapshot")):
        number, saved_at = path.stem.split("-")
        if int(number) not in reached_at and reaches_target(torch.from_numpy(np.fromfile(path, np.float32))):
            reached_at[int(number)] = float(saved_at)
        path.unlink()


def longest_stall_s(step_times: Sequence[float], started_at: float, ended_at: float) -> float:
    """Return the longest time between `started_at` and `ended_at` in which a host started no step."""
    times = [started_at, *(at for at in step_times if started_at < at < ended_at), ended_at]
    return float(np.diff(times).max())
