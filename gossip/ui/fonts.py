"""Draws text in any writing system onto images, using the fonts installed on this machine.

Pillow's own font has little more than ASCII, and draws the same empty box for every other letter.
"""

import os
import unicodedata
from collections.abc import Iterator, Sequence
from functools import cache, cached_property
from pathlib import Path

from PIL import ImageDraw, ImageFont, features

from gossip.platforms.folders import FONTS

Font = ImageFont.FreeTypeFont | ImageFont.ImageFont

# Tried first, because each covers many scripts.
PREFERRED_FONTS = ("dejavusans.", "notosans-regular", "arial unicode", "notosanscjk-regular", "segoeui.")
# Fonts with one of these words in their file name are tried last.
STYLE_WORDS = ("bold", "italic", "oblique", "light", "thin", "black", "condensed", "mono", "serif")
EXCLUDED_FONT = "lastresort"  # macOS's fallback font, which draws only boxes
MISSING_CHARACTER = "\U0010ffff"  # no font has this character, so it shows a font's missing-glyph box
UNKNOWN = "?"


class Writer:
    """Measures and draws lines of text.

    Args:
        size: The font size in pixels.
        folders: The folders with font files. They are searched only for non-ASCII text.
    """

    def __init__(self, size: int, folders: Sequence[str] = FONTS) -> None:
        self._size = size
        self._folders = folders
        self._default_font = ImageFont.load_default(size=size)
        self._font_file_for = cache(self._find_file)
        self._font_has_letter = cache(self._has_letter)
        self._font = cache(self._load_font)

    def can_write(self, text: str) -> bool:
        """Return whether every character has a font. Characters without a font are drawn as question marks."""
        return all(letter.isascii() or self._font_file_for(letter) for letter in _cleaned(text))

    def width(self, text: str) -> float:
        """Return the width of the text in pixels."""
        return sum(font.getlength(segment) for segment, font in self._segments(text))

    def write(self, pen: ImageDraw.ImageDraw, left: float, baseline: float, text: str, colour: str) -> None:
        for segment, font in self._segments(text):
            pen.text((left, baseline), segment, fill=colour, font=font, anchor="ls")  # "ls": left end of the baseline
            left += font.getlength(segment)

    def _segments(self, text: str) -> Iterator[tuple[str, Font]]:
        """Split text into segments of one font each, changing fonts only when needed so that words look uniform."""
        text = "".join(letter if self.can_write(letter) else UNKNOWN for letter in _cleaned(text))
        file = next((self._font_file_for(letter) for letter in text if not letter.isascii()), None)
        segment = ""
        for letter in text:
            if not (self._font_has_letter(file, letter) if file else letter.isascii()):
                yield segment, (file and self._font(file)) or self._default_font
                file = None if letter.isascii() else self._font_file_for(letter)
                segment = ""
            segment += letter
        yield segment, (file and self._font(file)) or self._default_font

    def _find_file(self, letter: str) -> Path | None:
        if unicodedata.bidirectional(letter) in ("R", "AL") and not features.check("raqm"):
            return None  # without libraqm, Pillow would write Arabic and Hebrew from left to right
        return next((file for file in self._files if self._font_has_letter(file, letter)), None)

    def _has_letter(self, file: Path, letter: str) -> bool:
        font = self._font(file)
        try:
            return font is not None and (letter == " " or _has_glyph(font, letter))
        except OSError:  # a damaged font
            return False

    def _load_font(self, file: Path) -> ImageFont.FreeTypeFont | None:
        try:
            return ImageFont.truetype(file, self._size)
        except OSError:  # damaged, or a bitmap font that lacks this size, such as an emoji font
            return None

    @cached_property
    def _files(self) -> list[Path]:
        def rank(file: Path) -> tuple[bool, bool, str]:
            name = file.name.lower()
            return not name.startswith(PREFERRED_FONTS), any(style in name for style in STYLE_WORDS), name

        # Path.expanduser would raise an error if the user has no home folder.
        font_files = (
            Path(directory, name)
            for folder in self._folders
            for directory, _, names in os.walk(os.path.expanduser(folder))  # noqa: PTH111
            for name in names
            if name.lower().endswith((".ttf", ".otf", ".ttc")) and EXCLUDED_FONT not in name.lower()
        )
        return sorted(font_files, key=rank)


def _cleaned(text: str) -> str:
    """Join the text into one line and remove invisible characters."""
    text = unicodedata.normalize("NFC", " ".join(text.split()))
    return "".join(letter for letter in text if unicodedata.category(letter) not in ("Cc", "Cf"))


def _has_glyph(font: ImageFont.FreeTypeFont, letter: str) -> bool:
    """Return whether the font has a glyph for the character.

    Text shaping is disabled, because it would move a missing accent's box or add a dotted circle to it.
    """
    plain = font.font_variant(layout_engine=ImageFont.Layout.BASIC)
    glyph = plain.getmask(letter)
    missing = plain.getmask(MISSING_CHARACTER)
    return (glyph.size, bytes(glyph)) != (missing.size, bytes(missing))
