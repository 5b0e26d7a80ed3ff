"""Reads and checks the experiment's data augmentation: "flip", "crop 4".

`gossip.builtin.kernels.augment` applies it to training images. Held-out samples are never augmented.
"""

import difflib
import re
from collections.abc import Sequence
from dataclasses import dataclass

from gossip.errors import SpecError

AUGMENT_EXPECTED = 'a list of "flip" and "crop N", such as ["flip", "crop 4"]'


@dataclass(frozen=True, slots=True)
class Augmentation:
    """The augmentation of training images. Made by `parse_augment`."""

    has_random_flip: bool = False  # whether half of the images are mirrored horizontally
    margin: int = 0  # the maximum random shift in pixels; the uncovered area is filled with the mean colour

    @property
    def is_disabled(self) -> bool:
        """Whether images are left unchanged."""
        return not self.has_random_flip and self.margin == 0

    def check(self, shape: tuple[int, int, int]) -> None:
        """Raise SpecError if images of `shape` (height, width, channels) could be shifted by more than half."""
        shorter = min(shape[:2])
        if self.margin > shorter // 2:
            raise SpecError(
                f'"crop {self.margin}" would move images of {shape[0]}x{shape[1]} by more than half their size; '
                f'expected at most "crop {shorter // 2}"'
            )


def parse_augment(words: Sequence[str]) -> Augmentation:
    """Parse entries such as "flip" and "crop 4". Raises SpecError for an unknown or repeated entry."""
    has_random_flip = False
    margin = 0
    for word in words:
        crop = re.fullmatch(r"crop ([1-9][0-9]{0,2})", word)
        if word == "flip" and not has_random_flip:
            has_random_flip = True
        elif crop and not margin:
            margin = int(crop[1])
        elif word == "flip" or crop:
            raise SpecError(f'"{word}" repeats an earlier entry; expected flip and crop at most once each')
        else:
            raise SpecError(f'"{word}" is unknown; {_correction_hint(word)}')
    return Augmentation(has_random_flip, margin)


def _correction_hint(word: str) -> str:
    if word.split()[:1] == ["crop"]:
        return 'expected a whole number of pixels from 1 to 999 after it, such as "crop 4"'
    matches = difflib.get_close_matches(word, ("flip", "crop 4"), n=1, cutoff=0.4)
    return f'did you mean "{matches[0]}"?' if matches else f"expected {AUGMENT_EXPECTED}"
