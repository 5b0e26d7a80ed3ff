"""Handles the fine-tuning settings: model.init (a trained model file) and model.freeze (parameters that stay fixed).

The path in model.init is relative to the experiment file. The nodes of a run share only the model file's SHA-256. A
node that joins without the file downloads all parameters from its peers, with frozen layers quantized to 8 bits. A node
that has the file restores the exact values of the frozen layers from it.
"""

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from gossip.builtin.models.layers import Layer
from gossip.builtin.spec.sections import ModelSpec, TrainSpec
from gossip.errors import SpecError

if TYPE_CHECKING:
    import numpy as np

    from gossip.builtin.models.calibration import Calibration
    from gossip.builtin.models.model import Model
    from gossip.data.recipes import Recipe


def validate_initial_model(model: ModelSpec, layers: Sequence[Layer], base_dir: Path | None) -> ModelSpec:
    """Validate the [model] section, and return it with `init` as an absolute path and `init_sha256` filled in.

    Args:
        model: The experiment's [model] section.
        layers: The layers of the model to train.
        base_dir: The folder against which `init` is resolved. None if a peer sent the experiment.

    Raises:
        SpecError: If the file is not a model, does not fit the layers or has a different SHA-256, or if a `freeze`
            pattern matches nothing. The message names the setting.
    """
    if model.freeze:
        from gossip.builtin.models.freezing import frozen_parameters

        try:
            frozen_parameters(layers, model.freeze)
        except SpecError as error:
            raise SpecError(f"model.freeze = {list(model.freeze)}: {error}") from error
    if not model.init:
        return model
    if base_dir is None:
        raise SpecError(
            f"model.init = {model.init!r}: a path of another machine; a swarm shares only the file's SHA-256"
        )
    path = (base_dir / model.init).resolve()
    resolved = msgspec.structs.replace(model, init=str(path), init_sha256=_digest(path))
    if model.init_sha256 not in ("", resolved.init_sha256):
        raise SpecError(
            f"model.init = {model.init!r}: the file has changed: its SHA-256 is now "
            f"{resolved.init_sha256}; restore it or, for a new run, remove model.init_sha256"
        )
    start_parameters(resolved, layers)
    return resolved


def start_parameters(
    model: ModelSpec, layers: Sequence[Layer], classes: Sequence[str] = ()
) -> Mapping[str, np.ndarray] | None:
    """Load the initial parameters from the model file. Parameters that do not fit are omitted, and start untrained.

    If the file has the same `classes` in another order, the last layer is permuted to match.

    Returns:
        The parameters by name; {} if the experiment names no file; None if this machine does not have the file.

    Raises:
        SpecError: If the file has changed or does not fit the layers.
    """
    if not model.init:
        return None if model.init_sha256 else {}
    from gossip.builtin.models.portable import read
    from gossip.builtin.models.pretrained import pretrained_parameters

    path = Path(model.init)
    saved_model = read(path)
    if _digest(path) != model.init_sha256:
        raise SpecError(f"model.init = {model.init!r}: the file has changed since the experiment was read; restore it")
    if saved_model.backbone_sha256 != model.backbone_sha256:
        raise SpecError(
            f"model.init = {model.init!r}: its backbone is {saved_model.backbone or 'none'}, and this experiment's is "
            f"{model.backbone or 'none'}; expected a model that was trained with the same backbone"
        )
    try:
        return pretrained_parameters(saved_model, layers, classes).parameters
    except SpecError as error:
        raise SpecError(f"model.init = {model.init!r}: {error}") from error


def inherited_calibration(model: ModelSpec, train: TrainSpec, recipe: Recipe) -> Calibration | None:
    """Return the initial model's calibration if a few unweighted samples continue that model, and otherwise None.

    They are too few for a new one. Training then applies its offsets, so that they still hold. An added class has 0.
    Many samples that add a class keep the offsets too, since they do not show the real class shares.
    """
    are_few = train.init_samples > recipe.train_samples
    if not (model.init and train.class_weights == "none" and (are_few or added_labels(model, train, recipe))):
        return None
    from gossip.builtin.models.portable import read

    saved_model = read(Path(model.init))
    if not set(saved_model.classes) <= set(recipe.classes) or not (are_few or saved_model.calibration.offsets):
        return None
    offsets = dict(zip(saved_model.classes, saved_model.calibration.offsets, strict=False))
    reordered = tuple(offsets.get(name, 0.0) for name in recipe.classes) if offsets else ()
    return msgspec.structs.replace(saved_model.calibration, offsets=reordered)


def added_labels(model: ModelSpec, train: TrainSpec, recipe: Recipe) -> tuple[int, ...]:
    """Return the classes that unweighted samples add to the initial model, if they continue that model."""
    if not (model.init and train.init_samples and train.class_weights == "none"):
        return ()
    from gossip.builtin.models.portable import read

    known = set(read(Path(model.init)).classes)
    added = tuple(label for label, name in enumerate(recipe.classes) if name not in known)
    return added if known <= set(recipe.classes) else ()


def initial_model_event_fields(section: ModelSpec, recipe: Recipe, model: Model) -> dict[str, Any]:
    """Return the fields of the `started_from` event, which describes the initial model.

    "frozen" counts the frozen parameters. "fresh" names the parameters that the model file does not provide. "other"
    contains "normalisation" or "classes" if these differ between the data set and the model file. If this machine lacks
    the file, "why" holds a message that says so.
    """
    # `model.segments` lists the index ranges of the values that are not frozen.
    frozen = model.dim - sum(int(row["end"] - row["start"]) for row in model.segments)
    fields: dict[str, Any] = {"file": section.init, "sha256": section.init_sha256, "frozen": frozen}
    if model.start is None:
        reason = "the file is not on this machine: other members send all parameters, those of frozen layers in 8 bits"
        return fields | {"why": reason}
    if not section.init:
        return fields
    from gossip.builtin.models.portable import read

    saved_model = read(Path(section.init))
    differences = {"normalisation": (recipe.mean, recipe.std) != (saved_model.mean, saved_model.std)}
    differences["classes"] = sorted(recipe.classes) != sorted(saved_model.classes)
    fresh = [name for name in model.layout if name not in model.start]
    return fields | {"fresh": fresh, "other": [name for name, differs in differences.items() if differs]}


def _digest(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise SpecError(f"model.init = {str(path)!r}: cannot be read ({error.strerror})") from error
