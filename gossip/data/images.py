"""Converts picture files of any kind to the pixels that a model reads, in the same way for training and prediction.

Pillow's documentation explains its modes in "Concepts", and which file has which mode in "Image file formats".
"""

import io
import math
import os
import struct
import warnings
from functools import cache
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps, ImageStat, UnidentifiedImageError

from gossip.errors import DataError

Shape = tuple[int, int, int]  # height, width, channels
# How a picture is resized to another aspect ratio. See `read_image`.
Fit = Literal["pad", "crop", "digit", "photo"]
FORMATS = ("PNG", "JPEG", "GIF", "BMP", "WEBP", "TIFF", "PPM", "AVIF")  # the Pillow formats that are accepted
MODES = {1: "L", 3: "RGB"}  # number of channels -> Pillow mode
GREY_MODES = {"1", "L", "LA", "La", "I", "F"}
# Modes that Pillow cannot convert to L and RGBA directly -> a mode in between.
INTERMEDIATE_MODES = {"LAB": "RGB", "La": "LA"}
# Exceptions that Pillow raises for damaged files, depending on where the damage is.
DECODE_ERRORS = (
    OSError,
    ValueError,
    TypeError,
    LookupError,
    ArithmeticError,
    SyntaxError,
    EOFError,
    RuntimeError,
    struct.error,
)
PIXELS_MAX = 90_000_000  # 360 MB once decoded
# A large JPEG is decoded at a reduced size, but at least this many times the target size, so that no detail is lost.
JPEG_OVERSAMPLING = 2
DIGIT_SHARE = 20 / 28  # size of a digit relative to the image, as in MNIST
DIGIT_CONTRAST = 16  # in grey levels; a picture with less contrast counts as blank
# A transparent drawing gets a black background if that gives this many times the contrast of a white background.
CONTRAST_RATIO = 4
ORIENTATION = 274  # the EXIF tag
# Orientation -> how to turn the picture upright.
TRANSPOSE_BY_ORIENTATION = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}

# The possible bit depths of a grey picture. A 16-bit file may use only 12 bits (cameras, scanners, microscopes) or 8.
# The smallest depth that fits the brightest pixel is assumed, because the picture would otherwise be nearly black.
BIT_DEPTHS = (8, 12, 16, 20, 24, 28, 31, 32)
WHITE_LEVELS = (1, 255, 2**12 - 1, 2**16 - 1)  # values that may stand for white in pictures of floating-point numbers
TIFF_PHOTOMETRIC, TIFF_SAMPLE_FORMAT = 262, 339  # tags: PhotometricInterpretation, SampleFormat


def read_image(
    source: str | Path | bytes, shape: Shape, *, exact: bool = False, name: str = "", fit: Fit = "pad"
) -> NDArray[np.uint8]:
    """Decode a picture's first frame, apply its EXIF orientation, remove transparency and resize it.

    Args:
        source: A file's path or content.
        shape: The target height, width and channels.
        exact: Whether to reject a picture of another size instead of resizing it.
        name: The picture's name in error messages. Default: its path.
        fit: How to keep the aspect ratio. "pad" pads with the border's colour. "crop" crops the centre. "digit" scales
            and centres a single digit as in MNIST. "photo" crops with the bicubic filter that pretrained networks use,
            and decodes a large JPEG at a reduced size.

    Returns:
        uint8[height, width, channels].

    Raises:
        DataError: If the source is not a readable picture, or is too large.
    """
    height, width, channels = shape
    name = name or ("the picture" if isinstance(source, bytes) else str(source))
    if channels not in MODES:
        raise DataError(f"{name}: images of {channels} channels cannot be made from a picture; expected 1 or 3")
    content = source if isinstance(source, bytes) else picture_content(Path(source))
    try:
        # The warnings are about odd metadata, and about sizes, which are checked here.
        with warnings.catch_warnings(action="ignore"), Image.open(io.BytesIO(content), formats=_formats()) as file:
            if fit == "photo":
                file.draft(None, (JPEG_OVERSAMPLING * width, JPEG_OVERSAMPLING * height))
            if file.width * file.height > PIXELS_MAX:
                raise Image.DecompressionBombError
            if exact and sorted(file.size) != sorted((width, height)):  # EXIF rotation may swap the sides
                raise _wrong_size_error(name, file, shape)
            picture = _apply_exif_orientation(_to_8_bits(file, name), file)
            picture = _flatten_transparency(
                picture.convert(INTERMEDIATE_MODES.get(picture.mode, picture.mode)), MODES[channels]
            )
    except Image.DecompressionBombError as error:
        raise DataError(f"{name}: more than {PIXELS_MAX:,} pixels; expected a smaller picture") from error
    except UnidentifiedImageError as error:
        raise DataError(f"{name}: not a readable picture; expected one of {', '.join(_formats())}") from error
    except DECODE_ERRORS as error:
        raise DataError(
            f"{name}: not a readable picture: damaged, cut short or in an unsupported format; expected"
            " an intact picture, such as a PNG"
        ) from error
    if exact and picture.size != (width, height):
        raise _wrong_size_error(name, picture, shape)
    return np.array(_resized(picture, (width, height), fit), dtype=np.uint8).reshape(shape)


def picture_shape(content: bytes, name: str) -> Shape:
    """Read a picture's height, width and channels (1 or 3) after EXIF rotation from its header. Raises DataError."""
    try:
        with warnings.catch_warnings(action="ignore"), Image.open(io.BytesIO(content), formats=_formats()) as file:
            is_grey = file.mode in GREY_MODES or file.mode.startswith("I;")
            is_rotated = file.getexif().get(ORIENTATION, 1) >= 5  # the orientations 5 to 8 swap width and height
            width, height = file.size[::-1] if is_rotated else file.size
            return height, width, 1 if is_grey else 3
    except (*DECODE_ERRORS, Image.DecompressionBombError) as error:
        raise DataError(f"{name}: not a readable picture") from error


def has_more_frames(content: bytes) -> bool:
    """Return whether a file has several pages or frames, of which `read_image` reads the first."""
    try:
        with warnings.catch_warnings(action="ignore"), Image.open(io.BytesIO(content), formats=_formats()) as file:
            return bool(getattr(file, "is_animated", False))
    except (*DECODE_ERRORS, Image.DecompressionBombError):
        return False


def resize_pixels(pixels: NDArray[np.uint8], shape: Shape, fit: Fit) -> NDArray[np.uint8]:
    """Convert an image to `shape` (1 or 3 channels) as `read_image` does. A matching image is not copied."""
    if pixels.shape == shape:
        return pixels
    picture = Image.fromarray(pixels.squeeze(2) if pixels.shape[2] == 1 else pixels).convert(MODES[shape[2]])
    return np.array(_resized(picture, (shape[1], shape[0]), fit), dtype=np.uint8).reshape(shape)


def background_colour(pixels: NDArray[np.uint8]) -> tuple[int, ...]:
    """Estimate the background of uint8[height, width, channels] as the median colour of its border."""
    border = np.concatenate((pixels[0], pixels[-1], pixels[:, 0], pixels[:, -1]))
    return tuple(int(value) for value in np.median(border, axis=0))


# -- Files -----------------------------------------------------------------------------------------------------


def picture_content(path: Path) -> bytes:
    """Return a picture file's bytes. Raises DataError."""
    try:
        return path.read_bytes()
    except FileNotFoundError as error:
        raise DataError(f"{path}: no such file; expected a picture") from error
    except OSError as error:
        if os.path.isdir(path):  # noqa: PTH112 - Path.is_dir can raise
            raise DataError(f"{path}: a folder; expected a picture") from error
        raise DataError(f"{path}: cannot be read ({error.strerror})") from error


@cache
def _formats() -> tuple[str, ...]:
    """Return the FORMATS that the installed Pillow reads: AVIF came with 11.3."""
    Image.init()
    return tuple(name for name in FORMATS if name in Image.OPEN)


def _wrong_size_error(name: str, picture: Image.Image, shape: Shape) -> DataError:
    return DataError(
        f"{name}: {picture.height}x{picture.width} pixels, expected {shape[0]}x{shape[1]} (height x width)"
    )


# -- Colours ---------------------------------------------------------------------------------------------------


def _to_8_bits(picture: Image.Image, name: str) -> Image.Image:
    """Scale a grey picture of 12 to 32 bits, or of floats, to 8 bits. Any other picture is returned unchanged.

    Pillow's own conversion turns every value above 255 into white. Raises DataError for an implausible value range.
    """
    if picture.mode not in ("I", "F") and not picture.mode.startswith("I;"):
        # Pillow keeps only the upper 8 bits of a 16-bit colour channel.
        has_16_bits = picture.mode == "RGB" and ";16" in str(getattr(picture, "tile", ""))
        if has_16_bits and np.asarray(picture).max() < 16:
            raise DataError(
                f"{name}: nearly black, because it uses only some of its 16 bits per channel; expected 65,535 for "
                "white, or 8 bits per channel"
            )
        return picture
    values: NDArray[Any] = np.asarray(picture)
    tags = getattr(picture, "tag_v2", {})
    if picture.mode == "I" and tags.get(TIFF_SAMPLE_FORMAT, (1,))[0] == 1:  # the format 1 means unsigned integers
        values = values.view(np.uint32)
    min_value, max_value = float(values.min()), float(values.max())  # both are NaN if any pixel is NaN
    if not math.isfinite(max_value):
        raise DataError(f"{name}: has pixels that are not numbers (NaN or infinity); expected a picture without them")
    if picture.mode == "F":
        # Filters overshoot at edges, so values slightly above white or below black are accepted. A range that fits no
        # white level, such as 0 to 3, is rejected: the values may be distances, or pixels normalised for a model.
        white = next((white for white in WHITE_LEVELS if max_value < 1.5 * white), 0)
        has_plausible_range = min_value >= -0.25 * max_value and (white == 1 or max_value > white / 16 > 0)
        grey = np.clip(np.rint(values * (255 / white)), 0, 255) if has_plausible_range else values
    else:
        has_plausible_range = min_value >= 0
        grey = values >> (next(bits for bits in BIT_DEPTHS if max_value < 2**bits) - 8)
    if not has_plausible_range:
        raise DataError(
            f"{name}: its pixels are numbers from {min_value:g} to {max_value:g}; expected a picture, 0 for black and "
            "1, 255 or 65,535 for white"
        )
    result = Image.fromarray(grey.astype(np.uint8))
    if tags.get(TIFF_PHOTOMETRIC) == 0:  # 0 means white here; Pillow inverts only pictures of up to 8 bits
        result = ImageOps.invert(result)
    if (transparent := picture.info.get("transparency")) is not None:
        result.putalpha(Image.fromarray(np.where(values == transparent, 0, 255).astype(np.uint8)))
    return result


def _apply_exif_orientation(picture: Image.Image, file: Image.Image) -> Image.Image:
    """Apply the file's EXIF orientation to the picture. Damaged EXIF data are ignored."""
    file.load()  # Pillow rotates TIFF files itself when it loads them, and then removes the tag
    try:
        transpose = TRANSPOSE_BY_ORIENTATION.get(file.getexif().get(ORIENTATION, 1))
    except DECODE_ERRORS:
        return picture
    return picture if transpose is None else picture.transpose(transpose)


def _flatten_transparency(picture: Image.Image, mode: str) -> Image.Image:
    """Convert to `mode`, with a background in place of transparency: white, as viewers show it, or black.

    Black is used if the drawing would hardly be visible on white. This depends on the picture alone, so the result
    is the same in training and in prediction.
    """
    if not picture.has_transparency_data:
        return picture.convert(mode)
    layer = picture.convert("RGBA")
    if layer.getchannel("A").getextrema()[0] == 255:  # it has an alpha channel, but no transparent pixel
        return picture.convert(mode)
    on_white, on_black = (
        Image.alpha_composite(Image.new("RGBA", layer.size, background), layer).convert(mode)
        for background in ("white", "black")
    )
    return on_black if _contrast(on_black) > CONTRAST_RATIO * _contrast(on_white) else on_white


def _contrast(picture: Image.Image) -> float:
    """Return the largest standard deviation of any channel. A few stray pixels change it little."""
    return max(ImageStat.Stat(picture).stddev)


# -- Sizes -----------------------------------------------------------------------------------------------------


def _resized(picture: Image.Image, size: tuple[int, int], fit: Fit) -> Image.Image:
    """Resize the picture to (width, height), preserving its aspect ratio."""
    if picture.size == size:
        return picture
    if fit in ("crop", "photo"):
        return ImageOps.fit(picture, size, Image.Resampling.LANCZOS if fit == "crop" else Image.Resampling.BICUBIC)
    if fit == "digit" and picture.mode == "L" and (digit := _centre_digit(picture, size)):
        return digit
    background = background_colour(np.atleast_3d(np.asarray(picture)))
    scale = min(size[0] / picture.width, size[1] / picture.height)
    if min(picture.size) * scale < 1:  # a thin line: keep it one pixel wide
        line_size = max(1, round(picture.width * scale)), max(1, round(picture.height * scale))
        picture = picture.resize(line_size, Image.Resampling.LANCZOS)
    return ImageOps.pad(picture, size, Image.Resampling.LANCZOS, color=background)


def _centre_digit(picture: Image.Image, size: tuple[int, int]) -> Image.Image | None:
    """Centre a grey drawing by its centre of mass, and scale it to DIGIT_SHARE of the image size.

    Returns None if the picture is blank, or if the drawing touches the border.
    """
    values = np.asarray(picture)
    background = background_colour(values[..., np.newaxis])[0]
    contrast = np.maximum(values, background) - np.minimum(values, background)
    is_drawn = contrast > max(DIGIT_CONTRAST, int(contrast.max()) // 2)
    ink_counts = is_drawn.sum(axis=0), is_drawn.sum(axis=1)  # in each column, in each row
    if not ink_counts[0].any() or ink_counts[0][0] or ink_counts[0][-1] or ink_counts[1][0] or ink_counts[1][-1]:
        return None
    spans = [(int(indices[0]), int(indices[-1]) + 1) for indices in map(np.flatnonzero, ink_counts)]
    scale = DIGIT_SHARE * min(size) / max(end - first for first, end in spans)
    scaled_size = [max(1, round((end - first) * scale)) for first, end in spans]
    centroids = [float(counts @ (np.arange(len(counts)) + 0.5)) / int(counts.sum()) for counts in ink_counts]
    (left, right), (top, bottom) = spans
    digit = picture.resize((scaled_size[0], scaled_size[1]), Image.Resampling.LANCZOS, box=(left, top, right, bottom))
    offset = [
        round(side / 2 - (centroid - first) * scale)
        for side, centroid, (first, _) in zip(size, centroids, spans, strict=True)
    ]
    result = Image.new("L", size, background)
    result.paste(digit, (offset[0], offset[1]))
    return result
