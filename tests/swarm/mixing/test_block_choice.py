"""Tests how a node chooses the blocks that it offers to a peer for averaging.

These tests cover the criteria other than drift.
"""

from collections import Counter

import numpy as np
import pytest

from gossip.codec.offer import SLICE_BLOCKS
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.array_store import ArrayStore, ExternalOptimizerState
from gossip.swarm.mixing.regions import Regions
from gossip.swarm.mixing.replica import Replica

# The (running mean, running variance) spans of one normalisation layer, both in block 3.
STATISTICS = [(slice(3 * BLOCK, 3 * BLOCK + 8), slice(3 * BLOCK + 8, 3 * BLOCK + 16))]


def vector_of_blocks(*values: float) -> np.ndarray:
    """Return a vector with one block for each value, filled with that value."""
    return np.float32(values).repeat(BLOCK)


def offered_block(replica: Replica, movement: np.ndarray) -> int:
    """Add `movement` to a model of four blocks, and return the index of the one block that is offered next."""
    replica.store.x += movement
    return replica.offer(1, 0.25).part.blocks.item()


def test_sgd_prefers_a_block_with_large_gradients() -> None:
    replica = Replica(ArrayStore(vector_of_blocks(1, 1, 1, 1), ExternalOptimizerState(vector_of_blocks(1, 5, 1, 1))))
    assert offered_block(replica, vector_of_blocks(0.3, 0.2, 0.1, 0.1)) == 1


def test_offer_prefers_trained_blocks_to_running_statistics() -> None:
    replica = Replica(ArrayStore(vector_of_blocks(1, 1, 1, 1), running_variances=STATISTICS))
    assert offered_block(replica, vector_of_blocks(0.1, 0.2, 0.1, 1.0)) == 1


@pytest.mark.parametrize(
    ("drift", "squares", "expected"),
    [
        ((1, 3, -1), (0, 0, 0), (0.25, 0.75, 0)),
        ((1, 1, 1), (9, 1, 1e-9), (0.74, 0.25, 0.01)),
        pytest.param((1, 1, 1), (9, 1, np.nan), (0.56, 0.19, 0.25), id="second moments that are not known yet"),
    ],
)
def test_regions_are_drawn_by_weighted_drift(drift: tuple, squares: tuple, expected: tuple) -> None:
    regions = Regions(3 * SLICE_BLOCKS, seed=1)
    measured = [np.float32(per_region).repeat(SLICE_BLOCKS) for per_region in (drift, squares)]
    regions.update(slice(0, 3 * SLICE_BLOCKS), *measured)
    draw_counts = Counter(regions.draw(0, *measured).start // SLICE_BLOCKS for _ in range(400))
    assert [draw_counts[region] / 400 for region in range(3)] == pytest.approx(expected, abs=0.06)


def test_last_measured_region_is_chosen_if_nothing_has_drifted() -> None:
    blocks = SLICE_BLOCKS + 2
    zeros = np.zeros(blocks, np.float32)
    assert Regions(blocks, seed=1).draw(blocks - 5, zeros, zeros) == slice(blocks // 2, blocks)
