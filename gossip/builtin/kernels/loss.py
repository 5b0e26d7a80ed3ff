"""Softmax cross-entropy of the last layer's outputs, the logits, and its gradients (d loss / d logit).

Samples are processed in groups of 16, with one sample in each lane of a SIMD vector. The logit of class c for the
sample in `lane` is logits[c * LANES + lane].
"""

import math

import numpy as np

from gossip.builtin.kernels.lanes import LANES, at
from gossip.kernels.compiling import kernel


@kernel
def softmax_loss(last_layer, samples, indices, smoothing, grad_scale, values):
    """Return the summed cross-entropy of the samples, and write its gradients times `grad_scale` to `values`.

    `values` holds the activations and their gradients, with one row per group. Within a row, the logits start at the
    offset `last_layer.output_at`, and their gradients at `last_layer.output_grads_at`. `indices` selects from
    `samples`, a `step.Samples`. The result is NaN if a logit is not finite or a label is out of range. Logit adjustment
    changes the gradients, but not the result.
    """
    loss = 0.0
    ratios, adjustment = samples.class_ratios, samples.adjustment
    for group in range(-(-indices.size // LANES)):
        group_offset = group * values.shape[1]
        logits, grads = (
            at(values, group_offset + last_layer.output_at),
            at(values, group_offset + last_layer.output_grads_at),
        )
        for lane in range(LANES):
            sample = group * LANES + lane
            if sample < indices.size:
                label = samples.labels[indices[sample]]
                loss += sample_loss(logits, last_layer.out_channels, lane, label, smoothing, grad_scale, grads)
                if adjustment > 0.0:
                    adjust_gradient(logits, ratios, lane, label, smoothing, grad_scale, adjustment, grads)
            else:
                for c in range(last_layer.out_channels):
                    grads[c * LANES + lane] = 0
    return loss


@kernel
def sample_loss(logits, classes, lane, label, smoothing, grad_scale, grads):
    """Return the label-smoothed cross-entropy of the sample in `lane`, and write its gradients to `grads`.

    The largest logit is subtracted first, so that exp cannot overflow.
    """
    largest = logits[argmax_class(logits, classes, lane) * LANES + lane]
    total, logit_sum = 0.0, 0.0
    for c in range(classes):
        exponential = math.exp(logits[c * LANES + lane] - largest)
        grads[c * LANES + lane] = exponential
        total += exponential
        logit_sum += logits[c * LANES + lane] - largest
    for c in range(classes):
        target = smoothing / classes + (1.0 - smoothing if c == label else 0.0)
        grads[c * LANES + lane] = grad_scale * (grads[c * LANES + lane] / total - target)
    if label >= classes:
        return math.nan
    label_logit = logits[label * LANES + lane] - largest
    return math.log(total) - (1.0 - smoothing) * label_logit - smoothing * logit_sum / classes


@kernel
def adjust_gradient(logits, ratios, lane, label, smoothing, grad_scale, weight, grads):
    """Replace the share `weight` of a sample's gradients by those of the logit-adjusted loss.

    That loss multiplies the probabilities and the smoothed target by `ratios`, float32[classes] and above 0, and
    normalises both again (training/logit_adjustment.py).
    """
    classes = ratios.size
    largest = logits[argmax_class(logits, classes, lane) * LANES + lane]
    total, target_total = 0.0, 0.0
    for c in range(classes):
        total += ratios[c] * math.exp(np.float64(logits[c * LANES + lane] - largest))
        target_total += ratios[c] * (smoothing / classes + (1.0 - smoothing if c == label else 0.0))
    for c in range(classes):
        probability = math.exp(np.float64(logits[c * LANES + lane] - largest)) / total
        target = (smoothing / classes + (1.0 - smoothing if c == label else 0.0)) / max(target_total, 1e-300)
        adjusted = grad_scale * ratios[c] * (probability - target)
        grads[c * LANES + lane] += weight * (adjusted - grads[c * LANES + lane])


@kernel
def argmax_class(logits, classes, lane):
    """Return the class with the largest logit for the sample in `lane`. Ties go to the first class."""
    best = 0
    for c in range(1, classes):
        if logits[c * LANES + lane] > logits[best * LANES + lane]:
            best = c
    return best
