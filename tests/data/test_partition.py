"""Tests the division of training samples into shards, the subsets on which the individual nodes train."""

import subprocess
import sys

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.data.partition import class_sets, parse_partition, shard_of_key
from gossip.errors import SpecError

seeds = st.integers(0, 2**32 - 1)


def make_shards(text: str, labels: np.ndarray, class_count: int, shards: int, seed: int) -> list[np.ndarray]:
    return [parse_partition(text).shard(labels, class_count, shards, k, seed) for k in range(shards)]


@settings(max_examples=60)
@given(st.data(), seeds, st.integers(2, 12), st.integers(1, 9))
def test_shards_are_disjoint_cover_everything_and_are_never_empty(
    data: st.DataObject, seed: int, class_count: int, shards: int
) -> None:
    """Every sample must be in exactly one shard, and every node needs at least one sample to train on."""
    values = st.lists(st.integers(0, class_count - 1), min_size=shards, max_size=80)
    labels = np.array(data.draw(values), np.uint8)
    min_classes = -(-class_count // shards)
    k = data.draw(st.integers(min_classes, class_count))
    text = data.draw(st.sampled_from(["iid", "dirichlet(0.001)", "dirichlet(0.3)", f"classes({k})"]))
    parts = make_shards(text, labels, class_count, shards, seed)
    assert sorted(np.concatenate(parts).tolist()) == list(range(len(labels)))
    for part in parts:
        assert part.dtype == np.int64
        assert part.size
        assert (np.diff(part) > 0).all()
        if text.startswith("classes"):
            assert len(set(labels[part].tolist())) <= k


@given(st.integers(2, 40), st.integers(1, 40), st.data())
def test_class_sets_cover_all_classes_evenly(class_count: int, shards: int, data: st.DataObject) -> None:
    """With classes(k), each shard has k distinct classes, and all classes are in about equally many shards."""
    k = data.draw(st.integers(min(class_count, -(-class_count // shards)), class_count))
    order = np.array(data.draw(st.permutations(range(class_count))))
    sets = class_sets(class_count, shards, k, order)
    assert all(len(set(classes)) == len(classes) == k for classes in sets)
    shards_per_class = np.bincount(np.concatenate(sets), minlength=class_count)
    assert shards_per_class.min() >= 1
    assert shards_per_class.max() - shards_per_class.min() <= 1


def test_four_shards_of_three_classes_cover_all_ten_digits() -> None:
    """This is the example in the docstring of `class_sets`, and the partition that `gossip demo` uses."""
    assert class_sets(10, 4, 3, np.arange(10)) == [[0, 1, 2], [3, 4, 5], [6, 7, 8], [9, 0, 3]]


def test_partition_is_determined_by_the_seed() -> None:
    """Nodes compute their shards independently, so they must get the same result."""
    labels = np.arange(300, dtype=np.uint8) % 10
    for text in ("iid", "dirichlet(0.3)", "classes(3)"):
        first, repeated, other = (make_shards(text, labels, 10, 4, seed) for seed in (7, 7, 8))
        assert all(np.array_equal(a, b) for a, b in zip(first, repeated, strict=True))
        assert not all(np.array_equal(a, b) for a, b in zip(first, other, strict=True))


def test_dirichlet_shards_are_equal_in_size_and_unequal_in_classes() -> None:
    """With a small alpha, a few classes dominate each shard. With a large one, shards are nearly IID."""
    labels = np.arange(4_000, dtype=np.uint8) % 10

    def largest_share(text: str) -> float:
        parts = make_shards(text, labels, 10, 4, 1)
        assert [part.size for part in parts] == [1_000] * 4
        return float(np.mean([np.bincount(labels[part]).max() / part.size for part in parts]))

    assert largest_share("dirichlet(0.1)") > 0.3
    assert largest_share("dirichlet(1000)") < 0.13


@pytest.mark.parametrize(
    "text",
    ["", "random", "classes", "classes(0)", "classes(2.5)", "classes(-1)", "classes(3) iid", "iid(3)",
     "dirichlet(0)", "dirichlet(nan)", "dirichlet(1e400)", "dirichlet(1.2.3)"],
)  # fmt: skip
def test_error_for_an_unknown_partition_lists_the_valid_forms(text: str) -> None:
    """The error message shows the valid syntax."""
    with pytest.raises(SpecError, match=r'expected "iid", "dirichlet\(alpha\)"'):
        parse_partition(text)


@pytest.mark.parametrize(
    ("text", "shards", "message"),
    [
        ("classes(11)", 4, r"expected at most classes\(10\)"),
        ("classes(2)", 4, r"leave out 2 of the 10 classes; expected at least classes\(3\) or shards = 5"),
    ],
)
def test_an_impossible_partition_says_how_to_fix_it(text: str, shards: int, message: str) -> None:
    """The error is raised when the experiment is read, before training starts."""
    with pytest.raises(SpecError, match=message):
        parse_partition(text).check(10, shards)


def test_fewer_samples_than_shards_is_refused() -> None:
    """Some shard would be empty."""
    with pytest.raises(SpecError, match="3 samples cannot fill 4 shards"):
        parse_partition("iid").shard(np.zeros(3, np.uint8), 10, 4, 0, 1)


@given(st.binary(min_size=1, max_size=32), seeds, st.integers(1, 1000))
def test_shard_of_key_is_deterministic_and_in_range(key: bytes, seed: int, shards: int) -> None:
    """Any node can compute another node's shard from that node's public key."""
    assert 0 <= shard_of_key(key, seed, shards) == shard_of_key(key, seed, shards) < shards


def test_checking_a_spec_needs_no_numpy() -> None:
    """Importing numpy would slow down `gossip --help` and the validation of experiment files."""
    code = (
        "import sys; from gossip.data.recipes import find_recipe; from gossip.data.partition import parse_partition;"
        "find_recipe('glyphs'); parse_partition('classes(3)').check(10, 4); sys.exit('numpy' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
