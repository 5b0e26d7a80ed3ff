"""Draws contact sheets: grids of sample images for checking a data set by eye."""

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

from gossip.ui.fonts import Writer

COLUMNS = 12
TILE_PIXELS_MIN = 64  # images are enlarged until their longer side has at least this many pixels
GAP = 4
MARGIN = 12
BACKGROUND = "white"
TEXT_COLOUR = "#222222"
ROWS_MAX = 200
CAPTIONED_COLUMNS = 6
CAPTIONED_TILE_PIXELS = 150  # the size in pixels of a captioned image, wide enough for its caption
LINE_HEIGHT = 17  # pixels from one line of a caption to the next
NAME_SIZE, CAPTION_SIZE = 16, 13  # font sizes in pixels


def first_images_per_class(
    parts: Iterable[tuple[NDArray[np.uint8], NDArray[np.uint16]]], classes: int, columns: int = COLUMNS
) -> tuple[NDArray[np.uint8], NDArray[np.uint16]]:
    """Return the first `columns` images of each class and their labels, for a contact sheet.

    `parts` yields (images, labels) batches of the data set, and is read only until every class has enough images.
    """
    counts_by_class = np.zeros(classes, np.int64)
    images = []
    labels = []
    for part_images, part_labels in parts:
        for label in np.flatnonzero(counts_by_class < columns):
            indices = np.flatnonzero(part_labels == label)[: columns - counts_by_class[label]]
            counts_by_class[label] += len(indices)
            images.append(part_images[indices])
            labels.append(part_labels[indices])
        if counts_by_class.min() >= columns:
            break
    return np.concatenate(images), np.concatenate(labels)


def drawable_class_names(classes: Sequence[str], writer: Writer | None = None) -> tuple[list[str], str]:
    """Prefix a number to each class name that this machine's fonts cannot draw.

    Returns:
        The labels for the sheet, and a message that explains the numbers, or "" if there are none.
    """
    writer = writer or Writer(NAME_SIZE)
    numbers = {name: f"#{number}" for number, name in enumerate(classes, 1) if not writer.can_write(name)}
    legend = ", ".join(f"{number} is {name}" for name, number in [*numbers.items()][:ROWS_MAX])
    advice = "this machine has no font for some letters (the Noto fonts have most scripts), so in the picture"
    labels = [f"{numbers[name]} {name}" if name in numbers else name for name in classes]
    return labels, f"{advice} {legend}" if legend else ""


def contact_sheet(
    images: NDArray[np.uint8],
    labels: NDArray[np.uint16],
    classes: Sequence[str],
    columns: int = COLUMNS,
    counts: Sequence[int] = (),
) -> Image.Image:
    """Draw the first images of each class, one class per row.

    Args:
        images: uint8[n, height, width, 1 or 3].
        labels: The class index of each image.
        classes: The class names.
        columns: The number of images per class.
        counts: The class sizes to print. Defaults to the counts in `labels`.
    """
    counts = counts or np.bincount(labels, minlength=len(classes)).tolist()
    scale = max(1, -(-TILE_PIXELS_MIN // max(images.shape[1:3])))
    height, width = images.shape[1] * scale, images.shape[2] * scale
    writer = Writer(NAME_SIZE)
    names = [f"{name[:40]} ({count:,})" for name, count in zip(classes[:ROWS_MAX], counts, strict=False)]
    label_width = max(int(writer.width(name)) for name in names) + MARGIN
    size = (MARGIN + label_width + columns * (width + GAP) + MARGIN, MARGIN + len(names) * (height + GAP) + MARGIN)
    sheet = Image.new("RGB", size, BACKGROUND)
    pen = ImageDraw.Draw(sheet)
    for row, name in enumerate(names):
        top = MARGIN + row * (height + GAP)
        writer.write(pen, MARGIN, top + height // 2 + NAME_SIZE // 3, name, TEXT_COLOUR)
        for column, number in enumerate(np.flatnonzero(labels == row)[:columns]):
            tile = Image.fromarray(images[number].squeeze(-1) if images.shape[3] == 1 else images[number])
            position = MARGIN + label_width + column * (width + GAP), top
            sheet.paste(tile.resize((width, height), Image.Resampling.NEAREST), position)
    return sheet


def captioned_sheet(images: NDArray[np.uint8], captions: Sequence[Sequence[str]]) -> Image.Image:
    """Draw a grid of images with a caption below each.

    Args:
        images: uint8[n, height, width, 1 or 3].
        captions: The lines of text for each image.
    """
    side = CAPTIONED_TILE_PIXELS
    lines = max(map(len, captions), default=0)
    columns = max(1, min(CAPTIONED_COLUMNS, len(images)))
    rows = -(-len(images) // columns)
    step_x, step_y = side + 2 * GAP + MARGIN, side + lines * LINE_HEIGHT + 2 * MARGIN
    sheet = Image.new("RGB", (MARGIN + columns * step_x, MARGIN + max(1, rows) * step_y), BACKGROUND)
    pen = ImageDraw.Draw(sheet)
    writer = Writer(CAPTION_SIZE)
    for number, (image, caption) in enumerate(zip(images, captions, strict=True)):
        left, top = MARGIN + number % columns * step_x, MARGIN + number // columns * step_y
        scale = side / max(image.shape[:2])
        size = max(1, round(image.shape[1] * scale)), max(1, round(image.shape[0] * scale))
        tile = Image.fromarray(image.squeeze(-1) if image.shape[2] == 1 else image)
        sheet.paste(tile.resize(size, Image.Resampling.NEAREST), (left, top))
        for line, text in enumerate(caption):
            baseline = top + side + GAP + CAPTION_SIZE + line * LINE_HEIGHT
            writer.write(pen, left, baseline, _truncate_left(text, writer, step_x - GAP), TEXT_COLOUR)
    return sheet


def _truncate_left(text: str, writer: Writer, width: int) -> str:
    """Truncate text from the left until it fits, since the end of a path is its most informative part."""
    text = " ".join(text.split())[-200:]
    truncated = text
    while writer.width(truncated) > width:
        text = text[1:]
        truncated = f"...{text}"
    return truncated
