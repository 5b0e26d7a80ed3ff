"""Tests that data preparation is deterministic, resumes after interruptions, and reports what it skips.

Preparation decodes, resizes and shuffles the samples. A journal file records the finished chunks.
"""

import io
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from gossip.data.chunks import HELD_OUT_NAMES_FILE, MANIFEST, damaged_chunks
from gossip.data.recipes import Recipe
from gossip.data.sources import preparing
from gossip.data.sources.arrays import from_arrays
from gossip.data.sources.opening import open_source
from gossip.data.sources.preparing import DEFAULTS, ImageOptions, plan, prepare
from gossip.data.store import load_dataset
from gossip.errors import DataError


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(preparing, "CHUNK_BYTES", 1000)
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    """Write 60 pictures in three classes, each with a unique size and colour."""
    for number in range(60):
        path = tmp_path / "pictures" / "abc"[number % 3] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (20 + number, 30), (4 * number, 10, 255 - 4 * number)).save(path)
    return tmp_path / "pictures"


def files(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}


def prepare_folder(source: Path, out: Path, options: ImageOptions = ImageOptions(size=(8, 8))) -> Recipe:  # noqa: B008 - it is frozen
    return prepare(plan(open_source(source), options), out, "test")


def test_prepare_is_deterministic_and_keeps_all_samples(pictures: Path, tmp_path: Path) -> None:
    recipe = prepare_folder(pictures, tmp_path / "one")
    assert prepare_folder(pictures, tmp_path / "two") == recipe
    assert files(tmp_path / "one") == files(tmp_path / "two")
    assert not list(damaged_chunks(tmp_path / "one"))
    dataset = load_dataset(recipe, str(tmp_path / "one"))
    assert (
        (recipe.train_samples, recipe.test_samples) == (48, 12) == (len(dataset.train_images), len(dataset.test_images))
    )
    assert np.bincount(dataset.test_labels).tolist() == [4, 4, 4]
    for images, labels in ((dataset.train_images, dataset.train_labels), (dataset.test_images, dataset.test_labels)):
        # Picture n has the red value 4 * n and the class n % 3.
        assert (images[:, 4, 4, 0] // 4 % 3 == labels).all()
    seen = np.concatenate([dataset.train_images, dataset.test_images])[:, 4, 4, 0]
    assert sorted(seen.tolist()) == [4 * number for number in range(60)]
    assert recipe.mean[0] == pytest.approx(dataset.train_images[..., 0].mean() / 255, abs=1e-3)
    # A chunk has at most 1000 bytes, and a sample takes 194: 8 x 8 x 3 pixel values and a two-byte label.
    first = dataset.train_labels[: 1000 // 194]
    assert len(set(first.tolist())) > 1, "the samples must be shuffled"


@pytest.mark.slow
@pytest.mark.parametrize("stop_at", [1, 5, 12])
def test_prepare_resumes_after_interruption(pictures: Path, tmp_path: Path, stop_at: int) -> None:
    """Finished chunks are decoded again only if they have been damaged."""
    recipe = prepare_folder(pictures, tmp_path / "uninterrupted")
    calls = 0

    def stop(done: int, total: int) -> None:
        nonlocal calls
        calls += 1
        if calls == stop_at:
            raise KeyboardInterrupt

    out = tmp_path / "out"
    planned = plan(open_source(pictures), ImageOptions(size=(8, 8)))
    with pytest.raises(KeyboardInterrupt):
        prepare(planned, out, "test", stop)
    assert not (out / MANIFEST).exists()
    (out / "chunks" / "00000.bin").write_bytes(b"damaged")
    decoded = 0
    reader = planned.source.reader
    pixels: Callable[..., np.ndarray] = reader.pixels

    def counting_pixels(*args: object) -> np.ndarray:
        nonlocal decoded
        decoded += 1
        return pixels(*args)

    reader.pixels = counting_pixels  # type: ignore[method-assign]
    assert prepare(planned, out, "test") == recipe
    assert files(out) == files(tmp_path / "uninterrupted")
    assert decoded == 60 - sum(len(indices) for _, indices in planned.batches[1:stop_at])


def test_prepare_reports_and_skips_broken_and_duplicate_files(pictures: Path, tmp_path: Path) -> None:
    (pictures / "a" / "broken.png").write_bytes(b"no picture")
    (pictures / "a" / "half.png").write_bytes((pictures / "a" / "0.png").read_bytes()[:60])
    for number in range(40):
        (pictures / "a" / f"copy{number}.png").write_bytes((pictures / "a" / "3.png").read_bytes())
    (pictures / "rare").mkdir()
    Image.new("RGB", (20, 30), "green").save(pictures / "rare" / "1.png")
    source = open_source(pictures)
    recipe = prepare(plan(source, ImageOptions(size=(8, 8))), tmp_path / "out", "test")
    counts = source.diagnostics.counts()
    assert counts["pictures that cannot be read, left out"] == 2
    assert counts["classes with hardly any samples, of which none is held out"] == 1
    assert counts["copies of other pictures, left out"] == 40
    assert recipe.train_samples + recipe.test_samples == 61
    assert any("a/broken.png" in line for line in source.diagnostics.lines())


def test_prepare_supports_more_than_256_classes(tmp_path: Path) -> None:
    labels = np.arange(3000) % 300
    images = (labels[:, None, None] * np.ones((8, 8)) % 256).astype(np.uint8)
    source = from_arrays([(images, labels, None)], "many")
    recipe = prepare(plan(source, ImageOptions()), tmp_path / "out", "many")
    dataset = load_dataset(recipe, str(tmp_path / "out"))
    assert len(recipe.classes) == 300
    assert recipe.classes[299] == "299"
    assert dataset.train_labels.max() == 299
    assert (dataset.train_images[:, 0, 0, 0] == dataset.train_labels % 256).all()


def test_damaged_chunks_and_manifest_are_reported(pictures: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    recipe = prepare_folder(pictures, out)
    (out / "chunks" / "00001.bin").write_bytes(bytes((out / "chunks" / "00001.bin").stat().st_size))
    (out / "chunks" / "00002.bin").unlink()
    assert dict(damaged_chunks(out)) == {"chunks/00001.bin": "damaged", "chunks/00002.bin": "No such file or directory"}
    with pytest.raises(DataError, match=r"00001\.bin"):
        load_dataset(recipe, str(out))
    (out / MANIFEST).write_text("<html>Please log in</html>")
    with pytest.raises(DataError, match="not a manifest of prepared data"):
        list(damaged_chunks(out))


def test_unwritable_output_folder_raises(pictures: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(DataError, match="cannot be written"):
        prepare_folder(pictures, tmp_path / "file" / "out")


def test_plan_infers_the_sample_shape(tmp_path: Path) -> None:
    """Small uniform images keep their size, photos become squares, and colourless scans become greyscale."""

    def shape(size: tuple[int, int], colour: tuple[int, int, int], options: ImageOptions = DEFAULTS) -> tuple[int, ...]:
        root = tmp_path / f"{size}{colour}"
        for number in range(12):
            stream = io.BytesIO()
            Image.new("RGB", size, colour).save(stream, "PNG")
            path = root / "ab"[number % 2] / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(stream.getvalue())
        return plan(open_source(root), options).shape

    assert shape((28, 20), (9, 9, 9)) == (20, 28, 1)
    assert shape((300, 200), (200, 9, 9)) == (64, 64, 3)
    assert shape((300, 200), (200, 9, 9), ImageOptions(size=(24, 48), is_grey=True)) == (24, 48, 1)


def test_held_out_samples_keep_their_names(pictures: Path, tmp_path: Path) -> None:
    """Users need the names to open misclassified files. Skipping an unreadable file must not shift them."""
    for number in range(8):
        (pictures / "a" / f"broken{number}.png").write_bytes(b"no picture")
    out = tmp_path / "out"
    recipe = prepare_folder(pictures, out)
    dataset = load_dataset(recipe, str(out), parts=("test",))
    names = [f"{'abc'[value // 4 % 3]}/{value // 4}.png" for value in dataset.test_images[:, 4, 4, 0].tolist()]
    assert [*dataset.test_names] == names
    assert len(names) > 5
    assert names[0].encode() not in (out / MANIFEST).read_bytes(), "the manifest is shared with peers"


def test_stale_or_missing_names_file_is_ignored(pictures: Path, tmp_path: Path) -> None:
    """Earlier versions wrote no names file, and a killed process may leave one that does not match the manifest."""
    out = tmp_path / "out"
    recipe = prepare_folder(pictures, out)
    names = (out / HELD_OUT_NAMES_FILE).read_bytes()
    (out / HELD_OUT_NAMES_FILE).write_bytes(names.replace(recipe.files[0].sha256.encode(), b"0" * 64))
    assert load_dataset(recipe, str(out)).test_names == ()
    (out / HELD_OUT_NAMES_FILE).write_bytes(b"[1]")
    assert load_dataset(recipe, str(out)).test_names == ()
    (out / HELD_OUT_NAMES_FILE).unlink()
    assert load_dataset(recipe, str(out)).test_names == ()


def test_journal_recovers_from_a_truncated_line(pictures: Path, tmp_path: Path) -> None:
    """A full disk cuts a line short. The lines of the next attempt must not be joined to it."""
    out = tmp_path / "out"
    planned = plan(open_source(pictures), ImageOptions(size=(8, 8)))

    def interrupt_after(items: int) -> None:
        def report(done: int, total: int) -> None:
            if done >= items:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            prepare(planned, out, "test", report)

    interrupt_after(5)
    journal = out / preparing.JOURNAL
    journal.write_bytes(journal.read_bytes()[:-20])
    interrupt_after(60)
    planned.source.reader.pixels = lambda *_: pytest.fail("decoded again")  # type: ignore[method-assign]
    assert prepare(planned, out, "test") == prepare_folder(pictures, tmp_path / "uninterrupted")
