"""Trains a recipe on one machine, with DDP or in a simulated swarm.

Nothing is tuned: each method gets the recipe's learning rate, and changes it only by its own standard rule. DDP divides
the recipe's steps, and gossip counts what each step is worth.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple
from unittest import mock

import torch
from torch import nn

from gossip.loop.arguments import describe_run
from gossip.loop.model import limits
from gossip.rule import Rule
from gossip.sim.conditions import MBIT, Conditions
from gossip.sim.tuning import Tuning
from gossip.sim.user_loops import Score, UserLoop, UserLoops
from gossip.swarm.mixing.config import PolicyConfig
from gossip.torch.swarm import hook_steps
from gossip.torch.values.parameters import user_model
from harness.simulation import mean_bytes_sent, simulate
from harness.tasks.recipes.problems import Characters, OneEpoch, Pictures, PretrainedLora, Problem

FAST_LINK = Conditions(upload_bytes_per_s=1000 * MBIT, download_bytes_per_s=1000 * MBIT, delay_s=0.001)
LINK_BITS = {"slow-link": 0.025, "medium-link": 0.125}  # per parameter and step
CONTROL_BYTES_PER_S = 1500  # what a member sends besides its exchanges
SLOWNESS = 4  # of the slow member
CHURN = 2.0  # the share of the members that crash in the time that one machine needs
CONDITIONS = ("", *LINK_BITS, "latecomer", "slow-member", "churn", "non-iid")


class Recipe(NamedTuple):
    """Settings for one machine. The rate rises linearly, and then falls along a cosine."""

    problem: Callable[[str], Problem]  # takes the name of the data
    data: tuple[str, str]  # the usual data, and others for confirmation
    optimizer: str  # "sgd", "adamw" or "muon"; the last two clip gradients at 1
    steps: int
    batch: int
    rate: float
    step_s: float
    warmup: float = 0.05  # share of the steps
    final_rate: float = 0.0  # as a share of the peak


TEXTS, PICTURES = ("shakespeare", "python"), ("cifar10-jpg", "mnist")
_small_gpt = partial(Characters, context=32, width=64, layers=2)
# The sizes and settings with which nanoGPT's README trains on a CPU.
NANOGPT = Recipe(partial(Characters, context=64, width=128, layers=4), TEXTS, "adamw", 2000, 12, 1e-3, 0.1, 0.05, 0.1)
RECIPES = {
    "gpt": NANOGPT,
    "tuned-gpt": NANOGPT._replace(rate=3e-3),
    "lora": Recipe(PretrainedLora, TEXTS, "adamw", 240, 1, 3e-4, 0.3),
    "convnet": Recipe(Pictures, PICTURES, "sgd", 2000, 32, 0.05, 0.05),
    "large-batch": Recipe(Pictures, PICTURES, "sgd", 320, 256, 0.2, 0.4),
    "small-gpt": NANOGPT._replace(problem=_small_gpt, batch=8, rate=2e-3),  # a stand-in for "gpt" that takes seconds
    "tuned-small-gpt": NANOGPT._replace(problem=_small_gpt, batch=8, rate=6e-3),
    "muon-small-gpt": NANOGPT._replace(problem=_small_gpt, optimizer="muon", batch=8, rate=1e-2),
    "fine-tuning": Recipe(OneEpoch, TEXTS[::-1], "adamw", OneEpoch.SEQUENCES // 4, 4, 3e-3, 0.1),
}


class Run(NamedTuple):
    """One training run.

    Attributes:
        method: "alone" is one machine that makes its share of the steps. "all-reduce" is DDP with the square-root rule
            for Adam and the linear rule for SGD. "gossip" has the default settings.
        rate_factor: Multiplies the recipe's rate.
        condition: One of CONDITIONS, for gossip. The latecomer joins about a third into the run.
        other_data: Whether to train on the recipe's second data set.
        length: Multiplies the recipe's steps.
        is_streamed: Whether gossip treats the model as a large one.
    """

    recipe: str
    method: str
    members: int = 1
    seed: int = 1
    rate_factor: float = 1.0
    condition: str = ""
    other_data: bool = False
    length: float = 1
    is_streamed: bool = False

    @property
    def steps(self) -> int:
        return round(self.length * RECIPES[self.recipe].steps)


@cache
def _problem(make: Callable[[str], Problem], data: str) -> Problem:
    return make(data)


def _optimizers(kind: str, model: nn.Module) -> list[torch.optim.Optimizer]:
    """Return a recipe's optimizers. Muon takes the blocks' matrices, and leaves the rest to AdamW."""
    trained = {name: tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    if kind == "sgd":
        return [torch.optim.SGD(trained.values(), momentum=0.9, weight_decay=5e-4)]
    hidden = [name for name in trained if kind == "muon" and name.startswith("blocks") and trained[name].ndim > 1]
    muon = [torch.optim.Muon(list(map(trained.pop, hidden)), adjust_lr_fn="match_rms_adamw")] if hidden else []
    matrices, vectors = ([t for t in trained.values() if (t.ndim > 1) == is_matrix] for is_matrix in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
    return [*muon, torch.optim.AdamW([group for group in groups if group["params"]], betas=(0.9, 0.99), fused=True)]


class Learner:
    """One machine's model and optimizers, with `batches` batches in each step."""

    def __init__(self, run: Run, number: int = 0, batches: int = 1) -> None:
        torch.set_num_threads(1)
        self._recipe = recipe = RECIPES[run.recipe]
        self._problem = _problem(recipe.problem, recipe.data[run.other_data])
        torch.manual_seed(run.seed)
        self.model = self._problem.new_model()
        self._trained = [tensor for tensor in self.model.parameters() if tensor.requires_grad]
        self.optimizers = _optimizers(recipe.optimizer, self.model)
        self._rate, self._warmup = recipe.rate * run.rate_factor, recipe.warmup
        self.scale_for(batches)
        # In DDP, each rank normalises its own batch. Without batch normalisation, one large batch is the same.
        has_batch_norm = any(isinstance(layer, nn.BatchNorm2d) for layer in self.model.modules())
        self._batches = [recipe.batch] * batches if has_batch_norm else [batches * recipe.batch]
        self._part = (number, run.members) if run.condition == "non-iid" else (0, 1)
        self._rng = torch.Generator().manual_seed(100 * run.seed + number)
        self._calls = 0
        self._calls_per_step = SLOWNESS if run.condition == "slow-member" and number == run.members - 1 else 1

    def scale_for(self, machines: int) -> None:
        """Raise the rate by the usual rule for synchronous training, and keep the recipe's number of warm-up steps."""
        self._rate *= machines if self._recipe.optimizer == "sgd" else math.sqrt(machines)
        self._warmup *= machines

    def step(self, progress: float) -> None:
        """Train on one batch, at the run's `progress`, 0 to 1. A slow member skips most calls."""
        self._calls += 1
        if self._calls % self._calls_per_step:
            return
        final = self._recipe.final_rate
        cosine = math.cos(math.pi * max(0.0, progress - self._warmup) / (1 - self._warmup))
        share = min(0.01 + progress / self._warmup, final + (1 - final) * (1 + cosine) / 2)
        self._backward()
        if self._recipe.optimizer != "sgd":
            nn.utils.clip_grad_norm_(self._trained, 1.0)
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                group["lr"] = share * self._rate
            optimizer.step()

    def _backward(self) -> None:
        self.model.zero_grad()
        for batch in self._batches:
            (self._problem.loss(self.model, batch, self._rng, self._part) / len(self._batches)).backward()

    def quality(self) -> dict[str, float]:
        return self._problem.quality(self.model)


def train_one_process(run: Run) -> dict[str, float]:
    """Train alone, or as DDP would."""
    learner = Learner(run, batches=run.members if run.method == "all-reduce" else 1)
    steps = run.steps // run.members
    for step in range(steps):
        learner.step(step / steps)
    return learner.quality()


def budgeted_link(bits: float, parameters: int, step_s: float) -> Conditions:
    """Return a link whose upload carries `bits` for each parameter and step, and gossip's control messages."""
    return Conditions(upload_bytes_per_s=bits / 8 * parameters / step_s + CONTROL_BYTES_PER_S)


def _conditions(run: Run, link: Conditions, parameters: int) -> Conditions:
    step_s = RECIPES[run.recipe].step_s
    if bits := LINK_BITS.get(run.condition):
        return budgeted_link(bits, parameters, step_s)
    return replace(link, churn_per_min=60 * CHURN / (run.steps * step_s)) if run.condition == "churn" else link


def simulate_swarm(run: Run, rule: Rule, link: Conditions = FAST_LINK) -> dict[str, float]:
    """Return the final model's quality, a member's megabytes, and the run's time as a share of one machine's."""
    finished: dict[int, Learner] = {}

    def make_loop(number: int) -> UserLoop:
        learner = Learner(run, number)

        def on_end() -> Score:
            finished[number] = learner
            return Score(loss=1.0)

        hook = partial(hook_steps, learner.model, learner.optimizers, announces=lambda: False)
        with mock.patch.object(limits, "STREAMED_ABOVE", 0):
            model = user_model(learner.model, learner.optimizers, rule=rule if run.is_streamed else None)
        return UserLoop(model, hook, learner.step, on_end)

    step_s = RECIPES[run.recipe].step_s
    tuning = Tuning(policy=PolicyConfig(rule=rule))
    loops = UserLoops(make_loop, tuning.policy)
    result = simulate(
        describe_run(loops.model, run.steps, "recipe", "members"),
        loops,
        nodes=run.members,
        seed=run.seed,
        conditions=_conditions(run, link, loops.parameters),
        step_s=step_s,
        tuning=tuning,
        together=True,
        last_joins_at_s=run.steps * step_s / (run.members - 1) / 2 if run.condition == "latecomer" else None,
    )
    costs = {"MB": mean_bytes_sent(result) / 1e6, "time": result["virtual_s"] / (run.steps * step_s)}
    return finished[min(finished)].quality() | costs


def figures(rule: Rule | None = None, **fields: object) -> dict[str, float]:
    """Measure one run. `fields` are passed to `Run`."""
    run = Run(**fields)
    if run.method != "gossip":
        return train_one_process(run)
    return simulate_swarm(run, rule or Rule())
