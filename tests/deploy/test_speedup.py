"""Tests the speed-up that `gossip plan` predicts from given costs.

In a result, `times` is the speed-up over a single node. `upload_cap` is each node's upload limit in bytes per second.
"""

import math

import msgspec
import pytest

from gossip.builtin.spec import load
from gossip.commands.plan import plan as command
from gossip.deploy.planning.estimate import lines, plan
from gossip.deploy.planning.measured import Measured
from gossip.deploy.planning.speedup import estimate_speedup, speedup_lines, speedups
from gossip.util.units import format_bytes

EXPERIMENT = load("mnist-lenet")  # scales its learning rate with the number of nodes
LENET_COSTS = Measured(
    step_s=0.02,
    slowdown=1.0,
    exchange_s=0.001,
    on_trainer_s=0.0007,
    offer_bytes=45_000,
    answer_bytes=30_000,
    blocks=1.0,
    with_momentum=True,
    steps=1_000,
    exchanges=250,
    distance=0.02,
)


def test_speedup_and_samples_grow_with_diminishing_returns() -> None:
    result = speedups(EXPERIMENT, LENET_COSTS, nodes=8, round_trip_s=0.001, upload_cap=math.inf)
    assert result is not None
    times, samples = ([entry[key] for entry in result["by_nodes"]] for key in ("times", "samples"))
    assert times == sorted(times) and 1.5 < times[0] < 2 and times[-1] < 8
    assert samples == sorted(samples) and samples[0] > EXPERIMENT.train.samples
    assert 4 < result["nodes_that_pay"] < 16  # the size beyond which another node barely helps
    assert any(f"samples = {result['samples']:_}" in line for line in speedup_lines(result, "1 MB"))


def test_speedup_is_lower_on_a_slow_connection_or_without_rate_scaling() -> None:
    fast = estimate_speedup(EXPERIMENT, LENET_COSTS, nodes=8, round_trip_s=0.001, upload_cap=math.inf)
    slow = estimate_speedup(EXPERIMENT, LENET_COSTS, nodes=8, round_trip_s=0.001, upload_cap=20_000)
    unscaled = estimate_speedup(
        load("mnist-lenet", {"train.scaling": "none"}), LENET_COSTS, nodes=8, round_trip_s=0.001, upload_cap=math.inf
    )
    assert 1 < unscaled.times < slow.times < 0.8 * fast.times
    assert (
        estimate_speedup(EXPERIMENT, LENET_COSTS, nodes=8, round_trip_s=0.08, upload_cap=math.inf).times
        < 0.8 * fast.times
    )
    assert slow.bytes_sent / slow.seconds == pytest.approx(20_000, rel=0.15)


def test_swarm_is_no_faster_with_almost_no_bandwidth_or_in_a_short_run() -> None:
    short = load("mnist-lenet", {"train.samples": 1_000})
    for result in (
        speedups(EXPERIMENT, LENET_COSTS, nodes=8, round_trip_s=0.001, upload_cap=125),
        speedups(short, LENET_COSTS, nodes=8, round_trip_s=0.001, upload_cap=math.inf),
    ):
        assert result is not None and result["times"] <= 1
        assert speedup_lines(result, "1 MB")[0].startswith("speed-up none")


@pytest.mark.parametrize("text", ["40", "40ms", "40 ms"])
def test_round_trip_option_accepts_a_unit(text: str) -> None:
    assert command.make_context("plan", ["mnist-lenet", "--round-trip", text]).params["round_trip_ms"] == 40


def test_smaller_model_distance_allows_a_higher_rate_and_ends_sooner() -> None:
    far_models = msgspec.structs.replace(LENET_COSTS, distance=0.2)
    close, far = (estimate_speedup(EXPERIMENT, costs, 8, 0.001, math.inf) for costs in (LENET_COSTS, far_models))
    assert close.rate_scale > far.rate_scale and close.seconds < far.seconds and close.bytes_sent < far.bytes_sent


def test_no_speedup_estimate_for_non_iid_shards() -> None:
    assert speedups(load("mnist-mlp"), LENET_COSTS, nodes=8, round_trip_s=0.001, upload_cap=math.inf) is None


def test_plan_prints_the_speedup_from_its_measurements() -> None:
    experiment = load("two-machines", {"data.partition": "iid", "train.scaling": "members", "train.samples": 10**8})
    result = plan(experiment, nodes=8, round_trip_s=0.0, seconds=0.3)
    text = lines(result)
    assert result["measured"]["distance"] > 0 and max(map(len, text)) <= 80
    assert set(speedup_lines(result["speedup"], format_bytes(result["speedup"]["bytes_sent"]))) < set(text)


def test_no_speedup_estimate_with_a_frozen_backbone() -> None:
    """With a frozen backbone, a swarm throttles its steps so that averaging keeps up. One node is then faster."""
    assert (
        speedups(
            load("mnist-lenet", {"model.backbone": "dinov2-small"}),
            LENET_COSTS,
            nodes=8,
            round_trip_s=0.001,
            upload_cap=math.inf,
        )
        is None
    )
