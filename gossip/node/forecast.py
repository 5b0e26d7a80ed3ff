"""Forecasts a run's final accuracy and total traffic. summary.py estimates its remaining time.

All runs use the same learning rate schedule, and their error rates fall in a similar way. So the final error rate is
estimated as the current error rate times a factor that depends on the progress. The factors come from finished runs.
`python analysis/bench/forecast.py` measures the factors again, and how often the forecast interval is correct.
"""

import bisect
from typing import Any

from gossip.node.history import RunHistory

# Keyed by whether the data are IID. Each row has the progress, then the minimum, median and maximum ratio of final to
# current error rate over 17 runs, with a margin. With non-IID data, a node's error rate stays high until the end.
ERROR_RATE_FACTORS: dict[bool, tuple[tuple[float, float, float, float], ...]] = {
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
PROGRESS_MIN = 0.05  # no forecast is made until this fraction of the run is complete


def forecast(log: RunHistory, is_iid: bool = True) -> dict[str, Any] | None:
    """Forecast the end of a run.

    Args:
        log: The run's events so far.
        is_iid: Whether all nodes have the same data distribution.

    Returns:
        "accuracy" as [low, likely, high], or None if it cannot be estimated, and "sent", the total bytes that all nodes
        will have sent. The whole result is None if the run has ended or has only just begun.
    """
    running = [node.metrics for node in log.nodes.values() if node.status and not node.end]
    if not running:
        return None
    progress = max(node.get("progress", 0.0) for node in running)
    if progress < PROGRESS_MIN or progress >= 1.0:
        return None
    sent = sum(node.metrics.get("bytes_sent", 0) for node in log.nodes.values())
    accuracies = [node["accuracy"] for node in running if "accuracy" in node]
    accuracy_range = None
    # `accuracy_note` is a caveat, for example that the accuracies come from the nodes' local models. Such accuracies do
    # not predict the accuracy of the averaged model.
    if accuracies and not log.accuracy_note:
        mean = sum(accuracies) / len(accuracies)
        accuracy_range = [
            round(max(0.0, 1 - (1 - mean) * factor), 4) for factor in reversed(factors_at(progress, is_iid))
        ]
    return {"accuracy": accuracy_range, "sent": round(sent / progress)}


def factors_at(progress: float, is_iid: bool) -> tuple[float, float, float]:
    """Interpolate ERROR_RATE_FACTORS linearly at `progress`."""
    rows = ERROR_RATE_FACTORS[is_iid]
    after = min(len(rows) - 1, bisect.bisect_left(rows, (progress,)))
    if after == 0:
        return rows[0][1:]
    low, high = rows[after - 1], rows[after]
    weight = (progress - low[0]) / (high[0] - low[0])
    minimum, median, maximum = (a + (b - a) * weight for a, b in zip(low[1:], high[1:], strict=True))
    return minimum, median, maximum
