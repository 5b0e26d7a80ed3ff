"""Tests for finding, verifying, downloading and caching data files.

A recipe gives each file's size, SHA-256 and URLs.
"""

import gzip
import hashlib
import io
import os
import struct
import tempfile
import threading
import zipfile
from collections.abc import Callable, Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec
import numpy as np
import PIL
import pytest
from loopback import closed_address
from PIL import Image

from gossip.data.glyphs import GENERATOR_VERSION
from gossip.data.recipes import ROLES, UNZIPPED_SIZE_AND_SHA256, Recipe, RecipeFile, find_recipe
from gossip.data.store import load_dataset
from gossip.errors import DataError

# Four gzipped files in MNIST's idx format: a magic number, the dimensions, and then the values.
CONTENT = {
    "train_images": gzip.compress(struct.pack(">4I", 0x0803, 3, 2, 2) + bytes(range(12)), mtime=0),
    "train_labels": gzip.compress(struct.pack(">2I", 0x0801, 3) + bytes([0, 1, 0]), mtime=0),
    "test_images": gzip.compress(struct.pack(">4I", 0x0803, 1, 2, 2) + bytes(4), mtime=0),
    "test_labels": gzip.compress(struct.pack(">2I", 0x0801, 1) + bytes([1]), mtime=0),
}


def tiny_recipe(url: str = "") -> Recipe:
    """Return a recipe of four images; its files are at `url`/NAME if there is one."""
    files = tuple(
        RecipeFile(
            role=role,
            name=f"{role}.gz",
            bytes=len(CONTENT[role]),
            sha256=hashlib.sha256(CONTENT[role]).hexdigest(),
            urls=(f"{url}/{role}.gz",) if url else (),
        )
        for role in ROLES
    )
    return Recipe(
        name="tiny",
        format="idx",
        shape=(2, 2, 1),
        classes=("dark", "light"),
        mean=(0.0,),
        std=(1.0,),
        train_samples=3,
        test_samples=1,
        files=files,
    )


def write_files(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for role, content in CONTENT.items():
        (folder / f"{role}.gz").write_bytes(content)


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """No test here may read or write the user's own cache."""
    monkeypatch.delenv("GOSSIP_DATA", raising=False)
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    return tmp_path / "cache"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    """A web server of tmp_path/site on loopback; yields its url."""
    (tmp_path / "site").mkdir()

    class QuietHandler(SimpleHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

    http = ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=str(tmp_path / "site")))
    thread = threading.Thread(target=http.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield f"http://127.0.0.1:{http.server_port}"
    http.shutdown()
    thread.join()
    http.server_close()


@pytest.mark.parametrize("place", ["given", "given/tiny", "environment", "environment/tiny", "cache", "cache/tiny"])
def test_files_are_found_in_all_documented_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str) -> None:
    """The search covers data_dir, $GOSSIP_DATA and the cache, and in each the subfolder named after the recipe."""
    monkeypatch.setenv("GOSSIP_DATA", str(tmp_path / "environment"))
    write_files(tmp_path / place)
    dataset = load_dataset(tiny_recipe(), str(tmp_path / "given"))
    assert dataset.train_images.shape == (3, 2, 2, 1)
    assert dataset.train_images.flags.c_contiguous
    assert dataset.train_images.ravel().tolist() == list(range(12))
    assert dataset.train_labels.tolist() == [0, 1, 0]
    assert dataset.test_labels.tolist() == [1]


@pytest.fixture
def refusing_url() -> str:
    """Return the URL of a reserved local port that refuses connections."""
    return f"http://{closed_address()}"


def test_missing_file_error_names_the_folders_and_url(tmp_path: Path, cache: Path, refusing_url: str) -> None:
    """The message must be a single line."""
    with pytest.raises(DataError) as caught:
        load_dataset(tiny_recipe(refusing_url), str(tmp_path / "given"))
    text = str(caught.value)
    assert "tiny: train_images.gz" in text
    assert str(tmp_path / "given") in text
    assert str(cache) in text
    assert f"get it from {refusing_url}/train_images.gz" in text
    assert "--data-dir" in text
    assert "\n" not in text


def test_file_with_wrong_content_is_reported(tmp_path: Path) -> None:
    """Another version of the file must not be trained on, nor reported as missing."""
    write_files(tmp_path)
    size = len(CONTENT["train_labels"])
    (tmp_path / "train_labels.gz").write_bytes(CONTENT["train_labels"][:-1] + b"!")
    with pytest.raises(DataError, match=r"train_labels\.gz has the right size and another sha256: [0-9a-f]{64}"):
        load_dataset(tiny_recipe(), str(tmp_path))
    (tmp_path / "train_labels.gz").write_bytes(b"cut short")
    with pytest.raises(DataError, match=rf"train_labels\.gz has the right name, but 9 bytes and not {size}"):
        load_dataset(tiny_recipe(), str(tmp_path))


def test_valid_copy_is_used_instead_of_a_damaged_one(
    tmp_path: Path, cache: Path, capsys: pytest.CaptureFixture
) -> None:
    """A warning is printed, because the user may have intended the files in the given folder."""
    data_dir = tmp_path / "given"
    write_files(data_dir)
    write_files(cache)
    (data_dir / "train_labels.gz").write_bytes(b"wrong")
    for _ in range(2):
        assert load_dataset(tiny_recipe(), str(data_dir)).train_labels.tolist() == [0, 1, 0]
    assert capsys.readouterr().err.count(f"tiny: ignored the files in {data_dir}") == 1
    assert load_dataset(tiny_recipe("http://127.0.0.1:1"), str(cache)).train_labels.tolist() == [0, 1, 0]
    assert not capsys.readouterr().err
    load_dataset(tiny_recipe(), str(tmp_path / "givne"))
    assert "givne: no such folder" in capsys.readouterr().err


def test_out_of_range_labels_are_refused(tmp_path: Path) -> None:
    """Such labels would index past the end of the model's outputs."""
    write_files(tmp_path)
    labels = gzip.compress(struct.pack(">2I", 0x0801, 3) + bytes([0, 2, 0]), mtime=0)
    (tmp_path / "train_labels.gz").write_bytes(labels)
    recipe = tiny_recipe()
    files = tuple(
        msgspec.structs.replace(file, bytes=len(labels), sha256=hashlib.sha256(labels).hexdigest())
        if file.role == "train_labels"
        else file
        for file in recipe.files
    )
    with pytest.raises(DataError, match=r"train_labels\.gz holds the label 2, expected 0 to 1"):
        load_dataset(msgspec.structs.replace(recipe, files=files), str(tmp_path))


def test_missing_files_are_downloaded_once(tmp_path: Path, server: str, cache: Path) -> None:
    """The files are verified and cached, so the next start needs no network."""
    write_files(tmp_path / "site")
    reports: list[tuple[str, int, int]] = []
    load_dataset(tiny_recipe(server), progress=lambda *report: reports.append(report))
    sizes = {f"{role}.gz": len(content) for role, content in CONTENT.items()}
    assert {name: done for name, done, total in reports if done == total} == sizes
    assert sorted(path.name for path in (cache / "tiny").iterdir()) == sorted(sizes)
    reports.clear()
    load_dataset(tiny_recipe(server), progress=lambda *report: reports.append(report))
    assert not reports


def test_the_default_progress_goes_to_stderr(tmp_path: Path, server: str, capsys: pytest.CaptureFixture) -> None:
    """Standard output is reserved for results, which scripts may parse."""
    write_files(tmp_path / "site")
    load_dataset(tiny_recipe(server))
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    ("served", "message"),
    [
        (CONTENT["train_images"] + bytes(1 << 20), "more bytes"),
        (CONTENT["train_images"][:-1], "fewer bytes"),
        (bytes(len(CONTENT["train_images"])), "but with another sha256: "),
        (None, "File not found"),
    ],
    ids=["long", "short", "other", "gone"],
)
def test_a_wrong_download_leaves_nothing_behind(
    tmp_path: Path, server: str, cache: Path, served: bytes | None, message: str
) -> None:
    """A mirror may serve an error page, a truncated file, or other content of the same size."""
    if served is not None:
        (tmp_path / "site" / "train_images.gz").write_bytes(served)
    with pytest.raises(DataError, match=message):
        load_dataset(tiny_recipe(server), progress=lambda *_: None)
    assert not [path for path in cache.rglob("*") if path.is_file()]


def test_second_url_is_used_if_the_first_fails(tmp_path: Path, server: str, refusing_url: str) -> None:
    """A recipe may list mirrors."""
    write_files(tmp_path / "site")
    recipe = tiny_recipe(server)
    files = tuple(msgspec.structs.replace(file, urls=(f"{refusing_url}/gone", *file.urls)) for file in recipe.files)
    recipe = msgspec.structs.replace(recipe, files=files)
    assert load_dataset(recipe, progress=lambda *_: None).test_labels.tolist() == [1]


def write_renamed(folder: Path) -> None:
    """Write the files in upper case, with the suffix that browsers add to a repeated download."""
    for role, content in CONTENT.items():
        (folder / f"{role.upper()} (1).gz").write_bytes(content)


def write_unzipped(folder: Path) -> None:
    """Write the files decompressed, two folders down, as in Kaggle's copy."""
    (folder / "MNIST" / "raw").mkdir(parents=True)
    for role, content in CONTENT.items():
        (folder / "MNIST" / "raw" / f"{role}.idx").write_bytes(gzip.decompress(content))


def write_recompressed(folder: Path) -> None:
    """Write the files with different gzip settings."""
    for role, content in CONTENT.items():
        (folder / f"{role}.gz").write_bytes(gzip.compress(gzip.decompress(content), 1, mtime=7))


def write_zip(folder: Path) -> None:
    """Write the decompressed files into one zip archive."""
    with zipfile.ZipFile(folder / "archive.ZIP", "w", zipfile.ZIP_DEFLATED) as archive:
        for role, content in CONTENT.items():
            archive.writestr(f"data/{role}", gzip.decompress(content))


def damaged_zip(size: int) -> bytes:
    """Return a zip with a corrupt LZMA entry of `size` bytes, which raises LZMAError instead of a zip error."""
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_LZMA) as archive:
        archive.writestr("data", bytes(size))
    data = bytearray(file.getvalue())
    data[43] ^= 0xFF  # the first byte of the compressed data
    return bytes(data)


@pytest.mark.parametrize("write_variant", [write_renamed, write_unzipped, write_recompressed, write_zip])
def test_files_are_recognised_by_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, write_variant: Callable[[Path], None]
) -> None:
    """Names and packaging do not matter, and unrelated or damaged files are ignored."""
    for content in CONTENT.values():
        plain = gzip.decompress(content)
        monkeypatch.setitem(
            UNZIPPED_SIZE_AND_SHA256,
            hashlib.sha256(content).hexdigest(),
            (len(plain), hashlib.sha256(plain).hexdigest()),
        )
    folder = tmp_path / "given"
    folder.mkdir()
    (folder / "damaged.zip").write_bytes(damaged_zip(len(gzip.decompress(CONTENT["train_images"]))))
    for name in ("empty.gz", "broken.zip", "notes.txt"):
        (folder / name).write_bytes(b"" if name == "empty.gz" else b"no archive")
    (folder / "itself").symlink_to(folder)
    write_variant(folder)
    dataset = load_dataset(tiny_recipe(), str(folder))
    assert dataset.train_images.ravel().tolist() == list(range(12))
    assert dataset.test_labels.tolist() == [1]


def test_a_file_may_be_given_instead_of_its_folder(tmp_path: Path) -> None:
    """Users often pass --data-dir ~/Downloads/archive.zip."""
    recipe = zip_recipe(tmp_path / "data", train_samples=3)
    with zipfile.ZipFile(tmp_path / "all.zip", "w") as archive:
        for file in recipe.files:
            archive.write(tmp_path / "data" / file.name, file.name)
    assert load_dataset(recipe, str(tmp_path / "all.zip")).test_labels.tolist() == [1]


def test_other_data_set_with_the_same_file_names_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fashion-MNIST has the same file names as MNIST, and users may have unzipped it."""
    plain = gzip.decompress(CONTENT["train_labels"])
    digest = hashlib.sha256(plain).hexdigest()
    monkeypatch.setitem(
        UNZIPPED_SIZE_AND_SHA256, hashlib.sha256(CONTENT["train_labels"]).hexdigest(), (len(plain), digest)
    )
    write_files(tmp_path)
    (tmp_path / "train_labels.gz").unlink()
    for content, message in (
        (plain[:-1] + b"!", "the right size and another sha256"),
        (plain[:-1], f"the right name, but {len(plain) - 1} bytes and not {len(plain)}"),
    ):
        (tmp_path / "train_labels").write_bytes(content)
        with pytest.raises(DataError, match=f"train_labels has {message}"):
            load_dataset(tiny_recipe(), str(tmp_path))


def test_unverifiable_unzipped_file_is_reported(tmp_path: Path) -> None:
    """The recipe has only the hash of the gzipped file."""
    write_files(tmp_path)
    (tmp_path / "train_labels.gz").rename(tmp_path / "train_labels")
    (tmp_path / "train_labels").write_bytes(gzip.decompress(CONTENT["train_labels"]))
    with pytest.raises(
        DataError, match=r"train_labels is there, but is not used: only the packed train_labels\.gz can be verified"
    ):
        load_dataset(tiny_recipe(), str(tmp_path))


def test_unwritable_cache_falls_back_to_the_temporary_folder(
    tmp_path: Path, server: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    """Otherwise every training process on this machine would download the files again."""
    write_files(tmp_path / "site")
    (tmp_path / "file").touch()
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "file" / "cache"))
    assert load_dataset(tiny_recipe(server)).test_labels.tolist() == [1]
    stderr = capsys.readouterr().err
    assert f"{tmp_path / 'file/cache'} cannot be written (" in stderr
    assert "), so downloads are kept in" in stderr
    assert stderr.count("GOSSIP_CACHE") == 1, "once for all four files"
    assert load_dataset(tiny_recipe(), progress=lambda *_: None).test_labels.tolist() == [1]
    assert not capsys.readouterr().err


def test_download_is_used_if_no_folder_is_writable(
    tmp_path: Path, server: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    """The data are then kept in memory only."""
    write_files(tmp_path / "site")
    (tmp_path / "file").touch()
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "file"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "file"))
    assert load_dataset(tiny_recipe(server)).test_labels.tolist() == [1]
    assert "so the next start downloads again" in capsys.readouterr().err


def test_loading_works_without_a_home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Containers often run as a user without a passwd entry."""
    monkeypatch.setenv("GOSSIP_CACHE", "~nobody-of-that-name/cache")
    write_files(tmp_path)
    assert load_dataset(tiny_recipe(), str(tmp_path)).test_labels.tolist() == [1]


@pytest.mark.posix("umask")
def test_cached_files_follow_the_umask(tmp_path: Path, server: str, cache: Path) -> None:
    """Several users may share a cache."""
    write_files(tmp_path / "site")
    before = os.umask(0o027)
    try:
        load_dataset(tiny_recipe(server))
    finally:
        os.umask(before)
    assert {path.stat().st_mode & 0o777 for path in (cache / "tiny").iterdir()} == {0o640}


def zip_recipe(folder: Path, train_samples: int) -> Recipe:
    """Return a recipe of three training pictures in two class folders, and one test picture."""
    folder.mkdir(exist_ok=True)
    files = []
    for role, shades in (("train_images", (10, 20, 30)), ("test_images", (40,))):
        with zipfile.ZipFile(folder / f"{role}.zip", "w") as archive:
            archive.writestr("dark/", b"")
            archive.writestr("light/", b"")
            for shade in shades:
                picture = io.BytesIO()
                Image.new("L", (2, 2), shade).save(picture, "PNG")
                archive.writestr(f"{'dark' if shade < 30 else 'light'}/{shade}.png", picture.getvalue())
        content = (folder / f"{role}.zip").read_bytes()
        digest = hashlib.sha256(content).hexdigest()
        files.append(RecipeFile(role=role, name=f"{role}.zip", bytes=len(content), sha256=digest))
    return Recipe(
        name="shades",
        format="zips",
        shape=(2, 2, 1),
        classes=("dark", "light"),
        mean=(0.0,),
        std=(1.0,),
        train_samples=train_samples,
        test_samples=1,
        files=tuple(files),
    )


def test_recipe_that_counts_folders_as_samples_loads_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture
) -> None:
    """The hashes prove that the files are right, so the actual number of pictures is used."""
    recipe = zip_recipe(tmp_path / "data", train_samples=5)
    for _ in range(2):
        dataset = load_dataset(recipe, str(tmp_path / "data"))
        assert sorted(dataset.train_images[:, 0, 0, 0].tolist()) == [10, 20, 30]
        assert len(dataset.train_labels) == 3
        assert dataset.test_images[0, 0, 0, 0] == 40
        assert not dataset.train_images.flags.writeable
    stderr = capsys.readouterr().err
    assert stderr.count("2 of 5 train images are missing: the recipe seems to count other files, too") == 1
    assert "continuing with train_samples = 3" in stderr
    with pytest.raises(
        DataError, match="3 of 6 train images are missing in its zip files; does the recipe name them all"
    ):
        load_dataset(zip_recipe(tmp_path / "data", train_samples=6), str(tmp_path / "data"))


def test_cache_from_version_0_1_0_is_ignored(tmp_path: Path, cache: Path) -> None:
    """Version 0.1.0 decoded 16-bit and transparent pictures incorrectly, so its cached pixels must not be used."""
    recipe = zip_recipe(tmp_path / "data", train_samples=3)
    key = hashlib.sha256(msgspec.json.encode((recipe, GENERATOR_VERSION, PIL.__version__))).hexdigest()[:16]
    old = bytes([1] * 16 + [0, 0, 1, 0])
    cache.mkdir()
    (cache / f"shades-{key}.bin").write_bytes(old + hashlib.sha256(old).digest())
    assert load_dataset(recipe, str(tmp_path / "data")).test_images[0, 0, 0, 0] == 40


MNIST_FOLDER = os.environ.get("GOSSIP_DATA", "")


@pytest.mark.slow
@pytest.mark.skipif(not MNIST_FOLDER, reason="set GOSSIP_DATA to a folder that holds MNIST's four files")
def test_mnist_has_the_standard_statistics() -> None:
    """The class counts and the mean pixel value identify the data set."""
    recipe = find_recipe("mnist")
    dataset = load_dataset(recipe, MNIST_FOLDER)
    assert np.bincount(dataset.train_labels).tolist() == [
        5923, 6742, 5958, 6131, 5842, 5421, 5918, 6265, 5851, 5949,
    ]  # fmt: skip
    assert dataset.test_images.shape == (10_000, 28, 28, 1)
    assert dataset.train_images.mean() / 255 == pytest.approx(recipe.mean[0], abs=1e-5)


@pytest.mark.slow
@pytest.mark.skipif(not MNIST_FOLDER, reason="set GOSSIP_DATA to a folder that holds MNIST's four files")
def test_unzipped_mnist_is_recognised(tmp_path: Path) -> None:
    """A popular copy of MNIST has decompressed files with names such as train-images.idx3-ubyte."""
    recipe = find_recipe("mnist")
    recipe = msgspec.structs.replace(
        recipe, files=tuple(msgspec.structs.replace(file, urls=()) for file in recipe.files)
    )
    for file in recipe.files:
        packed = next(Path(MNIST_FOLDER).rglob(file.name)).read_bytes()
        name = file.name.removesuffix(".gz").replace("-idx", ".idx")
        (tmp_path / name).write_bytes(gzip.decompress(packed))
    dataset = load_dataset(recipe, str(tmp_path))
    assert np.bincount(dataset.test_labels).tolist() == [980, 1135, 1032, 1010, 982, 892, 958, 1028, 974, 1009]
