"""How far do four nodes with different classes come on Caltech-101 without a pretrained network?

    python analysis/caltech101.py [--data GOSSIP_DATA/caltech101-subset] [--samples 80000]

They train what `gossip train FOLDER --backbone none` suggests, on photos of 128 x 128 pixels. Accuracy is that of the
nodes' own models on 612 held-out photos; a guess is 1 %. analysis/bench/pretrained.py has the same with a backbone.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from lab import main_of

import gossip
from gossip.data.sources.preparing import ImageOptions
from gossip.spec.own_data import preparation_of, suggested

NODES, CLASSES, SIDE = 4, 26, 128  # of 102 classes, each of four nodes holds 26 at most


def main(words: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, default=Path(os.environ.get("GOSSIP_DATA", "."), "caltech101-subset"))
    parser.add_argument("--samples", type=int, default=80_000)
    given = parser.parse_args(words)
    work = preparation_of(given.data, options=ImageOptions(size=(SIDE, SIDE)), backbone="none")
    table = suggested(work.finished() or work.run(), "caltech101", NODES)
    table["data"]["partition"] = f"classes({CLASSES})"
    table["train"]["samples"] = given.samples
    with tempfile.TemporaryDirectory() as folder:
        run = gossip.train(table, nodes=NODES, folder=f"{folder}/run")
    found = [node["accuracy"] for node in run.nodes]
    sent = statistics.fmean(node["bytes_sent"] for node in run.nodes) / 1e6
    print(f"mean {statistics.fmean(found):.1%}, worst {min(found):.1%}, {sent:.1f} MB a node")


if __name__ == "__main__":
    sys.exit(main_of(lambda: main(sys.argv[1:])))
