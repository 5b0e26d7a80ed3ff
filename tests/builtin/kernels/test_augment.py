"""Tests augmentation against a NumPy reference, and that its random draws are uniform and reproducible."""

import numpy as np
import pytest

from gossip.builtin.kernels.augment import augment, sample_random_bits

# The padding colour and the random seed. They have the dtypes that the trainer uses, to avoid compiling the kernel
# again.
BORDER = np.array([7, 120, 250], np.uint16)
KEY = np.uint64(0xC0FFEE)


def random_images(count: int, shape: tuple[int, int, int], seed: int = 0) -> np.ndarray:
    images = np.random.default_rng(seed).integers(0, 256, (count, *shape), np.uint8)
    images.flags.writeable = False
    return images


def run_kernel(images: np.ndarray, indices: np.ndarray, random_flip: bool, margin: int, step: int = 3) -> np.ndarray:
    out = np.zeros((len(indices) + 1, *images.shape[1:]), np.uint8)
    border = BORDER[: images.shape[3]]
    augment(images, indices, random_flip, margin, border, KEY, np.uint64(step), out)
    assert not out[-1].any(), "the kernel wrote past the end of the batch"
    return out[:-1]


def reference(images: np.ndarray, indices: np.ndarray, random_flip: bool, margin: int, step: int = 3) -> np.ndarray:
    """Pad, crop and flip the images in NumPy."""
    height, width, channels = images.shape[1:]
    outputs = []
    for position, index in enumerate(indices):
        draw = int(sample_random_bits(KEY, np.uint64(step), position))
        down, right = (draw >> 32) % (2 * margin + 1), (draw & 0xFFFFFFFF) % (2 * margin + 1)
        padded = np.broadcast_to(BORDER[:channels], (height + 2 * margin, width + 2 * margin, channels)).copy()
        padded[margin : margin + height, margin : margin + width] = images[index]
        crop = padded[down : down + height, right : right + width]
        outputs.append(crop[:, ::-1] if random_flip and draw >> 63 else crop)
    return np.array(outputs)


@pytest.mark.parametrize("shape", [(1, 1, 1), (5, 4, 1), (28, 28, 1), (6, 9, 3), (32, 32, 3)])
@pytest.mark.parametrize("margin", [0, 1, 4])
@pytest.mark.parametrize("random_flip", [False, True])
def test_augment_matches_numpy_reference(shape: tuple[int, int, int], margin: int, random_flip: bool) -> None:
    margin = min(margin, min(shape[:2]) // 2)
    images = random_images(11, shape)
    indices = np.random.default_rng(1).integers(0, 11, 60)
    assert (run_kernel(images, indices, random_flip, margin) == reference(images, indices, random_flip, margin)).all()


def test_shifts_and_flips_are_uniform() -> None:
    """A chi-squared test over 81 shifts and 2 flips (161 degrees of freedom), with a limit of 5 sigma."""
    margin = 4
    count = 16_200
    shape = (9, 9, 1)
    counts = np.zeros((2 * margin + 1, 2 * margin + 1, 2))
    for position in range(count):
        draw = int(sample_random_bits(KEY, np.uint64(position // 32), position % 32))
        counts[(draw >> 32) % 9, (draw & 0xFFFFFFFF) % 9, draw >> 63] += 1
    expected = count / counts.size
    chi_squared = ((counts - expected) ** 2 / expected).sum()
    assert abs(chi_squared - 161) < 5 * np.sqrt(2 * 161)
    image = np.zeros((1, *shape), np.uint8)
    image[0, 4, 4] = 255  # a central dot must be shifted to every pixel
    image.flags.writeable = False
    dot_positions = [run_kernel(image, np.zeros(32, np.int64), True, margin, step)[..., 0] == 255 for step in range(60)]
    assert np.concatenate(dot_positions).any(0).all()


def test_augment_is_deterministic_for_key_and_step() -> None:
    """A sample's draw must not depend on the batch size either."""
    images = random_images(5, (8, 8, 3))
    indices = np.arange(40) % 5
    first = run_kernel(images, indices, True, 3)
    assert (run_kernel(images, indices, True, 3) == first).all()
    assert (run_kernel(images, indices[:16], True, 3) == first[:16]).all()
    assert not (run_kernel(images, indices, True, 3, step=4) == first).all()
