"""Reads and checks an experiment: one TOML file that says what a swarm trains, and how.

All nodes must agree on the settings outside `[node]`. These settings are serialised as JSON, called the canonical form.
That form is hashed, and nodes with different hashes refuse each other. `[node]` holds the settings of one machine. An
error in the file raises one SpecError, which names the file, the key, the value and what was expected.
"""

import difflib
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints

import msgspec
from msgspec import Meta

from gossip.builtin.backbones.catalog import NONE, find_backbone
from gossip.builtin.models.layers import Layer, preset_layers, resolve_layers
from gossip.builtin.spec.backbone_keys import image_layer_of, recipe_of_features, with_backbone_settings, with_head
from gossip.builtin.spec.initial_model import validate_initial_model
from gossip.builtin.spec.sections import DataSpec, ExchangeSpec, ModelSpec, NodeSpec, TrainSpec
from gossip.data.partition import Partition, parse_partition
from gossip.data.recipes import Recipe, find_recipe
from gossip.data.sample import Sample, parse_sample
from gossip.errors import SpecError, cause
from gossip.platforms import shell
from gossip.platforms.files import local_name
from gossip.swarm.description import CANONICAL_BYTES_MAX, Name, Owner, RunDescription, canonical_json, hash_of
from gossip.swarm.protocol.exchanging.momentum import momentum_setting_error
from gossip.util.shipped import experiment_folder
from gossip.util.strict_json import parse_json
from gossip.util.text import TEXT_BYTES_MAX, decode, normalised
from gossip.util.toml import parse_toml, toml_value
from gossip.util.units import format_bytes, parse_byte_size, parse_data_rate, parse_duration

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

NAME_MAX = 64  # the maximum length of an experiment's name, in characters

# The settings that were added after the first release, as (section, key, default).
KEYS_ADDED_AFTER_FIRST_RELEASE = (
    ("data", "share", ""),
    ("model", "torch", ()),
    ("model", "backbone", ""),
    ("model", "backbone_sha256", ""),
    ("train", "scaling", "none"),
    ("train", "early_stop_after", ""),
    ("train", "class_weights", "auto"),
    ("train", "steps_per_s", 0.0),
    ("train", "prior_precision", 0.0),
    ("train", "init_samples", 0),
)
# The settings whose values have a unit, as (section, key, parser).
SETTINGS_WITH_UNITS = (
    ("train", "time", parse_duration),
    ("train", "early_stop_after", parse_duration),
    ("node", "upload", parse_data_rate),
    ("node", "data_memory", parse_byte_size),
    ("node", "data_disk", parse_byte_size),
)


class Experiment(msgspec.Struct, frozen=True, kw_only=True):
    """A validated experiment. Use `load` to read it from a file, or `from_canonical` if a peer sent it."""

    name: str
    seed: int
    owner: str = ""  # the Ed25519 public key (64 hex digits) that verifies commands; "" until the swarm is founded
    data: DataSpec
    model: ModelSpec
    train: TrainSpec
    exchange: ExchangeSpec
    node: NodeSpec
    recipe: Recipe
    note: str = ""  # tells the user if the file's model was replaced; not shared with the swarm

    @property
    def partition(self) -> Partition:
        return parse_partition(self.data.partition)

    @property
    def sample(self) -> Sample:
        return parse_sample(self.data.sample)

    @property
    def trains_while_data_arrives(self) -> bool:
        """Whether training can start while the data set's files (chunks) are still being downloaded.

        This needs an IID partition of the full data set. Other partitions can be computed only once all labels are
        known.
        """
        uses_full_dataset = self.sample.is_all and self.data.share == ""
        return self.recipe.is_chunked and self.partition.kind == "iid" and uses_full_dataset

    @property
    def lacks_features(self) -> bool:
        """Whether the backbone's features must still be computed, by `features.with_features`, before training."""
        return bool(self.model.backbone) and not self.recipe.backbone

    @property
    def recipe_trained_on(self) -> Recipe:
        """The recipe of the model's actual inputs. If features are not computed yet, their expected recipe."""
        if not self.lacks_features:
            return self.recipe
        sampled = self.sample.size(self.recipe.train_samples, len(self.recipe.classes))
        return recipe_of_features(self.recipe, find_backbone(self.model.backbone), sampled)

    def on_features(self, recipe: Recipe, path: str) -> Experiment:
        """Return a copy that trains on computed features.

        The copy's data.sample is cleared, because the features were computed only for the selected subset.
        """
        data = msgspec.structs.replace(self.data, recipe=path, sample="")
        return msgspec.structs.replace(self, recipe=recipe, data=data, note="")

    def with_features_of(self, swarms: Experiment) -> Experiment:
        """Return a copy that uses the features that the swarm has already computed.

        `swarms` is the swarm's experiment. If this experiment needs no features or different features, return self.

        Members share one copy of the features, because locally computed ones would differ in their last bits.
        """
        local_key, swarm_key = (
            (recipe.backbone_sha256, recipe.classes, recipe.train_samples)
            for recipe in (self.recipe_trained_on, swarms.recipe)
        )
        return (
            self.on_features(swarms.recipe, swarms.data.recipe)
            if self.lacks_features and local_key == swarm_key
            else self
        )

    def indices_of(self, shard: int, labels: NDArray[np.uint16]) -> NDArray[np.int64]:
        """Return a shard's sorted sample indices, int64[m]. The shards divide what data.sample selects.

        With data.share, every shard also includes the same shared subset.

        Args:
            shard: The index of the shard, the part of the data that one node trains on.
            labels: uint16[n], the labels of all training samples.

        Raises:
            SpecError: If the shard index is out of range.
        """
        classes = len(self.recipe.classes)
        sampled = self.sample.take(labels, classes, self.seed)
        shard_indices = sampled[self.partition.shard(labels[sampled], classes, self.data.shards, shard, self.seed)]
        if self.data.share == "":
            return shard_indices
        import numpy as np

        common = parse_sample(self.data.share).take(labels[sampled], classes, self.seed)
        return np.union1d(shard_indices, sampled[common])

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layer chain with its shapes resolved against the recipe's images."""
        texts = preset_layers(self.model.preset) if self.model.preset else self.model.layers
        return resolve_layers(texts, self.recipe_trained_on.shape, len(self.recipe.classes))

    def canonical(self) -> bytes:
        """Return the part that a swarm shares, as JSON with sorted keys. It is hashed, and sent to joining nodes."""
        shared = msgspec.to_builtins(self)
        del shared["node"], shared["note"]
        shared["data"]["recipe"] = self.recipe.name  # not its path, which is private; `recipe` holds its content
        # Omit newer keys that have their default values, so that stored runs keep their hash.
        for section, key, default in KEYS_ADDED_AFTER_FIRST_RELEASE:
            if (shared[section][key] or default) == default:
                del shared[section][key]
        shared["model"]["init"] = ""  # this path is private too; `init_sha256` identifies the file
        shared["layers"] = [layer.text for layer in self.layers]
        return canonical_json(shared)

    def to_toml(self, recipe: str = "", init: str = "") -> str:
        """Return the experiment as TOML that `load` reads, with defaults written out.

        Args:
            recipe: If not empty, replaces data.recipe.
            init: If not empty, replaces model.init.
        """
        lines = [f"name = {toml_value(self.name)}", f"seed = {self.seed}", f"owner = {toml_value(self.owner)}"]
        for section in SECTIONS:
            values = msgspec.to_builtins(getattr(self, section))
            if section == "data" and recipe:
                values["recipe"] = recipe
            if section == "model" and init:
                values["init"] = init
            lines += ["", f"[{section}]", *_toml_lines(values)]
        return "\n".join(lines) + "\n"

    @property
    def hash(self) -> bytes:
        """First 8 bytes of the SHA-256 of the canonical form."""
        return hash_of(self.canonical())

    @property
    def description(self) -> RunDescription:
        """What a node and its swarm need to know of this experiment."""
        return RunDescription.read(self.canonical(), self.name)

    def owned_by(self, owner: str) -> Experiment:
        """Return a copy with this owner key. With "", the copy has no owner, like the file that founded the swarm."""
        return msgspec.structs.replace(self, owner=owner)

    def as_begun(self, stored: Path) -> Experiment:
        """Return a copy that can resume a run started by an older version of gossip.

        Built-in and suggested experiments set some [train] keys that older versions did not have. Those keys are reset
        to their defaults, so that the command that started the run still yields the same experiment.

        Args:
            stored: The experiment file that the run saved. If it is missing or unreadable, nothing is reset.
        """
        try:
            stored_train = parse_toml(read_text(stored)).get("train", {})
        except SpecError, ValueError:
            return self
        defaults: dict[str, Any] = {
            key: default
            for section, key, default in KEYS_ADDED_AFTER_FIRST_RELEASE
            if section == "train" and key not in stored_train
        }
        is_table = not self.recipe.backbone and (self.recipe.shape[0] == 1 or self.recipe.dtype == "float32")
        is_weighted = self.train.class_weights == "balanced" or self.recipe.is_own
        if ("class_weights" in defaults and is_weighted) or ("prior_precision" in defaults and is_table):
            # The versions that added these keys also changed the suggested weight decay, so restore the old value.
            defaults["weight_decay"] = stored_train.get("weight_decay", 0.0)
        return msgspec.structs.replace(self, train=msgspec.structs.replace(self.train, **defaults))

    def on_this_machine(self, **options: str) -> Experiment:
        """Return a copy whose [node] settings are overridden by the non-empty `options`."""
        return msgspec.structs.replace(self, node=self.node.with_overrides(**options))


SECTIONS: dict[str, type[msgspec.Struct]] = {
    "data": DataSpec,
    "model": ModelSpec,
    "train": TrainSpec,
    "exchange": ExchangeSpec,
    "node": NodeSpec,
}
TOP_LEVEL = {
    "name": Name,
    "seed": Annotated[int, Meta(ge=0, lt=2**32, description="a whole number from 0 to 4294967295")],
    "owner": Owner,
}


def recipe_to_toml(recipe: Recipe) -> str:
    """Return the recipe as TOML text that `read_recipe` can read."""
    values = msgspec.to_builtins(recipe)
    files = values.pop("files")
    lines = _toml_lines(values)
    for file in files:
        lines += ["", "[[files]]", *_toml_lines(file)]
    return "\n".join(lines) + "\n"


def _toml_lines(values: dict[str, Any]) -> list[str]:
    return [f"{key} = {toml_value(value)}" for key, value in values.items() if value not in ("", [], ())]


# Overriding a key on the left removes the [model] key on the right. A model has either a preset or layers, and the old
# checksum does not match a new backbone.
CONFLICTING_KEYS = {"model.preset": "layers", "model.layers": "preset", "model.backbone": "backbone_sha256"}


def load(path: str | Path, changes: Mapping[str, Any] | None = None) -> Experiment:
    """Read and validate an experiment file.

    Args:
        path: The file's path, or the name of a built-in experiment.
        changes: Overrides by key, such as {"train.batch": 64}. If they add model.backbone to a convolutional model or a
            built-in experiment, [model] and [train] are replaced by the defaults for a linear classification head.

    Raises:
        SpecError: If the file is unreadable or invalid. The message is one line.
    """
    path = find_experiment(path)
    return parse(read_text(path), path, changes)


def find_experiment(name_or_path: str | Path) -> Path:
    """Return the path of an experiment file, given as a path or as the name of an experiment that gossip comes with.

    A file of that name in the working folder takes precedence. Raises SpecError if the name is unknown.
    """
    path = Path(name_or_path)
    if path.suffix == ".toml" or len(path.parts) != 1 or path.is_file():
        return path
    built_in = {file.stem: file for file in sorted(experiment_folder().glob("*.toml"))}
    if len(path.name) > NAME_MAX:
        raise SpecError(f"{path.name[:16]}...: no such file; a ticket goes after --join: gossip node --join TICKET")
    if path.name not in built_in:
        known = ", ".join(built_in)
        problem = "a folder" if path.is_dir() else "no such file or folder"
        raise SpecError(f"{path}: {problem}, and no experiment of that name; known by name: {known}")
    return built_in[path.name]


def is_known(name: str | Path) -> bool:
    """Return whether gossip comes with an experiment of this name."""
    return len(Path(name).parts) == 1 and (experiment_folder() / f"{name}.toml").is_file()


def read_text(path: Path) -> str:
    """Return the text of an experiment file. Raises SpecError."""
    try:
        if path.stat().st_size > TEXT_BYTES_MAX:
            raise ValueError(f"more than {format_bytes(TEXT_BYTES_MAX)}")
        return decode(path.read_bytes())
    except (OSError, ValueError) as error:
        raise SpecError(f"{path}: cannot read the experiment file ({cause(error)}); expected a TOML file") from error


def parse(text: str, path: Path, changes: Mapping[str, Any] | None = None) -> Experiment:
    """Return the experiment that `text`, from the file `path`, describes; `changes` as for `load`. Raises SpecError."""
    try:
        table = parse_toml(text)
    except ValueError as error:
        raise SpecError(f"{path}: not valid TOML: {error}") from error
    table.setdefault("name", name_of(path))
    return from_table(table, changes, str(path), beside=path.parent)


def name_of(path: Path) -> str:
    """Derive a valid run name from a path, without accents, spaces or brackets."""
    plain = normalised("NFKD", path.stem).encode("ascii", "ignore").decode()
    return local_name(re.sub(r"[^A-Za-z0-9._-]+", "-", plain).strip("-._"))[:NAME_MAX] or "experiment"


def from_table(
    table: Mapping[str, Any],
    changes: Mapping[str, Any] | None = None,
    source: str = "the experiment",
    beside: Path = Path(),
) -> Experiment:
    """Build and validate an experiment from a dictionary.

    Args:
        table: The settings, nested as in an experiment file: {"data": {"recipe": "mnist"}, ...}.
        changes: Overrides, as for `load`.
        source: The name of the experiment in error messages.
        beside: The folder against which relative paths in the settings are resolved.

    Raises:
        SpecError: If a setting is invalid.
    """
    flat_changes = dict(by_dotted_key(changes or {}))
    table_with_head = with_suggested_head(table, flat_changes, source, beside)
    with _error_prefix(f"{source}: "):
        experiment = _build_experiment(_apply_changes(table_with_head or table, flat_changes), beside)
    if table_with_head is None:
        return experiment
    note = (
        f"{experiment.name}: its [model] and [train] are for pixels; with the backbone {experiment.model.backbone}, "
        f"the suggested layers {toml_value(experiment.model.layers)} are trained instead, on "
        f"{experiment.train.samples:,} samples"
    )
    return msgspec.structs.replace(experiment, note=note)


def with_suggested_head(
    table: Mapping[str, Any], changes: Mapping[str, Any], source: str, beside: Path = Path()
) -> dict[str, Any] | None:
    """Replace an image model with a linear classification head, if `changes` adds a backbone to the experiment.

    The arguments are as for `from_table`, but `changes` must be flat, with dotted keys such as "model.backbone".

    Returns:
        The new settings, or None if the model is kept.

    Raises:
        SpecError: If a setting is invalid.
    """
    if str(changes.get("model.backbone") or NONE).lower() == NONE or {"model.layers", "model.preset"} & {*changes}:
        return None
    with _error_prefix(f"{source}: "):
        model = _parse_section(table, "model")
    if model.backbone.lower() not in ("", NONE) or model.init:
        return None
    if not (image_layer_of(model) or beside == experiment_folder()):
        return None
    base_table = {key: value for key, value in table.items() if key not in ("model", "train")}
    data_changes = {key: value for key, value in changes.items() if key.startswith("data.") or key == "model.backbone"}
    with _error_prefix(f"{source}: "):
        base_experiment = _build_experiment(_apply_changes(base_table, data_changes), beside)
        _parse_section(table, "train")
    return with_head(dict(table), base_experiment.recipe_trained_on, base_experiment.data.shards)


def _apply_changes(table: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of `table` with the overrides applied. They have dotted keys such as "train.batch"."""
    table = {key: dict(value) if isinstance(value, Mapping) else value for key, value in table.items()}
    table.setdefault("name", "experiment")
    for key, value in changes.items():
        section, _, name = key.rpartition(".")
        values = table.setdefault(section, {}) if section else table
        if isinstance(values, dict):  # `_build_experiment` refuses anything else
            values.pop(CONFLICTING_KEYS.get(key, ""), None)
            values[name] = value
    return table


def by_dotted_key(changes: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Flatten {"train": {"batch": 64}} to ("train.batch", 64), and convert numpy scalars to Python numbers."""
    for key, value in changes.items():
        if isinstance(value, Mapping):
            yield from ((f"{key}.{name}", inner) for name, inner in by_dotted_key(value))
        else:
            yield key, value.item() if hasattr(value, "item") else value


def from_canonical(text: bytes) -> Experiment:
    """Return the experiment that a swarm has sent to this joining node. Raises SpecError, also for a program's run."""
    if RunDescription.read(text, "the swarm's spec").is_program:
        raise SpecError(
            "this swarm's members train with a program of their own: join it from that program, with "
            "gossip run --join TICKET -- COMMAND"
        )
    try:
        table = parse_json(text)
        layers = table.pop("layers")
        recipe = msgspec.convert(table.pop("recipe"), Recipe)
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise SpecError(f"the swarm's spec cannot be read ({error}); is it another version of gossip?") from error
    with _error_prefix("the swarm's spec: "):
        experiment = _build_experiment(table, recipe=recipe)
    if [layer.text for layer in experiment.layers] != layers:
        raise SpecError(
            f"the swarm's spec: preset {experiment.model.preset!r} has different layers in this "
            "version; use the same version of gossip as the swarm"
        )
    return experiment


def _build_experiment(table: dict[str, Any], base_dir: Path | None = None, recipe: Recipe | None = None) -> Experiment:
    _refuse_unknown_keys(table, (*TOP_LEVEL, *SECTIONS), "")
    top_level_values = {key: _convert_value(table[key], kind, key) for key, kind in TOP_LEVEL.items() if key in table}
    top_level_values.setdefault("seed", 1)
    sections = {name: _parse_section(table, name) for name in SECTIONS}
    model, data, node, train = sections["model"], sections["data"], sections["node"], sections["train"]
    if model.torch:
        raise SpecError(
            "belongs to a program's run, and only names its tensors; expected an experiment of the built-in trainer. "
            "To continue the run, start its program again"
        )
    for section, key, parse_quantity in SETTINGS_WITH_UNITS:
        if value := getattr(sections[section], key):
            with _error_prefix(f"{section}.{key} = "):
                parse_quantity(value)
    if train.optimizer == "adamw" and "learning_rate" not in table.get("train", {}):
        raise SpecError('train.optimizer = "adamw": expected a learning_rate beside it, such as 0.001')
    if train.optimizer == "nesterov" and train.momentum == 0:
        raise SpecError(
            "train.momentum = 0.0: expected a number above 0 with nesterov, such as 0.9; or use the sgd optimizer"
        )
    if refusal := momentum_setting_error(sections["exchange"].momentum, train.shared_momentum, train.optimizer):
        raise SpecError(f"exchange.momentum = {sections['exchange'].momentum!r}: {refusal}")
    with _error_prefix("node."):
        node.check()
    try:
        if "{file}" in node.backup:
            shell.split(node.backup)
    except ValueError as error:
        raise SpecError(f"node.backup = {node.backup!r}: not a command ({error})") from error
    if model.backbone.lower() not in ("", NONE) and not (model.preset or model.layers):
        model = msgspec.structs.replace(model, layers=("dense classes",))
    if bool(model.preset) == bool(model.layers):
        raise SpecError("[model] expects either preset or layers, one of the two")
    if base_dir is not None and data.recipe.endswith(".toml"):
        data = sections["data"] = msgspec.structs.replace(data, recipe=str((base_dir / data.recipe).resolve()))
    with _error_prefix(f"data.recipe = {data.recipe!r}: "):
        recipe = recipe or find_recipe(data.recipe, base_dir)
    model = sections["model"] = with_backbone_settings(recipe, model, train, base_dir)
    with _error_prefix(f"data.partition = {data.partition!r}: "):
        parse_partition(data.partition).check(len(recipe.classes), data.shards)
    with _error_prefix(f"data.sample = {data.sample!r}: "):
        parse_sample(data.sample).check(recipe.train_samples, len(recipe.classes), data.shards)
    with _error_prefix(f"data.share = {data.share!r}: "):
        parse_sample(data.share).size(recipe.train_samples, len(recipe.classes))
    with _error_prefix(f"train.augment = {list(train.augment)}: "):
        train.augmentation.check(recipe.shape)
    experiment = Experiment(**top_level_values, **sections, recipe=recipe)
    with _error_prefix(
        f"model.preset = {model.preset!r}: " if model.preset else f"model.layers = {list(model.layers)}: "
    ):
        layers = experiment.layers
    experiment = msgspec.structs.replace(experiment, model=validate_initial_model(model, layers, base_dir))
    if len(experiment.canonical()) > CANONICAL_BYTES_MAX:
        raise SpecError(f"the spec and its recipe exceed {CANONICAL_BYTES_MAX} bytes; shorten them")
    return experiment


@contextmanager
def _error_prefix(where: str) -> Iterator[None]:
    """Put a file's name, or a key and its value, before the text of a SpecError."""
    try:
        yield
    except SpecError as error:
        raise SpecError(f"{where}{error}") from error


def _parse_section(table: Mapping[str, Any], name: str) -> Any:
    values = table.get(name, {})
    hints = get_type_hints(SECTIONS[name], include_extras=True)
    if not isinstance(values, Mapping):
        raise SpecError(f"{name} = {values!r}: expected a table [{name}]")
    _refuse_unknown_keys(values, tuple(hints), f"{name}.")
    return SECTIONS[name](**{key: _convert_value(value, hints[key], f"{name}.{key}") for key, value in values.items()})


def _convert_value(value: Any, kind: Any, key: str) -> Any:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        expected = next(meta.description for meta in kind.__metadata__ if isinstance(meta, Meta))
        raise SpecError(f"{key} = {value!r}: expected {expected}") from error


def _refuse_unknown_keys(table: Mapping[str, Any], valid_keys: tuple[str, ...], prefix: str) -> None:
    for key, value in table.items():
        if key not in valid_keys:
            suggestions = [f"{name}.{key}" for name, kind in SECTIONS.items() if key in kind.__struct_fields__]
            suggestions = suggestions or [
                prefix + match for match in difflib.get_close_matches(key.lower(), valid_keys, n=1, cutoff=0.5)
            ]
            hint = f"did you mean {suggestions[0]}?" if suggestions else f"known keys: {', '.join(valid_keys)}"
            raise SpecError(f"{prefix}{key} = {value!r}: unknown key; {hint}")
