"""Tests that the generated digits are deterministic, legible and cached."""

from pathlib import Path

import msgspec
import numpy as np
import pytest

from gossip.data import store
from gossip.data.glyphs import draw_glyphs
from gossip.data.recipes import find_recipe

SMALL = msgspec.structs.replace(find_recipe("glyphs"), train_samples=60, test_samples=20)


def test_glyphs_are_determined_by_the_seed() -> None:
    """Every node generates the data set locally, so all nodes must get the same images."""
    images, labels = draw_glyphs(SMALL)
    assert images.shape == (80, 28, 28, 1)
    assert images.dtype == labels.dtype == np.uint8
    assert np.bincount(labels).tolist() == [8] * 10
    images_again, labels_again = draw_glyphs(SMALL)
    assert np.array_equal(images, images_again)
    assert np.array_equal(labels, labels_again)
    other, _ = draw_glyphs(msgspec.structs.replace(SMALL, seed=2))
    assert not np.array_equal(images, other)


def test_every_digit_has_enough_contrast() -> None:
    """A digit shifted out of its picture or lost in noise would be a wrong label."""
    images, _ = draw_glyphs(SMALL)
    middle = images[:, 6:22, 6:22, 0].astype(int)
    contrast = np.percentile(middle, 95, axis=(1, 2)) - np.percentile(middle, 20, axis=(1, 2))
    assert contrast.min() > 60


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


def test_cache_is_reused_and_regenerated_if_damaged(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A corrupted, truncated or empty cache file must never be used as training data."""
    first = store.load_dataset(SMALL)
    (file,) = cache.iterdir()
    intact = file.read_bytes()
    for damaged in (b"", intact[:-1], intact[:100] + bytes([intact[100] ^ 1]) + intact[101:]):
        file.write_bytes(damaged)
        assert np.array_equal(store.load_dataset(SMALL).train_images, first.train_images)
        assert file.read_bytes() == intact
    monkeypatch.setattr(store, "draw_glyphs", lambda recipe: pytest.fail("drawn although it was cached"))
    cached = store.load_dataset(SMALL)
    assert np.array_equal(cached.test_images, first.test_images)
    assert cached.train_images.flags.c_contiguous
    assert not cached.train_images.flags.writeable


def test_another_recipe_has_another_cache_file(cache: Path) -> None:
    """A recipe describes a data set. Changing its seed must not load the cached images of the old seed."""
    store.load_dataset(SMALL)
    store.load_dataset(msgspec.structs.replace(SMALL, seed=2))
    assert len(list(cache.iterdir())) == 2


def test_glyphs_load_with_an_unwritable_cache(cache: Path) -> None:
    """A file in place of the cache folder simulates a read-only home."""
    cache.write_text("not a folder")
    assert len(store.load_dataset(SMALL).train_labels) == 60
