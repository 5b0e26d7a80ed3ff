"""What does it cost to prepare data, to train while it arrives, and to train on more than fits into memory?

    prepare      The time that Pillow alone takes to decode and resize the pictures of GOSSIP_DATA/caltech101-subset to
                 128 x 128, with a thread per core, divided by the time of `gossip data prepare`. Both are timed
                 alternately, and the median ratio is reported.
    arrival      A node on a 10 mbit/s link, with MNIST on a web server or already on its disk: the share of the data
                 that has arrived at its first step, the accuracy in both cases, and the total time relative to the
                 longer of download and training.
    swarm        Eight nodes each need all of MNIST: how many copies does the server send? The server stops once every
                 chunk has reached some node.
    memory       Steps per second of an MLP whose memory limit is a quarter of the data's size, relative to the speed
                 with all the data in memory.
    --kills N    `gossip data prepare` is killed by SIGKILL at a random moment and restarted, N times, and so is a
                 download. No file may differ from an undisturbed run's, and at most one chunk may be sent again.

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
from harness.cli import ArgumentParser, Option, print_result, run_script
from harness.grid import Row, temporary_folder
from harness.tasks.data import arrival, kills, memory

IMAGE_SIZE = 128
ROUNDS = 3


def decode_and_resize(content: bytes) -> np.ndarray:
    with Image.open(io.BytesIO(content)) as picture:
        return np.asarray(picture.convert("RGB").resize((IMAGE_SIZE, IMAGE_SIZE), Image.Resampling.LANCZOS))


def measure_prepare(source: Path) -> Row:
    """Compare the time of preparing a data set with the time that Pillow alone needs for its images ("bare_s")."""
    tree = open_tree(source)
    options = ImageOptions(size=(IMAGE_SIZE, IMAGE_SIZE))
    rounds = []
    pictures = [tree.read(name) for name in tree.pictures]
    for _ in range(ROUNDS):
        with ThreadPoolExecutor(available_cores()) as pool, temporary_folder() as folder:
            pillow_s = timeit(lambda: list(pool.map(decode_and_resize, pictures)), number=1)
            prepare_s = timeit(lambda: prepare(plan(open_source(source), options), folder, "bench"), number=1)
        rounds.append((pillow_s, prepare_s, pillow_s / prepare_s))
    pillow_s, prepare_s, ratio = np.median(rounds, 0)
    return {"pictures": len(pictures), "bare_s": pillow_s, "prepare_s": prepare_s, "prepare": ratio}


def dataset_folder(name: str) -> Path:
    folder = Path(os.environ.get("GOSSIP_DATA", ""), name)
    if not folder.is_dir():
        raise SystemExit(f"GOSSIP_DATA names no folder with {name} in it")
    return folder.absolute()


PARTS = {
    "prepare": lambda: measure_prepare(dataset_folder("caltech101-subset")),
    "arrival": lambda: arrival.measure_one_node(dataset_folder("mnist")),
    "swarm": lambda: arrival.measure_swarm(dataset_folder("mnist")),
    "memory": memory.measure,
}


def main() -> None:
    only = Option(list(PARTS), choices=list(PARTS), nargs="*")
    args = ArgumentParser(__doc__, only=only, kills=0, json=False).parse_args()
    metrics = {key: value for part in args.only for key, value in PARTS[part]().items()}
    if args.kills:
        metrics |= kills.measure_preparation(dataset_folder("caltech101-subset"), IMAGE_SIZE, args.kills)
        metrics |= kills.measure_download(dataset_folder("mnist"), args.kills)
    print_result(metrics, args.json)


if __name__ == "__main__":
    run_script(main)
