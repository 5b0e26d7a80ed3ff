"""Trains the transformer of text.py in real processes: `python analysis/run.py bandwidth-live`."""

from __future__ import annotations

from typing import Any

from gossip.rule import Rule
from harness.tasks.bandwidth.setting import Setting
from harness.tasks.bandwidth.text import live_swarm

STEP_S = 0.04  # steps are slowed to this duration, so that four processes fit on two cores


def figures(**fields: Any) -> dict[str, float]:
    """Measure one run for analysis/run.py. `fields` are passed to `Setting`."""
    return live_swarm(Setting(task="text", step_s=STEP_S, **fields), Rule())
