"""Parses and validates experiment files, the TOML files that hold the settings of a training run."""

from gossip.spec.experiment import (
    SECTIONS,
    TOP_LEVEL,
    Experiment,
    find_experiment,
    from_canonical,
    from_table,
    hash_of,
    is_known,
    load,
    parse,
    read_text,
    recipe_to_toml,
    without_owner,
)
from gossip.util.toml_writing import toml_value

__all__ = [
    "SECTIONS",
    "TOP_LEVEL",
    "Experiment",
    "find_experiment",
    "from_canonical",
    "from_table",
    "hash_of",
    "is_known",
    "load",
    "parse",
    "read_text",
    "recipe_to_toml",
    "toml_value",
    "without_owner",
]
