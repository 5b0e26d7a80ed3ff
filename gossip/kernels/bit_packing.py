"""Packs small integers into bits for sending over the network, and unpacks them.

Symbols are unsigned quantised parameters. They are packed as nibbles or as bit planes, where plane b holds bit b of
every number. Levels are signed quantised updates. They are packed as bit planes of their magnitudes, plus one sign bit
for each non-zero level.

Bytes are filled starting with the least significant bit. Eight numbers are processed together, as the bytes of a 64-bit
word. NumPy takes several times as long for the same work, and holds the GIL meanwhile.
"""

import numpy as np

from gossip.kernels.compiling import kernel

_LOW_BIT_OF_EACH_BYTE = np.uint64(0x0101010101010101)
_GATHER = np.uint64(0x0102040810204080)  # multiplying by this moves the lowest bit of byte i to bit i of the top byte
# Shift amounts, typed as uint64 so that Numba keeps the results unsigned.
_FOUR, _SEVEN, _EIGHT, _TOP_BYTE_SHIFT = (np.uint64(bits) for bits in (4, 7, 8, 56))
_BYTE_MASK = np.uint64(255)
_NIBBLE_MASK = np.uint64(15)
_BUFFER_BITS_MAX = np.uint64(48)  # flush the sign buffer above this many bits, so that another eight always fit


def _spread_table() -> np.ndarray:
    """Build the lookup table, uint64[256], that inverts `gather`."""
    return np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1, bitorder="little").view("<u8").ravel()


def _extract_and_deposit_tables() -> tuple[np.ndarray, np.ndarray]:
    """Build 4-bit lookup tables for bit extraction and deposit, like the x86 instructions PEXT and PDEP.

    Both are uint64[256], indexed by 16 * mask + bits. The first packs the bits selected by the mask into the lowest
    positions. The second is its inverse.
    """
    extract, deposit = np.zeros((2, 256), np.uint64)
    for entry in range(256):
        positions = [position for position in range(4) if entry >> 4 >> position & 1]
        extract[entry] = sum((entry >> position & 1) << i for i, position in enumerate(positions))
        deposit[entry] = sum((entry >> i & 1) << position for i, position in enumerate(positions))
    return extract, deposit


_SPREAD = _spread_table()
_EXTRACT, _DEPOSIT = _extract_and_deposit_tables()
_POPCOUNT = np.array([bits.bit_count() for bits in range(256)], np.uint64)


@kernel
def gather(word):
    """Pack the eight bytes of a uint64, each 0 or 1, into eight bits."""
    return (word * _GATHER) >> _TOP_BYTE_SHIFT


@kernel
def to_plane(word, bit):
    """Collect bit number `bit` from each of the eight bytes of a uint64."""
    return gather((word >> np.uint64(bit)) & _LOW_BIT_OF_EACH_BYTE)


@kernel
def from_plane(byte, bit):
    """Return the inverse of `to_plane`; the other bits of the eight bytes are 0."""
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
    sign_buffer = np.uint64(0)
    buffered_bits = np.uint64(0)
    bytes_written = 0
    for byte in range(words.size):
        is_negative = (words[byte] >> _SEVEN) & _LOW_BIT_OF_EACH_BYTE
        magnitudes = (words[byte] ^ (is_negative * _BYTE_MASK)) + is_negative  # two's complement, in each byte
        nonzero = np.uint64(0)
        negative = gather(is_negative)
        for bit in range(planes.shape[0]):
            plane = to_plane(magnitudes, bit)
            planes[bit, byte] = plane
            nonzero |= plane
        # Append the sign bits of only the non-zero levels to the buffer, four levels per table lookup.
        low_mask, high_mask = nonzero & _NIBBLE_MASK, nonzero >> _FOUR
        sign_buffer |= _EXTRACT[(low_mask << _FOUR) | (negative & _NIBBLE_MASK)] << buffered_bits
        buffered_bits += _POPCOUNT[low_mask]
        sign_buffer |= _EXTRACT[(high_mask << _FOUR) | (negative >> _FOUR)] << buffered_bits
        buffered_bits += _POPCOUNT[high_mask]
        if buffered_bits > _BUFFER_BITS_MAX:
            for _ in range(6):
                signs[bytes_written] = sign_buffer & _BYTE_MASK
                sign_buffer >>= _EIGHT
                bytes_written += 1
            buffered_bits -= _BUFFER_BITS_MAX
    count = bytes_written * 8 + np.int64(buffered_bits)
    while bytes_written * 8 < count:
        signs[bytes_written] = sign_buffer & _BYTE_MASK
        sign_buffer >>= _EIGHT
        bytes_written += 1
    return count


@kernel
def count_nonzero(planes):
    """Count the non-zero levels, given their bit planes, uint8[bits, n / 8]."""
    count = np.uint64(0)
    for byte in range(planes.shape[1]):
        nonzero = np.uint8(0)
        for bit in range(planes.shape[0]):
            nonzero |= planes[bit, byte]
        count += _POPCOUNT[nonzero]
    return np.int64(count)


@kernel
def unpack(planes, signs, levels):
    """Invert `pack` and write the result to `levels`. `signs` is uint8[>= ceil(count_nonzero / 8)]."""
    words = levels.view(np.uint64)
    sign_buffer = np.uint64(0)
    buffered_bits = np.uint64(0)
    bytes_read = 0
    for byte in range(words.size):
        if buffered_bits < _EIGHT:
            while buffered_bits <= _BUFFER_BITS_MAX and bytes_read < signs.size:
                sign_buffer |= np.uint64(signs[bytes_read]) << buffered_bits
                buffered_bits += _EIGHT
                bytes_read += 1
        nonzero, magnitudes = np.uint64(0), np.uint64(0)
        for bit in range(planes.shape[0]):
            plane = planes[bit, byte]
            nonzero |= np.uint64(plane)
            magnitudes |= from_plane(plane, bit)
        # Move the next buffered sign bits to the positions of the non-zero levels, four levels per table lookup.
        low_mask, high_mask = nonzero & _NIBBLE_MASK, nonzero >> _FOUR
        negative = _DEPOSIT[(low_mask << _FOUR) | (sign_buffer & _NIBBLE_MASK)]
        sign_buffer >>= _POPCOUNT[low_mask]
        negative |= _DEPOSIT[(high_mask << _FOUR) | (sign_buffer & _NIBBLE_MASK)] << _FOUR
        sign_buffer >>= _POPCOUNT[high_mask]
        buffered_bits -= _POPCOUNT[nonzero]
        is_negative = _SPREAD[negative]
        words[byte] = (magnitudes ^ (is_negative * _BYTE_MASK)) + is_negative


@kernel
def split(symbols, planes):
    """Split `symbols`, uint8[n] with n a multiple of 8, into bit `planes`, uint8[bits, n / 8]."""
    words = symbols.view(np.uint64)
    for bit in range(planes.shape[0]):  # in this order, the inner loop is vectorised
        for byte in range(words.size):
            planes[bit, byte] = to_plane(words[byte], bit)


@kernel
def merge_planes(planes, symbols):
    """Invert `split` and write the result to `symbols`."""
    words = symbols.view(np.uint64)
    for byte in range(words.size):
        word = np.uint64(0)
        for bit in range(planes.shape[0]):
            word |= from_plane(planes[bit, byte], bit)
        words[byte] = word


@kernel
def pack_nibbles(symbols, packed):
    """Pack 4-bit `symbols`, uint8[n] with n even, in pairs: packed[i] = symbols[2 i] + 16 symbols[2 i + 1]."""
    pairs = symbols.view(np.uint16)
    for i in range(packed.size):
        packed[i] = pairs[i] | (pairs[i] >> 4)


@kernel
def unpack_nibbles(packed, symbols):
    """Invert `pack_nibbles` and write the result to `symbols`."""
    pairs = symbols.view(np.uint16)
    for i in range(packed.size):
        pairs[i] = (packed[i] | (packed[i] << 4)) & 0x0F0F
