"""Tests that a custom `Compressor` supports every feature of an exchange, and rejects malformed payloads.

The *offerer* sends the offer, and the *responder* answers. A *body* is an encoded message.
"""

import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

import gossip
from gossip.codec import Codec, Float32, Lattice
from gossip.codec.offer import MODEL_BLOCKS_MAX
from gossip.errors import PeerError, SpecError
from gossip.kernels.blocks import BLOCK
from gossip.kernels.segments import SEGMENT, TRAINED
from gossip.node.effect_stages import EffectStages
from gossip.node.trainer import WorkerThread
from gossip.rule import Rule
from gossip.swarm.mixing.array_store import ArrayStore, ExternalOptimizerState
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.frozen import Frozen
from gossip.swarm.mixing.policy import ExchangePolicy
from gossip.swarm.mixing.replica import Replica
from gossip.swarm.mixing.update import Update
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX, Header, PayloadKind

EXAMPLE = Path(__file__).parents[2] / "examples" / "compressor.py"
example = runpy.run_path(str(EXAMPLE))
FLOAT32 = Float32()
SIGNS = example["Signs"]()
DIGITS_EXPERIMENT = {"data": {"recipe": "glyphs"}, "model": {"preset": "mlp"}, "train": {"samples": 6_000}}
each_codec = pytest.mark.parametrize("codec", [Lattice(), FLOAT32, SIGNS], ids=lambda codec: codec.name)


class RecordingPolicy(ExchangePolicy):
    """A policy that accepts a fixed share of every update, and records the last update."""

    share = 1.0
    judges_by_distance = False

    def accepted_share(self, update: Update) -> float:
        return self.share

    def learn(self, update: Update, failed: Any) -> None:
        self.change = update.change


class Endpoint:
    """One side of an exchange that sends and receives encoded bodies. Its model is all ones plus a random step."""

    def __init__(self, codec: Codec, seed: int, blocks: int = 4, has_momentum: bool = False, **options: Any) -> None:
        self.x = np.ones(blocks * BLOCK, np.float32)
        step = np.random.default_rng(seed).standard_normal(self.x.size, np.float32) / 10
        self.store = ArrayStore(self.x, ExternalOptimizerState(step if has_momentum else None), **options)
        config = PolicyConfig(rule=Rule(codec=codec))
        with patch("gossip.swarm.mixing.replica.ExchangePolicy", RecordingPolicy):
            self.replica: Any = Replica(self.store, seed, config)
        self.policy = self.replica.policy
        self.x += step
        self.coder = self.replica.coder
        self.before = self.x.copy()

    def offer(self, fraction: float = 1.0) -> bytes:
        self.replica.forget(1)
        self.last_offer = self.replica.offer(1, fraction, with_moments=True).part
        return self.coder.encode_offer(self.last_offer).body

    def answer(self, body: bytes, crossing: tuple[int, ...] = ()) -> bytes:
        """Answer an offer. `crossing` holds the ids of our own offers that are in transit to the same peer."""
        answer, _ = self.replica.respond(self.replica.decode_offer(body), crossing=crossing)
        self.last_answer = answer.part
        return self.replica.encode_answer(answer).body

    def apply(self, body: bytes) -> Any:
        return self.replica.apply(1, self.replica.decode_answer(1, body))


def pair(codec: Codec = FLOAT32, **options: Any) -> tuple[Endpoint, Endpoint]:
    """Return two endpoints. In the tests, `i` is the offerer and `j` is the responder, unless they swap roles."""
    return Endpoint(codec, 1, **options), Endpoint(codec, 2, **options)


def test_float32_codec_moves_both_models_to_their_mean() -> None:
    i, j = pair()
    stats = i.apply(j.answer(i.offer()))
    assert np.allclose([i.x, j.x, i.store.ref, j.store.ref], (i.before + j.before) / 2)
    assert stats.relative_distance == pytest.approx(
        np.linalg.norm(i.before - j.before) / np.linalg.norm(i.before), 1e-4
    )


@each_codec
@pytest.mark.parametrize("share", [1.0, 0.5, 0.0])
def test_updates_are_exactly_opposite(codec: Codec, share: float) -> None:
    """This also holds if the responder rejects a part of the update, or has itself just offered one of the blocks."""
    i, j = pair(codec)
    j.policy.share = share
    j.offer(0.25)
    i.apply(j.answer(i.offer(), crossing=(1,)))
    assert np.array_equal(i.policy.change, -j.policy.change) and not i.policy.change[j.last_offer.blocks].any()
    assert all(np.allclose(endpoint.x, endpoint.before + endpoint.policy.change.ravel()) for endpoint in (i, j))
    assert (np.linalg.norm(i.x - j.x) < 0.99 * np.linalg.norm(i.before - j.before)) == (share > 0)


def test_compressor_keeps_frozen_values_and_pools_running_variances() -> None:
    frozen = Frozen(np.array([(300, 4 * BLOCK, TRAINED)], SEGMENT), 4 * BLOCK)
    i, j = pair(frozen=frozen, running_variances=[(slice(400, 401), slice(900, 901))])
    # Index 400 is a running mean, and index 900 its variance. The pooled variance is 1 + ((4 - 0) / 2)^2 = 5.
    i.x[[400, 900]] = (0, 1)
    j.x[[400, 900]] = (4, 1)
    i.apply(j.answer(i.offer()))
    assert all(np.array_equal(endpoint.x[:300], endpoint.before[:300]) and endpoint.x[900] == 5 for endpoint in (i, j))


def test_compressor_blocks_fail_independently() -> None:
    """One block is far away, one is NaN at the responder, and one became infinite while the answer was under way."""
    i, j = pair(has_momentum=True)
    i.x[0] = 1e5
    j.x[BLOCK] = np.nan
    answer = j.answer(i.offer())
    i.x[2 * BLOCK] = np.inf
    stats = i.apply(answer)
    assert (stats.failed, stats.momentum_mixed) == (3, 1)
    assert j.x[0] == j.before[0] and i.x[BLOCK] == i.before[BLOCK] and np.isfinite(i.policy.change).all()


@pytest.mark.parametrize("codec", [FLOAT32, SIGNS])
def test_large_model_is_split_over_several_bodies(codec: Codec) -> None:
    """Each body must leave room for the block bitmap of the largest model."""
    i, j = pair(codec, blocks=4_000)
    j.policy.share = 0.7  # reject a random subset of the values, so that their bitmap cannot be compressed
    offer = i.offer()
    assert max(len(offer), len(j.answer(offer))) <= BODY_BYTES_MAX - MODEL_BLOCKS_MAX // 8


@pytest.mark.parametrize(
    ("size", "value"), [(1024, np.nan), (1024, np.inf), (1024, 3e38), (0, 0), (1023, 0), (2048, 0)]
)
def test_malformed_payload_leaves_the_model_unchanged(size: int, value: float) -> None:
    i, j = pair()
    payload = np.full(size, value, "<f4").tobytes()
    j.answer(i.offer())
    with pytest.raises(PeerError):
        i.answer(j.coder.encode_offer(i.last_offer._replace(payload=payload)).body)
    with pytest.raises(PeerError):
        i.apply(j.coder.encode_answer(j.last_answer._replace(payload=payload)).body)
    assert np.array_equal(i.x, i.before)


def test_damaged_body_is_refused_or_harmless() -> None:
    i, j = pair(SIGNS)
    offer = i.offer()
    for body, read in ((offer, i.answer), (j.answer(offer), i.apply)):
        for offset in range(80):
            for damaged in (body[:offset], body[:offset] + b"\xff" + body[offset + 1 :]):
                i.x[:] = i.before
                i.offer()  # an answer that was applied has closed the exchange
                try:
                    read(damaged)
                except PeerError:
                    assert np.array_equal(i.x, i.before)
                assert np.abs(i.x).max() < 100


def test_offer_that_fails_in_respond_is_reported_as_unreadable() -> None:
    i, j = pair()
    i.offer()
    trainer = SimpleNamespace(replica=j.replica, store_thread=WorkerThread.TRAINER, steps=1)
    body = i.coder.encode_offer(i.last_offer._replace(payload=b"short")).body
    effect = ev.Respond(b"i", Header(PayloadKind.OFFER, incarnation=0, number=1, step=0), body)
    decode, mix, _ = EffectStages(trainer).chain(effect)  # type: ignore[arg-type]
    assert isinstance(mix.work(decode.work(None)), ev.PayloadUnreadable)


@pytest.mark.parametrize(("peer_codec", "own_codec"), [(Lattice(), FLOAT32), (FLOAT32, Lattice()), (SIGNS, FLOAT32)])
def test_message_of_another_codec_raises_error_that_names_both_codecs(peer_codec: Codec, own_codec: Codec) -> None:
    i, j = pair(peer_codec)
    reader = Endpoint(own_codec, 3)
    reader.offer()
    for body, read in ((i.offer(), reader.answer), (j.answer(i.offer()), reader.apply)):
        with pytest.raises(PeerError, match=f"codec '{peer_codec.name}', expected '{own_codec.name}'"):
            read(body)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ({"name": "two words"}, "1 to 24 letters"),
        ({"name": "lattice"}, "and not 'lattice'"),
        ({"bits": 0}, "bits per parameter"),
        ({"bits": 16}, "returned 8192 bytes"),
        ({"offer": lambda self, values, rng: values}, "returned ndarray"),
        ({"answer": lambda *_: 1 / 0}, "ZeroDivisionError"),
        ({"apply": lambda *_: np.zeros(3)}, "shape"),
        ({"apply": lambda self, _, blocks: np.random.default_rng().random((blocks, BLOCK))}, "two updates"),
    ],
)
def test_invalid_compressor_raises_before_training(mistake: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=f"Mine.*{message}"):
        Endpoint(type("Mine", (Float32,), mistake)(), 1)


def test_simulate_rejects_invalid_rule_and_unsupported_attack() -> None:
    with pytest.raises(SpecError, match=r"expected a gossip\.rule\.Rule"):
        gossip.simulate(DIGITS_EXPERIMENT, rule=FLOAT32)  # type: ignore[arg-type]
    with pytest.raises(SpecError, match="'flip' needs the lattice codec"):
        gossip.simulate(DIGITS_EXPERIMENT, rule=Rule(codec=FLOAT32), bad="1:flip")


@pytest.mark.soak
def test_swarm_with_float32_codec_converges_to_one_model(tmp_path: Path) -> None:
    adam = {"train.optimizer": "adamw", "train.learning_rate": 0.003, "data.shards": 2}
    run = gossip.simulate(
        DIGITS_EXPERIMENT, adam, nodes=2, step_s=0.1, rule=Rule(codec=FLOAT32), folder=tmp_path / "run"
    )
    first, second = (node["accuracy"] for node in run.nodes)
    assert first == pytest.approx(second, abs=0.001) and first > 0.3


@pytest.mark.slow
def test_example_compressor_is_short_and_trains() -> None:
    megabytes, accuracy = example["curve"](SIGNS, samples=6_000, nodes=2)
    assert megabytes[-1] > 0 and accuracy[-1] > 30 and len(EXAMPLE.read_text().splitlines()) <= 60
