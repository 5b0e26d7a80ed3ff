"""Tests that a slice of a mean arrives with exactly the same bits, whatever the receiver's own model."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.codec.mean_slice import decode_slice, encode_slice, round_blocks
from gossip.errors import PeerError
from gossip.kernels.blocks import BLOCK
from gossip.swarm.protocol.interface.messages import FULL_BITS

VALUES = np.random.default_rng(1).normal(size=(3, BLOCK)).astype(np.float32)
SPACINGS = np.float32([0.01, 0.0, 0.01])  # the second block is not rounded


@pytest.mark.parametrize("bits", [4, 8, 10])
def test_nearby_model_decodes_the_same_values(bits: int) -> None:
    rounded = round_blocks(VALUES, SPACINGS, models=5)
    body = encode_slice(rounded, bits)
    decoded, has_failed = decode_slice(body, bits, VALUES + np.float32(0.06))
    assert not has_failed.any() and decoded.models == 5 and np.array_equal(decoded.values, rounded.values)
    assert np.array_equal(decoded.values[1], VALUES[1]) and np.abs(decoded.values - VALUES).max() <= 0.005
    assert len(body) == 2 + 3 * 2 + 2 * (4 + bits * BLOCK // 8) + 4 * BLOCK


def test_one_distant_value_fails_only_its_block() -> None:
    own = VALUES.copy()
    own[2, 17] += 0.1
    assert decode_slice(encode_slice(round_blocks(VALUES, SPACINGS), 4), 4, own)[1].tolist() == [False, False, True]


@pytest.mark.parametrize("scale", [0.0, 1e-40, 1.0, 1e30])
@pytest.mark.parametrize("own", [0.0, -3e38, np.nan])
def test_full_bits_need_no_similar_model(scale: float, own: float) -> None:
    rounded = round_blocks(VALUES * np.float32(scale), np.full(3, 1e-12, np.float32))
    decoded, has_failed = decode_slice(encode_slice(rounded, FULL_BITS), FULL_BITS, np.full_like(VALUES, own))
    assert not has_failed.any() and np.array_equal(decoded.values, rounded.values)
    np.testing.assert_allclose(decoded.values, VALUES * np.float32(scale), rtol=0, atol=1e-5 * scale + 1e-12)


@given(st.integers(0, 2_000), st.binary(max_size=8), st.booleans())
def test_damaged_body_is_refused_or_gives_finite_values(position: int, noise: bytes, is_cut: bool) -> None:
    body = encode_slice(round_blocks(VALUES, SPACINGS), 4)
    damaged = body[:position] + noise + (b"" if is_cut else body[position + len(noise) :])
    try:
        decoded, has_failed = decode_slice(damaged, 4, VALUES)
    except PeerError:
        return
    assert np.isfinite(decoded.only(~has_failed).values).all()
