"""Tests contact sheets (grids of sample images): sampling, captions, and class names in any writing system."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from gossip.ui.contact_sheet import captioned_sheet, contact_sheet, drawable_class_names, first_images_per_class
from gossip.ui.fonts import Writer


def test_sampling_reads_only_the_parts_it_needs() -> None:
    """The first two parts already contain two images of each class."""
    parts_read = []

    def parts() -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for number in range(9):
            parts_read.append(number)
            labels = np.array([0, 1, 0, 0] if number == 0 else [1, 1, 2, 2], np.uint16)
            yield np.full((4, 1, 1, 1), number, np.uint8), labels

    images, labels = first_images_per_class(parts(), 3, columns=2)
    assert parts_read == [0, 1] and sorted(labels.tolist()) == [0, 0, 1, 1, 2, 2]
    assert images[labels == 1].ravel().tolist() == [0, 1]


@pytest.mark.slow
def test_captions_fit_below_their_pictures() -> None:
    """Long paths are truncated from the left, and an empty list still gives a valid sheet."""
    black = np.zeros((8, 4, 6, 3), np.uint8)
    sheet = np.asarray(captioned_sheet(black, [("a", "deep/er/" * 40 + f"{number}.png") for number in range(8)]))
    ink = (sheet < 128).all(axis=2)
    assert not ink[:, -4:].any() and not ink[-4:].any(), "nothing is cut off"
    assert captioned_sheet(black[:0], []).width


@pytest.mark.parametrize("names", ["éüñ", "яжю", "猫犬鳥", "किखग"])
def test_each_non_ascii_class_name_gets_a_distinct_image(names: str) -> None:
    """Names are drawn with a matching font if this machine has one, and are numbered otherwise."""
    black = np.zeros((1, 8, 8, 1), np.uint8)
    labels, _ = drawable_class_names([*names])
    assert len({contact_sheet(black, np.zeros(1, np.uint16), [name]).tobytes() for name in labels}) == len(names)
    assert len({captioned_sheet(black, [[name]]).tobytes() for name in labels}) == len(names)


def test_installed_font_is_used() -> None:
    if not any(Path("/usr/share/fonts").rglob("DejaVuSans.ttf")):
        pytest.skip("needs a POSIX system with the font DejaVu Sans")
    assert drawable_class_names(["Küken", "кошка", "γάτα"]) == (["Küken", "кошка", "γάτα"], "")
    dejavu = Writer(16, [str(next(Path("/usr/share/fonts").rglob("DejaVuSans.ttf")).parent)])
    assert not dejavu.can_write("\u094d"), "a missing glyph must be detected even for a zero-width Devanagari mark"


def test_names_without_a_font_are_numbered_with_a_legend(tmp_path: Path) -> None:
    (tmp_path / "damaged.ttf").write_bytes(b"no font")
    labels, legend = drawable_class_names(["cat", "猫", "犬"], Writer(16, [str(tmp_path)]))
    assert labels == ["cat", "#2 猫", "#3 犬"] and legend.endswith(" #2 is 猫, #3 is 犬")
