"""How far do four nodes with different classes come on Caltech-101 without a backbone? In 128 x 128, 30 of a class.

    autograd     the convnet of the HIPS autograd examples, 1.6 million parameters at this size
    modern       what `gossip train FOLDER --backbone none` suggests
    retrained    a CIFAR-10 model of which only the last layer is trained, on images of its size

Each is trained twice: with classes that only one node holds, and with a tenth of everybody's pictures on top (`[data]
share`). Accuracy is that of the nodes' own models on the held-out pictures, the mean and the worst; a guess is 1 %.
Megabytes are those that all nodes sent. analysis/bench/pretrained.py has the same task with a backbone.

    python analysis/caltech101.py --init runs/cifar10 [--data GOSSIP_DATA/caltech101-subset] [--samples 80000]
        [--only autograd modern retrained]
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lab import main_of

import gossip
from gossip.data.sources.preparing import ImageOptions
from gossip.models.portable import read
from gossip.runs.trained_model import model_file
from gossip.spec.own_data import Prepared, like, preparation_of, suggested

NODES, CLASSES, SIDE = 4, 26, 128  # of 102 classes, each of four nodes holds 26 at most
TRAINED = ("conv", "dense", "batchnorm", "groupnorm")  # layers with parameters
MODELS, SHARES = ("autograd", "modern", "retrained"), ("", "10%")


def prepared(source: Path, options: ImageOptions) -> Prepared:
    work = preparation_of(source, options=options)
    return work.finished() or work.run()


def experiment(name: str, source: Path, init: Path | None) -> dict[str, Any]:
    """The values of an experiment with one of the MODELS."""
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


def main(words: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, default=Path(os.environ.get("GOSSIP_DATA", "."), "caltech101-subset"))
    parser.add_argument("--init", default="")
    parser.add_argument("--samples", type=int, default=80_000)
    parser.add_argument("--only", nargs="+", choices=MODELS, default=MODELS)
    given = parser.parse_args(words)
    init = model_file(given.init) if given.init else None
    print(f"{'model':12}{'share':>7}{'mean':>8}{'worst':>8}{'seconds':>9}{'MB':>8}")
    for name in given.only:
        for share in SHARES:
            table = experiment(name, given.data, init)
            table["data"] |= {"partition": f"classes({CLASSES})", "share": share}
            table["train"]["samples"] = given.samples
            began = time.monotonic()
            with tempfile.TemporaryDirectory() as folder:
                run = gossip.train(table, nodes=NODES, folder=f"{folder}/run")
            seconds = time.monotonic() - began
            found = [100 * node["accuracy"] for node in run.nodes]
            sent = sum(node["bytes_sent"] for node in run.nodes) / 1e6
            shown = f"{statistics.fmean(found):8.1f}{min(found):8.1f}{seconds:9.0f}{sent:8.1f}"
            print(f"{name:12}{share or 'none':>7}{shown}", flush=True)


if __name__ == "__main__":
    sys.exit(main_of(lambda: main(sys.argv[1:])))
