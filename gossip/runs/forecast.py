"""Predicts a run's end: when it comes, at which accuracy, and what it will have sent by then.

The learning rate follows the same curve in every run, and the share of wrong answers falls with it in much the same
way. So the forecast is today's share of wrong answers times a factor for today's progress, as finished runs had it.
`python analysis/bench/forecast.py` measures the factors anew, and how often they hold.
"""

from __future__ import annotations

import bisect
from typing import Any

from gossip.history import RunHistory

# By whether the nodes hold the same kinds of data: progress -> the smallest, median and largest final share of wrong
# answers over today's, of 17 runs, with some room. A node with a few classes reads the others badly until the end.
FACTORS: dict[bool, tuple[tuple[float, float, float, float], ...]] = {
    True: (
        (0.1, 0.10, 0.18, 0.30),
        (0.25, 0.17, 0.35, 0.55),
        (0.5, 0.37, 0.60, 0.90),
        (0.75, 0.60, 0.81, 1.0),
        (0.9, 0.70, 0.87, 1.0),
        (1.0, 1.0, 1.0, 1.0),
    ),
    False: (
        (0.1, 0.02, 0.05, 0.12),
        (0.25, 0.03, 0.08, 0.22),
        (0.5, 0.05, 0.10, 0.42),
        (0.75, 0.09, 0.22, 0.70),
        (0.9, 0.16, 0.50, 1.0),
        (1.0, 1.0, 1.0, 1.0),
    ),
}
PROGRESS_MIN = 0.05  # earlier nothing can be said


def forecast(log: RunHistory, is_alike: bool = True) -> dict[str, Any] | None:
    """{"ends_in_s", "accuracy": [low, likely, high], "sent": bytes of all nodes at the end}; None where it ended.

    is_alike: the nodes hold the same kinds of data. A figure is None where the run does not tell enough.
    """
    running = [node.figures for node in log.nodes.values() if node.status and not node.end]
    if not running:
        return None
    progress = max(node.get("progress", 0.0) for node in running)
    run_s = max(node.get("run_s", 0.0) for node in running)
    if progress < PROGRESS_MIN or progress >= 1.0:
        return None
    sent = sum(node.get("bytes_sent", 0) for node in running)
    accuracies = [node["accuracy"] for node in running if "accuracy" in node]
    likely = None
    if accuracies and not log.accuracy_note:  # that of members' own copies does not predict the common model's
        mean = sum(accuracies) / len(accuracies)
        likely = [round(max(0.0, 1 - (1 - mean) * factor), 4) for factor in reversed(factors_at(progress, is_alike))]
    return {
        "ends_in_s": round(run_s * (1 - progress) / progress, 1) if run_s else None,
        "accuracy": likely,
        "sent": round(sent / progress),
    }


def factors_at(progress: float, is_alike: bool) -> tuple[float, float, float]:
    """FACTORS between its rows."""
    rows = FACTORS[is_alike]
    after = min(len(rows) - 1, bisect.bisect_left(rows, (progress,)))
    if after == 0:
        return rows[0][1:]
    low, high = rows[after - 1], rows[after]
    share = (progress - low[0]) / (high[0] - low[0])
    first, second, third = (a + (b - a) * share for a, b in zip(low[1:], high[1:], strict=True))
    return first, second, third
