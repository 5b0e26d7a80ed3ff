"""How much does the suggested model learn from a few pictures, compared with a plain CNN?

    python analysis/bench/pictures.py FOLDER [--sets 6x20 10x100] [--seeds 3] [--only alone non-iid]
        [--change train.batch=32 ...]

FOLDER has a subfolder of pictures for each class. For every seed, a set such as 6x20 takes six classes at random and 20
pictures of each to train on, and holds out up to 50 others. `--change` tries another setting of the experiment.

    plain    a CNN as tutorials have it, on one node: three convolutions, each with a pool, two dense layers, and AdamW
    alone    what `gossip train FOLDER --nodes 1 --backbone none` suggests
    iid      the same for four nodes that have a quarter of the pictures each; also called "dealt"
    non-iid  the same for four nodes that each have different classes; also called "unlike"

Swarms are simulated, so a busy machine makes this slower, but not worse.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import statistics
import tempfile
import tomllib
from pathlib import Path
from typing import Any

import gossip

NODES, HELD_OUT = 4, 50
MODELS = ("plain", "alone", "dealt", "unlike")
PLAIN = {
    "model.layers": [
        *("conv 16 3x3 same", "relu", "maxpool 2", "conv 32 3x3 same", "relu", "maxpool 2"),
        *("conv 64 3x3 same", "relu", "maxpool 2", "dense 128", "relu", "dense classes"),
    ],
    "train.optimizer": "adamw",
    "train.learning_rate": 0.001,
    "train.batch": 32,
    "train.weight_decay": 0.0,
    "train.augment": [],
}


def draw(pictures: Path, classes: int, each: int, seed: int, drawn: Path) -> None:
    """Copy a small set, already divided into a folder for training and one for testing."""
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


def accuracy(model: str, drawn: Path, classes: int, changes: dict[str, Any], run: Path) -> float:
    if model == "plain":
        changes = PLAIN | {"seed": changes["seed"]}
    if model in ("non-iid", "unlike"):
        changes = changes | {"data.partition": f"classes({-(-classes // NODES)})"}
    nodes = 1 if model in ("plain", "alone") else NODES
    found = gossip.simulate(drawn, changes, nodes=nodes, together=True, folder=run, backbone="none").accuracy
    assert found is not None
    return found


def change(text: str) -> tuple[str, Any]:
    """ "train.batch=32" as a key and its value; what is no TOML is a word."""
    key, _, value = text.partition("=")
    try:
        return key, tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return key, value


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--sets", nargs="+", default=["6x20", "10x100"], metavar="CLASSESxPICTURES")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=(*MODELS, "iid", "non-iid"), default=MODELS)
    parser.add_argument("--change", nargs="+", type=change, default=[], metavar="KEY=VALUE")
    given = parser.parse_args()
    print("set     " + "".join(f"{model:>8}" for model in given.only))
    for name in given.sets:
        classes, each = map(int, name.split("x"))
        scores: dict[str, list[float]] = {model: [] for model in given.only}
        for seed in range(1, given.seeds + 1):
            with tempfile.TemporaryDirectory() as folder:
                os.environ["GOSSIP_CACHE"] = folder
                drawn = Path(folder, "drawn")
                draw(given.folder, classes, each, seed, drawn)
                for model in given.only:
                    changes = {"seed": seed, **dict(given.change)}
                    scores[model].append(accuracy(model, drawn, classes, changes, Path(folder, model)))
        print(f"{name:8}" + "".join(f"{statistics.fmean(found):8.1%}" for found in scores.values()), flush=True)


if __name__ == "__main__":
    main()
