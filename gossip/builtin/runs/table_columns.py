"""Looks up how a table's columns were encoded as features, in the prepared data on this machine.

To prepare data means to convert them to the binary files that training reads. The manifest lists the prepared files and
the table's columns.
"""

from contextlib import suppress
from pathlib import Path

from gossip.builtin.spec.own_data import is_prepared, open_prepared
from gossip.data.recipes import Recipe
from gossip.data.sources.scaling import Column, table_image_size
from gossip.data.store import find_local_manifest, recipe_cache_folder
from gossip.errors import GossipError
from gossip.util.column_format import ColumnFormat


def local_table_columns(recipe: Recipe, data_dir: str = "") -> tuple[tuple[Column, ...], str]:
    """Return the feature columns and the label column's name, or ((), "") for images and if they are unknown.

    The label column's name is known only on the machine that prepared the table, not on machines that downloaded it.
    """
    if recipe.backbone:
        return (), ""
    if recipe.columns:  # if each node has its own table, the recipe itself lists the columns
        return recipe.columns, recipe.label or ""
    manifest = find_local_manifest(recipe, data_dir)
    # If the shapes differ, the samples were resized, so the features do not correspond to the columns.
    if manifest is None or recipe.shape != (*table_image_size(len(manifest.columns)), 1):
        return (), ""
    for folder in (Path(data_dir).expanduser(), recipe_cache_folder(recipe)):
        with suppress(GossipError):
            if is_prepared(folder) and (prepared := open_prepared(folder)).recipe.files == recipe.files:
                return manifest.columns, prepared.label
    return manifest.columns, ""


def local_column_formats(recipe: Recipe, data_dir: str = "") -> tuple[ColumnFormat, ...]:
    """Return the units and missing-value codes of a table's columns, from its recipe or its manifest."""
    if recipe.is_own or recipe.backbone:
        return recipe.formats or ()
    manifest = find_local_manifest(recipe, data_dir)
    return (manifest.formats or ()) if manifest else ()
