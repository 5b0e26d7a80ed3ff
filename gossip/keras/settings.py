"""Finds what members must agree on besides shapes: the layers' settings, frozen values, and what `adapt` has set."""

from contextlib import suppress
from typing import Any

import keras
import numpy as np
from numpy.typing import NDArray

from gossip.loop.model.fingerprint import FLOAT_STORAGE, FrozenTensor
from gossip.loop.model.same_settings import digest_if_long, digest_text, to_json

ADAPT_ADVICE = (
    "The same weights give other answers if each member adapts a layer to its own data. Let all adapt() it to the same "
    "samples, or create it with the same mean= and variance=, vocabulary= or bin_boundaries="
)
# Attributes of Keras's own layers that change the answers, but not the shapes of the weights.
ATTRIBUTES = (
    *("strides", "padding", "dilation_rate", "pool_size", "groups", "num_heads", "go_backwards", "merge_mode"),
    *("negative_slope", "max_value", "threshold", "mask_zero", "lora_alpha", "output_mode", "num_bins", "salt"),
    *("_standardize", "_split", "_ngrams"),
)
WEIGHTLESS_KINDS = ("keras.src.layers.activations.", "keras.src.layers.pooling.")
# A feature's mean may differ by this share of its deviation, and its variance by this share of itself. That allows for
# rounding in another backend.
STATISTICS_TOLERANCE = 1e-3
FEATURES_MAX = 4096  # that are compared one by one, with 20 bytes each


def summary(values: NDArray[Any]) -> FrozenTensor:
    storage = FLOAT_STORAGE if values.dtype.name in ("float16", "bfloat16", "float32", "float64") else values.dtype.name
    return FrozenTensor.of(storage, [np.atleast_1d(values)], lambda part: np.nan_to_num(part.astype(np.float32)))


def normalization_summaries(layers: dict[str, Any]) -> dict[str, FrozenTensor]:
    """Summarise each feature by itself, since a table's large columns would hide a difference in its small ones."""
    summaries = {}
    for name, layer in layers.items():
        if isinstance(layer, keras.layers.Normalization) and layer.built:
            is_given = layer.input_mean is not None
            parts = (layer.input_mean, layer.input_variance) if is_given else (layer.adapt_mean, layer.adapt_variance)
            mean, variance = (np.resize(_floats(part), layer.mean.shape).ravel() for part in parts)
            margins = np.sqrt(abs(variance)) + abs(mean) / 100, abs(variance) + keras.config.epsilon()
            for part, values, margin in zip(("mean", "variance"), (mean, variance), margins, strict=True):
                is_short = len(values) <= FEATURES_MAX
                summaries[f"{name}/{part}"] = (
                    FrozenTensor.of_each_value(values, STATISTICS_TOLERANCE * margin) if is_short else summary(values)
                )
    return summaries


def layer_settings(layers: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the settings of the named layers as JSON values, and the names of those that `adapt` may have set."""
    settings: dict[str, Any] = {}
    adapted: dict[str, Any] = {}
    for name, layer in layers.items():
        settings |= {f"{name}.{key}": value for key, value in _settings(layer).items()}
        adapted |= {f"{name}.{key}": value for key, value in _adapted(layer).items()}
    weightless = [layer for layer in layers.values() if type(layer).__module__.startswith(WEIGHTLESS_KINDS)]
    kinds = (_activation(layer, "activation") or type(layer).__name__ for layer in weightless)
    settings["activation and pooling layers"] = [kind.replace("_", "").lower() for kind in kinds]
    return settings | adapted, list(adapted)


def _settings(layer: Any) -> dict[str, Any]:
    if isinstance(layer, keras.layers.Rescaling):
        return {key: np.float32(getattr(layer, key)).tolist() for key in ("scale", "offset")}
    found = {key: name for key in ("activation", "recurrent_activation") if (name := _activation(layer, key))}
    if type(layer).__module__.startswith("keras."):
        for key in ATTRIBUTES:
            with suppress(AttributeError, TypeError):  # the latter for a function
                found[key.lstrip("_")] = to_json(getattr(layer, key))
    return found


def _activation(layer: Any, attribute: str) -> str:
    name = getattr(getattr(layer, attribute, None), "__name__", "")
    return name if hasattr(keras.activations, name) else ""


def _adapted(layer: Any) -> dict[str, Any]:
    """Peers get only a vocabulary's digest, because its words may be private."""
    found = {}
    if hasattr(layer, "get_vocabulary"):
        with suppress(ValueError, TypeError, NotImplementedError):  # a tokenizer may have none
            words = [str(word) for word in layer.get_vocabulary()]
            found["vocabulary"] = f"{len(words):,} entries with {digest_text(words)}"
    if (weights := getattr(layer, "idf_weights_const", None)) is not None:
        found["idf_weights"] = digest_text(np.asarray(weights, np.float16))
    if isinstance(layer, keras.layers.Discretization):
        found["bin_boundaries"] = digest_if_long(to_json(layer.bin_boundaries))
    return found


def _floats(values: Any) -> NDArray[np.float32]:
    return np.asarray(keras.ops.convert_to_numpy(values), np.float32)
