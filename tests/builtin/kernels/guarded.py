"""A script that trains on arrays next to guard pages, so that any out-of-bounds access crashes it.

Usage: python guarded.py end|begin. The argument says which end of each array touches a guard page. The models are the
random ones of test_step.py.
"""

import ctypes
import faulthandler
import math
import mmap
import sys
from dataclasses import replace
from typing import Any

import numpy as np

PAGE = mmap.PAGESIZE
PROT_NONE = 0
# The workspace arrays whose initial contents must not matter. They are filled with NaN.
POISONED = ("values", "lane_mask", "prepared", "scratch", "sums")
_mappings: list[mmap.mmap] = []  # keeps the memory mapped until the process exits
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mprotect.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


def guarded(array: np.ndarray, at_end: bool) -> np.ndarray:
    """Return a copy of `array` that ends or begins at an inaccessible page. The remaining space holds NaN."""
    usable_bytes = math.ceil(array.nbytes / PAGE) * PAGE
    mapping = mmap.mmap(-1, usable_bytes + 2 * PAGE)
    _mappings.append(mapping)
    memory = np.frombuffer(mapping, np.uint8)
    for page in (0, PAGE + usable_bytes):
        if _libc.mprotect(memory.ctypes.data + page, PAGE, PROT_NONE):
            raise OSError(ctypes.get_errno(), "mprotect")
    memory[PAGE : PAGE + usable_bytes] = 0xFF
    begin = PAGE + usable_bytes - array.nbytes if at_end else PAGE
    copy = memory[begin : begin + array.nbytes].view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy


def train(seed: int, at_end: bool) -> None:
    """Check that two steps and an evaluation give the same results in guarded memory as in ordinary memory."""
    from test_step import random_architecture, random_parameters, random_samples

    from gossip.builtin.kernels import optimizer
    from gossip.builtin.models.model import build_model

    rng = np.random.default_rng(seed)
    layers, shape, classes = random_architecture(rng)
    count = int(rng.integers(1, 71))
    options: dict[str, Any] = {"batch": count, "winograd": int(rng.choice([0, 2, 4]))}
    print(seed, [layer.text for layer in layers], shape, count, options, flush=True)
    model = build_model(layers, [0.0] * shape[2], [1.0] * shape[2], **options)
    workspace = model._single_workspace
    poisoned = {name: np.full_like(getattr(workspace, name), np.nan) for name in POISONED}
    guarded_model = replace(
        model,
        _single_workspace=workspace._replace(**{name: guarded(array, at_end) for name, array in poisoned.items()}),
        _table=guarded(model._table, at_end),
        _scale=guarded(model._scale, at_end),
        _shift=guarded(model._shift, at_end),
    )
    images, labels = random_samples(seed, shape, classes, count)
    results = []
    for variant, allocate in ((model, np.copy), (guarded_model, lambda array: guarded(array, at_end))):
        x, gradient, momentum = (
            allocate(v) for v in (random_parameters(model, seed), *np.zeros((2, model.dim), np.float32))
        )
        data = (allocate(images), allocate(labels))
        losses = []
        for _ in range(2):
            losses.append(variant.loss_and_grad(x, *data, gradient))
            # Learning rate 0.01, momentum 0.9, no weight decay, without Nesterov momentum.
            optimizer.sgd(variant.segments, x, gradient, momentum, 0.01, 0.9, 0.0, False)
        results.append((losses, variant.evaluate(x, *data).loss, x.tobytes(), gradient.tobytes()))
    assert results[0] == results[1], "the result depends on uninitialised or out-of-bounds memory"


if __name__ == "__main__":
    faulthandler.enable()
    for seed in range(80):
        train(seed, sys.argv[1] == "end")
