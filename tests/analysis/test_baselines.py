"""Tests the simulated baseline methods: they follow their papers, and all their traffic is counted.

"-H8" in a method's name means that nodes communicate every 8 steps. A packing is a lossy compressor for vectors.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.builtin.spec import load
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.errors import InvariantError, SpecError
from gossip.sim.conditions import PRESETS, Conditions
from gossip.sim.quadratic import Quadratic, quadratic_data
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, SEND_QUEUE_MESSAGES_MAX
from harness.rivals.methods import PERIODIC, find_method
from harness.rivals.noloco import round_partner
from harness.rivals.packing import INT4, INT8, SIGNS, TOP_K, Packing
from harness.rivals.ring import packed_mean, ring_mean
from harness.rivals.runner import run
from harness.rivals.swarm import BaselineSwarm, Node, NodeCoroutine
from harness.rivals.task import Learner, Task, load_task

SPEC = """
[data]
partition = "classes(3)"
[model]
layers = ["dense 32", "relu", "dense 10"]
[train]
learning_rate = 0.05
"""
FAST_NETWORK = Conditions()  # a delay of a fifth of a millisecond, and unlimited bandwidth
PERIOD_ONE_METHODS = [name.replace("*", "1") for name in PERIODIC]


@pytest.fixture(scope="module")
def spec(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("baselines") / "digits.toml"
    path.write_text(SPEC, encoding="utf-8")
    return path


@pytest.fixture(scope="module")
def digits(spec: Path) -> Task:
    """Return a task with four shards, each of which has three classes of synthetic digits."""
    return load_task(load(spec))


def swarm_of_quadratics(
    nodes: int, dim: int = 1, steps: int = 1, conditions: Conditions = FAST_NETWORK
) -> BaselineSwarm:
    """Return nodes with a trivial model and a learning rate of 0, so that only the method moves a model."""
    data = quadratic_data(2)
    train = TrainSpec(learning_rate=0.0)
    all_indices = np.arange(len(data.train_labels))
    task = Task(train=train, seed=1, model=Quadratic(dim, 2), dataset=data, shards=(all_indices,), step_s=0.01)
    return BaselineSwarm(task, conditions, nodes=nodes, steps=steps, seed=1)


def models(swarm: BaselineSwarm) -> np.ndarray:
    """Return the parameters of all nodes, float32[nodes, dim]."""
    return np.array([node.learner.x for node in swarm.nodes])


@pytest.mark.slow
@given(nodes=st.integers(1, 7), length=st.integers(0, 20))
def test_ring_mean_averages_vectors_of_any_length(nodes: int, length: int) -> None:
    """This includes vectors with fewer values than there are nodes, so that some segments are empty."""
    vectors = np.arange(nodes * length, dtype=np.float32).reshape(nodes, length) ** 2
    expected = vectors.sum(0) / np.float32(nodes)
    swarm_of_quadratics(nodes).run(lambda node: ring_mean(node, vectors[node.number]))
    assert (vectors == expected).all()


def test_mailbox_delivers_long_and_many_messages_in_order() -> None:
    """A link limits the size of a payload and the length of its queue, so the mailbox must split and retry."""
    messages = [
        bytes(range(256)) * (BODY_BYTES_MAX // 100),
        *(bytes([n]) * 9 for n in range(3 * SEND_QUEUE_MESSAGES_MAX)),
        b"",
    ]
    received: list[bytes] = []

    def coroutine(node: Node) -> NodeCoroutine:
        if node.number == 0:
            for body in messages:
                node.mailbox.send(1, body)
        else:
            while len(received) < len(messages):
                received.append((yield from node.mailbox.receive(0)))

    swarm = swarm_of_quadratics(2, conditions=replace(FAST_NETWORK, upload_bytes_per_s=1e6))
    swarm.run(coroutine)
    assert received == messages
    # The first message is split into three payloads, which adds two to the count.
    assert swarm.nodes[0].mailbox.ledger.totals()["sent"]["exchange"].messages == len(messages) + 2


@pytest.mark.parametrize(("packing", "compression_ratio"), [(INT8, 3.8), (SIGNS, 25), (TOP_K, 45)])
@pytest.mark.parametrize("length", [1_000, 25_601])
def test_packing_compresses_and_is_a_contraction(packing: Packing, compression_ratio: float, length: int) -> None:
    """CHOCO-SGD only requires that the compression error is smaller than the vector itself."""
    x = np.random.default_rng(length).normal(0, 1, length).astype(np.float32)
    x[:300] = 0
    body = packing.pack(x)
    decoded = packing.unpack(body, length)
    assert decoded.dtype == np.float32 and not decoded[:256].any()
    assert np.linalg.norm(decoded - x) < 0.97 * np.linalg.norm(x)
    assert len(body) < x.nbytes / compression_ratio


def test_top_k_keeps_the_largest_magnitudes() -> None:
    """The sampled threshold must not exclude any of the largest values."""
    x = np.random.default_rng(1).normal(0, 1, 50_000).astype(np.float32) ** 3
    decoded = TOP_K.unpack(TOP_K.pack(x), x.size)
    assert sorted(np.flatnonzero(decoded)) == sorted(np.argsort(np.abs(x))[-500:])


def test_learner_step_equals_the_built_in_trainer_step(digits: Task) -> None:
    """The steps must be bitwise equal for the comparison of methods to be fair."""
    learner = Learner(digits, 0, order_seed=5, steps_total=20)
    trainer = Trainer(digits.train, digits.seed, digits.model, digits.dataset, digits.shards[0], order_seed=5)
    while not learner.is_done:
        trainer.progress = learner.steps / learner.steps_total
        learner.step()
        trainer.step()
    assert (learner.x == trainer.x[: len(learner.x)]).all()


class RecordingModel:
    """Wraps a model, and records the batches that it trains on."""

    def __init__(self, model: Any) -> None:
        self.dim = model.dim
        self.segments = model.segments
        self.init = model.init
        self.evaluate = model.evaluate
        self._model = model
        self.batches: list[tuple[np.ndarray, np.ndarray]] = []

    def loss_and_grad(self, x: np.ndarray, images: np.ndarray, labels: np.ndarray, gradient: np.ndarray) -> float:
        self.batches.append((images.copy(), labels.copy()))
        return self._model.loss_and_grad(x, images, labels, gradient)


def test_allreduce_equals_one_node_with_all_batches(digits: Task) -> None:
    model = RecordingModel(digits.model)
    swarm = BaselineSwarm(replace(digits, model=model), FAST_NETWORK, nodes=4, steps=30, seed=1)
    swarm.run(find_method("allreduce"))
    single = Learner(digits, 0, order_seed=0, steps_total=30)
    while not single.is_done:
        images, labels = zip(*model.batches[4 * single.steps : 4 * single.steps + 4], strict=True)
        digits.model.loss_and_grad(single.x, np.concatenate(images), np.concatenate(labels), single.gradient)
        single.apply_gradient()
    assert np.allclose(models(swarm), single.x, atol=1e-5)


def test_local_sgd_with_period_one_keeps_models_identical(digits: Task) -> None:
    swarm = BaselineSwarm(digits, PRESETS["wan"], nodes=3, steps=10, seed=1)
    swarm.run(find_method("local-sgd-H1"))
    assert (models(swarm) == swarm.nodes[0].learner.x).all()


def test_packed_mean_is_identical_on_all_nodes_and_within_two_rounding_errors() -> None:
    vectors = np.random.default_rng(1).uniform(-7, 7, (5, 3_001)).astype(np.float32)
    expected = vectors.mean(0)
    swarm_of_quadratics(5).run(lambda node: packed_mean(node, vectors[node.number], INT4))
    assert (vectors == vectors[0]).all() and np.abs(vectors - expected).max() <= 2 * 0.5


# Three methods are excluded, because outer momentum and quantised averages do not preserve the mean of the models.
@pytest.mark.slow
@pytest.mark.parametrize("method", sorted({*PERIOD_ONE_METHODS} - {"noloco-H1", "diloco4-H1", "local-sgd4-H1"}))
def test_exchanges_reduce_model_spread_and_preserve_the_mean(method: str) -> None:
    """This holds despite network delays and unequal speeds. The models are randomised before the first step."""
    swarm = swarm_of_quadratics(5, dim=600, steps=200, conditions=PRESETS["wan"])
    initial_models = np.random.default_rng(1).normal(0, 1, (5, 600)).astype(np.float32)

    def coroutine(node: Node) -> NodeCoroutine:
        training = find_method(method)(node)
        yield next(training)
        node.learner.x[:] = initial_models[node.number]
        yield from training

    swarm.run(coroutine)
    assert np.abs(models(swarm).mean(0) - initial_models.mean(0)).max() < 1e-4
    assert models(swarm).std(0).mean() < 0.5 * initial_models.std(0).mean()


@pytest.mark.parametrize("nodes", [1, 4, 5])
def test_noloco_pairing_is_symmetric(nodes: int) -> None:
    """Otherwise nodes would wait for their partners forever."""
    members = swarm_of_quadratics(nodes).nodes
    for round_number in range(20):
        partners = [round_partner(node, round_number) for node in members]
        assert [partners[partner] for partner in partners] == list(range(nodes))
        assert sum(partner == number for number, partner in enumerate(partners)) == nodes % 2


def test_slow_link_delays_local_sgd_but_not_pairwise_averaging(digits: Task) -> None:
    """On a slow link, pairwise averaging just happens less often, while ring all-reduce makes all nodes wait."""
    slow = replace(FAST_NETWORK, upload_bytes_per_s=1e6)
    alone, pairs, ring = (
        run(method, digits, nodes=3, steps=20, conditions=slow).seconds
        for method in ("none", "fp32-pairs-H1", "local-sgd-H1")
    )
    assert alone == pairs < ring / 10


def test_deadlock_error_names_the_waiting_nodes() -> None:
    """A deadlock must raise an error, so that it is not mistaken for slow training."""

    def coroutine(node: Node) -> NodeCoroutine:
        if node.number == 1:
            yield from node.mailbox.receive(0)

    with pytest.raises(InvariantError, match=r"nodes \[1\] wait for ever"):
        swarm_of_quadratics(2).run(coroutine)


def test_allreduce_traffic_matches_the_ring_formula(digits: Task) -> None:
    """Each node sends 2 (n - 1) / n gradients per step. Framing, handshakes and heartbeats add less than 2 %."""
    nodes = 4
    steps = 30
    result = run("allreduce", digits, nodes=nodes, steps=steps)
    expected = steps * 2 * (nodes - 1) / nodes * 4 * digits.model.dim
    assert all(expected < sent < 1.02 * expected for sent in result.bytes_sent)


# Top-k sends so little that it has to communicate at every step.
@pytest.mark.slow
@pytest.mark.parametrize(
    "method", ["allreduce", *(name.replace("*", "1" if "topk" in name else "4") for name in PERIODIC)]
)
def test_every_method_beats_training_alone(digits: Task, method: str) -> None:
    """An isolated node sees only three of the ten digits."""
    result = run(method, digits, nodes=4, steps=200, conditions=FAST_NETWORK)
    assert min(result.accuracy) > 0.4


def test_isolated_node_learns_only_its_own_classes(digits: Task) -> None:
    result = run("none", digits, nodes=4, steps=200)
    assert 0.2 < min(result.accuracy) and max(result.accuracy) < 0.35
    assert result.bytes_sent == (0, 0, 0, 0)


def test_run_is_deterministic_for_a_seed(digits: Task) -> None:
    """This includes the evaluations, which each node makes after 10 and 20 steps."""
    first, repeated, other_seed = (
        run("int8-pairs-H2", digits, nodes=3, steps=30, seed=seed, conditions=PRESETS["wan"], evaluate_every=10)
        for seed in (1, 1, 2)
    )
    assert first == repeated != other_seed
    assert sorted((score.node, score.steps) for score in first.scores) == [
        (n, steps) for n in range(3) for steps in (10, 20)
    ]


def test_run_applies_training_overrides(digits: Task) -> None:
    """With AdamW, a method that averages SGD's momentum must raise an error."""
    untrained, trained = (run("none", digits, nodes=1, steps=50, learning_rate=rate) for rate in (0.0, 0.1))
    assert untrained.accuracy < trained.accuracy
    with pytest.raises(SpecError, match="keeps no momentum to average"):
        run("fp32-pairs-H8-m", digits, nodes=2, steps=5, optimizer="adamw")


@pytest.mark.parametrize("name", ["", "fp32-pairs", "fp32-pairs-H0", "fp32-pairs-H*", "allreduce-H8", "noloco-H8-m"])
def test_an_unknown_method_is_refused_in_one_line(name: str) -> None:
    with pytest.raises(SpecError, match=r"expected one of none, allreduce, .* with a number of steps for \*$"):
        find_method(name)
