"""A script that runs the kernels for the CPU in NUMBA_CPU_NAME. Usage: python other_cpu.py RESULT.npz

It checks the gradients of several models against NumPy, trains each for a few steps, and saves the parameters.
"""

import sys

import numpy as np
from test_step import (
    ARCHITECTURES,
    assert_matches_reference,
    build_architecture,
    normalise_images,
    random_parameters,
    random_samples,
)

from gossip.builtin.kernels import optimizer, target, tile

# Keys of ARCHITECTURES in test_step.py. "same" is a model whose convolutions use "same" padding.
ARCHITECTURE_NAMES = ("lenet", "same", "strides", "winograd", "batchnorm", "groupnorm", "shortcuts")


def main(path: str) -> None:
    results = {"tile": np.array([tile.ROWS, tile.VECTORS, target.HAS_FMA])}
    for architecture in ARCHITECTURE_NAMES:
        model, shape, classes = build_architecture(architecture, batch=40, smoothing=0.1)
        images, labels = random_samples(40, shape, classes, 40)
        assert_matches_reference(
            model, images, labels, normalise_images(shape, images), f"{ARCHITECTURES[architecture]}"
        )
        x = random_parameters(model, 1)
        gradient, momentum = np.zeros((2, model.dim), np.float32)
        for _ in range(5):
            model.loss_and_grad(x, images, labels, gradient)
            # Learning rate 0.01, momentum 0.9, weight decay 1e-3, without Nesterov momentum.
            optimizer.sgd(model.segments, x, gradient, momentum, 0.01, 0.9, 1e-3, False)
        results[architecture] = x
    np.savez(path, **results)


if __name__ == "__main__":
    main(sys.argv[1])
