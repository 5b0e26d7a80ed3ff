"""Measures the accuracy of four non-IID nodes on Caltech-101, without a pretrained backbone.

The data set has 30 images of 128 x 128 pixels per class. Three models are compared:

    autograd     the convnet of the HIPS autograd examples, 1.6 million parameters at this size
    modern       what `gossip train FOLDER --backbone none` suggests
    retrained    a CIFAR-10 model of which only the last layer is trained, on images of its size

Each is trained twice: with classes that only one node holds, and with a tenth of everybody's pictures on top (`[data]
share`). Accuracy is that of the nodes' own models on the held-out pictures, the mean and the worst; chance level is 1
%. Megabytes are those that all nodes sent. analysis/bench/pretrained.py has the same task with a backbone.
"""

import os
import time
from argparse import Namespace
from functools import partial
from pathlib import Path
from typing import Any

import gossip
from gossip.data.sources.preparing import ImageOptions
from gossip.models.portable import read
from gossip.runs.trained_model import model_file
from gossip.spec.own_data import Prepared, like, preparation_of, suggested
from harness.cli import ArgumentParser, Option, main_of, report, some_of
from harness.grid import Row, grid, scratch

NODES = 4
CLASSES = 26  # the most that one node holds, of 102
SIDE = 128
TRAINED = ("conv", "dense", "batchnorm", "groupnorm")  # layers with parameters


def prepared(source: Path, options: ImageOptions) -> Prepared:
    work = preparation_of(source, options=options)
    return work.finished() or work.run()


def experiment(name: str, source: Path, init: Path | None) -> dict[str, Any]:
    """Return the experiment's settings for the model called `name`."""
    if name == "retrained":
        if init is None:
            raise SystemExit("retrained needs --init: a run of gossip train cifar10, or its model")
        table = suggested(prepared(source, like(read(init))), "caltech101", NODES, init)
        layers = table["model"]["layers"][:-1]
        table["model"]["freeze"] = [f"{n}.*" for n, text in enumerate(layers) if text.split()[0] in TRAINED]
        return table
    table = suggested(prepared(source, ImageOptions(size=(SIDE, SIDE))), "caltech101", NODES)
    if name == "autograd":
        table["model"] = {"preset": "autograd-convnet"}
        table["train"]["learning_rate"] = 0.003  # it has no normalisation: at 0.02 the loss overflows
    return table


def play(given: Namespace, model: str, share: str) -> Row:
    table = experiment(model, given.data, model_file(given.init) if given.init else None)
    changes = {"data.partition": f"classes({CLASSES})", "data.share": share, "train.samples": given.samples}
    began = time.monotonic()
    with scratch() as folder:
        run = gossip.train(table, changes, nodes=NODES, folder=folder / "run")
    cost = {"seconds": time.monotonic() - began, "mb": sum(node["bytes_sent"] for node in run.nodes) / 1e6}
    return {"mean": run.result["accuracy_mean"], "worst": run.result["accuracy_min"], **cost}


def main() -> None:
    given = ArgumentParser(
        __doc__,
        data=Path(os.environ.get("GOSSIP_DATA", "."), "caltech101-subset"),
        init=Option("", "a run of `gossip train cifar10`, or its model"),
        samples=80_000,
        only=some_of(["autograd", "modern", "retrained"]),
    ).parse_args()
    report(grid(partial(play, given), model=given.only, share=["", "10%"]))


if __name__ == "__main__":
    main_of(main)
