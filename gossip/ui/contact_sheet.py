"""Draws contact sheets: images in rows, to look at before trusting any number."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

from gossip.ui.fonts import Writer

COLUMNS = 12
TILE = 64  # pixels, at least
GAP, MARGIN = 4, 12
PAPER, INK = "white", "#222222"
ROWS_MAX = 200
CAPTIONED_COLUMNS, CAPTIONED_TILE = 6, 150  # pixels, so that a caption has room
LINE = 17  # pixels from one line of a caption to the next
NAME_SIZE, CAPTION_SIZE = 16, 13  # pixels, of the letters


def few_of_each(
    parts: Iterable[tuple[NDArray[np.uint8], NDArray[np.uint16]]], classes: int, columns: int = COLUMNS
) -> tuple[NDArray[np.uint8], NDArray[np.uint16]]:
    """As many images of each class as a sheet shows, and their labels. No more parts are read than that takes."""
    found = np.zeros(classes, np.int64)
    images, labels = [], []
    for some, their_labels in parts:
        for label in np.flatnonzero(found < columns):
            chosen = np.flatnonzero(their_labels == label)[: columns - found[label]]
            found[label] += len(chosen)
            images.append(some[chosen])
            labels.append(their_labels[chosen])
        if found.min() >= columns:
            break
    return np.concatenate(images), np.concatenate(labels)


def legible(classes: Sequence[str], writer: Writer | None = None) -> tuple[list[str], str]:
    """(what a sheet calls the classes, a line for the terminal that explains it, or "").

    A name for whose letters this machine has no font gets a number before it.
    """
    writer = writer or Writer(NAME_SIZE)
    numbers = {name: f"#{number}" for number, name in enumerate(classes, 1) if not writer.can_write(name)}
    told = ", ".join(f"{number} is {name}" for name, number in [*numbers.items()][:ROWS_MAX])
    advice = "this machine has no font for some letters (the Noto fonts have most scripts), so in the picture"
    return [f"{numbers[name]} {name}" if name in numbers else name for name in classes], told and f"{advice} {told}"


def contact_sheet(
    images: NDArray[np.uint8],
    labels: NDArray[np.uint16],
    classes: Sequence[str],
    columns: int = COLUMNS,
    counts: Sequence[int] = (),
) -> Image.Image:
    """The first images of each class. images: uint8[n, height, width, 1 or 3]. counts: of each class, if not these."""
    counts = counts or np.bincount(labels, minlength=len(classes)).tolist()
    scale = max(1, -(-TILE // max(images.shape[1:3])))
    height, width = images.shape[1] * scale, images.shape[2] * scale
    writer = Writer(NAME_SIZE)
    names = [f"{name[:40]} ({count:,})" for name, count in zip(classes[:ROWS_MAX], counts, strict=False)]
    text = max(int(writer.width(name)) for name in names) + MARGIN
    size = (MARGIN + text + columns * (width + GAP) + MARGIN, MARGIN + len(names) * (height + GAP) + MARGIN)
    sheet = Image.new("RGB", size, PAPER)
    pen = ImageDraw.Draw(sheet)
    for row, name in enumerate(names):
        top = MARGIN + row * (height + GAP)
        writer.write(pen, MARGIN, top + height // 2 + NAME_SIZE // 3, name, INK)
        for column, number in enumerate(np.flatnonzero(labels == row)[:columns]):
            tile = Image.fromarray(images[number].squeeze(-1) if images.shape[3] == 1 else images[number])
            place = MARGIN + text + column * (width + GAP), top
            sheet.paste(tile.resize((width, height), Image.Resampling.NEAREST), place)
    return sheet


def captioned(images: NDArray[np.uint8], captions: Sequence[Sequence[str]]) -> Image.Image:
    """Images with some lines below each. images: uint8[n, height, width, 1 or 3]. captions: equally many lines each."""
    side, lines = CAPTIONED_TILE, max(map(len, captions), default=0)
    columns = max(1, min(CAPTIONED_COLUMNS, len(images)))
    rows = -(-len(images) // columns)
    step_x, step_y = side + 2 * GAP + MARGIN, side + lines * LINE + 2 * MARGIN
    sheet = Image.new("RGB", (MARGIN + columns * step_x, MARGIN + max(1, rows) * step_y), PAPER)
    pen, writer = ImageDraw.Draw(sheet), Writer(CAPTION_SIZE)
    for number, (image, caption) in enumerate(zip(images, captions, strict=True)):
        left, top = MARGIN + number % columns * step_x, MARGIN + number // columns * step_y
        scale = side / max(image.shape[:2])
        size = max(1, round(image.shape[1] * scale)), max(1, round(image.shape[0] * scale))
        tile = Image.fromarray(image.squeeze(-1) if image.shape[2] == 1 else image)
        sheet.paste(tile.resize(size, Image.Resampling.NEAREST), (left, top))
        for line, text in enumerate(caption):
            baseline = top + side + GAP + CAPTION_SIZE + line * LINE
            writer.write(pen, left, baseline, _fitting(text, writer, step_x - GAP), INK)
    return sheet


def _fitting(text: str, writer: Writer, width: int) -> str:
    """A text's end, if there is no room for all of it: the end of a path tells more than its begin."""
    text = " ".join(text.split())[-200:]
    shown = text
    while writer.width(shown) > width:
        text = text[1:]
        shown = f"...{text}"
    return shown
