"""Tests that audits detect members that skip their training steps, and never accuse honest members.

An *audit* recomputes some of a member's reported losses and one of its gradients. The verdict is "sound", "unsound" (an
accusation) or "unclear". gossip/sim/lazy_members.py defines the kinds of cheating members in `FREE_RIDER_TRAINERS`.
"""

import json
import statistics
import tomllib

import numpy as np
import pytest

from gossip.builtin.spec import Experiment, from_table
from gossip.builtin.spec.run_settings import run_settings
from gossip.builtin.training.audit import Claims, Judge, Verdict
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import NewReplica, Trainer
from gossip.codec.work import decode_work, encode_work
from gossip.data.store import load_dataset
from gossip.rule import Rule
from gossip.sim.bad_members import ATTACKS
from gossip.sim.lazy_members import FREE_RIDER_TRAINERS, CopyingTrainer
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm
from gossip.sim.workers import InlineWorkers
from gossip.sim.workloads import Training
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.replica import Replica

SPEC = """
[data]
recipe = "glyphs"
[model]
layers = ["dense 32", "relu", "dense classes"]
[train]
samples = 800_000
learning_rate = 0.05
"""
AUDITS = 20


class AuditedSwarm:
    """A simulated swarm of honest and lazy members, and an auditor with the same data."""

    def __init__(self, spec: str = SPEC, seed: int = 1) -> None:
        self.experiment: Experiment = from_table(tomllib.loads(spec))
        dataset = load_dataset(self.experiment.recipe)
        self.training = Training(self.experiment, build_experiment_model(self.experiment), dataset)
        self.swarm = SimSwarm(seed, run_settings(self.experiment, self.training.fragments))
        self.trainers: dict[str, Trainer] = {}
        self.judge = Judge(
            self.experiment, build_experiment_model(self.experiment), dataset, np.random.default_rng(seed)
        )

    def add(self, name: str, kind: str = "", step_s: float = 0.01, new_replica: NewReplica = Replica) -> None:
        """Start a node. `kind` is a key of FREE_RIDER_TRAINERS, or "" for an honest node."""
        seeds = tuple(self.trainers)[:1]
        shard = len(self.trainers) % self.experiment.data.shards

        def workers(machine: Machine) -> InlineWorkers:
            trainer = self._trainer(name, kind, shard, new_replica)
            self.trainers[name] = trainer
            return InlineWorkers(self.swarm.world, machine, trainer, self.experiment.exchange.initial_every_steps)

        self.swarm.add(name, seeds, Timing(step_s=step_s), workers)

    def _trainer(self, name: str, kind: str, shard: int, new_replica: NewReplica) -> Trainer:
        experiment = self.experiment
        dataset = self.training.dataset
        indices = experiment.indices_of(shard, dataset.train_labels)
        order_seed = int.from_bytes(self.swarm.key_of(name)[:4], "big")
        trainer = (FREE_RIDER_TRAINERS[kind] if kind else Trainer)(
            experiment.train,
            experiment.seed,
            self.training.model,
            dataset,
            indices,
            order_seed=order_seed,
            shard_number=shard,
            policy=PolicyConfig(rule=Rule(headroom=1)),  # further exchanges would only make the test longer
            new_replica=new_replica,
            is_member=True,
        )
        if isinstance(trainer, CopyingTrainer):
            trainer.other = lambda: next(iter(self.trainers.values()))
        return trainer

    def audit(self, name: str, number: int) -> Verdict:
        node = self.swarm.nodes[name].node
        status = node.membership.status
        work = self.trainers[name].collect_audit_evidence(number)
        assert not isinstance(work, str), work
        decoded_work = decode_work(encode_work(work), self.training.model.dim, number)
        median_peer_loss = statistics.median(member.status.loss for member in node.membership.alive())
        claims = Claims(status.samples, status.samples_per_s, 0.0, node.progress.fraction, median_peer_loss)
        return self.judge.judge(node.settings.key, decoded_work, number, claims)

    def audit_all(self) -> dict[str, list[Verdict]]:
        """Audit every node AUDITS times, from a tenth of the run to its end."""
        verdicts: dict[str, list[Verdict]] = {name: [] for name in self.trainers}
        first = next(iter(self.swarm.nodes.values()))
        for number in range(AUDITS):
            share = 0.1 + 0.85 * number / AUDITS
            assert self.swarm.run(3_600, lambda share=share: first.node.progress.fraction >= share)
            for name in self.trainers:
                verdicts[name].append(self.audit(name, 7 * number))
        return verdicts


def summarise_verdicts(verdicts: list[Verdict]) -> str:
    """Return one letter per verdict (u: sound, s: unsound, c: unclear), followed by the first accusation."""
    return " ".join(
        [verdict.outcome[2] for verdict in verdicts] + [str(v) for v in verdicts if v.outcome == "unsound"][:1]
    )


@pytest.mark.soak  # CI has a live audit in tests/system, and single kinds of cheating in tests/builtin/training
def test_lazy_members_are_detected_within_20_audits() -> None:
    """This includes a member that works right after each audit. Honest members of three speeds are not accused."""
    swarm = AuditedSwarm()
    for name, step_s in {"slow": 0.02, "usual": 0.01, "fast": 0.005}.items():
        swarm.add(name, step_s=step_s)
    for kind in FREE_RIDER_TRAINERS:
        swarm.add(kind, kind)
    verdicts = swarm.audit_all()
    for name, member_verdicts in verdicts.items():
        print(name, summarise_verdicts(member_verdicts))
    accused = {
        name
        for name, member_verdicts in verdicts.items()
        if any(verdict.outcome == "unsound" for verdict in member_verdicts)
    }
    assert {"lazy", "watched", "copied", "random"} <= accused <= {*FREE_RIDER_TRAINERS}
    assert {verdicts[name][-1].outcome for name in ("usual", "fast")} == {"sound"}


@pytest.mark.soak
def test_audit_detects_random_weights() -> None:
    """The attacker keeps resetting its model to random weights but really trains it, so each single step is valid."""
    swarm = AuditedSwarm(SPEC.replace("800_000", "250_000"))
    for name in ("a", "b", "c", "d", "e"):
        swarm.add(name)
    swarm.add("bad", new_replica=ATTACKS["random"])
    verdicts = swarm.audit_all()
    for name, member_verdicts in verdicts.items():
        print(name, summarise_verdicts(member_verdicts))
    assert [
        name
        for name, member_verdicts in verdicts.items()
        if "unsound" in {verdict.outcome for verdict in member_verdicts}
    ] == ["bad"]
    assert "has learnt nothing" in verdicts["bad"][-1].why


HONEST_SETTINGS = {
    "non-IID data": {"data": 'partition = "classes(4)"'},
    "close to diverging": {"learning_rate": 0.3},
    "any batch": {"batch": "auto"},
    "large batches": {"batch": 256, "samples": 1_500_000},
    "adamw": {"optimizer": "adamw", "learning_rate": 0.002},
    "nesterov": {"optimizer": "nesterov", "clip": 1.0, "weight_decay": 1e-4, "label_smoothing": 0.1},
    "batch normalisation": {"layers": ["conv 8 3x3", "batchnorm", "relu", "maxpool 2", "dense classes"]},
    "three bits": {"exchange": 'method = "3-bit"'},
}


@pytest.mark.soak
@pytest.mark.parametrize("kind", HONEST_SETTINGS)
def test_audit_never_accuses_honest_members(kind: str) -> None:
    """With all of these settings, the member's gradient matches the auditor's up to rounding.

    Now and then, rounding the parameters to 24 bits switches a ReLU on or off, which changes one sample's gradient.
    """
    train = {"samples": 200_000, "learning_rate": 0.1} | HONEST_SETTINGS[kind]
    data, exchange = train.pop("data", ""), train.pop("exchange", "")
    layers = json.dumps(train.pop("layers", ["dense 32", "relu", "dense classes"]))
    keys = "\n".join(f"{key} = {json.dumps(value)}" for key, value in train.items())
    spec = f'[data]\nrecipe = "glyphs"\n{data}\n[model]\nlayers = {layers}\n[train]\n{keys}\n[exchange]\n{exchange}'
    swarm = AuditedSwarm(spec)
    for name, step_s in {"slow": 0.02, "usual": 0.01, "fast": 0.005}.items():
        swarm.add(name, step_s=step_s)
    for name, member_verdicts in swarm.audit_all().items():
        print(name, summarise_verdicts(member_verdicts))
        assert not [verdict for verdict in member_verdicts if verdict.outcome == "unsound"]
        cosines = [verdict.figures["gradient_cosine"] for verdict in member_verdicts]
        assert np.median(cosines) > 0.9999 and min(cosines) > 0.99
