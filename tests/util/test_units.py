"""Tests for parsing and formatting quantities with units."""

import pytest

from gossip.errors import SpecError
from gossip.util.units import duration, format_bytes, parse_byte_size, parse_data_rate, parse_duration


@pytest.mark.parametrize(
    ("text", "seconds"), [("90 s", 90), ("1.5min", 90), ("2 h", 7200), ("3 days", 259_200), (" 1 Hour ", 3600)]
)
def test_duration_is_parsed_in_common_units(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    ("text", "bytes_per_s"),
    [
        ("1 mbit/s", 125_000),
        ("1 Mbit/s", 125_000),
        ("10Mbps", 1.25e6),
        ("200 kB/s", 200_000),
        ("8 kb/s", 1000),
        ("1 byte/s", 1),
        ("2 MiB/s", 2 * 2**20),
        ("8 Kibit/s", 1024),
    ],
)
def test_data_rate_distinguishes_bits_from_bytes(text: str, bytes_per_s: float) -> None:
    """Reading bits as bytes would let a node upload eight times as much as its user allowed."""
    assert parse_data_rate(text) == bytes_per_s


def test_binary_prefixes_are_powers_of_1024() -> None:
    sizes = [parse_byte_size(f"4 {unit}") for unit in ("GB", "KiB", "mib", "GiB", "TiB")]
    assert sizes == [4e9, 4 * 2**10, 4 * 2**20, 4 * 2**30, 4 * 2**40]


def test_formatted_size_can_be_typed_in_again() -> None:
    for size, text in ((12, "12 bytes"), (1_500, "1.5 kB"), (2.5e6, "2.5 MB"), (3e9, "3.0 GB")):
        assert format_bytes(size) == text and parse_byte_size(text) == size


@pytest.mark.parametrize("text", ["", "fast", "1", "-1 s", "0 s", "1 mbit", "1e3 s", "1 parsec", "1 s s"])
def test_invalid_quantity_error_shows_the_expected_format(text: str) -> None:
    with pytest.raises(SpecError, match="expected a number above 0 and a unit"):
        parse_duration(text)
    with pytest.raises(SpecError, match="expected a number and a unit"):
        parse_data_rate(text)


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0.2, "0 s"),
        (59, "59 s"),
        (60, "1 min"),
        (200, "3 min 20 s"),
        (7_500, "2 h 5 min"),
        (3600 * 25 + 61, "1 d 1 h"),
        (86_400 + 65, "1 d"),
        (-3, "0 s"),
    ],
)
def test_duration_is_formatted_with_at_most_two_units(seconds: float, expected: str) -> None:
    assert duration(seconds) == expected
