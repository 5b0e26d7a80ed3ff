"""Compares the model that gossip suggests for small image data sets with a plain CNN.

FOLDER has a subfolder of pictures for each class. For every seed, a set such as 6x20 takes six classes at random and 20
pictures of each to train on, and holds out up to 50 others. `--change` tries another setting of the experiment.

    plain    a typical tutorial CNN, on one node: three convolutions, each with a pool, two dense layers, and AdamW
    alone    what `gossip train FOLDER --nodes 1 --backbone none` suggests
    iid      the same for four nodes that have a quarter of the pictures each; also called "dealt"
    non-iid  the same for four nodes that each have different classes; also called "unlike"

Swarms are simulated, so a busy machine makes this slower, but not worse.
"""

import random
import shutil
import tomllib
from argparse import Namespace
from functools import partial
from pathlib import Path
from typing import Any

import _paths  # noqa: F401

import gossip
from harness.cli import Argument, ArgumentParser, Option, main_of, report
from harness.grid import Row, grid, scratch

NODES = 4
HELD_OUT = 50
MODELS = ("plain", "alone", "dealt", "unlike")
CONVOLUTIONS = [text for width in (16, 32, 64) for text in (f"conv {width} 3x3 same", "relu", "maxpool 2")]
PLAIN = {
    "model.layers": [*CONVOLUTIONS, "dense 128", "relu", "dense classes"],
    "train": {"optimizer": "adamw", "learning_rate": 0.001, "batch": 32, "weight_decay": 0.0, "augment": []},
}


def draw(pictures: Path, classes: int, each: int, seed: int, drawn: Path) -> None:
    """Copy a random subset of the pictures into the folders `train` and `test` of `destination`."""
    rng = random.Random(seed)
    for folder in rng.sample(sorted(path for path in pictures.iterdir() if path.is_dir()), classes):
        files = sorted(path for path in folder.iterdir() if path.is_file())
        if len(files) <= each:
            raise SystemExit(f"{folder}: {len(files)} pictures; expected more than {each}, to hold some out")
        rng.shuffle(files)
        for part, chosen in (("train", files[:each]), ("test", files[each : each + HELD_OUT])):
            (drawn / part / folder.name).mkdir(parents=True)
            for file in chosen:
                shutil.copyfile(file, drawn / part / folder.name / file.name)


def play(given: Namespace, pictures: str, model: str, seed: int) -> Row:
    classes, each = map(int, pictures.split("x"))
    changes = {"seed": seed, **(PLAIN if model == "plain" else dict(given.change))}
    if model in ("non-iid", "unlike"):
        changes["data.partition"] = f"classes({-(-classes // NODES)})"
    nodes = 1 if model in ("plain", "alone") else NODES
    with scratch(as_cache=True) as folder:
        drawn = folder / "sample"
        draw(given.folder, classes, each, seed, drawn)
        run = gossip.simulate(drawn, changes, nodes=nodes, together=True, folder=folder / "run", backbone="none")
    return {"accuracy": run.accuracy}


def change(text: str) -> tuple[str, Any]:
    """Parse an override such as "train.batch=32". A value that is not valid TOML is taken as a string."""
    key, _, value = text.partition("=")
    try:
        return key, tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return key, value


def main() -> None:
    given = ArgumentParser(
        __doc__,
        folder=Argument(type=Path),
        sets=["6x20", "10x100"],
        seeds=3,
        only=Option(MODELS, choices=[*MODELS, "iid", "non-iid"]),
        change=Option([], "KEY=VALUE", type=change),
    ).parse_args()
    report(grid(partial(play, given), range(1, given.seeds + 1), pictures=given.sets, model=given.only))


if __name__ == "__main__":
    main_of(main)
