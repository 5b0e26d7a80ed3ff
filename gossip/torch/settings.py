"""Collects the settings of a PyTorch model on which all members must agree, for loop/model/fingerprint.py.

These are the configurations of Hugging Face models and PEFT adapters, the tokenizer, the hyperparameters of layers, and
whatever the user passes as `same`. Settings that only affect loading, speed, regularisation or generation are left out.

Averaging is only meaningful if the same weights compute the same function on every member.
"""

import dataclasses
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torch import nn

from gossip.loop.model.same_settings import Settings, digest_if_long, digest_text, to_json, user_settings

# Keys of a configuration that members may choose for themselves, as regular expressions.
IGNORED_CONFIG_KEYS = re.compile(
    "|".join((
        # Where a model came from, and how it is loaded and run. Quantization is compared separately, on the frozen
        # tensors.
        "_.*", ".*(version|path|dir|dtype|implementation)", "revision", "architectures", "auto_map.*", ".*cache.*",
        "quantization_config", "gradient_checkpointing", "output_(attentions|hidden_states|router_logits|scores|past)",
        "return_dict.*", "torchscript", "chunk_size_feed_forward", "tokenizer_class", "unsloth.*", "reference_compile",
        # Initialisation and regularisation. Trainers set the problem type and the special tokens while they run.
        ".*drop.*", "init.*", ".*loss.*", "mask_(time|feature).*", "apply_spec_augment", "problem_type",
        "finetuning_task", "(pad|bos|eos|sep)_token_id",
        # Generation.
        "(max|min)_length", "do_sample", "early_stopping", "num_(beam|return).*", "temperature", "top_[kp]",
        ".*_penalty", ".*no_repeat.*", "forced_.*", ".*suppress_tokens", "task_specific_params",
        # Adapter settings. The names of the trained tensors already show which modules have an adapter.
        "inference_mode", "task_type", "(target|exclude)_(modules|parameters)", "modules_to_save", "layers_pattern",
        "layers_to_transform", "(runtime|loftq|eva|corda|lora_ga|megatron)_config", "fan_in_fan_out",
    ))
)  # fmt: skip
LAYER_ATTRIBUTES = (
    "stride", "padding", "padding_mode", "dilation", "kernel_size", "num_groups", "eps", "negative_slope", "norm_first",
    "num_heads", "n_heads", "n_head", "nhead", "heads", "scaling", "scale", "alpha", "lora_alpha",
)  # fmt: skip
# Layers from these Python modules are compared by class name, because their tensors do not reveal their class.
CLASS_COMPARED_MODULES = ("torch.nn.modules.activation", "torch.nn.modules.pooling")
INPUT_ATTRIBUTES = ("do_rescale", "rescale_factor", "do_normalize", "image_mean", "image_std", "sampling_rate")
PROBE_TEXT = "The Café sells 12 teas."  # shows how a tokenizer treats case, accents and digits


@dataclasses.dataclass(frozen=True)
class WithPreprocessor:
    """The argument `same` of `join`, together with a trainer's tokenizer or processor."""

    same: Any  # the user's values that must be equal on all members
    preprocessor: Any


SameSettings = Mapping[str, Any] | WithPreprocessor | None


def collect_settings(model: nn.Module, same: SameSettings = None) -> dict[str, Any]:
    """Collect what members must agree on, as plain JSON values by name.

    Args:
        model: The module, without compile or data-parallel wrappers.
        same: Additional values that the user requires to be equal on all members; see `join`.

    Raises:
        SpecError: If `same` is not a dict, or holds something that cannot be compared between processes.
    """
    settings = dict(_preprocessor_settings(getattr(model, "tokenizer", None)))
    if isinstance(same, WithPreprocessor):
        settings |= _preprocessor_settings(same.preprocessor)
        same = same.same
    stated = dict(user_settings({} if same is None else same, _preprocessor_settings))
    settings = stated | dict(_module_settings("", model)) | settings
    return {name: digest_if_long(value) for name, value in settings.items()}


def _module_settings(prefix: str, module: nn.Module) -> Settings:
    """Yield the settings of a module and its children.

    The layers inside a Hugging Face model are skipped, because they differ between versions of that library.
    """
    if isinstance(adapters := getattr(module, "peft_config", None), dict):
        for name, adapter in adapters.items():
            yield from _config_settings(f"{prefix}peft_config.{name}", vars(adapter))
        scales = [vars(layer).get("scaling") for layer in module.modules() if hasattr(layer, "lora_A")]
        for name in adapters:  # PEFT's `set_scale` changes the layers' scales without updating the configuration
            yield (
                f"{prefix}{name}.scaling",
                to_json({scale.get(name) for scale in scales if isinstance(scale, dict)} - {None}),
            )
    config: Any = getattr(module, "config", None)
    if hasattr(config, "model_type") and hasattr(config, "to_dict"):
        yield from _config_settings(f"{prefix}config", config.to_dict())
        for name, layer in module.named_modules():
            if hasattr(layer, "lora_A") and not adapters:  # added without PEFT
                yield from _layer_settings(f"{prefix}{name}.", layer)
        return
    yield from _layer_settings(prefix, module)
    for name, child in module.named_children():
        yield from _module_settings(f"{prefix}{name}.", child)


def _layer_settings(prefix: str, layer: nn.Module) -> Settings:
    if type(layer).__module__ in CLASS_COMPARED_MODULES or type(layer) is nn.Identity:
        yield f"the layer {prefix.removesuffix('.')}", type(layer).__name__
    # Skip the top-level module and modules without parameters. In these, an attribute such as `alpha` is more likely a
    # loss weight than a part of the architecture.
    elif not prefix or next(layer.parameters(), None) is None:
        return
    for name in LAYER_ATTRIBUTES:
        if isinstance(value := vars(layer).get(name), int | float | str | tuple):
            with suppress(TypeError):
                is_square = isinstance(value, tuple) and len(set(value)) == 1
                yield prefix + name, to_json(value[0] if is_square else value)  # type: ignore[index]


def _config_settings(name: str, config: Mapping[str, Any]) -> Settings:
    for key, value in config.items():
        if IGNORED_CONFIG_KEYS.fullmatch(str(key)) or _are_unnamed_labels(key, value):
            continue
        if isinstance(value, Mapping) and ("model_type" in value or str(key).endswith(("_config", "_parameters"))):
            yield from _config_settings(f"{name}.{key}", value)
        else:
            with suppress(TypeError):
                yield f"{name}.{key}", to_json(value)


def _are_unnamed_labels(key: str, value: Any) -> bool:
    if key not in ("id2label", "label2id"):
        return False
    return not value or all(str(name).startswith("LABEL_") for name in (value.values() if key == "id2label" else value))


def _preprocessor_settings(preprocessor: Any, name: str = "tokenizer") -> Settings:
    """Yield the settings of a tokenizer, image processor, feature extractor or processor. Other objects have none."""
    tokenizer = preprocessor if hasattr(preprocessor, "get_vocab") else getattr(preprocessor, "tokenizer", None)
    if tokenizer is not None and hasattr(tokenizer, "get_vocab"):
        vocabulary = tokenizer.get_vocab()
        yield f"the {name}'s vocabulary", f"{len(vocabulary):,} tokens with {digest_text(vocabulary)}"
        with suppress(Exception):  # tokenizers raises a plain Exception for an unknown word
            yield f'the {name}\'s tokens for "{PROBE_TEXT}"', to_json(tokenizer.tokenize(PROBE_TEXT))
    for part in (
        preprocessor,
        *(getattr(preprocessor, attribute, None) for attribute in ("image_processor", "feature_extractor")),
    ):
        if not hasattr(part, "save_pretrained"):
            continue
        for key in INPUT_ATTRIBUTES:
            if (value := getattr(part, key, None)) is not None:
                yield f"the processor's {key}", to_json(value)
