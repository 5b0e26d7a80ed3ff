"""Tests training on a data set that is still being downloaded, and that may not fit into memory.

The sampler shuffles eight chunks together, which is called a round. A slot is the memory for one chunk.
"""

import hashlib
from collections import Counter
from pathlib import Path

import msgspec
import numpy as np
import pytest

from gossip.data.arriving import ArrivingData, ChunkSampler
from gossip.data.chunk_files import ChunkFiles, DamagedError
from gossip.data.chunks import Chunk, Manifest, chunk_name
from gossip.data.recipes import Recipe, RecipeFile
from gossip.errors import DataError

SHAPE = (2, 2, 1)
ROWS = 700  # samples per chunk


def chunk_content(number: int, samples: int = ROWS) -> bytes:
    """Return a chunk in which every pixel equals the chunk's number."""
    images = np.full((samples, *SHAPE), number, np.uint8)
    return images.tobytes() + (np.arange(samples) % 5).astype("<u2").tobytes()


def make_manifest(train: int, test: int) -> Manifest:
    """Return a manifest with `train` training chunks and `test` held-out chunks."""
    contents = [chunk_content(number) for number in range(train + test)]
    return Manifest(
        shape=SHAPE,
        classes=tuple("abcde"),
        counts={"train": (), "test": ()},
        mean=(0.5,),
        std=(0.5,),
        chunks=tuple(
            Chunk(
                part="train" if number < train else "test",
                samples=ROWS,
                bytes=len(content),
                sha256=hashlib.sha256(content).hexdigest(),
            )
            for number, content in enumerate(contents)
        ),
    )


def make_recipe(manifest: Manifest, *urls: str) -> Recipe:
    return Recipe(
        name="numbers",
        format="chunks",
        shape=SHAPE,
        classes=manifest.classes,
        mean=(0.5,),
        std=(0.5,),
        train_samples=manifest.samples("train"),
        test_samples=manifest.samples("test"),
        files=(RecipeFile(role="manifest", name="manifest.json", bytes=1, sha256="0" * 64, urls=urls),),
    )


def make_sampler(data: ArrivingData, available: range, batch: int = 100, seed: int = 1) -> ChunkSampler:
    sampler = ChunkSampler(data, available, chunk_content, batch, seed)
    sampler.on_load_needed = sampler.load
    sampler.load()
    return sampler


def count_draws(data: ArrivingData, sampler: ChunkSampler, batches: int, batch: int = 100) -> Counter[int]:
    """Draw batches, and count how many samples come from each chunk."""
    counts: Counter[int] = Counter()
    for _ in range(batches):
        counts.update(data.train_images[sampler.next_batch(batch), 0, 0, 0].tolist())
    return counts


@pytest.mark.parametrize("memory", [1e9, 1.0])
def test_sampler_draws_every_sample_once_per_epoch(memory: float) -> None:
    """This holds both if all chunks fit into memory and if only two rounds do."""
    data = ArrivingData(make_manifest(30, 1), (0.5,), memory)
    assert data.slot_count == (30 if memory > 1 else 16)
    sampler = make_sampler(data, range(30))
    assert count_draws(data, sampler, 30 * ROWS // 100) == dict.fromkeys(range(30), ROWS)
    assert count_draws(data, sampler, 30 * ROWS // 100) == dict.fromkeys(range(30), ROWS)


def test_sampler_starts_with_one_chunk_and_adds_arriving_ones() -> None:
    data = ArrivingData(make_manifest(30, 1), (0.5,), 1e9)
    sampler = make_sampler(data, range(4, 5))
    assert set(count_draws(data, sampler, 50)) == {4}
    sampler.assign(range(10))
    for number in range(5, 10):
        sampler.arrived(number)
    assert set(count_draws(data, sampler, 2 * 6 * ROWS // 100)) == {4, 5, 6, 7, 8, 9}


def test_a_slow_disk_does_not_stop_training() -> None:
    """The round is repeated until the next one is in memory."""
    data = ArrivingData(make_manifest(30, 1), (0.5,), 1.0)
    sampler = make_sampler(data, range(30))
    sampler.on_load_needed = lambda: None
    first = set(count_draws(data, sampler, 8 * ROWS // 100 * 5))
    assert len(first) <= 16
    sampler.load()
    assert set(count_draws(data, sampler, 3 * 8 * ROWS // 100)) - first


def test_restore_continues_the_epoch_with_the_same_batches() -> None:
    """The batches are identical as long as the same chunks are available."""
    manifest = make_manifest(30, 1)
    data = ArrivingData(manifest, (0.5,), 1e9)
    sampler = make_sampler(data, range(30))
    done = count_draws(data, sampler, 77)
    state = sampler.state()
    next_batches = [data.train_images[sampler.next_batch(100), 0, 0, 0].copy() for _ in range(40)]
    other = ArrivingData(manifest, (0.5,), 1e9)
    restarted = make_sampler(other, range(30), seed=1)
    restarted.restore(state)
    for expected in next_batches[:3]:
        assert (other.train_images[restarted.next_batch(100), 0, 0, 0] == expected).all()
    rest = count_draws(other, restarted, 30 * ROWS // 100 - 77 - 3)
    total = done + rest + Counter(np.concatenate(next_batches[:3]).tolist())
    assert total == dict.fromkeys(range(30), ROWS)
    with pytest.raises(DataError, match="another version"):
        restarted.restore({"epoch": 1, "position": 2})


def test_load_reports_deleted_chunks() -> None:
    data = ArrivingData(make_manifest(30, 1), (0.5,), 1.0)
    deleted: set[int] = set()
    sampler = ChunkSampler(data, range(30), lambda number: None if number in deleted else chunk_content(number), 100, 1)
    deleted |= set(range(0, 30, 2))
    reported: list[int] = []
    sampler.on_load_needed = lambda: reported.extend(sampler.load())
    count_draws(data, sampler, 800)
    assert len(reported) == len(set(reported))
    assert set(reported) <= deleted
    assert len(reported) > 8
    assert set(count_draws(data, sampler, 400)) & set(range(1, 30, 2))


def test_held_out_chunks_are_appended_in_order_of_arrival() -> None:
    data = ArrivingData(make_manifest(3, 4), (0.5,), 1e9)
    assert len(data.test_labels) == 0
    data.add_test_chunk(5, chunk_content(5))
    data.add_test_chunk(3, chunk_content(3))
    assert data.test_images[[0, ROWS], 0, 0, 0].tolist() == [5, 3]
    with pytest.raises(DataError, match="holds the label 9, expected 0 to 4"):
        data.add_test_chunk(4, chunk_content(4)[: ROWS * 4] + np.full(ROWS, 9, "<u2").tobytes())


def open_chunk_files(cache: Path, *urls: str) -> ChunkFiles:
    manifest = make_manifest(6, 2)
    return ChunkFiles(make_recipe(manifest, *urls), manifest, b"{}", [cache])


def test_partial_chunk_is_completed_after_a_restart(tmp_path: Path) -> None:
    content = chunk_content(3)
    files = open_chunk_files(tmp_path)
    assert files.available_chunks() == []
    assert files.read(3) is None
    assert not files.receive(3, 0, content[:1000])
    assert not files.receive(3, 2000, content[2000:]), "data at the wrong offset must be ignored"
    restarted = open_chunk_files(tmp_path)  # `files` still has the partial file open
    assert restarted.partial_downloads() == {3: 1000}
    del files
    assert restarted.receive(3, 1000, content[1000:])
    assert restarted.read(3) == content
    assert restarted.read_range(3, 4000, 100) == content[4000:4100]
    assert open_chunk_files(tmp_path).available_chunks() == [3]
    assert open_chunk_files(tmp_path).partial_downloads() == {}


def test_damaged_chunk_is_neither_stored_nor_served(tmp_path: Path) -> None:
    content = chunk_content(2)
    files = open_chunk_files(tmp_path)
    with pytest.raises(DamagedError):
        files.receive(2, 0, bytes(len(content)))
    assert files.available_chunks() == []
    assert files.partial_downloads() == {}
    assert files.receive(2, 0, content)
    path = tmp_path / chunk_name(2)
    path.write_bytes(bytes(len(content)))
    fresh = open_chunk_files(tmp_path)
    assert fresh.available_chunks() == [2]
    assert fresh.read_range(2, 0, 10) is None
    assert fresh.read(2) is None


def test_a_data_set_may_be_larger_than_memory() -> None:
    """Only the held-out split must fit into memory."""
    recipe = make_recipe(make_manifest(6, 2))
    large = msgspec.to_builtins(recipe) | {"shape": (256, 256, 1), "train_samples": 2_000_000}
    assert msgspec.convert(large, Recipe).pixel_bytes > 100e9
    with pytest.raises(msgspec.ValidationError, match="bytes of pixels in memory"):
        msgspec.convert(large | {"test_samples": 2_000_000}, Recipe)
