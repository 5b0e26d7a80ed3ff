"""Finds how soon each method reaches the loss of a recipe on one machine: `python analysis/run.py time-to-loss`.

A schedule needs the run's length in advance. So whole runs are made longer or shorter, until one reaches that loss and
another does not, and the figures are interpolated between these two.
"""

from collections.abc import Callable
from functools import cache

from gossip.rule import Rule
from harness.tasks.recipes import rivals
from harness.tasks.recipes.runner import FAST_LINK, RECIPES, Run, budgeted_link, simulate_swarm, train_one_process

Figures = dict[str, float]

LENGTH_FACTOR = 1.25  # between one run and the next
LENGTH_MAX = 2.0
# A length multiplies the recipe's steps for gossip and AdaScale, whose search begins at 1. For the other methods, it is
# a share of one machine's time, and the search begins at the inverse root of the members, or later on a slow link.
MEMBERS_PER_BIT = 320  # with this many members for each bit of the link, rounds take about as long as one machine


def shortest_run(
    train: Callable[[float], Figures], loss: float, first: float, shortest: float = 0.0, longest: float = LENGTH_MAX
) -> Figures:
    """Return the figures of the run that just reaches `loss`, with its "length" and "miss".

    Args:
        train: Makes a run of the given length, and returns its figures, among them "loss".
        loss: The target.
        first: The length to try first.
        shortest: If a run of this length reaches the loss, its own figures are returned.
        longest: If a run of this length does not, its figures are returned, with the excess loss as "miss".
    """
    run = train(first) | {"length": first}
    has_reached = run["loss"] <= loss
    while run["length"] != (shortest if has_reached else longest):
        length = min(longest, max(shortest, run["length"] * LENGTH_FACTOR ** (-1 if has_reached else 1)))
        before, run = run, train(length) | {"length": length}
        if (run["loss"] <= loss) != has_reached:
            return _interpolate(*((before, run) if has_reached else (run, before)), loss) | {"miss": 0.0}
    return run | {"miss": 0.0 if has_reached else run["loss"] - loss}


def _interpolate(reached: Figures, missed: Figures, loss: float) -> Figures:
    share = (loss - reached["loss"]) / (missed["loss"] - reached["loss"])
    return {name: value + share * (missed[name] - value) for name, value in reached.items()}


@cache
def _recipes_loss(recipe: str, seed: int) -> float:
    return train_one_process(Run(recipe, "alone", seed=seed))["loss"]


def figures(
    seed: int,
    recipe: str,
    method: str,
    members: int,
    bits: float = 0.0,
    rate_factor: float = 1.0,
    first_length: float = 0.0,
    length_max: float = 0.0,
    **settings: float,
) -> Figures:
    """Measure one cell for analysis/run.py. Its "time" is a share of one machine's.

    Args:
        seed: Decides the starting weights and the batches, also of the run on one machine.
        recipe: One of RECIPES, with a loss.
        method: A rival of rivals.py, or "gossip", which is given at least the recipe's steps.
        members: The number of machines.
        bits: The link's upload for each parameter and step. With 0, it is 1 gbit/s, and DDP's takes no time.
        rate_factor: Multiplies the recipe's rate.
        first_length: A guess of the result, which saves runs.
        length_max: The length to beat, while tuning.
        **settings: The fields of `rivals.Rounds`.
    """
    run = Run(recipe, method, members, seed, rate_factor)
    parameters = rivals.RivalLearner(run, 1).read().size
    link = budgeted_link(bits, parameters, RECIPES[recipe].step_s) if bits else FAST_LINK

    def train(length: float) -> Figures:
        if method == "gossip":
            result = simulate_swarm(run._replace(length=length), Rule(), link)
            return result | {"time": length * result["time"]}
        if not bits:
            return rivals.train_ddp(run, length)
        return rivals.train_in_rounds(run, length, rivals.Rounds(**settings), link.upload_bytes_per_s)

    guess = max(members**-0.5, members / (MEMBERS_PER_BIT * bits) if bits else 0.0)
    first = length_max or first_length or (1.0 if method in ("gossip", "adascale") else guess)
    shortest = 1.0 if method == "gossip" else 0.0
    return shortest_run(train, _recipes_loss(recipe, seed), first, shortest, length_max or LENGTH_MAX)
