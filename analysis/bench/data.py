"""What does it cost to prepare data, to train while it arrives, and to train on more than fits into memory?

    python analysis/bench/data.py [--json] [--only prepare arrival swarm memory] [--kills 200]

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

All but the first need root: they use network namespaces and control groups.
"""

from __future__ import annotations

import argparse
import hashlib
import io
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import arrival
import numpy as np
from PIL import Image

from gossip.data.sources.opening import open_source
from gossip.data.sources.preparing import ImageOptions, plan, prepare
from gossip.data.sources.trees import open_tree
from gossip.platforms.limits import available_cores

PARTS = ("prepare", "arrival", "swarm", "memory")
SIDE = 128
ROUNDS = 3
LIFE_S = (0.5, 4.0)  # of a process that is killed; it needs a second to begin


def bare(pictures: Sequence[bytes]) -> float:
    """Seconds for all of them with nothing but Pillow."""

    def pixels(content: bytes) -> np.ndarray:
        with Image.open(io.BytesIO(content)) as picture:
            return np.asarray(picture.convert("RGB").resize((SIDE, SIDE), Image.Resampling.LANCZOS))

    began = time.perf_counter()
    with ThreadPoolExecutor(available_cores()) as pool:
        for _ in pool.map(pixels, pictures):
            pass
    return time.perf_counter() - began


def ours(source: Path) -> float:
    """Seconds of `prepare`, from the list of files to the manifest."""
    with tempfile.TemporaryDirectory() as folder:
        began = time.perf_counter()
        prepare(plan(open_source(source), ImageOptions(size=(SIDE, SIDE))), Path(folder), "bench")
        return time.perf_counter() - began


def digest(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(folder.rglob("*"))
        if path.is_file()
    }


def killed(source: Path, kills: int, seed: int = 1) -> dict[str, Any]:
    """How many processes were killed, and the files that differ from an undisturbed run's.

    One that ends before it is killed leaves its data set; the next begins another.
    """
    draw, hits, runs = random.Random(seed), 0, 1
    with tempfile.TemporaryDirectory() as text:
        folder = Path(text)
        words = [sys.executable, "-m", "gossip", "data", "prepare", str(source), "--size", str(SIDE), "--out"]
        quiet: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run([*words, folder / "calm"], check=True, **quiet)
        while hits < kills:
            process = subprocess.Popen([*words, folder / f"{runs}"], **quiet)
            try:
                process.wait(draw.uniform(*LIFE_S))
                runs += 1
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
                hits += 1
        subprocess.run([*words, folder / f"{runs}"], check=True, **quiet)
        calm = digest(folder / "calm")
        found = {number: digest(folder / f"{number}") for number in range(1, runs + 1)}
        differ = {name for each in found.values() for name, _ in calm.items() ^ each.items()}
        return {"kills": hits, "data_sets": runs, "differ": sorted(differ)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--only", nargs="*", choices=PARTS, default=PARTS)
    given = parser.parse_args()
    mnist = Path(os.environ.get("GOSSIP_DATA", ""), "mnist")
    found: dict[str, Any] = timed_prepare(parser) if "prepare" in given.only else {}
    found |= arrival.arrival(mnist) if "arrival" in given.only else {}
    found |= arrival.swarm(mnist) if "swarm" in given.only else {}
    found |= arrival.memory() if "memory" in given.only else {}
    if given.kills:
        found |= killed(Path(os.environ["GOSSIP_DATA"], "caltech101-subset"), given.kills)
        found |= arrival.kills(mnist, given.kills)
    print(json.dumps(found) if given.json else "\n".join(f"{name:24} {value}" for name, value in found.items()))


def timed_prepare(parser: argparse.ArgumentParser) -> dict[str, Any]:
    folder = Path(os.environ.get("GOSSIP_DATA", ""), "caltech101-subset")
    if not folder.is_dir():
        parser.error("GOSSIP_DATA names no folder with caltech101-subset in it")
    tree = open_tree(folder)
    pictures = [tree.read(name) for name in tree.pictures]
    pairs = [(bare(pictures), ours(folder)) for _ in range(ROUNDS)]
    return {
        "pictures": len(pictures),
        "bare_s": round(statistics.median(bare_s for bare_s, _ in pairs), 2),
        "prepare_s": round(statistics.median(ours_s for _, ours_s in pairs), 2),
        "prepare": round(statistics.median(bare_s / ours_s for bare_s, ours_s in pairs), 3),
    }


if __name__ == "__main__":
    main()
