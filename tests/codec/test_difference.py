"""Tests the quantised encoding of weight differences, and the encoding of block indices in very large models."""

import numpy as np
import pytest

from gossip.codec.body import Reader, join
from gossip.codec.difference import bits_for, decode_difference, encode_difference
from gossip.codec.offer import SLICE_BLOCKS, blocks_part, take_blocks
from gossip.errors import PeerError

VALUES = np.random.default_rng(1).standard_normal((64, 256), np.float32) * np.float32(1e-4)


@pytest.mark.parametrize("bits", [1, 2, 5, 12, 16])
def test_difference_is_unbiased_and_estimates_its_error(bits: int) -> None:
    body = encode_difference(VALUES, bits, True).body
    decoded = decode_difference(body, 64)
    assert np.vdot(decoded.values, VALUES) == pytest.approx(np.vdot(VALUES, VALUES), rel=1e-4)
    assert (decoded.values - VALUES).std() == pytest.approx(decoded.noise.mean(), rel=0.15)
    assert len(body) < 64 * (4 + 32 * bits) + 100


@pytest.mark.parametrize("noise", [1e-4, 1e-5, 1e-7])
def test_bits_for_returns_fewest_bits_within_the_error(noise: float) -> None:
    decoded = decode_difference(encode_difference(VALUES, bits_for(VALUES, noise), False).body, 64)
    assert 0.4 * noise < (decoded.values - VALUES).std() <= noise


def test_zero_difference_is_exact_and_small() -> None:
    body = encode_difference(0 * VALUES, 3, True).body
    assert len(body) < 150 and not decode_difference(body, 64).values.any()


def test_a_damaged_difference_is_refused() -> None:
    body = encode_difference(VALUES, 2, True).body
    for damaged in body[:-1], body + b"\0", encode_difference(VALUES * np.float32(1e14), 2, True).body, b"":
        with pytest.raises(PeerError):
            decode_difference(damaged, 64)


def test_block_indices_of_a_huge_model_take_few_bytes() -> None:
    count = 16 * 10**9 // 256
    blocks = np.array([count - SLICE_BLOCKS, count - 5, count - 1], np.int32)
    body = join(blocks_part(blocks, count)).body
    assert len(body) < 100 and take_blocks(Reader(body), count, 3, None).tolist() == blocks.tolist()
    with pytest.raises(PeerError, match="offered, of"):
        take_blocks(Reader(body), count - 1, 3, None)
