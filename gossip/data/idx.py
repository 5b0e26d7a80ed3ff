"""Reads the idx format of the MNIST family: a magic number, the sizes, then one byte per value.

The header is big-endian: 0, 0, 8 (for unsigned bytes), the number of dimensions, and each dimension as uint32. It is
compared with the expected shape, from the data set's description (its recipe), before any memory is allocated.
"""

import gzip
import io
import math
import struct
import zlib

import numpy as np
from numpy.typing import NDArray

from gossip.errors import DataError

UNSIGNED_BYTES = 0x08
TYPE_NAMES = {8: "bytes", 9: "signed bytes", 11: "16-bit numbers", 12: "32-bit numbers", 13: "floats", 14: "doubles"}
DIMENSIONS_MAX = 4  # images, height, width, channels
GZIP_MAGIC = b"\x1f\x8b"


def parse_idx(data: bytes, shape: tuple[int, ...]) -> NDArray[np.uint8]:
    """Return the values of an idx file, gzipped or not, as read-only uint8[shape], C-contiguous.

    Decompresses at most one byte more than the shape needs. Raises DataError for any other content.
    """
    expected = struct.pack(f">I{len(shape)}I", UNSIGNED_BYTES << 8 | len(shape), *shape)
    size = math.prod(shape)
    is_zipped = data.startswith(GZIP_MAGIC)
    file = gzip.GzipFile(fileobj=io.BytesIO(data)) if is_zipped else io.BytesIO(data)
    try:
        header = file.read(len(expected))
        if header != expected:
            expectation = f"{_format_shape(shape)} bytes, as the recipe says"
            raise DataError(f"holds {_describe_header(header + file.read(4 * DIMENSIONS_MAX))}, expected {expectation}")
        # One byte more than expected: it shows that a file is too long, and makes gzip verify its checksum at the end.
        body = file.read(size + 1)
    except EOFError as error:
        raise DataError("is a damaged gzip file: its end is missing") from error
    except (OSError, zlib.error) as error:
        raise DataError("is a damaged gzip file: copy or download it again") from error
    if len(body) != size:
        kind = "more" if len(body) > size else "fewer"
        raise DataError(f"has {kind} values than the {size:,} its header promises")
    return np.frombuffer(body, dtype=np.uint8).reshape(shape)


def _describe_header(data: bytes) -> str:
    """Describe a file's header for an error message."""
    if not data:
        return "nothing"
    kind, count = data[2:4] if len(data) > 3 else (0, 0)
    if data[:2] != b"\0\0" or kind not in TYPE_NAMES or not 0 < count <= DIMENSIONS_MAX or len(data) < 4 + 4 * count:
        return "no idx header"
    return f"{_format_shape(struct.unpack_from(f'>{count}I', data, 4))} {TYPE_NAMES[kind]}"


def _format_shape(shape: tuple[int, ...]) -> str:
    return " x ".join(f"{size:,}" for size in shape)
