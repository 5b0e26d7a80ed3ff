"""Tests for stratified subsampling of the training data."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.data.sample import Sample, parse_sample
from gossip.errors import SpecError

CLASSES = 10


@given(st.lists(st.integers(1, 60), min_size=2, max_size=12), st.integers(0, 2**32 - 1), st.data())
def test_subset_is_stratified_and_includes_every_class(sizes: list[int], seed: int, data: st.DataObject) -> None:
    """Rare classes must not disappear from a subsample."""
    labels = np.random.RandomState(seed).permutation(np.repeat(np.arange(len(sizes)), sizes)).astype(np.uint8)
    size = data.draw(st.integers(len(sizes), len(labels)))
    indices = Sample(count=size).take(labels, len(sizes), seed)
    assert len(indices) == size
    assert (np.diff(indices) > 0).all()
    counts = np.bincount(labels[indices], minlength=len(sizes))
    exact = np.array(sizes) * size / len(labels)
    assert (counts >= 1).all()
    assert (counts <= np.maximum(1, np.ceil(exact))).all()
    tiny_classes = int((exact < 1).sum())  # each tiny class takes its one sample from another class's quota
    assert (counts >= np.floor(exact) - tiny_classes).all()


def test_subset_is_determined_by_the_seed() -> None:
    """Every node computes the subset independently, so all nodes must get the same one."""
    labels = (np.arange(1000) % CLASSES).astype(np.uint8)
    sample = parse_sample("10%")
    assert sample.take(labels, CLASSES, 7).tolist() == sample.take(labels.copy(), CLASSES, 7).tolist()
    assert sample.take(labels, CLASSES, 7).tolist() != sample.take(labels, CLASSES, 8).tolist()
    assert set(sample.take(labels, CLASSES, 7)) <= set(parse_sample("20%").take(labels, CLASSES, 7))


@pytest.mark.parametrize(("text", "size"), [("10%", 100), ("2.5 %", 25), ("100%", 1000), (250, 250), ("250", 250)])
def test_parse_sample_accepts_percentages_and_counts(text: str | int, size: int) -> None:
    assert parse_sample(text).size(1000, CLASSES) == size


def test_default_selects_all_data() -> None:
    """Runs without data.sample use the whole training set."""
    labels = np.arange(7, dtype=np.uint8)
    assert parse_sample("").take(labels, 7, 1).tolist() == list(range(7))
    assert parse_sample("100%").is_all


@pytest.mark.parametrize(
    "text", ["0%", "0", "101%", "-5", "ten", "10", "1.5", "%", "0.1%", "1001", "10 percent", 0, -1]
)
def test_invalid_subset_size_is_rejected(text: str | int) -> None:
    with pytest.raises(SpecError, match="expected"):
        parse_sample(text).check(1000, CLASSES, 20)
