"""Tests that a custom update rule and compressor, written for version 0.5.0, still work.

own_rule.py defines the examples: `Repeating` overrides every method and counts the calls, `Pinning` fixes the first
parameter at 0.25, and `Halves` compresses to float16. The last test runs a program that was written for 0.6.0.
"""

from pathlib import Path

import pytest

import gossip
from gossip.node.observe import read_events
from tests.released.comparing import assert_keys
from tests.released.own_rule import CALLS, Halves, Pinning, Repeating
from tests.released.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released")]

# An experiment that trains on synthetic digits.
DIGITS = {
    "data": {"recipe": "glyphs", "shards": 3},
    "model": {"layers": ["dense 24", "relu", "dense classes"]},
    "train": {"samples": 10_000},
}
METHODS = ("init", "step", "offer", "exchange", "weights", "controls", "reset")


@pytest.fixture(autouse=True)
def reset_call_counts() -> None:
    CALLS.clear()


def test_simulation_learns_with_a_custom_rule_and_compressor(tmp_path: Path) -> None:
    rule = Repeating(name="repeating", codec=Halves())
    run = gossip.simulate(DIGITS, nodes=3, step_s=0.02, rule=rule, folder=tmp_path / "run")
    mixed = list(read_events(tmp_path / "run" / "events.jsonl", names=["exchange_mixed"]))
    assert run.result["accuracy_mean"] > 0.8
    assert [name for name in METHODS if not CALLS[name]] == []
    assert min(CALLS[f"codec.{name}"] for name in ("offer", "answer", "apply")) >= len(mixed) > 20


@pytest.mark.usefixtures("long_loop_timeouts")
def test_pytorch_loops_average_with_a_custom_rule_and_compressor(tmp_path: Path) -> None:
    pytest.importorskip("torch").set_num_threads(1)
    from tests.released.torch_loop import Loop

    rule = Repeating(name="repeating", codec=Halves())
    first = Loop()
    second = Loop()
    second.optimizer.param_groups[0]["lr"] = 0.0  # so that only averaging with the peer changes this model
    with (
        first.join(steps=10**9, folder=tmp_path / "first", rule=rule) as swarm,
        second.join(swarm.ticket, folder=tmp_path / "second", rule=rule),
    ):
        initial_weight = second.model[0].weight.detach().clone()

        def has_received_updates() -> bool:
            first.train(1)
            second.train(1)
            return CALLS["exchange"] >= 10 and (second.model[0].weight - initial_weight).abs().max() > 0.05

        wait_until(has_received_updates, every_s=0.005)


@pytest.mark.usefixtures("long_loop_timeouts")
def test_custom_rule_changes_the_model_of_a_pytorch_loop(tmp_path: Path) -> None:
    pytest.importorskip("torch").set_num_threads(1)
    from tests.released.torch_loop import Loop

    loop = Loop()
    loop.optimizer.param_groups[0]["lr"] = 0.0
    with loop.join(steps=10**9, folder=tmp_path / "run", rule=Pinning(name="pinning")):

        def is_pinned() -> bool:
            loop.train(1)
            return loop.model[0].weight[0, 0].item() == pytest.approx(0.25)

        assert loop.model[0].weight[0, 0].item() != pytest.approx(0.25)
        wait_until(is_pinned, every_s=0.005)


def test_program_simulates_its_own_pytorch_loops(tmp_path: Path) -> None:
    """The program uses `gossip.torch.simulate` as 0.6.0 documents it."""
    pytest.importorskip("torch").set_num_threads(1)
    from tests.released.torch_loop import simulate

    run = simulate(str(tmp_path / "run"), rule=Repeating(name="repeating"))
    assert_keys("torch-simulate", {"result": run.result, "curves": run.curves(), "moments": run.moments()})
    assert run.loss < 0.5 and run.accuracy > 0.8  # an untrained model has 1.1 and 0.33
    assert [node["exchanges"] > 0 for node in run.nodes] == [True, True]
    assert CALLS["exchange"]
