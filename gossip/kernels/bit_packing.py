"""Packs small numbers into bits, and unpacks them: lattice symbols as nibbles or bit planes, levels as bit planes.

Levels, the displacements of an exchange, have a plane for each bit of their magnitudes, and one sign bit for each level
that is not 0. Bits fill bytes from the little end. Eight numbers are processed at once, as the bytes of a 64-bit word.
NumPy takes several times as long, and holds the GIL meanwhile.
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.compiling import kernel

_ONES = np.uint64(0x0101010101010101)  # the lowest bit of each byte
_GATHER = np.uint64(0x0102040810204080)  # multiplying by this moves the lowest bit of byte i to bit i of the top byte
_FOUR, _SEVEN, _EIGHT, _TOP = (np.uint64(bits) for bits in (4, 7, 8, 56))
_BYTE, _NIBBLE = np.uint64(255), np.uint64(15)
_FULL = np.uint64(48)  # flush the sign buffer above this many bits, so that another eight always fit


def _spread() -> np.ndarray:
    """Build the lookup table, uint64[256], that inverts `gather`."""
    return np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1, bitorder="little").view("<u8").ravel()


def _chosen() -> tuple[np.ndarray, np.ndarray]:
    """Build 4-bit lookup tables for bit extraction and deposit, like the x86 instructions PEXT and PDEP.

    Both are uint64[256], indexed by 16 * mask + bits. The first packs the bits selected by the mask into the lowest
    positions. The second is its inverse.
    """
    together, apart = np.zeros((2, 256), np.uint64)
    for entry in range(256):
        places = [place for place in range(4) if entry >> 4 >> place & 1]
        together[entry] = sum((entry >> place & 1) << i for i, place in enumerate(places))
        apart[entry] = sum((entry >> i & 1) << place for i, place in enumerate(places))
    return together, apart


_SPREAD = _spread()
_TOGETHER, _APART = _chosen()
_COUNT = np.array([bits.bit_count() for bits in range(256)], np.uint64)


@kernel
def gather(word):
    """Pack the eight bytes of a uint64, each 0 or 1, into eight bits."""
    return (word * _GATHER) >> _TOP


@kernel
def plane_of(word, bit):
    """Collect bit number `bit` from each of the eight bytes of a uint64."""
    return gather((word >> np.uint64(bit)) & _ONES)


@kernel
def from_plane(byte, bit):
    """The inverse of `plane_of`; the other bits of the eight bytes are 0."""
    return _SPREAD[byte] << np.uint64(bit)


@kernel
def pack(levels, planes, signs):
    """Pack signed levels into bit planes of their magnitudes, and one sign bit for each non-zero level.

    Args:
        levels: int8[n], where n is a multiple of 8.
        planes: Output, uint8[bits, n / 8]: the lowest bits of |level|.
        signs: Output, uint8[>= n / 8]: 1 for a negative level, in the first ceil(count / 8) bytes.

    Returns:
        The count of non-zero levels, which is the number of sign bits written.
    """
    words = levels.view(np.uint64)
    waiting, held, written = np.uint64(0), np.uint64(0), 0
    for byte in range(words.size):
        is_negative = (words[byte] >> _SEVEN) & _ONES
        magnitudes = (words[byte] ^ (is_negative * _BYTE)) + is_negative  # two's complement, in each byte
        moved, negative = np.uint64(0), gather(is_negative)
        for bit in range(planes.shape[0]):
            plane = plane_of(magnitudes, bit)
            planes[bit, byte] = plane
            moved |= plane
        first, second = moved & _NIBBLE, moved >> _FOUR
        waiting |= _TOGETHER[(first << _FOUR) | (negative & _NIBBLE)] << held
        held += _COUNT[first]
        waiting |= _TOGETHER[(second << _FOUR) | (negative >> _FOUR)] << held
        held += _COUNT[second]
        if held > _FULL:
            for _ in range(6):
                signs[written] = waiting & _BYTE
                waiting >>= _EIGHT
                written += 1
            held -= _FULL
    count = written * 8 + np.int64(held)
    while written * 8 < count:
        signs[written] = waiting & _BYTE
        waiting >>= _EIGHT
        written += 1
    return count


@kernel
def count_nonzero(planes):
    """Count the non-zero levels, given their bit planes, uint8[bits, n / 8]."""
    count = np.uint64(0)
    for byte in range(planes.shape[1]):
        moved = np.uint8(0)
        for bit in range(planes.shape[0]):
            moved |= planes[bit, byte]
        count += _COUNT[moved]
    return np.int64(count)


@kernel
def unpack(planes, signs, levels):
    """The inverse of `pack`. signs: uint8[ceil(count_nonzero / 8) or more]. levels: overwritten."""
    words = levels.view(np.uint64)
    waiting, held, taken = np.uint64(0), np.uint64(0), 0
    for byte in range(words.size):
        if held < _EIGHT:
            while held <= _FULL and taken < signs.size:
                waiting |= np.uint64(signs[taken]) << held
                held += _EIGHT
                taken += 1
        moved, magnitudes = np.uint64(0), np.uint64(0)
        for bit in range(planes.shape[0]):
            plane = planes[bit, byte]
            moved |= np.uint64(plane)
            magnitudes |= from_plane(plane, bit)
        first, second = moved & _NIBBLE, moved >> _FOUR
        negative = _APART[(first << _FOUR) | (waiting & _NIBBLE)]
        waiting >>= _COUNT[first]
        negative |= _APART[(second << _FOUR) | (waiting & _NIBBLE)] << _FOUR
        waiting >>= _COUNT[second]
        held -= _COUNT[moved]
        is_negative = _SPREAD[negative]
        words[byte] = (magnitudes ^ (is_negative * _BYTE)) + is_negative


@kernel
def split(symbols, planes):
    """Split `symbols`, uint8[n] with n a multiple of 8, into bit `planes`, uint8[bits, n / 8]."""
    words = symbols.view(np.uint64)
    for byte in range(words.size):
        for bit in range(planes.shape[0]):
            planes[bit, byte] = plane_of(words[byte], bit)


@kernel
def unite(planes, symbols):
    """The inverse of `split`; symbols is overwritten."""
    words = symbols.view(np.uint64)
    for byte in range(words.size):
        word = np.uint64(0)
        for bit in range(planes.shape[0]):
            word |= from_plane(planes[bit, byte], bit)
        words[byte] = word


@kernel
def pack_nibbles(symbols, packed):
    """packed[i] = symbols[2 i] + 16 symbols[2 i + 1]. symbols: uint8[n], 0..15, n even. packed: uint8[n / 2]."""
    pairs = symbols.view(np.uint16)
    for i in range(packed.size):
        packed[i] = pairs[i] | (pairs[i] >> 4)


@kernel
def unpack_nibbles(packed, symbols):
    """The inverse of `pack_nibbles`; symbols is overwritten."""
    pairs = symbols.view(np.uint16)
    for i in range(packed.size):
        pairs[i] = (packed[i] | (packed[i] << 4)) & 0x0F0F
