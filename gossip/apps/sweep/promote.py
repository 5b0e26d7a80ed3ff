"""Writes ("promotes") a trial's hyperparameters into the swept experiment file, keeping the file's comments."""

import contextlib
import os
import tomllib
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit.exceptions import TOMLKitError

from gossip.apps.sweep.space import Point
from gossip.apps.sweep.trials import BaseConfig
from gossip.builtin.spec import parse
from gossip.builtin.spec.experiment import CONFLICTING_KEYS

PATH_KEYS = (("data", "recipe"), ("model", "init"))  # keys whose values are paths relative to the experiment file


def promoted_spec(base: BaseConfig, point: Point, out: Path, *, adds_scaling: bool = False) -> tuple[str, bool]:
    """Return the experiment file with a trial's hyperparameters filled in.

    Args:
        base: The swept experiment. The sweep's own options, such as --sample, are not included.
        point: The trial's hyperparameters.
        out: Where the file will be written. Relative paths are adjusted to it.
        adds_scaling: Add `train.scaling = "recipe"` unless that key is set. Trials are tuned on a single node, and
            this setting adapts their hyperparameters to the number of nodes in a real run.

    Returns:
        The text of the file, and whether the original's comments were preserved.

    Raises:
        SpecError: If the resulting experiment is invalid.
    """
    changes = dict(point)
    table = tomllib.loads(base.text)
    if adds_scaling and "scaling" not in table.get("train", {}):
        changes.setdefault("train.scaling", "recipe")
    for section, name in PATH_KEYS:
        path = changes.get(f"{section}.{name}") or table.get(section, {}).get(name, "")
        is_path = name == "init" or path.endswith(".toml")  # otherwise it names a built-in data set
        if path and is_path and not Path(path).is_absolute():
            file = (base.path.parent / path).absolute()
            if file.drive == out.absolute().drive:
                file = Path(os.path.relpath(file, out.absolute().parent))
            changes[f"{section}.{name}"] = file.as_posix()
    for key, value in changes.items():
        _set(table, key, value)
    # tomlkit preserves comments, but experiments are read with tomllib. If tomllib does not read the intended values
    # from tomlkit's output, fall back to a file without comments.
    with contextlib.suppress(TOMLKitError, tomllib.TOMLDecodeError):
        text = edit_toml(base.text, changes)
        if tomllib.loads(text) == table:
            parse(text, out)
            return text, True
    experiment = parse(base.text, out, changes)
    return experiment.to_toml(changes.get("data.recipe", ""), changes.get("model.init", "")), False


def edit_toml(text: str, changes: Mapping[str, Any]) -> str:
    """Set dotted keys such as "train.batch" in TOML text, keeping comments and layout. Line ends become LF.

    Raises:
        TOMLKitError: If the text cannot be parsed.
    """
    document = tomlkit.parse(text.replace("\r\n", "\n").rstrip("\n") + "\n")
    for key, value in changes.items():
        _set(document, key, value)
    return tomlkit.dumps(document)


def _set(document: MutableMapping[str, Any], key: str, value: Any) -> None:
    """Set a dotted key, and remove any key that is mutually exclusive with it."""
    section, _, name = key.rpartition(".")
    if section and section not in document:
        document[section] = {}
    values = document[section] if section else document
    values[name] = value
    if (replaced := CONFLICTING_KEYS.get(key, "")) in values:
        del values[replaced]
