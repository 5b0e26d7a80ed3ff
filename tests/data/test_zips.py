"""Tests for reading labelled pictures from zip files."""

import hashlib
import io
import os
import unicodedata
import zipfile
from pathlib import Path
from typing import Any, Literal

import msgspec
import numpy as np
import pytest
from PIL import Image

from gossip.data.images import read_image
from gossip.data.recipes import Recipe, RecipeFile, find_recipe
from gossip.data.store import load_dataset
from gossip.data.zips import read_zip
from gossip.errors import DataError

SHAPE = (4, 6, 3)
CLASSES = ("cat", "dog")
FOLDER = Path(os.environ.get("GOSSIP_DATA", "")) / "cifar10-jpg"


def picture(colour: int, size: tuple[int, int] = (6, 4), kind: str = "PNG") -> bytes:
    stream = io.BytesIO()
    Image.fromarray(np.full((size[1], size[0], 3), colour, np.uint8)).save(stream, kind)
    return stream.getvalue()


def zipped(members: dict[str, bytes]) -> bytes:
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w") as archive:
        for name, data in members.items():
            archive.writestr(name, data)
    return stream.getvalue()


def test_folder_name_determines_the_label() -> None:
    """Samples are sorted by class and name, independently of their order in the archive."""
    content = zipped(
        {
            "x/dog/1.png": picture(40),
            "x/dog/": b"",
            "x/cat/9.jpg": picture(20, kind="JPEG"),
            "dog/0.png": picture(30),
            "x/cat/10.png": picture(10),
        }
    )
    images, labels = read_zip(content, CLASSES, SHAPE, 4)
    assert labels.tolist() == [0, 0, 1, 1]
    assert images.shape == (4, *SHAPE)
    assert images[:, 2, 3, 1].tolist() == [10, 20, 30, 40]
    grey, _ = read_zip(content, CLASSES, (4, 6, 1), 4)
    assert grey.shape == (4, 4, 6, 1)
    assert (grey[..., 0] == images[..., 0]).all()


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"cow/1.png": picture(1)}, r"holds 'cow/1\.png', expected a folder for each of cat, dog"),
        ({"cat/1.png": picture(1, (6, 5))}, r"cat/1\.png: 5x6 pixels, expected 4x6"),
        ({"cat/1.png": picture(1)[:45]}, r"cat/1\.png: not a readable picture"),
        ({"cat/1.psd": b"8BPS"}, r"cat/1\.psd: not a readable picture"),
        ({f"cat/{n}.png": picture(n) for n in range(5)}, r"holds 5 pictures, expected 4 at most"),
    ],
)
def test_content_that_differs_from_the_recipe_is_rejected(members: dict[str, bytes], message: str) -> None:
    with pytest.raises(DataError, match=message) as raised:
        read_zip(zipped(members), CLASSES, SHAPE, 4)
    assert "0x" not in str(raised.value)


def test_system_and_metadata_files_are_skipped() -> None:
    """macOS, Windows, NAS devices and users all add files beside the pictures."""
    extra_files = [
        ".DS_Store",
        "__MACOSX/pets/cat/._1.png",
        "pets/cat/._1.png",
        "pets/cat/Thumbs.db",
        "pets/desktop.ini",
        "pets/@eaDir/cat/1.png",
        "pets/cat/.ipynb_checkpoints/1.png",
        "pets/README",
        "pets/labels.csv",
        "pets/cat/Icon\r",
    ]
    images, labels = read_zip(
        zipped(dict.fromkeys(extra_files, b"?") | {"pets/cat/1.png": picture(5), "pets/dog/1.png": picture(6)}),
        CLASSES,
        SHAPE,
        2,
    )
    assert labels.tolist() == [0, 1]
    assert images[:, 0, 0, 0].tolist() == [5, 6]


def zipped_with_encoding(names: dict[str, bytes], encoding: str) -> bytes:
    """Return a zip whose names are in `encoding` without the UTF-8 flag, as old tools and macOS write them."""
    raw = {name.encode(encoding): data for name, data in names.items()}
    placeholders = {f"{n:03}".ljust(len(name), "~"): name for n, name in enumerate(raw)}
    content = zipped(dict(zip(placeholders, raw.values(), strict=True)))
    for placeholder, name in placeholders.items():
        content = content.replace(placeholder.encode(), name)
    return content


@pytest.mark.parametrize("form", ["NFC", "NFD"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8 with its flag", "cp437", "cp850", "cp1252", "mac_roman"])
def test_accented_class_names_match_in_any_encoding(encoding: str, form: Literal["NFC", "NFD"]) -> None:
    """macOS stores é as two code points, Windows as one, and old tools as one byte of a regional code page."""
    classes = tuple(unicodedata.normalize(form, name) for name in ("thé", "café"))
    pictures = {f"x/{name}/é.png": picture(n) for n, name in enumerate(("thé", "café"))}
    if encoding.startswith("utf-8"):
        other = "NFD" if form == "NFC" else "NFC"
        pictures = {unicodedata.normalize(other, name): data for name, data in pictures.items()}
    content = zipped(pictures) if "flag" in encoding else zipped_with_encoding(pictures, encoding)
    images, labels = read_zip(content, classes, SHAPE, 2)
    assert labels.tolist() == images[:, 0, 0, 0].tolist() == [0, 1]


@pytest.mark.parametrize("encoding", ["utf-8", "cp866", "cp1251"])
def test_encoding_is_inferred_from_all_names(encoding: str) -> None:
    """Byte E0 is a different Cyrillic letter in cp866 and cp1251, so a single name is ambiguous."""
    letters = tuple("абвгдежзийклмнопрстуфхцчшщъыьэюя")
    content = zipped_with_encoding({f"{letter}/1.png": picture(n) for n, letter in enumerate(letters)}, encoding)
    images, labels = read_zip(content, letters, SHAPE, len(letters))
    assert labels.tolist() == images[:, 0, 0, 0].tolist() == list(range(len(letters)))
    if encoding != "utf-8":
        with pytest.raises(DataError, match="does not say how its folders' names are encoded"):
            read_zip(
                zipped_with_encoding({"а/1.png" if encoding == "cp1251" else "р/1.png": picture(1)}, encoding),
                letters,
                SHAPE,
                1,
            )


def test_backslashes_separate_folders() -> None:
    """Old .NET programs write zip entries with backslashes as path separators."""
    _, labels = read_zip(zipped({"pets\\dog\\1.png": picture(1), "pets\\cat\\": b""}), CLASSES, SHAPE, 1)
    assert labels.tolist() == [1]


GREY = np.linspace(0, 250, 24).astype(np.uint8).reshape(4, 6)


def rotated_exif(is_rotated: bool = True) -> Image.Exif:
    """Return the EXIF data of a photo that was taken sideways."""
    exif = Image.Exif()
    # 0x0112 is the orientation tag: 6 means rotated by 90 degrees, and 1 means upright.
    exif[0x0112] = 6 if is_rotated else 1
    return exif


@pytest.mark.parametrize(
    ("name", "saved", "options"),
    [
        ("16 bits.png", GREY.astype(np.uint16) << 8, {}),
        ("transparent.png", np.dstack([np.zeros((4, 6, 3), np.uint8), 255 - GREY]), {}),
        ("sideways.tiff", np.rot90(GREY), {"exif": rotated_exif()}),
        ("web.webp", GREY, {"lossless": True}),
        ("first of two.gif", GREY, {"save_all": True, "append_images": [Image.new("L", (6, 4), 9)]}),
    ],
)
def test_zipped_pictures_decode_like_single_files(
    tmp_path: Path, name: str, saved: np.ndarray, options: dict[str, Any]
) -> None:
    """Training and prediction must get the same pixels from the same picture."""
    Image.fromarray(saved).save(tmp_path / name, **options)
    images, _ = read_zip(zipped({f"cat/{name}": (tmp_path / name).read_bytes()}), CLASSES, SHAPE, 1)
    assert np.array_equal(images[0], read_image(tmp_path / name, SHAPE))
    assert np.array_equal(images[0, :, :, 0], GREY)


def test_damaged_zip_is_rejected() -> None:
    content = zipped({"cat/1.png": picture(1)})
    for bad in (content[:-10], b"", content.replace(picture(1), bytes(len(picture(1))))):
        with pytest.raises(DataError, match="is a damaged zip file"):
            read_zip(bad, CLASSES, SHAPE, 4)


def make_recipe(folder: Path, train_samples: int) -> Recipe:
    files = []
    for split, name, colours in (("train", "cat", range(40)), ("train", "dog", range(100, 140)), ("test", "dog", [99])):
        content = zipped({f"{split}/{name}/{colour:03}.png": picture(colour) for colour in colours})
        path = folder / split / f"{name}.zip"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        sha256 = hashlib.sha256(content).hexdigest()
        files.append(
            RecipeFile(role=f"{split}_images", name=f"{split}/{name}.zip", bytes=len(content), sha256=sha256)  # type: ignore[arg-type]
        )
    return Recipe(
        name="pets",
        format="zips",
        shape=SHAPE,
        classes=CLASSES,
        mean=(0.5,) * 3,
        std=(1.0,) * 3,
        train_samples=train_samples,
        test_samples=1,
        seed=7,
        files=tuple(files),
    )


def test_zip_data_set_is_shuffled_and_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without shuffling, the first samples would all have the same class."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    recipe = make_recipe(tmp_path / "files", 80)
    dataset = load_dataset(recipe, str(tmp_path / "files"))
    assert sorted(dataset.train_images[:, 0, 0, 0].tolist()) == [*range(40), *range(100, 140)]
    assert ((dataset.train_images[:, 0, 0, 0] >= 100) == dataset.train_labels).all()
    assert 0.2 < dataset.train_labels[:20].mean() < 0.8
    assert (dataset.test_labels.tolist(), dataset.mean) == ([1], (0.5, 0.5, 0.5))
    cached = load_dataset(recipe, str(tmp_path / "elsewhere"))
    assert (cached.train_images == dataset.train_images).all()
    assert (cached.train_labels == dataset.train_labels).all()


def test_same_zip_for_train_and_test_is_rejected(tmp_path: Path) -> None:
    """The model would otherwise be evaluated on its training data."""
    recipe = make_recipe(tmp_path / "files", 80)
    train_file = recipe.files[0]
    with pytest.raises(
        ValueError, match=r"expected different files for training and testing, but cat\.zip is used for both"
    ):
        msgspec.structs.replace(
            recipe, files=(*recipe.files, msgspec.structs.replace(train_file, role="test_images", name="cat.zip"))
        )


def test_missing_pictures_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    recipe = make_recipe(tmp_path / "files", 90)
    with pytest.raises(DataError, match="pets: 10 of 90 train images are missing in its zip files"):
        load_dataset(recipe, str(tmp_path / "files"))


@pytest.mark.soak
@pytest.mark.skipif(not FOLDER.is_dir(), reason="set GOSSIP_DATA to a folder that holds cifar10-jpg/")
def test_cifar_matches_its_recipe_statistics() -> None:
    """This uses the user's cache, because decoding 60,000 pictures is slow."""
    recipe = find_recipe("cifar10-jpg")
    dataset = load_dataset(recipe)
    assert np.bincount(dataset.train_labels).tolist() == [5_000] * 10
    assert np.bincount(dataset.test_labels).tolist() == [1_000] * 10
    pixels = dataset.train_images.reshape(-1, 3)
    assert pixels.mean(0) / 255 == pytest.approx(recipe.mean, abs=1e-4)
    assert pixels.std(0) / 255 == pytest.approx(recipe.std, abs=1e-4)
