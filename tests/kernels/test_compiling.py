"""Tests the disk cache of compiled kernels: invalidation, sharing, and concurrent writers."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from numba.core.caching import IndexDataCacheFile

from gossip.builtin.kernels import step
from gossip.builtin.training.warmup import warm_up
from gossip.kernels import compiling
from gossip.kernels.cache_folder import shared_folder


def test_cache_key_covers_all_kernel_source_files() -> None:
    """By default, Numba checks only the kernel's own file, and would miss a change in a kernel that it calls."""
    warm_up()
    cache = step.loss_and_grad._cache
    index = compiling.kernel_cache_path(step.loss_and_grad) / cache._cache_file._index_name
    with index.open("rb") as file:
        pickle.load(file)  # Numba's own version comes first
        stamp, _ = pickle.loads(file.read())
    assert stamp == compiling.sources_hash(Path(step.__file__).parent)


def test_cache_key_covers_what_a_kernel_may_call_and_no_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A change of a layer must not make users' programs compile their exchanges again."""
    monkeypatch.setattr(compiling, "PACKAGE", tmp_path)
    folders = [tmp_path / name / "kernels" for name in ("", "builtin", "builtin/backbones")]

    def keys() -> list[str]:
        return [compiling.sources_hash.__wrapped__(folder) for folder in folders]

    for number, folder in enumerate(folders):
        before = keys()
        folder.mkdir(parents=True)
        (folder / "kernel.py").write_text("changed")
        assert [old == new for old, new in zip(before, keys(), strict=True)] == [n < number for n in range(3)]


def test_installations_of_the_same_sources_share_a_given_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Machines with a shared home, or several virtual environments, then compile only once."""
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    assert shared_folder("0123456789abcdef0123") is None
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "kernels"))
    assert shared_folder("0123456789abcdef0123") == tmp_path / "kernels" / "gossip-0123456789abcdef"
    assert shared_folder("f" * 64) == tmp_path / "kernels" / f"gossip-{'f' * 16}"


def test_concurrent_reader_never_loads_stale_code(tmp_path: Path) -> None:
    """If two nodes compile after an upgrade, a new index entry must never point to the old machine code."""
    reader = compiling.CacheFile(tmp_path, "f", "new sources")
    loaded = []

    class Writer(compiling.CacheFile):
        def _save_data(self, name: str, data: str) -> None:
            super()._save_data(name, data)
            loaded.append(reader.load("float32"))

        def _save_index(self, overloads: dict[str, str]) -> None:
            super()._save_index(overloads)
            loaded.append(reader.load("float32"))

    compiling.CacheFile(tmp_path, "f", "old sources").save("float32", "old code")
    Writer(tmp_path, "f", "new sources").save("float32", "new code")
    assert loaded == [None, "new code"]


def test_concurrent_writers_do_not_overwrite_each_others_code(tmp_path: Path) -> None:
    """Two writers both read the index before either updates it.

    One writer's index entry is lost, but no entry may point to the other writer's machine code.
    """

    class SlowWriter(compiling.CacheFile):
        def _save_index(self, overloads: dict[str, str]) -> None:
            compiling.CacheFile(tmp_path, "f", "sources").save("float64", "wide code")
            super()._save_index(overloads)

    SlowWriter(tmp_path, "f", "sources").save("float32", "narrow code")
    reader = compiling.CacheFile(tmp_path, "f", "sources")
    assert (reader.load("float32"), reader.load("float64")) == ("narrow code", None)


def test_cache_loads_code_prebuilt_beside_the_source(tmp_path: Path) -> None:
    """`gossip warmup` may run as root while an image is built, and the node as another user later."""
    (tmp_path / "image").mkdir()
    IndexDataCacheFile(tmp_path / "image", "f", "sources").save("float32", "code")
    assert compiling.CacheFile(tmp_path / "own", "f", "sources", tmp_path / "image").load("float32") == "code"
    assert compiling.CacheFile(tmp_path / "own", "f", "new sources", tmp_path / "image").load("float32") is None


def test_damaged_cache_index_is_rewritten(tmp_path: Path) -> None:
    """A power failure can leave an empty index, which must not make every command fail with EOFError."""
    file = compiling.CacheFile(tmp_path, "f", "sources")
    Path(file._index_path).write_bytes(b"")
    assert file.load("float32") is None
    file.save("float32", "code")
    assert file.load("float32") == "code"


LOAD_THEN_COMPILE_SCRIPT = """
import sys
import numpy as np
from numba import njit
from gossip.builtin.kernels import optimizer
from gossip.kernels.segments import SEGMENT, TRAINED
numbers = np.array([3, 4], np.float32)
segments = np.array([(0, 2, TRAINED)], SEGMENT)
assert optimizer.gradient_norm(segments, numbers) == 5
assert sum(optimizer.gradient_norm._cache_hits.values()) == 1
assert "numba.np.linalg" not in sys.modules, "loading a kernel imported Numba's implementations"
twice = njit(lambda segments, numbers: 2 * optimizer.gradient_norm(segments, numbers))
assert twice(segments, numbers) == 10
"""


@pytest.mark.soak
def test_cached_kernel_can_be_called_from_newly_compiled_code() -> None:
    """Loading skips Numba's compiler state to save 26 MB per node. Compiling afterwards must still work."""
    warm_up()
    subprocess.run([sys.executable, "-c", LOAD_THEN_COMPILE_SCRIPT], check=True)
