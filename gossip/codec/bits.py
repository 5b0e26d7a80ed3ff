"""Packs bits, symbols and numbers into the parts of a message body (body.py), little-endian, and unpacks them.

Unused bits of the last byte are 0, and decoding rejects anything else, so each value has exactly one encoding.
"""

import numpy as np

from gossip.codec.body import Reader, malformed
from gossip.kernels import bit_packing
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.kernels.ranges import RANGE_CODE_MAX

_RANGE_CODES = bytes(range(RANGE_CODE_MAX + 1))


def pack_bits(bits: np.ndarray) -> bytes:
    """Pack bool[n] into ceil(n / 8) bytes."""
    return np.packbits(bits, bitorder="little").tobytes()


def take_bits(reader: Reader, kind: str, count: int) -> np.ndarray:
    """Read the next part as bool[count]. Raises PeerError if it is malformed or a padding bit is set."""
    packed = np.frombuffer(take_packed_bits(reader, kind, count), np.uint8)
    return np.unpackbits(packed, count=count, bitorder="little").view(np.bool_)


def take_packed_bits(reader: Reader, kind: str, count: int) -> bytearray:
    """Read the next part, still packed: ceil(count / 8) bytes. Raises PeerError like `take_bits`."""
    packed = reader.take(kind, bytes_for_bits(count))
    if count % 8 and packed[-1] >> (count % 8):
        raise malformed(f"{kind}: a bit beyond the {count} expected is set")
    return packed


def bytes_for_bits(count: int) -> int:
    return -(-count // 8)


def pack_symbols(symbols: np.ndarray, bits: int) -> bytes:
    """Pack uint8[n] values below 2^bits into n * bits / 8 bytes. n must be a multiple of 8."""
    if bits == 8:
        return symbols.tobytes()
    packed = np.empty((bits, symbols.size // 8), np.uint8)
    if bits == 4:
        bit_packing.pack_nibbles(symbols, packed.ravel())
    else:
        bit_packing.split(symbols, packed)
    return packed.tobytes()


def take_symbols(reader: Reader, kind: str, count: int, bits: int) -> np.ndarray:
    """Read the next part as uint8[count] values below 2^bits. `count` must be a multiple of 8. Raises PeerError."""
    packed = take_array(reader, kind, count * bits // 8, "u1")
    if bits == 8:
        return packed
    symbols = np.empty(count, np.uint8)
    if bits == 4:
        bit_packing.unpack_nibbles(packed, symbols)
    else:
        bit_packing.merge_planes(packed.reshape(bits, -1), symbols)
    return symbols


def take_array(reader: Reader, kind: str, count: int, dtype: str) -> np.ndarray:
    """Read the next part as a writable array of count little-endian numbers. Raises PeerError."""
    return np.frombuffer(reader.take(kind, count * np.dtype(dtype).itemsize), dtype)


def take_range_codes(reader: Reader, count: int, code_min: int, kind: str = "ranges") -> np.ndarray:
    """Read the next part as encoded quantisation ranges, uint8[count].

    Raises PeerError if a code is outside code_min..RANGE_CODE_MAX.
    """
    codes = reader.take(kind, count)
    if codes.translate(None, _RANGE_CODES[code_min:]):  # deletes the valid codes, leaving only invalid ones
        raise malformed(f"{kind}: codes {min(codes)}..{max(codes)}, expected {code_min}..{RANGE_CODE_MAX}")
    return np.frombuffer(codes, np.uint8)


def take_quantised(reader: Reader, name: str, blocks: int) -> tuple[np.ndarray, np.ndarray]:
    """Read blocks that were quantised to 8 bits. Raises PeerError if they are malformed.

    Returns each block's largest magnitude, float32[blocks], and the quantised values, int8[blocks * BLOCK].
    """
    peaks = take_array(reader, f"{name}_peaks", blocks, "<f4")
    levels = take_array(reader, f"{name}_levels", blocks * BLOCK, "i1")
    if not np.all((peaks >= 0) & (peaks <= MAGNITUDE_MAX)):  # also false for NaN
        raise malformed(f"{name}: a peak outside 0..{MAGNITUDE_MAX:.0f}")
    if levels.min() < -127:
        raise malformed(f"{name}: a level below -127")
    return peaks, levels
