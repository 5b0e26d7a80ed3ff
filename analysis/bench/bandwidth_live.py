"""The transformer of bandwidth.py in real processes: `python analysis/run.py bandwidth-live`."""

from __future__ import annotations

from typing import Any

import _paths  # noqa: F401
from bandwidth_setting import Setting
from bandwidth_text import live_swarm

from gossip.rule import Rule

STEP_S = 0.04  # so that four members fit on two cores


def figures(**fields: Any) -> dict[str, float]:
    """One run of the benchmark. fields: of `Setting`."""
    return live_swarm(Setting(task="text", step_s=STEP_S, **fields), Rule())
