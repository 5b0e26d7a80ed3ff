"""Packs bits, symbols and plain numbers into the bytes of a part, little-endian, and reads them again.

Unused bits of the last byte are 0, and decoding refuses any other: each value has one encoding only.
"""

from __future__ import annotations

import numpy as np

from gossip.codec.body import Reader, malformed
from gossip.kernels import bit_packing
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.kernels.ranges import RANGE_CODE_MAX


def pack_bits(bits: np.ndarray) -> bytes:
    """bool[n] -> ceil(n / 8) bytes."""
    return np.packbits(bits, bitorder="little").tobytes()


def take_bits(reader: Reader, kind: str, count: int) -> np.ndarray:
    """The next part as bool[count]. Raises PeerError, also for a set bit beyond count."""
    packed = np.frombuffer(reader.take(kind, bytes_for_bits(count)), np.uint8)
    bits = np.unpackbits(packed, bitorder="little").view(np.bool_)
    if bits[count:].any():
        raise malformed(f"{kind}: a bit beyond the {count} expected is set")
    return bits[:count]


def bytes_for_bits(count: int) -> int:
    return -(-count // 8)


def pack_symbols(symbols: np.ndarray, bits: int) -> bytes:
    """uint8[n], below 2^bits, n a multiple of 8 -> n * bits / 8 bytes."""
    if bits == 8:
        return symbols.tobytes()
    packed = np.empty((bits, symbols.size // 8), np.uint8)
    if bits == 4:
        bit_packing.pack_nibbles(symbols, packed.ravel())
    else:
        bit_packing.split(symbols, packed)
    return packed.tobytes()


def take_symbols(reader: Reader, kind: str, count: int, bits: int) -> np.ndarray:
    """The next part as uint8[count], below 2^bits; count a multiple of 8. Raises PeerError."""
    packed = take_array(reader, kind, count * bits // 8, "u1")
    if bits == 8:
        return packed
    symbols = np.empty(count, np.uint8)
    if bits == 4:
        bit_packing.unpack_nibbles(packed, symbols)
    else:
        bit_packing.unite(packed.reshape(bits, -1), symbols)
    return symbols


def take_array(reader: Reader, kind: str, count: int, dtype: str) -> np.ndarray:
    """The next part as a writable array of count little-endian numbers. Raises PeerError."""
    return np.frombuffer(reader.take(kind, count * np.dtype(dtype).itemsize), dtype)


def take_range_codes(reader: Reader, count: int, least: int, kind: str = "ranges") -> np.ndarray:
    """The next part as uint8[count], least..RANGE_CODE_MAX. Raises PeerError for any other code."""
    codes = take_array(reader, kind, count, "u1")
    if codes.min() < least or codes.max() > RANGE_CODE_MAX:
        raise malformed(f"{kind}: codes {codes.min()}..{codes.max()}, expected {least}..{RANGE_CODE_MAX}")
    return codes


def take_quantised(reader: Reader, name: str, blocks: int) -> tuple[np.ndarray, np.ndarray]:
    """The next two parts as blocks in 8 bits: peaks float32[blocks], levels int8[blocks * BLOCK]. Raises PeerError."""
    peaks = take_array(reader, f"{name}_peaks", blocks, "<f4")
    levels = take_array(reader, f"{name}_levels", blocks * BLOCK, "i1")
    if not np.all((peaks >= 0) & (peaks <= MAGNITUDE_MAX)):  # also false for NaN
        raise malformed(f"{name}: a peak outside 0..{MAGNITUDE_MAX:.0f}")
    if levels.min() < -127:
        raise malformed(f"{name}: a level below -127")
    return peaks, levels
