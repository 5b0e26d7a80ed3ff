"""Runs the non-IID task with PyTorch: AdamW at a constant learning rate, in live processes or in the simulator."""

from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from gossip.loop.arguments import describe_run
from gossip.rule import Rule
from gossip.sim.conditions import PRESETS
from gossip.sim.tuning import Tuning
from gossip.sim.user_loops import Score, UserLoop, UserLoops
from gossip.swarm.mixing.config import PolicyConfig
from gossip.torch.swarm import hook_steps
from gossip.torch.values.parameters import user_model
from harness.live.torch_members import train_live_members
from harness.simulation import mean_bytes_sent, simulate
from harness.tasks.non_iid.setting import (
    BATCH,
    FILTERS,
    GROUPS,
    HIDDEN,
    SPLITS,
    STEP_S,
    Setting,
    Shard,
    Vector,
    make_shards,
)
from harness.workloads import cached_dataset

RATE = 0.001


def _normalise(images: NDArray[np.uint8]) -> torch.Tensor:
    return torch.tensor(images).permute(0, 3, 1, 2).float().div_(64).sub_(2).contiguous()


class Learner:
    """Trains one member's convnet. Implements `rivals.rounds.Member`."""

    def __init__(self, setting: Setting, number: int, shard: Shard, batch: int = BATCH) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(setting.seed)
        self._data = cached_dataset(setting.data)
        self._shard = shard
        self._batch = batch
        _, height, width, channels = self._data.train_images.shape
        norms = {"batch": nn.BatchNorm2d, "group": lambda size: nn.GroupNorm(GROUPS, size), "none": nn.Identity}
        norm = norms[setting.norm]
        self.model = nn.Sequential(
            nn.Conv2d(channels, FILTERS[0], 5, 2, 2), norm(FILTERS[0]), nn.ReLU(),
            nn.Conv2d(FILTERS[0], FILTERS[1], 3, 2, 1), norm(FILTERS[1]), nn.ReLU(),
            nn.Flatten(), nn.Linear(FILTERS[1] * height * width // 16, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 10),
        )  # fmt: skip
        self._rate = RATE * setting.rate_factor
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=self._rate)
        self._tensors = [
            *self.model.parameters(),
            *(tensor for tensor in self.model.buffers() if tensor.is_floating_point()),
        ]
        self._rng = np.random.default_rng([setting.seed, number])

    def step(self, progress: float | None = None) -> float:
        """Make one training step, and return its learning rate.

        If `progress` is given, the rate is annealed at the end of the run, as gossip's update rule does in a swarm.
        """
        group = self.optimizer.param_groups[0]
        if progress is not None:
            group["lr"] = self._rate * min(1, (1 - progress) / Rule().annealing)
        indices = self._rng.choice(self._shard, self._batch)
        data = self._data
        self.optimizer.zero_grad()
        labels = torch.tensor(data.train_labels[indices].astype(np.int64))
        nn.functional.cross_entropy(self.model(_normalise(data.train_images[indices])), labels).backward()
        self.optimizer.step()
        return group["lr"]

    def read(self) -> Vector:
        return torch.cat([tensor.detach().flatten() for tensor in self._tensors]).numpy()

    def write(self, x: Vector) -> None:
        parts = torch.from_numpy(x).split([tensor.numel() for tensor in self._tensors])
        for tensor, part in zip(self._tensors, parts, strict=True):
            tensor.data.copy_(part.view_as(tensor))

    def is_statistic(self) -> NDArray[np.bool_]:
        """Return a mask of the flat vector that is true for BatchNorm's running statistics."""
        return np.concatenate([np.full(tensor.numel(), not tensor.requires_grad) for tensor in self._tensors])

    def accuracy(self) -> float:
        self.model.eval()
        with torch.no_grad():
            predictions = [
                self.model(_normalise(part)).argmax(1) for part in np.array_split(self._data.test_images, 40)
            ]
        return float(np.mean(torch.cat(predictions).numpy() == self._data.test_labels))


def _make_learner(setting: Setting, number: int) -> Learner:
    return Learner(setting, number, make_shards(setting)[number])


def _simulate_swarm(setting: Setting, rule: Rule) -> tuple[float, float]:
    def make_loop(number: int) -> UserLoop:
        learner = Learner(setting, number, shards[number])
        hook = partial(hook_steps, learner.model, learner.optimizer, announces=lambda: False)
        model = user_model(learner.model, learner.optimizer)
        return UserLoop(model, hook, lambda progress: learner.step(), lambda: Score(accuracy=learner.accuracy()))

    shards = make_shards(setting)
    tuning = Tuning(policy=PolicyConfig(rule=rule))
    loops = UserLoops(make_loop, tuning.policy)
    experiment = describe_run(loops.model, setting.steps * len(shards), "non-iid")
    plan = {
        "nodes": len(shards),
        "seed": setting.seed,
        "conditions": PRESETS["lan"],
        "step_s": STEP_S,
        "tuning": tuning,
    }
    result = simulate(experiment, loops, together=True, **plan)
    return result["accuracy_mean"], mean_bytes_sent(result)


def train_swarm(setting: Setting, rule: Rule) -> tuple[float, float]:
    """Train a gossip swarm, and return the mean accuracy of the final models and the mean bytes sent per member."""
    if setting.trainer == "torch-simulated":
        return _simulate_swarm(setting, rule)
    members = SPLITS[setting.split]
    accuracies, sent = train_live_members(
        members, partial(_make_learner, setting), Learner.accuracy, steps=setting.steps * members, rule=rule
    )
    return accuracies.mean(), sent.mean()
