"""Loads a new labelled table, such as a separate test file, for evaluating a trained model."""

from pathlib import Path

import numpy as np
from msgspec.structs import replace

from gossip.builtin.runs.table_columns import local_table_columns
from gossip.builtin.runs.trained_model import TrainedModel
from gossip.builtin.spec.members_tables import encode_rows_for_swarm
from gossip.data.class_names import same_class
from gossip.data.recipes import Recipe
from gossip.data.sources.features import source_titles
from gossip.data.sources.opening import open_source
from gossip.data.sources.schema import NO_GROUP, ReadOptions
from gossip.data.store import Dataset
from gossip.errors import DataError


def held_out_table(path: Path, trained: TrainedModel, recipe: Recipe) -> tuple[Dataset, list[str]]:
    """Load a table's rows for evaluation, encoded like the training data that `recipe` describes.

    Returns:
        The data set with the recipe's class indices, and warnings about the table.

    Raises:
        DataError: If the table's columns or classes do not match the model.
    """
    options = ReadOptions(group=NO_GROUP, known_columns=tuple(source_titles(trained.columns)))
    # `local_table_columns(...)[1]` is the name of the label column.
    source = open_source(path, local_table_columns(recipe, trained.data_dir)[1], recipe.classes, options)
    if not source.columns or not trained.columns:
        raise DataError(f"{path}: only a model trained on tabular features can be evaluated on a table; give a folder")
    model_class_of = {label: same_class(label, recipe.classes) for label in source.classes}
    row_indices = [number for number, item in enumerate(source.items) if model_class_of[item.label]]
    if not row_indices:
        raise DataError(
            f"{path}: has the classes {', '.join(source.classes[:20])}; expected {', '.join(recipe.classes[:20])}"
        )
    unknown_labels = (item.label for item in source.items if not model_class_of[item.label])
    source.diagnostics.add("rows of classes that the model does not know, left out", *unknown_labels)
    # Encode the table in the same way as the table of a node that joins a run with its own data. That requires a recipe
    # without files, whose format is "own" (uint8 features) or "float-own". `trained.found` is the model file's content.
    recipe_format = "float-own" if recipe.dtype == "float32" else "own"
    target_recipe = replace(
        recipe, format=recipe_format, files=(), columns=trained.columns, formats=trained.found.formats
    )
    rows = encode_rows_for_swarm(source, row_indices, target_recipe, path.name, options)
    items = [source.items[index] for index in row_indices]
    class_indices = {name: index for index, name in enumerate(recipe.classes)}
    labels = np.array([class_indices[model_class_of[item.label]] for item in items], np.uint16)
    dataset = Dataset(rows[:0], labels[:0], rows, labels, test_names=tuple(item.name for item in items))
    return dataset, source.diagnostics.lines()
