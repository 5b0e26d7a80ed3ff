"""Tests the selection of the highest scores."""

import numpy as np
import pytest

from gossip.swarm.mixing import selection


@pytest.mark.parametrize("count", [1, 40, 99])
def test_histogram_selection_matches_exact_partitioning(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ties, which are common at the end of a run, must still yield exactly `count` indices."""
    scores = np.random.default_rng(1).integers(0, 9, 100).astype(np.float32)
    exact_indices = selection.indices_of_highest(scores, count)
    monkeypatch.setattr(selection, "EXACT_MAX", 5)
    histogram_indices = selection.indices_of_highest(scores, count)
    assert histogram_indices.size == count and (np.diff(histogram_indices) > 0).all()
    assert np.array_equal(np.sort(scores[histogram_indices]), np.sort(scores[exact_indices]))
