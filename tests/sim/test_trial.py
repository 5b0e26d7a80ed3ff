"""Runs randomised fault trials, and checks that they catch deliberately injected bugs.

A *trial* (gossip/sim/trial.py) simulates a few nodes under random faults, and checks invariants throughout.
`Kind.STREAMED` selects the code path for very large models, in which nodes end a run by downloading each other's models
to compute the *final mean*.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from gossip.codec.unreadable_blocks import UnreadableBlocks
from gossip.kernels import exchange
from gossip.kernels.blocks import BLOCK
from gossip.kernels.ranges import RANGES
from gossip.sim.array_model import ArrayModel
from gossip.sim.trial import TrialFailed, draw_member_kind, run_trial
from gossip.sim.trial_members import Kind
from gossip.swarm.mixing.outliers import Outliers
from gossip.swarm.mixing.trust import Trust
from gossip.swarm.protocol.exchanging.exchange import Exchanges
from gossip.swarm.protocol.exchanging.token_bucket import TokenBucket
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.transfer.mean import Mean

# The first runs in `make test`, and the others in `make check`. They draw small swarms, whose trials are short.
CI_SEEDS = (14, 0, 1, 3, 4, 7, 9, 10, 12, 13)
OTHER_SEEDS = [seed for seed in range(200) if seed not in CI_SEEDS]  # for `make soak`
SHORT_RECOVERY_S = 20.0  # for trials that are meant not to recover; the same seeds recover sooner without the bug
TRIALS_PER_BUG_MAX = 50  # the most trials that may be needed to catch an injected bug


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "trial_seed" in metafunc.fixturenames:
        requested_seed = metafunc.config.getoption("--swarm-seed")
        slow = [pytest.param(seed, marks=pytest.mark.slow) for seed in CI_SEEDS[1:]]
        soak = [pytest.param(seed, marks=pytest.mark.soak) for seed in OTHER_SEEDS]
        metafunc.parametrize("trial_seed", [CI_SEEDS[0], *slow, *soak] if requested_seed is None else [requested_seed])


def test_invariants_hold_and_swarm_recovers_after_random_faults(trial_seed: int) -> None:
    """Faults include crashes, restarts, partitions, broken links, pauses, and lost, late or misdirected messages."""
    run_trial(trial_seed)


def test_ci_seeds_cover_every_member_kind() -> None:
    assert {draw_member_kind(seed) for seed in CI_SEEDS} == set(Kind)


@pytest.mark.soak
def test_trial_is_deterministic() -> None:
    assert run_trial(7) == run_trial(7) != run_trial(14)


@pytest.fixture
def low_cap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the trials' upload cap, so that a capped member falls far behind."""
    monkeypatch.setattr("gossip.sim.trial.CAP_BYTES_PER_S", 2_000)


@pytest.mark.soak_except("158")
@pytest.mark.slow
@pytest.mark.usefixtures("low_cap")
@pytest.mark.parametrize("seed", [57, 158])
def test_slow_member_with_an_upload_cap_catches_up(seed: int) -> None:
    """It lags until no peer can decode its blocks, and the peers' weights are over twice as large as its own."""
    run_trial(seed, Kind.BUILT_IN)


@pytest.mark.slow
def test_member_that_has_lagged_is_not_reported_as_harmful() -> None:
    run_trial(130, Kind.BUILT_IN)


@pytest.mark.slow
def test_capped_member_is_not_ignored_for_the_distance_that_its_cap_causes() -> None:
    run_trial(17, Kind.SMALL)


@pytest.mark.soak
def test_member_with_a_very_low_cap_still_exchanges() -> None:
    """Its replies to probes alone are more than its cap."""
    run_trial(26, Kind.SMALL)


@pytest.mark.soak_except("broken link", "late fragment")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 273, 301], ids=["upload cap", "broken link", "late fragment"])
def test_final_mean_is_completed_despite_a_fault(seed: int) -> None:
    run_trial(seed, Kind.STREAMED)


@pytest.mark.soak
@pytest.mark.parametrize("seed", [254, 294], ids=["news under a cap", "misdirected answer after the last fault"])
def test_trial_with_a_rare_coincidence_passes(seed: int) -> None:
    run_trial(seed)


# -- Injected bugs -------------------------------------------------------------------------------------------


def skip_checksum(patch: pytest.MonkeyPatch) -> None:
    """Make the responder treat every block as correctly decoded."""
    original = exchange.answer

    def answer_without_check(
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
        scaled_values = y.reshape(-1, BLOCK)[rows].astype(np.float64) / RANGES[codes][:, None] * 2 ** (bits - 1)
        wraps = np.floor((scaled_values - symbols.reshape(scaled_values.shape)) / 2**bits + 0.5).astype(np.int64)
        matching_checks = (wraps @ exchange.CHECK_WEIGHTS >> 16) & 0xFFFF
        return original(
            y, ref, rows, ranges, median, bits, blocks, codes, matching_checks.astype(np.uint16), symbols, *out
        )

    patch.setattr(exchange, "answer", answer_without_check)


def apply_answer_twice(patch: pytest.MonkeyPatch) -> None:
    """Leave completed exchanges open, so that a duplicate answer is applied again."""
    original = Exchanges.on_mixed

    def on_mixed_without_closing(self: Exchanges, mixed: Any, *rest: Any) -> Any:
        open_exchange = self._initiated[mixed.exchange_id]
        effects = original(self, mixed, *rest)
        open_exchange.mixing = False
        self._initiated[mixed.exchange_id] = open_exchange
        return effects

    patch.setattr(Exchanges, "on_mixed", on_mixed_without_closing)


def never_refute(patch: pytest.MonkeyPatch) -> None:
    """Make nodes ignore reports of their own death."""
    patch.setattr("gossip.sim.trial.RECOVERY_S", SHORT_RECOVERY_S)
    run_trial(0)  # the shorter time alone fails no trial
    patch.setattr(Membership, "_refute", lambda self, update, now: [])


def ignore_upload_cap(patch: pytest.MonkeyPatch) -> None:
    """Never deduct sent bytes from the token bucket."""
    patch.setattr(TokenBucket, "spend", lambda self, body_bytes, now: None)
    patch.setattr(TokenBucket, "on_traffic", lambda self, bytes_sent, now: None)


def accept_answer_from_any_peer(patch: pytest.MonkeyPatch) -> None:
    """Match answers to offers by exchange id alone, ignoring the sender."""
    original = Exchanges.on_answer

    def on_answer_from_any_peer(self: Exchanges, peer: bytes, header: Any, body: bytes) -> Any:
        open_exchange = self._initiated.get(header.number)
        return original(self, open_exchange.peer if open_exchange else peer, header, body)

    patch.setattr(Exchanges, "on_answer", on_answer_from_any_peer)


@pytest.mark.soak_except("skip_checksum-14", "apply_answer_twice-7", "accept_answer_from_any_peer-7")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("inject_bug", "first_seed"),
    [
        (skip_checksum, 14),
        (apply_answer_twice, 7),
        (never_refute, 0),
        (ignore_upload_cap, 1),
        (accept_answer_from_any_peer, 7),
    ],
)
def test_trials_catch_injected_bug(
    inject_bug: Callable[[pytest.MonkeyPatch], None], first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Passing trials are meaningful only if a real bug makes them fail. The search begins with a seed that does."""
    inject_bug(monkeypatch)
    for seed in range(first_seed, first_seed + TRIALS_PER_BUG_MAX):
        try:
            run_trial(seed)
        except TrialFailed as failure:
            text = str(failure)
            print(f"seed {seed}: {text.splitlines()[0]}")
            assert f"gossip simulate --seed {seed}" in text
            return
    raise AssertionError(f"{TRIALS_PER_BUG_MAX} trials did not detect the injected bug")


def reject_every_update(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Trust, "accepted_share", lambda self, update: 0.0)


def report_every_peer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Trust, "_is_hostile", lambda self, peer: True)


def find_every_peer_far(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Outliers, "_is_far", lambda self, *distances: True)


def refuse_large_copies_for_good(patch: pytest.MonkeyPatch) -> None:
    """Forget the refused copies of lost blocks, so that the limit on their size never rises."""
    original = UnreadableBlocks.take

    def take_and_forget(self: UnreadableBlocks, *arguments: Any) -> Any:
        self._refused_copies[:] = 0
        return original(self, *arguments)

    patch.setattr(UnreadableBlocks, "take", take_and_forget)


@pytest.mark.soak_except("report_every_peer-14-accept every honest member")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("inject_bug", "seed", "rule"),
    [
        (reject_every_update, 1, "close together"),
        (report_every_peer, 14, "accept every honest member"),
        (find_every_peer_far, 6, "accept every honest member"),
    ],
)
def test_defence_that_shuts_out_honest_members_fails_the_trial(
    inject_bug: Callable[[pytest.MonkeyPatch], None], seed: int, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    inject_bug(monkeypatch)
    with pytest.raises(TrialFailed, match=rule):
        run_trial(seed)


@pytest.mark.soak
@pytest.mark.usefixtures("low_cap")
def test_member_that_never_accepts_large_copies_fails_the_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    refuse_large_copies_for_good(monkeypatch)
    with pytest.raises(TrialFailed, match="close together"):
        run_trial(57, Kind.BUILT_IN)


def apply_model_update_twice(patch: pytest.MonkeyPatch) -> None:
    original = ArrayModel.add
    patch.setattr(ArrayModel, "add", lambda self, blocks, change: original(self, blocks, 2 * change))


def use_unrounded_model_in_final_mean(patch: pytest.MonkeyPatch) -> None:
    """Each member loads a mean that is slightly its own."""
    original = Mean.fragments
    patch.setattr(Mean, "fragments", lambda self: ((b, x + 1e-3 * self._read(b)) for b, x in original(self)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inject_bug", "rule"),
    [(apply_model_update_twice, "the sum|moves towards"), (use_unrounded_model_in_final_mean, "the same model")],
)
def test_fault_in_the_streamed_path_is_caught(
    inject_bug: Callable[[pytest.MonkeyPatch], None], rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    inject_bug(monkeypatch)
    with pytest.raises(TrialFailed, match=rule):
        for seed in range(3):
            run_trial(seed, Kind.STREAMED)
