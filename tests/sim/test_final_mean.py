"""Tests that all members end with the same bits, whatever their links, and whatever happens during the final mean."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from gossip.builtin.training.trainer import Trainer
from gossip.sim.machine import Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SWARM, SimSwarm, SwarmSettings
from gossip.sim.trial_members import built_in_trainer
from gossip.sim.workers import InlineWorkers
from gossip.swarm.mixing.config import TrustConfig
from gossip.swarm.protocol.interface.messages import MeanStage, Phase
from gossip.swarm.transfer.mean import Mean


class Run:
    """A swarm whose members have trained for a moment, and have then been given different models."""

    def __init__(self, count: int, cuts: Callable[[int, int], bool] = lambda first, second: False) -> None:
        self.swarm = swarm = SimSwarm(1, SwarmSettings(every_steps=10**6, fragments=1), NetworkModel(delay_s=0.02))
        self.trainers: dict[str, Trainer] = {}
        self.names = names = [f"n{number}" for number in range(count)]
        for first in range(count):
            for second in range(first):
                if cuts(second, first):
                    swarm.network.cut(swarm.key_of(names[first]), swarm.key_of(names[second]))
        for number, name in enumerate(names):
            seeds = tuple(names[other] for other in range(number) if not cuts(other, number))
            swarm.add(name, seeds[:1], Timing(step_s=0.5), self._workers)
            swarm.run(1.0)
        swarm.deliver_message("n0", swarm.owner.command(SWARM, 1, "pause"))
        assert swarm.run(30, lambda: all(node.node.phase == Phase.PAUSED for node in swarm.alive()))
        swarm.run(4.0)
        rng = np.random.default_rng(1)
        common = rng.normal(size=self.trainers["n0"].x.size)
        for trainer in self.trainers.values():
            trainer.x[:] = common + rng.normal(0, 0.05, common.size)
            trainer.policy.rule_state.distance = 0.07
            trainer.replica.coder.ranges[:] = 0.0
        self.before = {name: trainer.x.copy() for name, trainer in self.trainers.items()}

    def _workers(self, machine: Machine) -> InlineWorkers:
        self.trainers[machine.name] = built_in_trainer(int(machine.name[1:]), 0.0)
        return InlineWorkers(self.swarm.world, machine, self.trainers[machine.name], 10**6)

    def stop(self) -> None:
        self.swarm.deliver_message("n0", self.swarm.owner.command(SWARM, 2, "stop"))

    def finish(self, names: list[str] | None = None) -> np.ndarray:
        """Run to the end, check that these members have one model, and return it."""
        assert self.swarm.run(60, lambda: not self.swarm.alive())
        first, *others = names or self.names
        digest = self.swarm.nodes[first].node.ending.outcome.digest
        for name in others:
            assert self.swarm.nodes[name].node.ending.outcome.digest == digest != ""
            assert np.array_equal(self.trainers[name].x, self.trainers[first].x)
        return self.trainers[first].x

    def error(self, model: np.ndarray, names: list[str] | None = None) -> float:
        """Return the rms distance from the exact mean of these members, whose models are 0.05 from a common one."""
        return float(np.std(model - np.mean([self.before[name] for name in names or self.names], axis=0)))


@pytest.mark.parametrize(
    "count", [2, 3, pytest.param(6, marks=pytest.mark.slow), pytest.param(12, marks=pytest.mark.slow)]
)
def test_members_end_with_their_mean_and_send_about_two_models_each(count: int) -> None:
    run = Run(count)
    run.stop()
    assert run.error(run.finish()) < 0.002
    assert {node.node.ending.outcome.models for node in run.swarm.nodes.values()} == {count}
    sent = [
        sum(by_kind.get("slice", 0) for by_kind in node.ledger.sent_to().values()) for node in run.swarm.nodes.values()
    ]
    assert 1.0 < np.mean(sent) / (2 * (count - 1) / count * run.before["n0"].size) < 1.6, "a byte a value, with headers"


def test_members_in_a_line_end_with_their_mean() -> None:
    run = Run(4, cuts=lambda first, second: second - first > 1)
    run.stop()
    assert run.error(run.finish()) < 0.003


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "suspension"])
@pytest.mark.parametrize("after_s", [0.03, 0.06, 0.08, 0.1, 0.12, 0.14, 0.17])
def test_others_end_with_one_model_whenever_a_member_fails(fault: str, after_s: float) -> None:
    run = Run(4)
    run.stop()
    run.swarm.run(after_s)
    if run.swarm.nodes["n2"].alive:
        run.swarm.kill("n2") if fault == "crash" else run.swarm.pause("n2", 20.0)
    model = run.finish(["n0", "n1", "n3"])
    assert run.error(model) < 0.02
    outcome = run.swarm.nodes["n2"].node.ending.outcome
    if fault == "suspension" and not np.array_equal(run.trainers["n2"].x, model):
        assert "keeps its own" in outcome.note and "copy the" in outcome.note


def test_lost_messages_only_cost_time() -> None:
    run = Run(3)
    run.stop()
    run.swarm.run(0.03)
    run.swarm.network.model = replace(run.swarm.network.model, loss=0.15)
    assert run.error(run.finish()) < 0.002


@pytest.mark.parametrize("after_s", [0.06, 0.08, 0.1])
def test_two_members_end_with_one_model_after_their_link_breaks(after_s: float) -> None:
    """The link comes back before the other member's state does, so for a moment nobody seems ready for a new plan."""
    run = Run(2)
    run.stop()
    run.swarm.run(after_s)
    network = run.swarm.network
    (link,) = network._hosts[run.swarm.key_of("n0")].links.values()
    network._break(link)
    run.finish()


def test_unrelated_model_is_left_out_and_replaced() -> None:
    run = Run(4)
    run.trainers["n1"].x[:] *= -40
    run.stop()
    assert run.error(run.finish(), ["n0", "n2", "n3"]) < 0.004


def test_owner_with_an_unrelated_model_is_replaced() -> None:
    """This owner would average its own model into its slices, as an attacker does."""
    run = Run(4)
    trainer = run.trainers["n1"]
    trainer.x[:] *= -3
    trainer.policy.config = replace(trainer.policy.config, trust=TrustConfig(enabled=False))
    run.stop()
    assert run.error(run.finish(), ["n0", "n2", "n3"]) < 0.004
    assert run.swarm.nodes["n0"].node.ending.mean.plan.owner_count == 3


def test_members_keep_their_models_and_say_so_if_an_owner_sends_garbage(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(3)
    put = Mean._put

    def put_garbage(mean: Mean, kind: bytes, index: int, rounded: object) -> None:
        is_liar = mean._model.replica is run.trainers["n1"].replica and (index, False) in mean._received
        put(mean, kind, index, rounded._replace(spacings=1024 * rounded.spacings) if is_liar else rounded)

    monkeypatch.setattr(Mean, "_put", put_garbage)
    run.stop()
    assert run.swarm.run(60, lambda: not run.swarm.alive())
    for name in ("n0", "n2"):
        assert "far worse than this member's model" in run.swarm.nodes[name].node.ending.outcome.note
        assert np.array_equal(run.trainers[name].x, run.before[name])


def test_first_complete_mean_prevails_over_a_new_plan() -> None:
    """One member is complete when the owner of a slice that the third still lacks crashes."""
    run = Run(3)
    means = {name: node.node.ending.mean for name, node in run.swarm.nodes.items()}
    run.stop()
    assert run.swarm.run(5, lambda: any(mean.stage == MeanStage.COMPLETE for mean in means.values()))
    first = next(name for name, mean in means.items() if mean.stage == MeanStage.COMPLETE)
    digest = means[first].plan.digest
    crashed, third = (name for name in means if name != first)
    run.swarm.kill(crashed)
    run.finish([first, third])
    assert means[third].plan.digest == digest
