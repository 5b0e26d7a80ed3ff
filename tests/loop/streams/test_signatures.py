"""Tests which streams count as having the same order."""

import numpy as np

from gossip.loop.streams.signatures import checksums, is_same_order, signature


def signature_of(noise_seed: int, labels: list[int]) -> bytes:
    noise = np.random.default_rng(noise_seed)
    batches = (
        {"x": noise.random((2, 3)), "mask": np.ones((2, 3)), "y": np.array(labels[at : at + 2])} for at in (0, 2)
    )
    return signature(*map(checksums, batches))


def test_augmented_inputs_with_the_same_labels_have_the_same_order() -> None:
    assert is_same_order(signature_of(1, [3, 1, 4, 1]), signature_of(2, [3, 1, 4, 1]))
    assert is_same_order(signature_of(1, [0, 0, 0, 0]), signature_of(2, [0, 0, 0, 0]))


def test_an_equal_mask_does_not_make_the_order_equal() -> None:
    assert not is_same_order(signature_of(1, [3, 1, 4, 1]), signature_of(2, [5, 9, 2, 6]))


def test_unknown_batches_count_as_the_same_order() -> None:
    assert is_same_order(signature(checksums(object()), checksums(object())), signature_of(1, [3, 1, 4, 1]))
