"""Computes the loss and the gradient in one compiled call, by interpreting the model's layer table.

The table has one TABLE_ROW per layer, so the same compiled and cached code serves every model. A batch is processed
layer by layer, in micro-batches of a few groups of 16 samples (lanes.py). A ReLU or a residual sum needs no pass of its
own: it is applied while the preceding layer writes its outputs, and its backward pass while the following layer writes
its input gradients. Nothing is allocated.

`x` is the flat parameter vector, and `gradient` is its gradient. Names that end in `grads` hold gradients with respect
to activations. Table fields that end in `_at` are offsets, and `at(array, offset)` returns a pointer. A team is the set
of threads that share a batch. Each sample of a group occupies one SIMD lane. The last group may have lanes without a
sample: they hold zeros, and their gradients are 0.

table.py describes the fields of `layer`. In their names, `other` is the shortcut tensor of a residual connection.
`layer.adds` says whether that tensor is added to the output. `layer.winograd` is the side m of Winograd's output tile,
or 0 for a direct convolution. `start` and `finish` are constants of tile.py: `start` says whether a result overwrites
its output or is added to it, and `finish` says whether a ReLU or its backward pass is applied to the result.
"""

from typing import NamedTuple

import numpy as np

from gossip.builtin.kernels import conv, dense, norm, pool, residual, team
from gossip.builtin.kernels.lanes import LANES, at, ptr_add, transpose
from gossip.builtin.kernels.loss import argmax_class, softmax_loss
from gossip.builtin.kernels.table import BATCHNORM, CONV, DENSE, GROUPNORM, MAXPOOL, MEANPOOL, SUM, fields, row_address
from gossip.builtin.kernels.tile import PLAIN, RELU
from gossip.builtin.kernels.winograd import transform_weights, winograd_backward, winograd_forward, winograd_gradient
from gossip.kernels.compiling import kernel


class Samples(NamedTuple):
    """The samples of a step or an evaluation."""

    images: np.ndarray  # uint8[n, features], or the bytes of float32[n, features]; C-contiguous
    labels: np.ndarray  # uint16[n]
    indices: np.ndarray  # int64[batch], rows of `images` and `labels`; not bounds-checked
    scale: np.ndarray  # float32[features]: the model sees images * scale + shift
    shift: np.ndarray
    class_ratios: np.ndarray = np.zeros(0, np.float32)  # float32[classes]; see `loss.adjust_gradient`
    adjustment: float = 0.0  # the weight of the logit-adjusted loss, 0 to 1


class Workspace(NamedTuple):
    """One thread's working memory, sized by gossip.builtin.models.execution_plan. Every step overwrites it."""

    values: np.ndarray  # float32[groups, ...], all tensors and their gradients, with 16 floats per feature
    lane_mask: np.ndarray  # float32[groups, 16]: 1 for a sample, 0 for an idle lane
    prepared: np.ndarray  # float32: flipped and Winograd-transformed weights, and batch statistics
    scratch: np.ndarray  # float32
    sums: np.ndarray  # float64[2 * channels]
    rank: int  # index of this thread in its team (team.py)
    size: int  # threads in the team
    flags: np.ndarray  # int64, the team's synchronisation counters
    partial_sums: np.ndarray  # float64[size, 2 * channels], through which the team's threads add up their `sums`


@kernel
def loss_and_grad(table, x, gradient, samples, smoothing, workspace):
    """Return the mean cross-entropy of the samples, and write its gradient to `gradient`.

    Args:
        table: TABLE_ROW[layers].
        x: float32[>= dim], the parameters.
        gradient: Output, float32[>= dim]. It is 0 for frozen layers.
        samples: The batch.
        smoothing: The amount of label smoothing (Szegedy et al. 2016, arXiv 1512.00567).
        workspace: This thread's workspace.
    """
    prepare_conv_weights(table, x, workspace.prepared)
    zero_gradient(table, gradient)
    loss = 0.0
    batch_size = samples.indices.size
    micro_batch_size = workspace.values.shape[0] * LANES
    first, end = team.sample_range(batch_size, workspace)
    for start in range(first, end, micro_batch_size):
        micro_batch = samples.indices[start : min(start + micro_batch_size, end)]
        load_micro_batch(samples, micro_batch, workspace)
        forward(table, x, gradient, micro_batch.size, batch_size, workspace)
        loss += softmax_loss(table[-1], samples, micro_batch, smoothing, 1.0 / batch_size, workspace.values)
        backward(table, x, gradient, start == first, micro_batch.size, batch_size, workspace)
    return loss / batch_size


@kernel
def loss_and_grad_in_team(table, x, gradient, helper_gradients, samples, smoothing, workspace):
    """Run `loss_and_grad` on several threads. Each calls this with its own workspace, and all get the same loss.

    `helper_gradients`, float32[size - 1, n], holds the partial gradients of the helper threads. Their sum is added to
    `gradient`.
    """
    thread_gradient = gradient if workspace.rank == 0 else helper_gradients[workspace.rank - 1]
    loss = loss_and_grad(table, x, thread_gradient, samples, smoothing, workspace)
    workspace.sums[0] = loss
    team.all_reduce(workspace.sums, 1, workspace)
    loss = workspace.sums[0]
    team.gather_gradients(gradient, helper_gradients, workspace)
    return loss


@kernel
def evaluate(table, x, samples, workspace, predictions):
    """Return the summed loss of the samples, and write their predicted classes to `predictions`, uint16[batch]."""
    prepare_conv_weights(table, x, workspace.prepared)
    loss = 0.0
    last_layer = table[-1]
    values = workspace.values
    micro_batch_size = values.shape[0] * LANES
    for start in range(0, samples.indices.size, micro_batch_size):
        micro_batch = samples.indices[start : start + micro_batch_size]
        load_micro_batch(samples, micro_batch, workspace)
        forward(table, x, x, micro_batch.size, 0, workspace)  # evaluation writes no gradient, so `x` is a placeholder
        loss += softmax_loss(last_layer, samples, micro_batch, 0.0, 1.0, values)
        for sample in range(micro_batch.size):
            logits = at(values, sample // LANES * values.shape[1] + last_layer.output_at)
            predictions[start + sample] = argmax_class(logits, last_layer.out_channels, sample % LANES)
    return loss


# -- Before the first layer ----------------------------------------------------------------------------------


@kernel
def load_micro_batch(samples, micro_batch, workspace):
    """Normalise the samples of a micro-batch, and transpose them into the input tensor [group, feature, lane].

    float32 features are passed as raw bytes in a uint8 array, so that they share one compiled version with pixels.
    """
    features = samples.scale.size
    values = workspace.values
    scratch = workspace.scratch
    width = -(-features // LANES) * LANES
    for group in range(-(-micro_batch.size // LANES)):
        for lane in range(LANES):
            row = scratch[lane * width : lane * width + features]
            sample = group * LANES + lane
            workspace.lane_mask[group, lane] = sample < micro_batch.size
            if sample >= micro_batch.size:
                row[:] = 0
            elif samples.images.shape[1] == features:
                normalise(samples.images[micro_batch[sample]], samples.scale, samples.shift, row)
            else:
                normalise(samples.images[micro_batch[sample]].view(np.float32), samples.scale, samples.shift, row)
        for first in range(0, features, LANES):
            transpose(at(scratch, first), width, at(values, group * values.shape[1] + first * LANES), LANES)


@kernel
def normalise(image, scale, shift, row):
    """Write image * scale + shift to `row`."""
    for feature in range(image.size):
        row[feature] = np.float32(image[feature]) * scale[feature] + shift[feature]


# -- Before the first micro-batch ----------------------------------------------------------------------------


@kernel
def zero_gradient(table, gradient):
    """Set the gradient to 0, except for dense layers, which overwrite theirs in the first micro-batch."""
    end = 0
    for row in range(table.size):
        layer = table[row]
        if layer.parameters_end > 0:
            end = layer.parameters_end
            if layer.kind != DENSE or not layer.needs_gradient:
                gradient[layer.weights_at : end] = 0
    gradient[end:] = 0


@kernel
def prepare_conv_weights(table, x, prepared):
    """Flip the weights of convolutions for the backward pass, and transform them for Winograd's convolution."""
    for index in range(table.size):
        row = row_address(table, index)
        layer = fields(row)
        if layer.kind == CONV:
            weights, flipped_weights = at(x, layer.weights_at), at(prepared, layer.prepared_at)
            if layer.needs_input_grads:
                conv.flip_weights(row, weights, flipped_weights)
            if layer.winograd:
                m = layer.winograd
                count = layer.out_channels * layer.channels
                forward_weights = ptr_add(flipped_weights, layer.kernel**2 * count)
                transform_weights(m, layer.kernel, layer.out_channels, layer.channels, weights, forward_weights)
                if layer.needs_input_grads:
                    backward_weights = ptr_add(forward_weights, (m + layer.kernel - 1) ** 2 * count)
                    transform_weights(
                        m, layer.kernel, layer.channels, layer.out_channels, flipped_weights, backward_weights
                    )


# -- Forward pass --------------------------------------------------------------------------------------------


@kernel
def forward(table, x, gradient, count, batch_size, workspace):
    """Run the forward pass on `count` samples. `batch_size` is the size of the whole batch, or 0 in evaluation."""
    for index in range(table.size):
        row = row_address(table, index)
        layer = fields(row)
        if layer.kind == BATCHNORM:
            forward_batchnorm(row, x, gradient, count, batch_size, workspace)
        elif layer.kind == DENSE or layer.kind == CONV:
            forward_affine(row, x, -(-count // LANES), workspace)
        else:
            for group in range(-(-count // LANES)):
                forward_group(row, x, group * workspace.values.shape[1], workspace.values)


@kernel
def forward_affine(row, x, groups, workspace):
    """Run the forward pass of a dense layer or a convolution."""
    layer = fields(row)
    values = workspace.values
    group_stride = workspace.values.shape[1]
    inputs, outputs = at(values, layer.input_at), at(values, layer.output_at)
    weights, biases = at(x, layer.weights_at), at(x, layer.biases_at)
    finish = RELU if layer.has_relu else PLAIN
    if layer.kind == DENSE:
        dense.dense_forward(row, finish, groups, group_stride, weights, biases, inputs, outputs)
    elif layer.winograd:
        transformed_weights = at(
            workspace.prepared, layer.prepared_at + layer.kernel**2 * layer.channels * layer.out_channels
        )
        winograd_forward(
            row, finish, groups, group_stride, transformed_weights, biases, inputs, outputs, at(workspace.scratch, 0)
        )
    else:
        conv.conv_forward(row, finish, groups, group_stride, weights, biases, inputs, outputs)


@kernel
def forward_batchnorm(row, x, gradient, count, batch_size, workspace):
    """Run the forward pass of a batch normalisation. In training, it needs all of this thread's samples at once."""
    layer = fields(row)
    values = workspace.values
    group_stride = workspace.values.shape[1]
    sums = at(workspace.sums, 0)
    groups = -(-count // LANES)
    inputs, cache = at(values, layer.input_at), at(workspace.prepared, layer.prepared_at)
    statistics = at(x, layer.statistics_at)
    if batch_size and not layer.keeps_statistics:
        norm.batch_statistics(row, groups, group_stride, at(workspace.lane_mask, 0), inputs, sums)
        team.all_reduce(workspace.sums, 2 * layer.channels, workspace)
        statistics_gradient = at(gradient, layer.statistics_at)
        norm.batchnorm_store_statistics(row, batch_size, sums, statistics, statistics_gradient, cache)
        if workspace.rank > 0:  # the threads' gradients are summed, so only thread 0 keeps this one
            gradient[layer.statistics_at : layer.statistics_at + 2 * layer.channels] = 0
    else:
        norm.batchnorm_use_running(row, statistics, cache)
    norm.batchnorm_forward(
        row, RELU if layer.has_relu else PLAIN, groups, group_stride,
        at(x, layer.weights_at), at(x, layer.biases_at), cache,
        inputs, at(values, layer.other_at), at(values, layer.output_at),
    )  # fmt: skip


@kernel
def forward_group(row, x, group_offset, values):
    """Run the forward pass of a pooling, group normalisation, sum or ReLU layer on one group of 16 samples."""
    layer = fields(row)
    inputs, outputs = at(values, group_offset + layer.input_at), at(values, group_offset + layer.output_at)
    shortcut = at(values, group_offset + layer.other_at)
    finish = RELU if layer.has_relu else PLAIN
    if layer.kind == MAXPOOL:
        pool.maxpool_forward(row, inputs, outputs)
    elif layer.kind == MEANPOOL:
        pool.meanpool_forward(row, inputs, outputs)
    elif layer.kind == GROUPNORM:
        scales = at(x, layer.weights_at)
        biases = at(x, layer.biases_at)
        cache = at(values, group_offset + layer.cache_at)
        norm.groupnorm_forward(row, finish, scales, biases, cache, inputs, shortcut, outputs)
    elif layer.kind == SUM:
        residual.sum_forward(row, finish, inputs, shortcut, outputs)
    else:
        residual.relu_forward(layer.height * layer.width * layer.channels, inputs, outputs)


# -- Backward pass -------------------------------------------------------------------------------------------


@kernel
def backward(table, x, gradient, is_first_micro_batch, count, batch_size, workspace):
    """Backpropagate from the gradients of the logits, and add this micro-batch's contribution to `gradient`."""
    for index in range(table.size - 1, -1, -1):
        row = row_address(table, index)
        layer = fields(row)
        if layer.kind == BATCHNORM:
            backward_batchnorm(row, x, gradient, count, batch_size, workspace)
        elif layer.kind == DENSE:
            backward_dense(row, x, gradient, is_first_micro_batch, -(-count // LANES), workspace)
        elif layer.kind == CONV:
            backward_conv(row, gradient, -(-count // LANES), workspace)
        for group in range(-(-count // LANES)):
            group_offset = group * workspace.values.shape[1]
            if layer.adds and layer.needs_other_grads:
                shortcut = at(workspace.values, group_offset + layer.other_at)
                grads = at(workspace.values, group_offset + layer.output_grads_at)
                shortcut_grads = at(workspace.values, group_offset + layer.other_grads_at)
                residual.shortcut_backward(row, layer.other_start, layer.other_finish, shortcut, grads, shortcut_grads)
            # The kinds after CONV are pooling, ReLU, normalisation and residual sums.
            if layer.kind > CONV and layer.kind != BATCHNORM:
                backward_group(row, x, gradient, group_offset, workspace.values)


@kernel
def backward_dense(row, x, gradient, is_first_micro_batch, groups, workspace):
    """Backpropagate through a dense layer, computing only the gradients that trainable layers need."""
    layer = fields(row)
    values = workspace.values
    group_stride = workspace.values.shape[1]
    inputs, input_grads = at(values, layer.input_at), at(values, layer.input_grads_at)
    output_grads = at(values, layer.output_grads_at)
    if layer.needs_gradient:
        weight_gradient, bias_gradient = at(gradient, layer.weights_at), at(gradient, layer.biases_at)
        dense.dense_gradient(
            row,
            is_first_micro_batch,
            groups,
            group_stride,
            inputs,
            output_grads,
            weight_gradient,
            bias_gradient,
            at(workspace.scratch, 0),
        )
    if layer.needs_input_grads:
        weights = at(x, layer.weights_at)
        dense.dense_backward(
            row, layer.start, layer.finish, groups, group_stride, weights, output_grads, inputs, input_grads
        )


@kernel
def backward_conv(row, gradient, groups, workspace):
    """Backpropagate through a convolution, computing only the gradients that trainable layers need."""
    layer = fields(row)
    values = workspace.values
    group_stride = workspace.values.shape[1]
    scratch = at(workspace.scratch, 0)
    inputs, input_grads = at(values, layer.input_at), at(values, layer.input_grads_at)
    output_grads = at(values, layer.output_grads_at)
    m = layer.winograd
    flipped_weights = at(workspace.prepared, layer.prepared_at)
    if layer.needs_gradient:
        weight_gradient, bias_gradient = at(gradient, layer.weights_at), at(gradient, layer.biases_at)
        if m:
            winograd_gradient(row, groups, group_stride, inputs, output_grads, weight_gradient, bias_gradient, scratch)
        else:
            conv.conv_gradient(row, groups, group_stride, inputs, output_grads, weight_gradient, bias_gradient, scratch)
    if not layer.needs_input_grads:
        return
    if m:
        skipped_taps = layer.kernel**2 + (m + layer.kernel - 1) ** 2  # skip the flipped and the forward weights
        transformed_weights = ptr_add(flipped_weights, skipped_taps * layer.channels * layer.out_channels)
        winograd_backward(
            row,
            layer.start,
            layer.finish,
            groups,
            group_stride,
            transformed_weights,
            output_grads,
            inputs,
            input_grads,
            scratch,
        )
    else:
        conv.conv_backward(
            row, layer.start, layer.finish, groups, group_stride, flipped_weights, output_grads, inputs, input_grads
        )


@kernel
def backward_batchnorm(row, x, gradient, count, batch_size, workspace):
    """Backpropagate through a batch normalisation, on all of this thread's samples at once."""
    layer = fields(row)
    if not layer.needs_gradient and not layer.needs_input_grads:
        return
    values = workspace.values
    group_stride = workspace.values.shape[1]
    sums = at(workspace.sums, 0)
    groups = -(-count // LANES)
    inputs, cache = at(values, layer.input_at), at(workspace.prepared, layer.prepared_at)
    output_grads = at(values, layer.output_grads_at)
    norm.batchnorm_grad_sums(row, groups, group_stride, cache, inputs, output_grads, sums)
    team.all_reduce(workspace.sums, 2 * layer.channels, workspace)
    if layer.needs_gradient and workspace.rank == 0:
        # `sums` holds each channel's sum of output_grads, and then each channel's sum of output_grads * normalised
        # inputs. r and d are the corrections of batch renormalisation (norm.py).
        for c in range(layer.channels):
            r, d = cache[norm.R * layer.channels + c], cache[norm.D * layer.channels + c]
            gradient[layer.weights_at + c] += r * sums[layer.channels + c] + d * sums[c]
            gradient[layer.biases_at + c] += sums[c]
    if layer.keeps_statistics:  # frozen statistics are constants, so no gradient flows through them
        workspace.sums[: 2 * layer.channels] = 0
    if layer.needs_input_grads:
        norm.batchnorm_backward(
            row, layer.start, layer.finish, groups, group_stride, batch_size,
            at(workspace.lane_mask, 0), at(x, layer.weights_at), cache,
            sums, inputs, output_grads, at(values, layer.input_grads_at),
        )  # fmt: skip


@kernel
def backward_group(row, x, gradient, group_offset, values):
    """Backpropagate through a pooling, group normalisation, sum or ReLU layer, for one group of 16 samples."""
    layer = fields(row)
    inputs, outputs = at(values, group_offset + layer.input_at), at(values, group_offset + layer.output_at)
    grads, input_grads = (
        at(values, group_offset + layer.output_grads_at),
        at(values, group_offset + layer.input_grads_at),
    )
    if layer.kind == GROUPNORM:
        if layer.needs_gradient or layer.needs_input_grads:
            norm.groupnorm_backward(
                row, layer.start, layer.finish, layer.needs_input_grads, at(x, layer.weights_at),
                at(values, group_offset + layer.cache_at), inputs, grads, input_grads,
                at(gradient, layer.weights_at), at(gradient, layer.biases_at),
            )  # fmt: skip
            if not layer.needs_gradient:
                gradient[layer.weights_at : layer.parameters_end] = 0
    elif not layer.needs_input_grads:
        return
    elif layer.kind == MAXPOOL:
        pool.maxpool_backward(row, layer.start, layer.finish, inputs, outputs, grads, input_grads)
    elif layer.kind == MEANPOOL:
        pool.meanpool_backward(row, layer.start, layer.finish, inputs, grads, input_grads)
    elif layer.kind == SUM:
        count = layer.out_height * layer.out_width * layer.out_channels
        residual.propagate_grads(count, layer.start, layer.finish, inputs, grads, input_grads)
    else:
        count = layer.height * layer.width * layer.channels
        residual.relu_backward(count, layer.start, outputs, grads, input_grads)
