"""The PyTorch model, optimizer and training step that all tools use in the race."""

import time
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

from harness.live.torch_shards import load_shard
from harness.race.host import BATCH, MOMENTUM, Recorder, Settings


class Learner:
    """Trains on one host's shard. A tool may replace `model` or `optimizer` with its own wrapper."""

    def __init__(self, settings: Settings) -> None:
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        torch.manual_seed(10 * settings.seed + settings.number)
        self.settings = settings
        self.recorder = Recorder(settings)
        self.model, self._data = load_shard(f"{settings.number}.npz")
        self.optimizer: Any = torch.optim.SGD(self.model.parameters(), settings.rate, MOMENTUM, fused=True)
        self._batches = self._endless_batches()

    def _endless_batches(self) -> Iterator[Tensor]:
        while True:
            yield from torch.randperm(len(self._data["labels"])).split(BATCH)[:-1]

    def step(self) -> None:
        """Make one step. It takes the host's fixed step time, plus the backward pass and the optimizer's step.

        All tools do their work in those two calls, so the sleep hides none of their overhead.
        """
        started_at = time.time()
        if self.recorder.is_snapshot_due:
            self.save_snapshot()
        batch = next(self._batches)
        self.model.zero_grad()
        loss = nn.functional.cross_entropy(self.model(self._data["images"][batch]), self._data["labels"][batch])
        self.recorder.finish_step(started_at)
        loss.backward()
        self.optimizer.step()

    def save_snapshot(self) -> None:
        self.recorder.save_snapshot(self.read().numpy())

    def read(self) -> Tensor:
        """Return a copy of all parameters as one vector."""
        return parameters_to_vector(self.model.parameters()).detach()

    def write(self, vector: Tensor) -> None:
        """Overwrite all parameters in place with the values of one vector."""
        parameters = list(self.model.parameters())
        for parameter, values in zip(parameters, vector.split([p.numel() for p in parameters]), strict=True):
            parameter.data.copy_(values.view_as(parameter))
