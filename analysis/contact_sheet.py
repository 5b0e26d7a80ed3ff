"""Draws a contact sheet of a data set: one row of images per class, for checking the data by eye.

python analysis/contact_sheet.py OUT.png [--recipe glyphs] [--columns 24] [--data-dir FOLDER]
"""

from pathlib import Path

import click

from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.ui.contact_sheet import contact_sheet, drawable_class_names
from harness.cli import run_script


@click.command()
@click.argument("out", type=click.Path(path_type=Path))
@click.option("--recipe", default="glyphs", show_default=True, help="A data set's name, or the path of its .toml.")
@click.option("--columns", default=24, show_default=True, help="Images per class.")
@click.option("--data-dir", default="", help="A folder that holds the data files.")
def main(out: Path, recipe: str, columns: int, data_dir: str) -> None:
    """Write the first training images of every class to OUT."""
    data_recipe = find_recipe(recipe)
    dataset = load_dataset(data_recipe, data_dir)
    names, legend = drawable_class_names(data_recipe.classes)
    contact_sheet(dataset.train_images, dataset.train_labels, names, columns).save(out)
    if legend:
        print(legend)


if __name__ == "__main__":
    run_script(main)
