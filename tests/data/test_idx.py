"""Tests parsing of idx files, the format of MNIST. The expected shape comes from the data set's recipe file."""

import gzip
import struct
import tracemalloc

import numpy as np
import pytest

from gossip.data.idx import parse_idx
from gossip.errors import DataError

VALUES = np.arange(24, dtype=np.uint8).reshape(2, 3, 4)
# The magic number 0x0803 means unsigned bytes in three dimensions.
PLAIN = struct.pack(">IIII", 0x0803, 2, 3, 4) + VALUES.tobytes()


@pytest.mark.parametrize("data", [PLAIN, gzip.compress(PLAIN)], ids=["plain", "gzipped"])
def test_parse_idx_returns_the_array(data: bytes) -> None:
    """Plain and gzipped files give the same array."""
    array = parse_idx(data, (2, 3, 4))
    assert np.array_equal(array, VALUES)
    assert array.dtype == np.uint8
    assert array.flags.c_contiguous


@pytest.mark.parametrize("compress", [bytes, gzip.compress], ids=["plain", "gzipped"])
@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "holds nothing, expected 2 x 3 x 4 bytes"),
        (PLAIN[:7], "holds no idx header, expected 2 x 3 x 4 bytes"),
        (b"<html>", "holds no idx header"),
        (b"\x00\x00\x0d" + PLAIN[3:], "holds 2 x 3 x 4 floats, expected"),
        (struct.pack(">IIII", 0x0803, 3, 3, 4) + VALUES.tobytes(), "holds 3 x 3 x 4 bytes, expected 2 x 3 x 4"),
        (struct.pack(">II", 0x0801, 60_000) + VALUES.tobytes(), "holds 60,000 bytes, expected 2 x 3 x 4"),
        (PLAIN[:-1], "fewer values than the 24"),
        (PLAIN + b"!", "more values than the 24"),
    ],
)
def test_file_that_differs_from_the_recipe_is_rejected(compress, data: bytes, message: str) -> None:
    """The file's header is not trusted: it must match the expected shape."""
    with pytest.raises(DataError, match=message):
        parse_idx(compress(data), (2, 3, 4))


@pytest.mark.parametrize(
    "damage", [lambda z: z[:-3], lambda z: z[:20], lambda z: z[:-8] + b"\0" * 8, lambda z: z[:12] + b"\xff" + z[13:]]
)
def test_damaged_gzip_file_is_reported(damage) -> None:
    """Truncation, a wrong checksum and a flipped byte all give the same error."""
    with pytest.raises(DataError, match="damaged gzip file") as caught:
        parse_idx(damage(gzip.compress(PLAIN)), (2, 3, 4))
    assert "0x" not in str(caught.value), "the message should not show checksums"


def test_a_gzip_bomb_is_not_unpacked() -> None:
    """The header declares 24 bytes, so the 64 MiB of zeros after them must not be decompressed."""
    bomb = gzip.compress(PLAIN + bytes(1 << 26))
    tracemalloc.start()
    with pytest.raises(DataError, match="more values"):
        parse_idx(bomb, (2, 3, 4))
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 1 << 21


def test_header_declaring_terabytes_is_rejected_before_allocation() -> None:
    """The header is validated before any memory is allocated."""
    oversized = gzip.compress(struct.pack(">IIII", 0x0803, 2**31, 2**10, 2**10))
    with pytest.raises(DataError, match="holds 2,147,483,648 x 1,024 x 1,024 bytes, expected 2 x 3 x 4"):
        parse_idx(oversized, (2, 3, 4))


@pytest.mark.parametrize("length", range(1, 16))
def test_truncated_header_is_rejected(length: int) -> None:
    with pytest.raises(DataError, match="holds no idx header"):
        parse_idx(PLAIN[:length], (2, 3, 4))
