"""Tests how much of a link a streamed model's exchanges use, in the simulator."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip.arrays
from gossip.node.observe import read_events

pytestmark = pytest.mark.slow
PARAMETERS = 1 << 22
STEPS = 60


@pytest.mark.soak_except("3.0-1-7")
@pytest.mark.parametrize(("step_s", "equal_steps", "seed"), [(0.4, 1, 4), (3.0, 1, 7), (3.0, 8, 8)])
def test_a_streamed_model_fills_its_link_whatever_the_step_time(
    step_s: float, equal_steps: int, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The link carries the model once in about five steps. No member may be suspected because of its queue.

    Several equal steps in a row look like momentum. Exchanges then look ahead, and their round trips take a step more.
    """
    monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0)
    bytes_per_step = PARAMETERS / 10

    def member(number: int) -> tuple[Any, ...]:
        rng = np.random.default_rng(number)
        noise = 1e-3 * rng.standard_normal(2 * PARAMETERS, np.float32)
        offsets = iter(rng.integers(PARAMETERS, size=4 * STEPS).repeat(equal_steps))
        return np.ones(PARAMETERS, np.float32), lambda x, _: x + noise[next(offsets) :][: x.size], lambda _: 1.0

    options = {"upload_bytes_per_s": bytes_per_step / step_s, "delay_s": 0.01, "scaling": "none", "folder": tmp_path}
    gossip.arrays.simulate(member, members=2, steps=2 * STEPS, step_s=step_s, seed=seed, together=True, **options)
    events = list(read_events(next(tmp_path.rglob("events.jsonl"))))
    statuses = [event for event in events if event["node"] == "n0" and "bytes_sent" in event and "step" in event]
    first, last = (next(event for event in statuses if event["step"] >= share * STEPS) for share in (0.6, 0.95))
    used = (last["bytes_sent"] - first["bytes_sent"]) / (last["step"] - first["step"]) / bytes_per_step
    assert used > 0.7 and not [event for event in events if "suspect" in event["event"]]
