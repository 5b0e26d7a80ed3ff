"""What does it cost to prepare data, to train while it arrives, and to train on more than fits into memory?

    prepare      The time that Pillow alone takes to decode and resize the pictures of GOSSIP_DATA/caltech101-subset to
                 128 x 128, with a thread per core, divided by that of `gossip data prepare`, in turns; the median of
                 the ratios.
    arrival      A node on a 10 mbit/s link, with MNIST on a web server or already on its disk: the share of the data
                 that has arrived at its first step, the accuracy in both cases, and the total time relative to the
                 longer of download and training.
    swarm        Eight nodes each need all of MNIST: how many copies does the server send? The server stops once every
                 chunk has reached some node.
    memory       Steps per second of an MLP whose memory limit is a quarter of the data's size, relative to those with
                 all the data in memory.
    --kills N    `gossip data prepare`, and then a download, are started again and again, and ended by SIGKILL at a
                 random moment, N times. No file may differ from an undisturbed run's, and at most one chunk may be sent
                 again.

arrival, swarm and memory need root: they use network namespaces and control groups.
"""

import io
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from timeit import timeit

import _paths  # noqa: F401
import numpy as np
from PIL import Image

from gossip.data.sources.opening import open_source
from gossip.data.sources.preparing import ImageOptions, plan, prepare
from gossip.data.sources.trees import open_tree
from gossip.platforms.limits import available_cores
from harness.cli import ArgumentParser, Option, main_of, show
from harness.grid import Row, scratch
from harness.tasks.data import arrival, kills, memory

SIDE = 128
ROUNDS = 3


def pixels(content: bytes) -> np.ndarray:
    with Image.open(io.BytesIO(content)) as picture:
        return np.asarray(picture.convert("RGB").resize((SIDE, SIDE), Image.Resampling.LANCZOS))


def timed_prepare(source: Path) -> Row:
    """Compare the time of preparing a data set with the time that Pillow alone needs for its images."""
    tree = open_tree(source)
    options = ImageOptions(size=(SIDE, SIDE))
    rounds = []
    pictures = [tree.read(name) for name in tree.pictures]
    for _ in range(ROUNDS):
        with ThreadPoolExecutor(available_cores()) as pool, scratch() as folder:
            bare_s = timeit(lambda: list(pool.map(pixels, pictures)), number=1)
            prepare_s = timeit(lambda: prepare(plan(open_source(source), options), folder, "bench"), number=1)
        rounds.append((bare_s, prepare_s, bare_s / prepare_s))
    bare_s, prepare_s, ratio = np.median(rounds, 0)
    return {"pictures": len(pictures), "bare_s": bare_s, "prepare_s": prepare_s, "prepare": ratio}


def source_of(name: str) -> Path:
    folder = Path(os.environ.get("GOSSIP_DATA", ""), name)
    if not folder.is_dir():
        raise SystemExit(f"GOSSIP_DATA names no folder with {name} in it")
    return folder.absolute()


PARTS = {
    "prepare": lambda: timed_prepare(source_of("caltech101-subset")),
    "arrival": lambda: arrival.one_node(source_of("mnist")),
    "swarm": lambda: arrival.swarm(source_of("mnist")),
    "memory": memory.measure,
}


def main() -> None:
    only = Option(list(PARTS), choices=list(PARTS), nargs="*")
    given = ArgumentParser(__doc__, only=only, kills=0, json=False).parse_args()
    found = {key: value for part in given.only for key, value in PARTS[part]().items()}
    if given.kills:
        found |= kills.preparing(source_of("caltech101-subset"), SIDE, given.kills)
        found |= kills.downloading(source_of("mnist"), given.kills)
    show(found, given.json)


if __name__ == "__main__":
    main_of(main)
