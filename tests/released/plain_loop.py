"""An example PyTorch loop that counts with `swarm.range`, which 6c86a28d stops and the current version continues."""

import copy
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from tests.released.torch_loop import RUN_STEPS, SAVED_STEPS, Loop, WeightedLoop

# The arguments of `join` for each stopped run, by the name of its folder.
SCALINGS: dict[str, dict[str, str]] = {"scaled": {"scaling": "members"}, "default": {}}
# The steps of a stopped run's two members. They differ, so the progress follows from neither member's own count.
STOPPED_STEPS = {"first": 250, "second": 150}


class Decay:
    """A schedule that refers to the swarm. Unlike a function's, its attributes are saved with its scheduler."""

    swarm: Any = None

    def __call__(self, _: int) -> float:
        return 1.0 if self.swarm is None else 1 - self.swarm.progress


class PlainLoop(Loop):
    """A linear regression whose rate falls with the swarm's progress. Its files are in `folder`."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        self.folder = folder
        self.decay = Decay()
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, self.decay)

    def join(self, member: Any = None, **options: Any) -> Any:
        self.decay.swarm = super().join(member, steps=RUN_STEPS, folder=f"{self.folder}/run", **options)
        return self.decay.swarm

    def load_own_checkpoint(self) -> None:
        """Load a checkpoint that was written without gossip's help. The optimizer's state holds the progress."""
        for name, state in torch.load(f"{self.folder}/own.pt", weights_only=True).items():
            self._parts()[name].load_state_dict(state)

    def _parts(self) -> dict[str, Any]:
        return {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}


def finish_pair(folder: str) -> None:
    """Train two members to the end, so that each writes final.pt with all of its optional keys."""

    def join(name: str, ticket: str = "") -> tuple[Loop, Any]:
        loop = WeightedLoop()
        average = copy.deepcopy(loop.model)
        return loop, loop.join(ticket, steps=SAVED_STEPS, folder=f"{folder}/{name}", average=average)

    def train(loop: Loop, swarm: Any) -> None:
        for _ in swarm.range(SAVED_STEPS):
            loop.train(1)

    first = join("first")
    second = join("second", first[1].ticket)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, *zip(first, second, strict=True)))
