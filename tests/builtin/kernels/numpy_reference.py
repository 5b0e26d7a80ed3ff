"""A slow, plain reference implementation of the model in float64 NumPy, against which the kernels are tested.

Activations are float64[n, height, width, channels]; a dense layer gives height = width = 1.

`x` is the flat vector of all model parameters. The layer "mark NAME" saves an activation, and "add NAME" adds it back
as a residual connection.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from gossip.builtin.models.layers import Layer
from gossip.builtin.models.layout import named_parameters, parameter_layout

EPSILON = 1e-5  # added to the variance in normalisation layers; the kernels use the same value
NamedArrays = Mapping[str, np.ndarray]


def loss_and_grad(
    layers: Sequence[Layer], x: np.ndarray, images: np.ndarray, labels: np.ndarray, smoothing: float = 0.0
):
    """Return (mean cross-entropy, gradient, logits) for normalised images, with optional label smoothing.

    The gradient is float64[dim]. For running statistics it holds their difference from the batch's statistics.
    """
    values = forward(layers, x, images)
    logits = values[-1].reshape(len(images), -1)
    loss, grads = cross_entropy(logits, labels, smoothing)
    return loss, backward(layers, x, values, grads), logits


def cross_entropy(logits: np.ndarray, labels: np.ndarray, smoothing: float = 0.0) -> tuple[float, np.ndarray]:
    """Return the mean loss and its gradient with respect to the logits."""
    count, classes = logits.shape
    shifted = logits - logits.max(axis=1, keepdims=True)
    log_probabilities = shifted - np.log(np.exp(shifted).sum(axis=1, keepdims=True))
    targets = smoothing / classes + (1 - smoothing) * np.eye(classes)[labels]
    return float(-(targets * log_probabilities).sum() / count), (np.exp(log_probabilities) - targets) / count


def forward(layers: Sequence[Layer], x: np.ndarray, images: np.ndarray, is_training: bool = True) -> list[np.ndarray]:
    """Return the input, followed by the output of every layer."""
    values = [images]
    for layer, params, shortcut in zip(layers, parameters_by_layer(layers, x), shortcut_indices(layers), strict=True):
        inputs = values[-1].reshape(len(images), *layer.input)
        if layer.kind == "relu":
            outputs = np.maximum(inputs, 0)
        elif layer.kind == "maxpool":
            outputs = windows(inputs, layer.kernel).max(axis=-1)
        elif layer.kind == "avgpool":
            outputs = windows(inputs, layer.kernel).mean(axis=-1)
        elif layer.is_norm:
            normalised, _ = normalise(layer, inputs, None if is_training else params)
            outputs = params["weight"] * normalised + params["bias"]
        elif layer.kind == "add":
            outputs = inputs.copy()
            outputs[..., channels_added(layer)] += subsample(layer.stride, values[shortcut])
        elif layer.kind == "mark":
            outputs = inputs
        else:
            outputs = affine(layer, inputs, params["weight"]) + params.get("bias", 0)
        values.append(outputs.reshape(len(images), *layer.output))
    return values


def backward(layers: Sequence[Layer], x: np.ndarray, values: list[np.ndarray], grads: np.ndarray) -> np.ndarray:
    """Backpropagate the gradients of the logits, and return the gradient of the parameters."""
    gradient = np.zeros(x.size)
    shortcuts = shortcut_indices(layers)
    parameters, gradients = parameters_by_layer(layers, x), parameters_by_layer(layers, gradient)
    value_grads = [np.zeros_like(value) for value in values]
    value_grads[-1] += grads.reshape(values[-1].shape)
    for number, layer in reversed(list(enumerate(layers))):
        inputs = values[number].reshape(-1, *layer.input)
        params = parameters[number]
        param_grads = gradients[number]
        grads = value_grads[number + 1]
        if layer.kind == "relu":
            grads = grads * (inputs > 0)
        elif layer.kind == "maxpool":
            grads = unpool(inputs, grads, layer.kernel)
        elif layer.kind == "avgpool":
            grads = grads.repeat(layer.kernel, axis=1).repeat(layer.kernel, axis=2) / layer.kernel**2
        elif layer.is_norm:
            grads = norm_grads(layer, inputs, params, grads, param_grads)
        elif layer.kind == "add":
            subsample(layer.stride, value_grads[shortcuts[number]])[:] += grads[..., channels_added(layer)]
        elif layer.kind != "mark":
            if layer.has_bias:
                param_grads["bias"][:] = grads.sum(axis=(0, 1, 2))
            grads = affine_grads(layer, inputs, params["weight"], grads, param_grads["weight"])
        value_grads[number] += grads.reshape(value_grads[number].shape)
    return gradient


def parameters_by_layer(layers: Sequence[Layer], x: np.ndarray) -> list[NamedArrays]:
    """Return each layer's parameters by name, as views into `x`."""
    named = [(name.split("."), view) for name, view in named_parameters(x, parameter_layout(layers)).items()]
    return [{name: view for (layer, _, name), view in named if layer == str(number)} for number, _ in enumerate(layers)]


# -- Dense and convolution ---------------------------------------------------------------------------------


def affine(layer: Layer, inputs: np.ndarray, weight: np.ndarray) -> np.ndarray:
    if layer.kind == "dense":
        return inputs.reshape(len(inputs), 1, 1, -1) @ weight.T
    padded = pad(layer, inputs)
    return sum(padded[patch] @ weight[:, row, column].T for row, column, patch in patches(layer))


def affine_grads(
    layer: Layer, inputs: np.ndarray, weight: np.ndarray, grads: np.ndarray, weight_gradient: np.ndarray
) -> np.ndarray:
    """Return the input's gradients; fills weight_gradient."""
    if layer.kind == "dense":
        weight_gradient[:] = grads[:, 0, 0].T @ inputs.reshape(len(inputs), -1)
        return grads[:, 0, 0] @ weight
    padded = pad(layer, inputs)
    padded_grads = np.zeros_like(padded)
    for row, column, patch in patches(layer):
        weight_gradient[:, row, column] = np.tensordot(grads, padded[patch], ((0, 1, 2), (0, 1, 2)))
        padded_grads[patch] += grads @ weight[:, row, column]
    edge = layer.padding
    return padded_grads[:, edge : edge + layer.input[0], edge : edge + layer.input[1]]


def pad(layer: Layer, inputs: np.ndarray) -> np.ndarray:
    edge = (layer.padding, layer.padding)
    return np.pad(inputs, ((0, 0), edge, edge, (0, 0)))


def patches(layer: Layer):
    """Yield (row, column, index) for each kernel tap. The index selects the padded pixels that the tap covers."""
    height, width, stride = *layer.output[:2], layer.stride
    for row in range(layer.kernel):
        for column in range(layer.kernel):
            rows = slice(row, row + stride * (height - 1) + 1, stride)
            columns = slice(column, column + stride * (width - 1) + 1, stride)
            yield row, column, (slice(None), rows, columns)


# -- Pools -------------------------------------------------------------------------------------------------


def windows(inputs: np.ndarray, kernel: int) -> np.ndarray:
    """[n, height, width, channels] -> [n, height / kernel, width / kernel, channels, kernel * kernel]."""
    count, height, width, channels = inputs.shape
    tiles = inputs.reshape(count, height // kernel, kernel, width // kernel, kernel, channels)
    return tiles.transpose(0, 1, 3, 5, 2, 4).reshape(count, height // kernel, width // kernel, channels, -1)


def unpool(inputs: np.ndarray, grads: np.ndarray, kernel: int) -> np.ndarray:
    """Route each gradient to the first maximum of its pooling window."""
    tiles = windows(inputs, kernel)
    is_first_maximum = np.arange(kernel * kernel) == tiles.argmax(axis=-1)[..., None]
    count, height, width, channels = grads.shape
    spread = (is_first_maximum * grads[..., None]).reshape(count, height, width, channels, kernel, kernel)
    return spread.transpose(0, 1, 4, 2, 5, 3).reshape(inputs.shape)


# -- Normalisations ----------------------------------------------------------------------------------------


def normalise(layer: Layer, inputs: np.ndarray, running: NamedArrays | None = None) -> tuple[np.ndarray, np.ndarray]:
    """Return the normalised inputs and the standard deviation. A batchnorm uses `running` statistics if given."""
    if running is not None and layer.kind == "batchnorm":
        deviation = np.sqrt(running["variance"] + EPSILON)
        return (inputs - running["mean"]) / deviation, deviation
    parts = split_groups(layer, inputs)
    axes = norm_axes(layer)
    deviation = np.sqrt(parts.var(axis=axes, keepdims=True) + EPSILON)
    return ((parts - parts.mean(axis=axes, keepdims=True)) / deviation).reshape(inputs.shape), deviation


def norm_grads(
    layer: Layer, inputs: np.ndarray, params: NamedArrays, grads: np.ndarray, param_grads: NamedArrays
) -> np.ndarray:
    """Return the gradients of a normalisation layer's input, and write its parameter gradients to `param_grads`.

    The "gradient" of a running statistic is its difference from the batch's statistic.
    """
    normalised, deviation = normalise(layer, inputs)
    param_grads["bias"][:] = grads.sum(axis=(0, 1, 2))
    param_grads["weight"][:] = (grads * normalised).sum(axis=(0, 1, 2))
    if layer.kind == "batchnorm":
        count = inputs.size / inputs.shape[-1]
        param_grads["mean"][:] = params["mean"] - inputs.mean(axis=(0, 1, 2))
        param_grads["variance"][:] = params["variance"] - inputs.var(axis=(0, 1, 2)) * count / max(1, count - 1)
    axes = norm_axes(layer)
    parts = split_groups(layer, grads * params["weight"])
    normalised = split_groups(layer, normalised)
    parts = parts - parts.mean(axis=axes, keepdims=True) - normalised * (parts * normalised).mean(axes, keepdims=True)
    return (parts / deviation).reshape(inputs.shape)


def split_groups(layer: Layer, values: np.ndarray) -> np.ndarray:
    """Reshape to [n, height, width, group, channel]. For a batchnorm, each channel is its own group."""
    *rest, channels = values.shape
    parts = layer.parts if layer.kind == "groupnorm" else channels
    return values.reshape(*rest, parts, channels // parts)


def norm_axes(layer: Layer) -> tuple[int, ...]:
    return (1, 2, 4) if layer.kind == "groupnorm" else (0, 1, 2, 4)


# -- Sums --------------------------------------------------------------------------------------------------


def shortcut_indices(layers: Sequence[Layer]) -> list[int]:
    """Return, for each "add" layer, the index of its shortcut's activation.

    If several "mark" layers have the same name, the most recent layer is used.
    """
    latest_marks: dict[str, int] = {}
    indices = []
    for number, layer in enumerate(layers):
        if layer.kind == "mark":
            latest_marks[layer.name] = number
        indices.append(latest_marks.get(layer.name, -1))
    return indices


def subsample(stride: int, image: np.ndarray) -> np.ndarray:
    """Return a view of every stride-th row and column."""
    return image[:, ::stride, ::stride]


def channels_added(layer: Layer) -> slice:
    """Return the output channels to which an "add" layer adds its shortcut. `layer.other` is the shortcut's shape."""
    return slice(layer.padding, layer.padding + layer.other[2])
