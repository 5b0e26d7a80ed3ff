"""Measures how one misconfigured member affects the others, and what the defence costs when all are healthy.

    python analysis/run.py faults healthy

Simulates PyTorch loops that share no samples: an MLP on MNIST, or a convnet with batch normalisation on CIFAR-10. The
*odd member* has the fault, the unusual data and the unusual condition. It is the last member, unless the condition says
otherwise. `accuracy` is the lowest accuracy among the other members.

    fault       absent: it does not take part; rate: 100 times the learning rate; low: a hundredth of it;
                raw: inputs from 0 to 255; fixed: 100 times the learning rate, but corrected after a third of the run;
                reset: loads random weights at 90 % of the run
    split       skewed: each member has most samples of some classes; disjoint: each class is on only one member;
                lone: the odd member has only two classes, which no other member has
    condition   late: it joins after a third of the run; fast, slow: its steps are ten times faster or slower; link: all
                uploads are limited to 0.025 bits per parameter and step; first: it starts the swarm, and the others
                join within 50 steps; second: it is the second member, and the last joins after a third of the run
"""

from functools import partial
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from torch import nn

from gossip.loop.arguments import describe_run
from gossip.loop.model import limits
from gossip.node.observe import read_events
from gossip.rule import Rule
from gossip.sim.conditions import Conditions
from gossip.sim.tuning import Tuning
from gossip.sim.user_loops import Score, UserLoop, UserLoops
from gossip.swarm.mixing.config import PolicyConfig, TrustConfig
from gossip.torch.scales import current_rate, optimizer_scales, watch_inputs
from gossip.torch.swarm import hook_steps
from gossip.torch.values.parameters import user_model
from harness.simulation import mean_bytes_sent, open_simulation
from harness.workloads import cached_dataset

LEARNING_RATES = {"sgd": 0.03, "adamw": 0.001}
BATCH = 32
STEP_S = 0.02
SPEED_RATIO = 10
LINK_BITS_PER_PARAMETER_AND_STEP = 0.025
# Extra bandwidth for protocol messages that carry no parameters.
CONTROL_BYTES_PER_S = 3000


class Run(NamedTuple):
    """The settings of one simulation. `steps` is the mean number of steps per member."""

    fault: str = "none"
    optimizer: str = "adamw"
    data: str = "mnist"
    split: str = "skewed"
    condition: str = "equal"
    members: int = 3
    steps: int = 300
    seed: int = 1
    streamed: bool = False
    undefended: bool = False

    @property
    def odd_member(self) -> int:
        return {"first": 0, "second": 1}.get(self.condition, self.members - 1)


def new_model(data: str) -> nn.Module:
    if data == "mnist":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    return nn.Sequential(
        nn.Conv2d(3, 8, 4, 4), nn.BatchNorm2d(8), nn.ReLU(),
        nn.Conv2d(8, 16, 3, 2, 1), nn.BatchNorm2d(16), nn.ReLU(),
        nn.Flatten(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10),
    )  # fmt: skip


def sample_owners(run: Run) -> np.ndarray:
    """Return the member that holds each training sample."""
    labels = cached_dataset(run.data).train_labels
    rng = np.random.default_rng(run.seed)
    if run.split == "lone":
        return np.where(labels >= 8, run.members - 1, rng.integers(run.members - 1, size=labels.size))
    is_by_class = rng.random(labels.size) < {"iid": 0.0, "skewed": 0.4, "disjoint": 1.0}[run.split]
    return np.where(is_by_class, labels % run.members, rng.integers(run.members, size=labels.size))


class Member:
    """One training loop."""

    def __init__(self, run: Run, number: int) -> None:
        # Members that start together need equal weights. Those that join download them.
        torch.manual_seed(run.seed + (1000 * number if run.condition == "first" else 0))
        is_odd = number == run.odd_member
        self._run = run
        self._data = cached_dataset(run.data)
        self._model = new_model(run.data)
        self._fault = run.fault if is_odd else "none"
        self._calls = 0
        # A slow member skips most calls. The odd member is made "fast" by slowing down all others.
        is_slow = run.condition == ("slow" if is_odd else "fast")
        self._calls_per_step = SPEED_RATIO if is_slow else 1
        self._shard = np.flatnonzero(sample_owners(run) == number)
        self._rng = np.random.default_rng([run.seed, number])
        make_optimizer = partial(torch.optim.SGD, momentum=0.9) if run.optimizer == "sgd" else torch.optim.AdamW
        self._optimizer = make_optimizer(self._model.parameters(), self._rate_at(0.0))
        self._scales = optimizer_scales(self._optimizer, has_trained=False)
        watch_inputs(self._model, self._scales.on_inputs)

    def loop(self, rule: Rule) -> UserLoop:
        hook = partial(hook_steps, self._model, self._optimizer, announces=lambda: False)
        model = user_model(self._model, self._optimizer, rule=rule)
        return UserLoop(model, hook, self._step, self._evaluate, self._encode_scales)

    def _encode_scales(self) -> bytes:
        return self._scales.encode(current_rate(self._optimizer))

    def _rate_at(self, progress: float) -> float:
        is_wrong = self._fault == "rate" or (self._fault == "fixed" and progress < 1 / 3)
        return LEARNING_RATES[self._run.optimizer] * (100 if is_wrong else 0.01 if self._fault == "low" else 1)

    def _step(self, progress: float) -> None:
        self._calls += 1
        if self._calls % self._calls_per_step:
            return
        if self._fault == "reset" and progress >= 0.9:
            self._model.load_state_dict(new_model(self._run.data).state_dict())
            self._fault = "none"
        self._optimizer.param_groups[0]["lr"] = self._rate_at(progress)
        batch = self._rng.choice(self._shard, BATCH)
        logits = self._logits(self._data.train_images[batch], 1 if self._fault == "raw" else 255)
        self._optimizer.zero_grad()
        nn.functional.cross_entropy(logits, torch.tensor(self._data.train_labels[batch].astype(np.int64))).backward()
        self._optimizer.step()

    def _logits(self, images: np.ndarray, divisor: float = 255) -> torch.Tensor:
        return self._model(torch.tensor(images).permute(0, 3, 1, 2) / divisor)

    def _evaluate(self) -> Score:
        self._model.eval()
        with torch.no_grad():
            predictions = [self._logits(part).argmax(1) for part in np.array_split(self._data.test_images, 20)]
        return Score(accuracy=float(np.mean(torch.cat(predictions).numpy() == self._data.test_labels)))


def figures(**fields: Any) -> dict[str, float]:
    """Measure one run for the tables, which show no traffic. `fields` are passed to `Run`."""
    return {name: value for name, value in measure(Run(**fields), Rule()).items() if name != "MB"}


def measure(run: Run, rule: Rule) -> dict[str, float]:
    """Simulate one run, and return its metrics, with accuracies in percent.

    "last_accuracy" is the odd member's accuracy, and "warned" counts the members that reported a training problem.
    """
    torch.set_num_threads(1)
    nodes = run.members - 1 if run.fault == "absent" else run.members
    policy = PolicyConfig(rule=rule, trust=TrustConfig(enabled=not run.undefended))
    with mock.patch.object(limits, "STREAMED_ABOVE", 0 if run.streamed else limits.STREAMED_ABOVE):
        loops = UserLoops(lambda number: Member(run, number).loop(rule), policy)
        slow_link = Conditions(
            upload_bytes_per_s=LINK_BITS_PER_PARAMETER_AND_STEP / 8 * loops.parameters / STEP_S + CONTROL_BYTES_PER_S
        )
        # The time at which the other members have made a third of the run's steps.
        late_join_s = run.steps * STEP_S * nodes / (nodes - 1) / 3 if run.condition in ("late", "second") else None
        with open_simulation(
            describe_run(loops.model, run.steps * nodes, "faults"),
            loops,
            nodes=nodes,
            seed=run.seed,
            conditions=slow_link if run.condition == "link" else Conditions(),
            step_s=STEP_S,
            together=run.condition != "first",
            last_joins_at_s=late_join_s,
            tuning=Tuning(policy=policy),
        ) as simulation:
            result = simulation.run()
            events = list(read_events(simulation.run_folder.events))
    accuracies = [100 * (node.get("accuracy") or 0.0) for node in result["nodes"]]
    warned_nodes = {
        event["node"] for event in events if event["event"] == "finding" and event["kind"] != "link too slow"
    }
    return {
        "accuracy": min(accuracy for number, accuracy in enumerate(accuracies) if number != run.odd_member),
        "last_accuracy": accuracies[min(run.odd_member, nodes - 1)],
        "warned": len(warned_nodes),
        "MB": mean_bytes_sent(result) / 1e6,
        "seconds": result["virtual_s"],
    }
