"""The two training programs of a live night of spot machines. Both follow the recipe of gossip/sim/night_recipe.py.

Each runs under `gossip run`, sleeps in its steps, and prints a line of JSON before each. It returns its final model's
digest and loss. With a `checkpoint` path, it also saves by itself, and resumes from that file.
"""

import hashlib
import json
import time
from pathlib import Path
from typing import Any

import numpy as np

from gossip.sim.night_recipe import Recipe

DIM = 4096
CHECKPOINT_EVERY_S = 8.0  # not a multiple of gossip's interval, so that either save can be the newer one
MOMENTUM = 0.5  # gives PyTorch's optimizer a state


def array_loop(steps: int, step_s: float, checkpoint: str) -> dict[str, Any]:
    """Train NumPy arrays. The program's own checkpoint is that of `gossip.arrays.save`."""
    import gossip.arrays

    recipe, rng = Recipe(DIM, steps), np.random.default_rng()
    x, member = recipe.start.copy(), None
    if checkpoint and Path(checkpoint).exists():
        x, member = gossip.arrays.load(checkpoint, x)
    with gossip.arrays.join(x, member, steps=steps) as swarm:
        x, saved_at = swarm.params, time.monotonic()
        while not swarm.is_over:
            _print_and_sleep(swarm.progress, recipe.share_trained(x), step_s)
            x = swarm.step(x - recipe.learning_rate * (x - recipe.noisy_target(rng)))
            if checkpoint and time.monotonic() > saved_at + CHECKPOINT_EVERY_S:
                gossip.arrays.save(checkpoint, swarm)
                saved_at = time.monotonic()
    return _result(recipe, swarm.params)


def torch_loop(steps: int, step_s: float, checkpoint: str) -> dict[str, Any]:
    """Train in a loop over `swarm.range`. The program's own checkpoint has only the weights and the count."""
    import torch

    import gossip.torch

    recipe, rng = Recipe(DIM, steps), np.random.default_rng()
    model = torch.nn.ParameterList([torch.from_numpy(recipe.start.copy())])
    optimizer = torch.optim.SGD(model.parameters(), lr=(1 - MOMENTUM) * recipe.learning_rate, momentum=MOMENTUM)
    first = 0
    if checkpoint and Path(checkpoint).exists():
        weights, first = torch.load(checkpoint)
        model.load_state_dict(weights)
    swarm = gossip.torch.join(model, optimizer, steps=steps)
    saved_at = time.monotonic()
    for step in swarm.range(first, steps):
        _print_and_sleep(swarm.progress, recipe.share_trained(model[0].detach().numpy()), step_s)
        optimizer.zero_grad()
        ((model[0] - torch.from_numpy(recipe.noisy_target(rng))).square().sum() / 2).backward()
        optimizer.step()
        if checkpoint and time.monotonic() > saved_at + CHECKPOINT_EVERY_S:
            torch.save((model.state_dict(), step + 1), f"{checkpoint}.new")
            Path(f"{checkpoint}.new").replace(checkpoint)
            saved_at = time.monotonic()
    return _result(recipe, model[0].detach().numpy())


def _print_and_sleep(progress: float, trained: float, step_s: float) -> None:
    print(json.dumps({"t": time.time(), "progress": progress, "trained": trained}), flush=True)
    time.sleep(step_s)


def _result(recipe: Recipe, x: Any) -> dict[str, Any]:
    return {"digest": hashlib.sha256(x.tobytes()).hexdigest()[:16], "loss": recipe.loss(x)}
