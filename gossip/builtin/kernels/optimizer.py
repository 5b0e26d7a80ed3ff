"""Kernels for SGD with momentum, AdamW and gradient clipping.

The parameter vector is divided into segments, which SEGMENT records describe. The optimizer updates the trainable
parameters. Running statistics move a fixed fraction of the way to the batch's statistics (norm.py). Values outside all
segments, which are frozen layers and trailing padding, do not change. `x`, `gradient` and the optimizer's state arrays
are float32[>= dim].
"""

import math

import numpy as np

from gossip.kernels.compiling import kernel
from gossip.kernels.segments import STATISTIC, TRAINED

STATISTIC_RATE = 0.1  # update rate of running statistics; the default momentum of PyTorch's BatchNorm


@kernel
def sgd(segments, x, gradient, momentum, rate, coefficient, decay, is_nesterov):
    """Apply one step of SGD with momentum to weights and biases, in place.

    momentum = coefficient * momentum + gradient + decay * x, and then x -= rate * momentum (heavy ball, Polyak 1964).
    With `is_nesterov`, x -= rate * (gradient + decay * x + coefficient * momentum) instead (Sutskever et al. 2013).
    """
    rate = np.float32(rate)
    coefficient = np.float32(coefficient)
    decay = np.float32(decay)
    for segment_index in range(segments.size):
        part = slice(segments[segment_index].start, segments[segment_index].end)
        if segments[segment_index].kind == STATISTIC:
            update_running_statistics(x[part], gradient[part])
        elif is_nesterov:
            nesterov(x[part], gradient[part], momentum[part], rate, coefficient, decay)
        else:
            heavy_ball(x[part], gradient[part], momentum[part], rate, coefficient, decay)


@kernel
def heavy_ball(x, gradient, momentum, rate, coefficient, decay):
    for i in range(x.size):
        momentum[i] = coefficient * momentum[i] + gradient[i] + decay * x[i]
        x[i] -= rate * momentum[i]


@kernel
def nesterov(x, gradient, momentum, rate, coefficient, decay):
    for i in range(x.size):
        grad = gradient[i] + decay * x[i]
        momentum[i] = coefficient * momentum[i] + grad
        x[i] -= rate * (grad + coefficient * momentum[i])


@kernel
def adamw(segments, x, gradient, exp_avg, exp_avg_sq, step, rate, beta1, beta2, epsilon, decay):
    """Adam with decoupled weight decay (Loshchilov & Hutter, ICLR 2019, arXiv 1711.05101): x shrinks by rate * decay.

    `exp_avg` and `exp_avg_sq` are the moving averages of the gradient and of its square. `step` is the step number
    for bias correction, starting at 1.
    """
    decay_factor, step_size = np.float32(1 - rate * decay), np.float32(rate / (1 - beta1**step))
    bias_correction2 = np.float32(1 / math.sqrt(1 - beta2**step))
    for segment_index in range(segments.size):
        part = slice(segments[segment_index].start, segments[segment_index].end)
        if segments[segment_index].kind == STATISTIC:
            update_running_statistics(x[part], gradient[part])
        else:
            adam(
                x[part], gradient[part], exp_avg[part], exp_avg_sq[part], decay_factor, step_size, bias_correction2,
                np.float32(beta1), np.float32(beta2), np.float32(epsilon),
            )  # fmt: skip


@kernel
def adam(x, gradient, exp_avg, exp_avg_sq, decay_factor, rate, bias_correction2, beta1, beta2, epsilon):
    one_minus_beta1, one_minus_beta2 = np.float32(1) - beta1, np.float32(1) - beta2
    for i in range(x.size):
        exp_avg[i] = beta1 * exp_avg[i] + one_minus_beta1 * gradient[i]
        exp_avg_sq[i] = beta2 * exp_avg_sq[i] + one_minus_beta2 * gradient[i] * gradient[i]
        x[i] = decay_factor * x[i] - rate * exp_avg[i] / (np.sqrt(exp_avg_sq[i]) * bias_correction2 + epsilon)


@kernel
def update_running_statistics(x, gradient):
    """Update batch-norm running statistics. Here `gradient` holds the running value minus the batch's value."""
    for i in range(x.size):
        x[i] -= np.float32(STATISTIC_RATE) * gradient[i]


@kernel
def gradient_norm(segments, gradient):
    """Return the Euclidean norm of the trainable parameters' gradient, summed in float64."""
    total = 0.0
    for segment_index in range(segments.size):
        if segments[segment_index].kind == TRAINED:
            for grad in gradient[segments[segment_index].start : segments[segment_index].end]:
                total += np.float64(grad) * np.float64(grad)
    return math.sqrt(total)


@kernel
def clip(segments, gradient, max_norm):
    """Scale the gradient down to a norm of `max_norm` at most (Pascanu et al. 2013, arXiv 1211.5063).

    Returns the norm before clipping.
    """
    norm = gradient_norm(segments, gradient)
    if norm > max_norm:
        factor = np.float32(max_norm / norm)
        for segment_index in range(segments.size):
            if segments[segment_index].kind == TRAINED:
                for i in range(segments[segment_index].start, segments[segment_index].end):
                    gradient[i] *= factor
    return norm
