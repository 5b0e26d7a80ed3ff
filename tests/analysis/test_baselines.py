"""Tests the simulated rival methods: they follow their papers, and all their traffic is counted."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import compare_methods
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import InvariantError, SpecError
from gossip.protocol.interface.messages import BODY_BYTES_MAX, QUEUE_MESSAGES
from gossip.sim.conditions import PRESETS, Conditions
from gossip.sim.quadratic import Quadratic, quadratic_data
from gossip.spec import load
from gossip.spec.sections import TrainSpec
from gossip.training.trainer import Trainer
from harness.rivals.methods import METHODS, PERIODIC, method_of
from harness.rivals.noloco import partner_of
from harness.rivals.packing import INT4, INT8, SIGNS, TOP, Packing
from harness.rivals.ring import packed_mean, ring_mean
from harness.rivals.runner import run
from harness.rivals.swarm import BaselineSwarm, Life, Node
from harness.rivals.task import Learner, Task, task_of

SPEC = """
[data]
partition = "classes(3)"
[model]
layers = ["dense 32", "relu", "dense 10"]
[train]
learning_rate = 0.05
"""
FAST = Conditions()  # a delay of a fifth of a millisecond, and unlimited bandwidth
EVERY_STEP = [name.replace("*", "1") for name in PERIODIC]


@pytest.fixture(scope="module")
def spec(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("baselines") / "digits.toml"
    path.write_text(SPEC, encoding="utf-8")
    return path


@pytest.fixture(scope="module")
def digits(spec: Path) -> Task:
    """Return a task with four shards, each of which has three classes of synthetic digits."""
    return task_of(load(spec))


def swarm_of_quadratics(nodes: int, dim: int = 1, steps: int = 1, conditions: Conditions = FAST) -> BaselineSwarm:
    """Return nodes with a trivial model and a learning rate of 0, so that only the method moves a model."""
    data = quadratic_data(2)
    train = TrainSpec(learning_rate=0.0)
    everything = np.arange(len(data.train_labels))
    task = Task(train=train, seed=1, model=Quadratic(dim, 2), dataset=data, shards=(everything,), step_s=0.01)
    return BaselineSwarm(task, conditions, nodes=nodes, steps=steps, seed=1)


def models(swarm: BaselineSwarm) -> np.ndarray:
    """Return the parameters of all nodes, float32[nodes, dim]."""
    return np.array([node.learner.x for node in swarm.nodes])


@given(nodes=st.integers(1, 7), length=st.integers(0, 20))
def test_a_ring_averages_vectors_of_any_length(nodes: int, length: int) -> None:
    """This includes vectors with fewer values than there are nodes, so that some segments are empty."""
    vectors = np.arange(nodes * length, dtype=np.float32).reshape(nodes, length) ** 2
    expected = vectors.sum(0) / np.float32(nodes)
    swarm_of_quadratics(nodes).play(lambda node: ring_mean(node, vectors[node.number]))
    assert (vectors == expected).all()


def test_long_messages_and_many_arrive_whole_and_in_order() -> None:
    """A link limits the size of a payload and the length of its queue, so the mailbox must split and retry."""
    said = [bytes(range(256)) * (BODY_BYTES_MAX // 100), *(bytes([n]) * 9 for n in range(3 * QUEUE_MESSAGES)), b""]
    heard: list[bytes] = []

    def life(node: Node) -> Life:
        if node.number == 0:
            for body in said:
                node.mailbox.send(1, body)
        else:
            while len(heard) < len(said):
                heard.append((yield from node.mailbox.receive(0)))

    swarm = swarm_of_quadratics(2, conditions=replace(FAST, upload_bytes_per_s=1e6))
    swarm.play(life)
    assert heard == said
    assert swarm.nodes[0].mailbox.ledger.totals()["sent"]["exchange"].messages == len(said) + 2


@pytest.mark.parametrize(("packing", "smaller"), [(INT8, 3.8), (SIGNS, 25), (TOP, 45)])
@pytest.mark.parametrize("length", [1_000, 25_601])
def test_a_packed_vector_is_small_and_on_the_way_there(packing: Packing, smaller: float, length: int) -> None:
    """CHOCO-SGD only requires that the compression error is smaller than the vector itself."""
    x = np.random.default_rng(length).normal(0, 1, length).astype(np.float32)
    x[:300] = 0
    body = packing.pack(x)
    found = packing.unpack(body, length)
    assert found.dtype == np.float32 and not found[:256].any()
    assert np.linalg.norm(found - x) < 0.97 * np.linalg.norm(x)
    assert len(body) < x.nbytes / smaller


def test_the_top_are_the_largest() -> None:
    """The sampled threshold must not exclude any of the largest values."""
    x = np.random.default_rng(1).normal(0, 1, 50_000).astype(np.float32) ** 3
    found = TOP.unpack(TOP.pack(x), x.size)
    assert sorted(np.flatnonzero(found)) == sorted(np.argsort(np.abs(x))[-500:])


def test_a_step_is_the_packages_own(digits: Task) -> None:
    """The steps must be bitwise equal for the comparison of methods to be fair."""
    learner = Learner(digits, 0, order_seed=5, steps_total=20)
    trainer = Trainer(digits.train, digits.seed, digits.model, digits.dataset, digits.shards[0], order_seed=5)
    while not learner.is_done:
        trainer.progress = learner.steps / learner.steps_total
        learner.step()
        trainer.step()
    assert (learner.x == trainer.x[: len(learner.x)]).all()


class Remembering:
    """Wraps a model, and records the batches that it trains on."""

    def __init__(self, model: Any) -> None:
        self.dim = model.dim
        self.segments = model.segments
        self.init = model.init
        self.evaluate = model.evaluate
        self._model = model
        self.shown: list[tuple[np.ndarray, np.ndarray]] = []

    def loss_and_grad(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray) -> float:
        self.shown.append((images.copy(), labels.copy()))
        return self._model.loss_and_grad(x, images, labels, gradient)


def test_all_reduce_is_one_node_that_sees_all_batches(digits: Task) -> None:
    model = Remembering(digits.model)
    swarm = BaselineSwarm(replace(digits, model=model), FAST, nodes=4, steps=30, seed=1)
    swarm.play(method_of("allreduce"))
    one = Learner(digits, 0, order_seed=0, steps_total=30)
    while not one.is_done:
        images, labels = zip(*model.shown[4 * one.steps : 4 * one.steps + 4], strict=True)
        digits.model.loss_and_grad(one.x, np.concatenate(images), np.concatenate(labels), one.gradient)
        one.apply_gradient()
    assert np.allclose(models(swarm), one.x, atol=1e-5)


def test_averaging_after_every_step_keeps_all_the_same(digits: Task) -> None:
    swarm = BaselineSwarm(digits, PRESETS["wan"], nodes=3, steps=10, seed=1)
    swarm.play(method_of("local-sgd-H1"))
    assert (models(swarm) == swarm.nodes[0].learner.x).all()


def test_a_mean_in_four_bits_is_the_same_for_all_and_rounded_twice() -> None:
    vectors = np.random.default_rng(1).uniform(-7, 7, (5, 3_001)).astype(np.float32)
    expected = vectors.mean(0)
    swarm_of_quadratics(5).play(lambda node: packed_mean(node, vectors[node.number], INT4))
    assert (vectors == vectors[0]).all() and np.abs(vectors - expected).max() <= 2 * 0.5


# Outer momentum and rounded means move the mean of the models.
@pytest.mark.parametrize("method", sorted({*EVERY_STEP} - {"noloco-H1", "diloco4-H1", "local-sgd4-H1"}))
def test_exchanges_bring_models_together_and_leave_their_mean(method: str) -> None:
    """This holds despite late answers and unequal speeds. The models are randomised before the first step."""
    swarm = swarm_of_quadratics(5, dim=600, steps=200, conditions=PRESETS["wan"])
    scattered = np.random.default_rng(1).normal(0, 1, (5, 600)).astype(np.float32)

    def life(node: Node) -> Life:
        ordinary = method_of(method)(node)
        yield next(ordinary)
        node.learner.x[:] = scattered[node.number]
        yield from ordinary

    swarm.play(life)
    assert np.abs(models(swarm).mean(0) - scattered.mean(0)).max() < 1e-4
    assert models(swarm).std(0).mean() < 0.5 * scattered.std(0).mean()


@pytest.mark.parametrize("nodes", [1, 4, 5])
def test_partners_have_each_other(nodes: int) -> None:
    """Otherwise nodes would wait for their partners forever."""
    members = swarm_of_quadratics(nodes).nodes
    for round_number in range(20):
        partners = [partner_of(node, round_number) for node in members]
        assert [partners[partner] for partner in partners] == list(range(nodes))
        assert sum(partner == number for number, partner in enumerate(partners)) == nodes % 2


def test_who_waits_and_who_does_not(digits: Task) -> None:
    """On a slow link pairs exchange less often, while a ring makes all nodes wait."""
    slow = replace(FAST, upload_bytes_per_s=1e6)
    alone, pairs, ring = (
        run(method, digits, nodes=3, steps=20, conditions=slow).seconds
        for method in ("none", "fp32-pairs-H1", "local-sgd-H1")
    )
    assert alone == pairs < ring / 10


def test_who_waits_for_ever_is_named() -> None:
    """An error in a method must not look like a slow method."""

    def life(node: Node) -> Life:
        if node.number == 1:
            yield from node.mailbox.receive(0)

    with pytest.raises(InvariantError, match=r"nodes \[1\] wait for ever"):
        swarm_of_quadratics(2).play(life)


def test_a_ring_sends_what_the_formula_says(digits: Task) -> None:
    """Each node sends 2 (n - 1) / n gradients per step. Framing, handshakes and heartbeats add less than 2 %."""
    nodes = 4
    steps = 30
    result = run("allreduce", digits, nodes=nodes, steps=steps)
    expected = steps * 2 * (nodes - 1) / nodes * 4 * digits.model.dim
    assert all(expected < sent < 1.02 * expected for sent in result.bytes_sent)


@pytest.mark.parametrize("method", ["allreduce", *EVERY_STEP])
def test_every_method_is_better_than_none(digits: Task, method: str) -> None:
    """An isolated node sees only three of the ten digits."""
    result = run(method, digits, nodes=4, steps=200, conditions=FAST)
    assert min(result.accuracy) > 0.4


def test_alone_a_node_reads_its_own_digits(digits: Task) -> None:
    result = run("none", digits, nodes=4, steps=200)
    assert 0.2 < min(result.accuracy) and max(result.accuracy) < 0.35
    assert result.bytes_sent == (0, 0, 0, 0)


def test_the_same_seed_gives_the_same_result(digits: Task) -> None:
    """This includes the evaluations, which each node makes after 10 and 20 steps."""
    one, again, other = (
        run("int8-pairs-H2", digits, nodes=3, steps=30, seed=seed, conditions=PRESETS["wan"], evaluate_every=10)
        for seed in (1, 1, 2)
    )
    assert one == again != other
    assert sorted((score.node, score.steps) for score in one.scores) == [
        (n, steps) for n in range(3) for steps in (10, 20)
    ]


def test_what_is_trained_with_can_be_changed(digits: Task) -> None:
    """With AdamW, a method that averages SGD's momentum must raise an error."""
    untrained, trained = (run("none", digits, nodes=1, steps=50, learning_rate=rate) for rate in (0.0, 0.1))
    assert untrained.accuracy < trained.accuracy
    with pytest.raises(SpecError, match="keeps no momentum to average"):
        run("fp32-pairs-H8-m", digits, nodes=2, steps=5, optimizer="adamw")


@pytest.mark.parametrize("name", ["", "fp32-pairs", "fp32-pairs-H0", "fp32-pairs-H*", "allreduce-H8", "noloco-H8-m"])
def test_an_unknown_method_is_refused_in_one_line(name: str) -> None:
    with pytest.raises(SpecError, match=r"expected one of none, allreduce, .* with a number of steps for \*$"):
        method_of(name)


def test_the_table_has_a_row_for_each_method(
    spec: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["--methods", *METHODS, "--nodes", "2", "--steps", "5", "--step", "10ms", "--json"]
    monkeypatch.setattr(sys, "argv", ["compare.py", str(spec), *words])
    compare_methods.main()
    *_, none, ring, last = capsys.readouterr().out.splitlines()
    assert none.startswith("none") and ring.startswith("allreduce")
    assert [row["method"] for row in json.loads(last)["rows"]] == list(METHODS)
    monkeypatch.setattr(sys, "argv", ["compare.py", str(spec), "--methods", "allreduse"])
    with pytest.raises(SpecError, match="method 'allreduse'"):
        compare_methods.main()
