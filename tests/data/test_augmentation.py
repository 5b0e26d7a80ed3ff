"""Tests for parsing and validating train.augment."""

import pytest

from gossip.data.augmentation import Augmentation, parse_augment
from gossip.errors import SpecError


def test_parse_augment_accepts_entries_in_any_order() -> None:
    assert parse_augment([]).is_disabled
    assert parse_augment(["flip", "crop 4"]) == parse_augment(["crop 4", "flip"]) == Augmentation(True, 4)


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        (["flop"], '"flop" is unknown; did you mean "flip"?'),
        (["crop4"], '"crop4" is unknown; did you mean "crop 4"?'),
        (["crop"], '"crop" is unknown; expected a whole number of pixels'),
        (["crop -1"], '"crop -1" is unknown; expected a whole number of pixels'),
        (["jiggle"], '"jiggle" is unknown; expected a list of "flip" and "crop N"'),
        (["flip", "flip"], '"flip" repeats an earlier entry'),
        (["crop 2", "crop 4"], '"crop 4" repeats an earlier entry'),
        ([""], '"" is unknown; expected a list'),
    ],
)
def test_invalid_entry_error_suggests_a_correction(entries: list[str], message: str) -> None:
    with pytest.raises(SpecError) as caught:
        parse_augment(entries)
    assert str(caught.value).startswith(message)


def test_crop_is_limited_to_half_the_image() -> None:
    parse_augment(["crop 14"]).check((28, 28, 1))
    with pytest.raises(SpecError, match=r'"crop 15" would move images of 28x28 .* expected at most "crop 14"'):
        parse_augment(["crop 15"]).check((28, 28, 1))
