"""Tests for converting picture files to model inputs, and for the errors on invalid files."""

import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, features

from gossip.data.images import read_image
from gossip.errors import DataError

GREY = (28, 28, 1)


def save(path: Path, pixels: np.ndarray) -> Path:
    Image.fromarray(pixels).save(path)
    return path


def test_dark_on_light_is_not_inverted(tmp_path: Path) -> None:
    """The training images may be dark on light too, so the reader must not guess."""
    page = np.full((56, 56), 230, np.uint8)
    page[20:36, 20:36] = 20
    image = read_image(save(tmp_path / "page.png", page), GREY)
    assert image.shape == GREY
    assert image.dtype == np.uint8
    assert image[0, 0, 0] == 230
    assert image[14, 14, 0] == 20


def test_light_on_dark_is_unchanged(tmp_path: Path) -> None:
    """An MNIST-style image that already has the target shape keeps its exact pixels."""
    pixels = np.zeros((28, 28), np.uint8)
    pixels[5:20, 10:15] = 200
    assert np.array_equal(read_image(save(tmp_path / "digit.png", pixels), GREY)[:, :, 0], pixels)


def test_aspect_ratio_is_preserved(tmp_path: Path) -> None:
    """A wide picture is padded with its border's colour, not stretched."""
    wide = np.full((20, 80), 40, np.uint8)
    wide[:, 38:42] = 255
    image = read_image(save(tmp_path / "wide.png", wide), GREY)
    assert (image[:9] == 40).all()
    assert image[14, 14, 0] > 150


def shades() -> np.ndarray:
    """Return a uint8[28, 28] gradient from black to white that has no rotational symmetry."""
    return np.linspace(0, 255, 28 * 28).round().astype(np.uint8).reshape(28, 28)


@pytest.mark.parametrize(
    ("file_name", "dtype", "white"),
    [
        ("scan.png", np.uint16, 2**16 - 1),
        ("scan.tif", np.uint16, 2**16 - 1),
        ("scan.pgm", np.uint16, 2**16 - 1),
        ("camera.png", np.uint16, 2**12 - 1),
        ("program.png", np.uint16, 255),
        ("program.tif", np.int32, 255),
        ("sum.tif", np.int32, 2**20 - 1),
        ("all.tif", np.int32, 2**31 - 1),
        ("share.tif", np.float32, 1),
        ("float.tif", np.float32, 255),
        ("long_float.tif", np.float32, 2**16 - 1),
    ],
)
def test_all_bit_depths_give_the_same_pixels(tmp_path: Path, file_name: str, dtype: type, white: int) -> None:
    """Pillow's own conversion maps values above 255 to white, and values below 1 to black."""
    values = shades() / 255 * white
    pixels = (values if dtype is np.float32 else values.round()).astype(dtype)
    image = read_image(save(tmp_path / file_name, pixels), GREY)[:, :, 0]
    assert np.abs(image.astype(int) - shades()).max() <= 1  # integer scaling may round down by one level
    assert image.min() == 0
    assert image.max() == 255


@pytest.mark.parametrize("values", [(-5.0, 3.0), (-1.0, 1.0), (0.0, 3.0), (0.0, 1e6)])
def test_implausible_value_range_is_rejected(tmp_path: Path, values: tuple[float, float]) -> None:
    """Heights, temperatures and normalised inputs have no defined white level."""
    path = save(tmp_path / "heights.tif", np.array([values], np.float32))
    with pytest.raises(DataError, match="its pixels are numbers from"):
        read_image(path, GREY)


def test_nan_pixels_are_rejected(tmp_path: Path) -> None:
    path = save(tmp_path / "clouds.tif", np.array([(0.0, float("nan"))], np.float32))
    with pytest.raises(DataError, match="has pixels that are not numbers"):
        read_image(path, GREY)


@pytest.mark.parametrize("mode", ["1", "L", "P", "RGB", "RGBA", "CMYK", "YCbCr"])
@pytest.mark.parametrize("shape", [(28, 28, 1), (28, 28, 3)])
def test_ordinary_pictures_decode_as_in_version_0_1_0(tmp_path: Path, mode: str, shape: tuple[int, int, int]) -> None:
    """Nodes compare data sets by their pixels, so decoding must not change between versions."""
    colours = np.dstack((shades(), shades().T, shades()[::-1]))
    path = tmp_path / {"YCbCr": "picture.jpg", "CMYK": "picture.tif"}.get(mode, "picture.png")
    Image.fromarray(colours).convert(mode).save(path)
    with Image.open(path) as picture:
        expected = np.asarray(picture.convert("L" if shape[2] == 1 else "RGB")).reshape(shape)
    assert np.array_equal(read_image(path, shape, exact=True), expected)


@pytest.mark.parametrize(("ink", "background"), [(0, 255), (255, 0)])
@pytest.mark.parametrize("kind", ["RGBA", "LA", "P"])
def test_transparency_becomes_a_contrasting_background(tmp_path: Path, ink: int, background: int, kind: str) -> None:
    """Dropping the alpha channel would fail, since transparent pixels often have the ink's colour."""
    drawing = np.full((28, 28, 4), ink, np.uint8)
    drawing[..., 3] = 0
    drawing[10:20, 10:20, 3] = 255
    path = tmp_path / "drawing.png"
    Image.fromarray(drawing).convert(kind).save(path)
    for shape in ((28, 28, 1), (28, 28, 3)):
        image = read_image(path, shape)
        assert (image[0, 0] == background).all()
        assert (image[15, 15] == ink).all()


@pytest.mark.parametrize("suffix", ["png", "jpg", "tif", "webp"])
@pytest.mark.parametrize("orientation", range(1, 9))
def test_exif_orientation_is_applied(tmp_path: Path, suffix: str, orientation: int) -> None:
    """Only the corners are compared, because JPEG and WebP are lossy."""
    marked = np.zeros((28, 28, 3), np.uint8)
    marked[:8, :8] = 250
    marked[:8, -8:] = 120
    stored = {
        1: marked, 2: marked[:, ::-1], 3: marked[::-1, ::-1], 4: marked[::-1], 5: marked.transpose(1, 0, 2),
        6: np.rot90(marked), 7: marked[::-1, ::-1].transpose(1, 0, 2), 8: np.rot90(marked, -1),
    }[orientation]  # fmt: skip
    exif = Image.Exif()
    exif[274] = orientation  # 274 is the EXIF orientation tag
    path = tmp_path / f"photo.{suffix}"
    Image.fromarray(np.ascontiguousarray(stored)).save(path, exif=exif)
    image = read_image(path, GREY)[:, :, 0].astype(int)
    assert np.abs(image[[3, 3, -4, -4], [3, -4, 3, -4]] - [250, 120, 0, 0]).max() < 9


@pytest.mark.parametrize("suffix", ["gif", "png", "webp", "tif", "avif"])
def test_animation_yields_its_first_frame(tmp_path: Path, suffix: str) -> None:
    if suffix == "avif" and not features.check("avif"):
        pytest.skip("this build of Pillow cannot read AVIF")
    frames = [Image.new("RGB", (28, 28), (shade,) * 3) for shade in (200, 20, 90)]
    path = tmp_path / f"film.{suffix}"
    frames[0].save(path, save_all=True, append_images=frames[1:])
    assert abs(int(read_image(path, GREY)[14, 14, 0]) - 200) < 4


@pytest.mark.parametrize("content", [b"", b"just text", b"\x89PNG\r\n\x1a\n cut short"])
def test_non_image_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    """The message is the same for all of Pillow's exceptions."""
    path = tmp_path / "notes.png"
    path.write_bytes(content)
    with pytest.raises(DataError, match="not a readable picture"):
        read_image(path, GREY)


def test_missing_file_is_reported_as_missing(tmp_path: Path) -> None:
    """The likely cause is a mistyped path, so the error must not blame the content."""
    with pytest.raises(DataError, match="no such file"):
        read_image(tmp_path / "gone.png", GREY)


@pytest.mark.parametrize("side", [11_000, 30_000])
def test_an_image_bomb_is_not_unpacked(tmp_path: Path, side: int) -> None:
    """A tiny file declares 120 or 900 million pixels. Pillow itself would only warn about 120 million."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header = struct.pack(">IIBBBBB", side, side, 8, 0, 0, 0, 0)
    path = tmp_path / "bomb.png"
    path.write_bytes(b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", b"") + chunk(b"IEND", b""))
    with pytest.raises(DataError, match="expected a smaller picture"):
        read_image(path, GREY)


def test_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="a folder; expected a picture"):
        read_image(tmp_path, GREY)
