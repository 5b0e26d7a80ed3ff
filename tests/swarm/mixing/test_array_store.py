"""Tests `ArrayStore`, which holds a model as one NumPy vector.

A *survey* measures the drift of some blocks before a node *offers* blocks to a peer for averaging.
"""

import numpy as np
import pytest

from gossip.errors import InvariantError
from gossip.kernels.blocks import MAGNITUDE_MAX
from gossip.swarm.mixing.array_store import ArrayStore
from tests.swarm.mixing.members import BLOCKS, DIM, array_store, pair


@pytest.fixture
def surveyed_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.swarm.mixing.array_store.SURVEYED_MAX", 5)
    monkeypatch.setattr("gossip.swarm.mixing.selection.EXACT_MAX", 5)


@pytest.mark.parametrize("x", [np.zeros(DIM), np.zeros(DIM - 1, np.float32), np.zeros(0, np.float32)])
def test_array_store_needs_whole_blocks_of_float32(x: np.ndarray) -> None:
    with pytest.raises(InvariantError, match="expected float32"):
        ArrayStore(x)


@pytest.mark.usefixtures("surveyed_in_parts")
def test_partial_surveys_reach_every_block() -> None:
    """Each survey covers only some blocks. Every block must get its turn, and offers must use current values."""
    i, j = pair(array_store, seed=3, movement=0.1)
    for _ in range(30):
        i.exchange_with(j, 0.25)
        j.exchange_with(i, 0.25)
    assert np.abs(i.x - j.x).max() < 0.05, "every block should have converged"
    i.x += np.float32(0.01)
    i.offer(0.1)
    i.x[:] = np.nan
    assert i.offer(exchange_id=2) is None, "stale drift must not let NaN blocks be offered"


@pytest.mark.usefixtures("surveyed_in_parts")
def test_load_restarts_the_survey() -> None:
    """The codec's median quantisation range is computed only when a survey reaches the end of the model.

    If loading did not restart the survey, the median would stay unknown, and every exchange would measure the whole
    model.
    """
    member, donor = pair(array_store, seed=1)
    for _ in range(2):
        member.exchange_with(donor, 0.25)
    fragment = donor.replica.downloads.fragment(0)
    member.replica.downloads.load(np.arange(BLOCKS, dtype=np.int32), fragment.values, fragment.range_codes)
    member.exchange_with(donor, 0.25)
    assert member.replica.counters()["range_median"] > 0


@pytest.mark.parametrize("bad", [np.nan, np.inf, 1.5 * MAGNITUDE_MAX])
def test_model_that_is_not_finite_gives_no_fragment(bad: float) -> None:
    member, _ = pair(array_store)
    member.x[17] = bad
    assert member.replica.downloads.fragment(0) is None


def test_four_offers_of_a_quarter_cover_an_unchanging_model() -> None:
    """`ArrayStore` lets an offer choose among all blocks, whereas `DeviceStore` restricts it to a part of the model."""
    i, j = pair(array_store, movement=0.0)
    offered_blocks: set[int] = set()
    for _ in range(4):
        offer = i.offer(0.25)
        offered_blocks.update(offer.blocks.tolist())
        i.apply(j.respond(offer)[0])
    assert offered_blocks == set(range(BLOCKS))
