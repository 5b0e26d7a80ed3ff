"""Runs randomised fault trials, and checks that they catch deliberately injected bugs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from gossip.kernels import exchange
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import RANGES
from gossip.mixing.trust import Trust
from gossip.protocol.exchanging.exchange import Exchanges
from gossip.protocol.exchanging.token_bucket import TokenBucket
from gossip.protocol.members.membership import Membership
from gossip.sim.array_model import ArrayModel
from gossip.sim.trial import TrialFailed, kind_of, play
from gossip.sim.trial_members import Kind
from gossip.transfer.transfer import ModelTransfer

QUICK, SLOW, SOAK = 1, 16, 200  # the seeds at which make test, make check and make soak stop
PLANTED_SEEDS = 50  # each fault is caught within the first three


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "drawn_seed" in metafunc.fixturenames:
        chosen = metafunc.config.getoption("--swarm-seed")
        slow = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(QUICK, SLOW)]
        soak = [pytest.param(seed, marks=pytest.mark.soak) for seed in range(SLOW, SOAK)]
        metafunc.parametrize("drawn_seed", [*range(QUICK), *slow, *soak] if chosen is None else [chosen])


def test_whatever_happens_nothing_false_does_and_the_swarm_is_whole_again(drawn_seed: int) -> None:
    """Faults include crashes, restarts, partitions, broken links, pauses, and lost, late or misdirected messages."""
    play(drawn_seed)


def test_the_seeds_of_make_check_draw_every_kind_of_member() -> None:
    assert {kind_of(seed) for seed in range(SLOW)} == set(Kind)


@pytest.mark.slow
def test_a_trial_is_the_same_each_time() -> None:
    assert play(3) == play(3) != play(4)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [130, 158])
def test_a_member_whose_model_was_damaged_returns_to_the_others(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Misdirected answers take it far away, and the others stop following it. Seed 158 needs about 90 s."""
    monkeypatch.setattr("gossip.sim.trial.RECOVERY_S", 130.0)
    assert not play(seed, Kind.BUILT_IN).kept_apart


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 273, 301], ids=["upload cap", "broken link", "late fragment"])
def test_the_final_mean_is_completed_despite_a_fault(seed: int) -> None:
    play(seed, Kind.STREAMED)


@pytest.mark.slow
def test_a_defence_that_keeps_members_apart_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.sim.trial.RELATIVE_DISTANCE_MAX", 0.15)  # nearer than members get without any exchange
    assert not play(0, Kind.BUILT_IN).kept_apart
    monkeypatch.setattr(Trust, "share_of", lambda self, update: 0.0)
    assert play(0, Kind.BUILT_IN).kept_apart


# -- Injected bugs ---- --------------------------------------------------------------------------------------


def no_check(patch: pytest.MonkeyPatch) -> None:
    """Make the responder treat every block as correctly decoded."""
    honest = exchange.answer

    def gullible(
        y: np.ndarray,
        ref: Any,
        rows: np.ndarray,
        ranges: Any,
        median: float,
        bits: int,
        blocks: np.ndarray,
        codes: np.ndarray,
        checks: Any,
        symbols: np.ndarray,
        *out: Any,
    ) -> Any:
        own = y.reshape(-1, BLOCK)[rows].astype(np.float64) / RANGES[codes][:, None] * 2 ** (bits - 1)
        turns = np.floor((own - symbols.reshape(own.shape)) / 2**bits + 0.5).astype(np.int64)
        found = (turns @ exchange.CHECK_WEIGHTS >> 16) & 0xFFFF
        return honest(y, ref, rows, ranges, median, bits, blocks, codes, found.astype(np.uint16), symbols, *out)

    patch.setattr(exchange, "answer", gullible)


def mixed_twice(patch: pytest.MonkeyPatch) -> None:
    """Leave completed exchanges open, so that a duplicate answer is applied again."""
    honest = Exchanges.on_mixed

    def forgetful(self: Exchanges, mixed: Any, *rest: Any) -> Any:
        begun = self._begun[mixed.exchange_id]
        effects = honest(self, mixed, *rest)
        begun.mixing = False
        self._begun[mixed.exchange_id] = begun
        return effects

    patch.setattr(Exchanges, "on_mixed", forgetful)


def no_new_incarnation(patch: pytest.MonkeyPatch) -> None:
    """Make nodes ignore reports of their own death."""
    patch.setattr(Membership, "_refute", lambda self, update, now: [])


def no_credit(patch: pytest.MonkeyPatch) -> None:
    """Never deduct sent bytes from the token bucket."""
    patch.setattr(TokenBucket, "spend", lambda self, body_bytes, now: None)
    patch.setattr(TokenBucket, "on_traffic", lambda self, bytes_sent, now: None)


def anybodys_answer(patch: pytest.MonkeyPatch) -> None:
    """Match answers to offers by exchange id alone, ignoring the sender."""
    honest = Exchanges.on_answer

    def trusting(self: Exchanges, peer: bytes, header: Any, body: bytes) -> Any:
        begun = self._begun.get(header.number)
        return honest(self, begun.peer if begun else peer, header, body)

    patch.setattr(Exchanges, "on_answer", trusting)


@pytest.mark.slow
@pytest.mark.parametrize("inject_bug", [no_check, mixed_twice, no_new_incarnation, no_credit, anybodys_answer])
def test_a_planted_fault_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Passing trials are meaningful only if a real bug makes them fail."""
    plant(monkeypatch)
    for seed in range(PLANTED_SEEDS):
        try:
            play(seed)
        except TrialFailed as failure:
            text = str(failure)
            print(f"seed {seed}: {text.splitlines()[0]}")
            assert f"gossip simulate --seed {seed}" in text
            return
    raise AssertionError(f"{PLANTED_SEEDS} trials and nobody noticed")


def device_adds_twice(patch: pytest.MonkeyPatch) -> None:
    honest = ArrayModel.add
    patch.setattr(ArrayModel, "add", lambda self, blocks, change: honest(self, blocks, 2 * change))


def mean_with_own_values(patch: pytest.MonkeyPatch) -> None:
    """Each member adds its own unrounded model to the final mean."""
    honest = ModelTransfer.mean_of
    patch.setattr(
        ModelTransfer, "mean_of", lambda self, bodies, keys: honest(self, bodies, keys, self.differences.read)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inject_bug", "rule"), [(device_adds_twice, "the sum|moves towards"), (mean_with_own_values, "the same model")]
)
def test_a_fault_in_the_streamed_path_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(TrialFailed, match=rule):
        for seed in range(3):
            play(seed, Kind.STREAMED)
