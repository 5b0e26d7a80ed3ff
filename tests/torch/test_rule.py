"""Tests that a PyTorch loop uses the same update rule as gossip's built-in trainer, and accepts a custom rule.

The tests are skipped without PyTorch.
"""

from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.builtin.spec.experiment import from_table  # noqa: E402
from gossip.builtin.training.building import build_experiment_model  # noqa: E402
from gossip.builtin.training.schedule import learning_rate_at  # noqa: E402
from gossip.builtin.training.trainer import Trainer  # noqa: E402
from gossip.codec import Float32  # noqa: E402
from gossip.codec.projections import Group  # noqa: E402
from gossip.data.store import Dataset  # noqa: E402
from gossip.errors import GossipError, SpecError  # noqa: E402
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer  # noqa: E402
from gossip.rule import Rule  # noqa: E402
from gossip.rule.config import GainConfig  # noqa: E402
from gossip.swarm.mixing.config import PolicyConfig  # noqa: E402
from gossip.swarm.protocol.interface.events import SetRateScale  # noqa: E402
from gossip.torch import join  # noqa: E402
from gossip.torch.swarm import hook_steps  # noqa: E402
from gossip.torch.values.parameters import user_model  # noqa: E402
from tests.rule.exchanges import exchange  # noqa: E402
from tests.torch.fork_server import ForkServer  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
nn = torch.nn

STEPS = 80
BATCH = 32
# With these layer widths the parameters fill whole blocks, so both trainers have the same vector.
HIDDEN_1 = 18
HIDDEN_2 = 32


class RoundRobinRule(Rule):
    """Gives all blocks the same priority for exchanges.

    The default rule prefers the blocks that changed most. Adam's first step changes all blocks equally, so rounding
    errors would decide, and the two trainers would select different blocks.
    """

    def offer(self, state: Any, drift: np.ndarray) -> np.ndarray:
        return np.zeros_like(drift)


class UnquantizedGroup(Group):
    """Sends low-rank factors in float32, because quantization would amplify the trainers' rounding differences."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.direction_bytes = 4 * self.directions
        self.rounded_bytes = 4 * self.projections
        self.encode_directions = self.encode_rounded = np.ndarray.tobytes
        self.decode_directions = self.decode_rounded = lambda data: np.frombuffer(data, np.float32).copy()


POLICY = PolicyConfig(
    rule=RoundRobinRule(codec=Float32(), distance_full=0.02, headroom=1), gain=GainConfig(drift_period=40)
)


class TrainerPair:
    """The built-in trainer and an equivalent PyTorch loop, which get the same batches."""

    def __init__(self, number: int, optimizer: str, rate: float, data: Dataset) -> None:
        layers = [f"dense {HIDDEN_1}", "relu", "batchnorm", f"dense {HIDDEN_2}", "relu", "dense classes"]
        train = {"optimizer": optimizer, "learning_rate": rate, "batch": BATCH, "weight_decay": 0.0, "warmup": 0.0}
        spec = from_table({"name": "t", "data": {"recipe": "mnist"}, "model": {"layers": layers}, "train": train})
        shard = np.flatnonzero(data.train_labels % 2 == number)
        self.built_in = Trainer(
            spec.train, 1, build_experiment_model(spec), data, shard, order_seed=number, policy=POLICY
        )
        self.model = nn.Sequential(
            nn.Linear(784, HIDDEN_1), nn.ReLU(), nn.BatchNorm1d(HIDDEN_1),
            nn.Linear(HIDDEN_1, HIDDEN_2), nn.ReLU(), nn.Linear(HIDDEN_2, 10),
        )  # fmt: skip
        nn.utils.vector_to_parameters(torch.tensor(self.built_in.x), self.model.parameters())
        optimizer_class = (
            torch.optim.AdamW if optimizer == "adamw" else partial(torch.optim.SGD, momentum=spec.train.momentum)
        )
        self.optimizer = optimizer_class(self.model.parameters(), lr=rate, weight_decay=0.0)
        self._time = 0.0
        self.loop = LoopAsTrainer(user_model(self.model, self.optimizer), number, 0, POLICY, lambda: self._time)
        hook_steps(self.model, self.optimizer, self.loop.step_controls, self.loop.sync.on_step)
        for trainer in self.built_in, self.loop:
            trainer.replica.outer_momentum._levels = np.zeros((trainer.replica.store.blocks, 256), np.int32)
            trainer.policy.set_rate_scale(SetRateScale(members=2))
            trainer.begin(0)
            trainer.set_progress(0.0, 1 / STEPS)

    def step(self) -> None:
        built_in: Any = self.built_in
        self._time += 1.0
        self.optimizer.param_groups[0]["lr"] = learning_rate_at(built_in.progress, built_in.learning_rate, 0.0)
        built_in.advance()
        images, labels = built_in.batches.last(BATCH)
        inputs = torch.tensor(images.reshape(BATCH, -1) * built_in.model._scale + built_in.model._shift)
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(self.model(inputs), torch.tensor(labels.astype(np.int64))).backward()
        self.optimizer.step()
        self.loop.poll()


@pytest.mark.soak_except("adamw-0.0002")
@pytest.mark.parametrize(("optimizer", "rate"), [("sgd", 0.0005), ("adamw", 0.0002)])
def test_pytorch_loop_matches_built_in_trainer(optimizer: str, rate: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two PyTorch members with disjoint classes must reach the same weights as two built-in trainers.

    The built-in trainer applies an exchange immediately. To match it, each PyTorch model is synced after every
    exchange.
    """
    monkeypatch.setattr("gossip.loop.sync.model_sync.SECOND_MOMENTS_EVERY", 1)
    monkeypatch.setattr("gossip.rule.low_rank.Group", UnquantizedGroup)
    for name in "PERIOD_RAMP_STEPS", "ADAM_PERIOD_RAMP_STEPS":
        monkeypatch.setattr(f"gossip.rule.rule.{name}", (2, 8))  # so that these exchanges count as rare
    # Makes the quantization of outer momentum negligible.
    monkeypatch.setattr("gossip.rule.outer_momentum.LEVEL_MAX", 2**30)
    images = np.random.default_rng(1).integers(0, 128, (200, 28, 28, 1), np.uint8)
    labels = np.arange(200, dtype=np.uint16) % 10
    members = [TrainerPair(number, optimizer, rate, Dataset(images, labels, images, labels)) for number in range(2)]
    start = members[0].built_in.x.copy()
    policy = members[0].loop.policy
    rates = []
    corrected_steps = 0
    momenta = []
    for step in range(STEPS):
        for member in members:
            member.step()
        for pair in [member.built_in for member in members], [member.loop for member in members]:
            exchange(pair[step % 2], pair[1 - step % 2], 0.25, moments=optimizer == "adamw" and step % 3 == 2)
        for member in members:
            member.loop.sync.sync_now()
        momenta.append(policy.outer_momentum)
        rates.append(policy.rate_factor())
        if policy.controls.renormalisation > 0 and policy.controls.rank > 1:
            corrected_steps += 1
    for member in members:
        actual = nn.utils.parameters_to_vector(member.model.parameters()).detach().numpy()
        expected = member.built_in.x[: actual.size]
        # The kernels round the strength of renormalisation to hundredths.
        assert np.linalg.norm(actual - expected) < 5e-3 * np.linalg.norm(expected - start[: actual.size])
    # Check that the run has exercised the corrections for non-IID data, outer momentum and learning rate scaling.
    assert corrected_steps > STEPS / 3 and max(momenta) > 0.1
    assert min(rates) < 1.0 and (max(rates) > 1.0) == (optimizer == "adamw")


def test_members_need_a_rule_of_the_same_name(tmp_path: Path) -> None:
    def member(rule: Any, ticket: str = "") -> Any:
        model = nn.Linear(4, 4)
        folder = tmp_path / f"{next(numbers)}"
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        return join(model, optimizer, ticket, steps=1000, listen="tcp://127.0.0.1:0", folder=folder, rule=rule)

    numbers = count()
    custom_rule = Rule(name="mine")
    for invalid in "mine", Rule:
        with pytest.raises(SpecError, match=r"expected a gossip\.rule\.Rule"):
            member(invalid)
    with member(custom_rule) as first:
        with pytest.raises(GossipError, match=r"'gossip'.*swarm has rule 'mine'"):
            member(None, first.ticket)
        with member(custom_rule, first.ticket) as second:
            assert second.members == 2


# The script of one rank, whose update rule divides by zero. It prints the error that this rank gets.
RANK = """
import json, sys, torch, gossip.torch as gossip
from gossip.errors import GossipError
from gossip.rule import Rule
torch.distributed.init_process_group("gloo", f"file://{sys.argv[1]}.store", rank=int(sys.argv[2]), world_size=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer, rule = torch.optim.SGD(model.parameters(), lr=0.1), type("Broken", (Rule,), {"step": lambda *_: 1 / 0})()
try:
    with gossip.join(model, optimizer, steps=1000, folder=sys.argv[1], listen="tcp://127.0.0.1:0", rule=rule):
        for _ in range(100):
            optimizer.step()
except GossipError as error:
    print(json.dumps([str(error)]), flush=True)
torch.distributed.destroy_process_group()
"""


def test_an_error_in_the_users_rule_reaches_all_ranks(forks: ForkServer, tmp_path: Path) -> None:
    ranks = [forks.start(RANK, tmp_path, str(tmp_path / "a"), rank) for rank in "01"]
    assert all("ZeroDivisionError" in rank.read_json()[0] for rank in ranks)
