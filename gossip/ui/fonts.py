"""Writes text of any script into pictures, with the fonts that this machine has.

Pillow's own font has little more than ASCII, and draws the same empty box for every other letter.
"""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterator, Sequence
from functools import cache, cached_property
from pathlib import Path

from PIL import ImageDraw, ImageFont, features

from gossip.platforms.folders import FONTS

Font = ImageFont.FreeTypeFont | ImageFont.ImageFont

FIRST = ("dejavusans.", "notosans-regular", "arial unicode", "notosanscjk-regular", "segoeui.")  # each has many scripts
STYLES = ("bold", "italic", "oblique", "light", "thin", "black", "condensed", "mono", "serif")  # tried last
NEVER = "lastresort"  # macOS's font of boxes
NO_LETTER = "\U0010ffff"  # drawn as a font draws what it does not have
UNKNOWN = "?"


class Writer:
    """Measures and draws lines of text. size: in pixels. folders: of font files, searched only beyond ASCII."""

    def __init__(self, size: int, folders: Sequence[str] = FONTS) -> None:
        self._size, self._folders = size, folders
        self._own = ImageFont.load_default(size=size)
        self._file, self._is_in, self._font = cache(self._find_file), cache(self._has_letter), cache(self._load_font)

    def can_write(self, text: str) -> bool:
        """Whether there is a font for each letter. Others are drawn as question marks."""
        return all(letter.isascii() or self._file(letter) for letter in _cleaned(text))

    def width(self, text: str) -> float:
        """In pixels."""
        return sum(font.getlength(run) for run, font in self._runs(text))

    def write(self, pen: ImageDraw.ImageDraw, left: float, baseline: float, text: str, colour: str) -> None:
        for run, font in self._runs(text):
            pen.text((left, baseline), run, fill=colour, font=font, anchor="ls")
            left += font.getlength(run)

    def _runs(self, text: str) -> Iterator[tuple[str, Font]]:
        """The text in pieces of one font each. A font is kept while it has the letters, so that words look even."""
        text = "".join(letter if self.can_write(letter) else UNKNOWN for letter in _cleaned(text))
        file, run = next((self._file(letter) for letter in text if not letter.isascii()), None), ""
        for letter in text:
            if not (self._is_in(file, letter) if file else letter.isascii()):
                yield run, (file and self._font(file)) or self._own
                file, run = None if letter.isascii() else self._file(letter), ""
            run += letter
        yield run, (file and self._font(file)) or self._own

    def _find_file(self, letter: str) -> Path | None:
        if unicodedata.bidirectional(letter) in ("R", "AL") and not features.check("raqm"):
            return None  # without libraqm, Pillow would write Arabic and Hebrew from left to right
        return next((file for file in self._files if self._is_in(file, letter)), None)

    def _has_letter(self, file: Path, letter: str) -> bool:
        font = self._font(file)
        try:
            return font is not None and (letter == " " or _has_glyph(font, letter))
        except OSError:  # a damaged font
            return False

    def _load_font(self, file: Path) -> ImageFont.FreeTypeFont | None:
        try:
            return ImageFont.truetype(file, self._size)
        except OSError:  # damaged, or of bitmaps in other sizes, as emoji are
            return None

    @cached_property
    def _files(self) -> list[Path]:
        def rank(file: Path) -> tuple[bool, bool, str]:
            name = file.name.lower()
            return not name.startswith(FIRST), any(style in name for style in STYLES), name

        found = (
            Path(place, name)
            for folder in self._folders
            for place, _, names in os.walk(os.path.expanduser(folder))  # noqa: PTH111 - Path's raises without a home
            for name in names
            if name.lower().endswith((".ttf", ".otf", ".ttc")) and NEVER not in name.lower()
        )
        return sorted(found, key=rank)


def _cleaned(text: str) -> str:
    """On one line, without characters that are not drawn."""
    text = unicodedata.normalize("NFC", " ".join(text.split()))
    return "".join(letter for letter in text if unicodedata.category(letter) not in ("Cc", "Cf"))


def _has_glyph(font: ImageFont.FreeTypeFont, letter: str) -> bool:
    """Without shaping, which would move a missing accent's box or put a dotted circle below it."""
    plain = font.font_variant(layout_engine=ImageFont.Layout.BASIC)
    own, missing = plain.getmask(letter), plain.getmask(NO_LETTER)
    return (own.size, bytes(own)) != (missing.size, bytes(missing))
