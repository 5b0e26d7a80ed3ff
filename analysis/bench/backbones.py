"""How fast the backbones' forward passes are, beside onnxruntime's, and how much memory they need.

onnxruntime runs the graph of `gossip export`, with all of its optimisations. Both get the same random pictures. They
take turns, in alternating order, so that other programs slow both alike. A ratio is the median over the turns of
onnxruntime's time divided by ours, with the least and the largest in brackets.

    one thread        CPU time of the calling thread
    all cores         wall time, with a picture on each core
    all cores, split  the same, but onnxruntime splits each picture among its own threads

"gflop" is for gossip/backbones/catalog.py: what NumPy's matrix product computes on one thread in the time of a picture.
"memory" is the peak of a new process that reads the weights and uses all cores; it includes compiling, if that is due.

    pip install onnx onnxruntime
    OPENBLAS_NUM_THREADS=1 python analysis/bench/backbones.py [--turns 9] [NAME ...]
"""

from __future__ import annotations

import argparse
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np

from gossip.backbones.catalog import BACKBONES, Backbone
from gossip.backbones.extractor import Extractor
from gossip.backbones.onnx_graph import backbone_to_onnx
from gossip.platforms.limits import available_cores
from gossip.spec.photos import gflops

TURN_GFLOP = 20  # for each core in a turn: about 0.2 s


def random_pictures(backbone: Backbone, cores: int) -> np.ndarray:
    count = cores * max(1, round(TURN_GFLOP / backbone.gflop))
    return np.random.default_rng(0).integers(0, 256, (count, *backbone.shape), np.uint8)


def peak_mb(backbone: Backbone) -> float:
    """Of a child. On Linux its peak starts at this process's, so this comes before anything is loaded here."""
    command = [sys.executable, __file__, "--memory", backbone.name]
    return float(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def onnxruntime_features(graph: bytes, threads: int) -> Callable[[np.ndarray], np.ndarray]:
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_ENABLE_ALL
    options.intra_op_num_threads = threads
    options.add_session_config_entry("session.force_spinning_stop", "1")  # or its threads would spin in our turn
    session = onnxruntime.InferenceSession(graph, options, providers=["CPUExecutionProvider"])
    return lambda picture: session.run(None, {"images": picture[None]})[0][0]


def compare(label: str, runs: list[Callable], pictures: np.ndarray, clock: Callable[[], float], turns: int) -> float:
    """Print a line about `runs`, ours and onnxruntime's. Returns our seconds per picture."""
    seconds: tuple[list[float], list[float]] = ([], [])
    for run in runs:
        list(run(pictures))
    for turn in range(turns):
        for side in (turn % 2, 1 - turn % 2):
            began = clock()
            list(runs[side](pictures))
            seconds[side].append((clock() - began) / len(pictures))
    ratios = [theirs / ours for ours, theirs in zip(*seconds, strict=True)]
    ours, theirs = map(statistics.median, seconds)
    print(
        f"  {label:17} {1 / ours:6.1f} pictures/s, onnxruntime {1 / theirs:6.1f}: "
        f"ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    )
    return ours


def measure(backbone: Backbone, turns: int) -> None:
    cores, graph = available_cores(), backbone_to_onnx(backbone).SerializeToString()
    ours, theirs = Extractor(backbone).load().features, onnxruntime_features(graph, 1)
    few, many = random_pictures(backbone, 1), random_pictures(backbone, cores)
    seconds = compare("one thread", [partial(map, ours), partial(map, theirs)], few, time.thread_time, turns)
    gflop = seconds * gflops()
    with ThreadPoolExecutor(cores) as pool:
        pooled, split = partial(pool.map, ours), partial(map, onnxruntime_features(graph, cores))
        compare("all cores", [pooled, partial(pool.map, theirs)], many, time.perf_counter, turns)
        compare("all cores, split", [pooled, split], many, time.perf_counter, turns)
    features = ours(few[0])
    cosine = features @ theirs(few[0]) / np.linalg.norm(features)
    print(f"  cosine {cosine:.6f}; gflop {gflop:.2f}, in the catalog {backbone.gflop}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(BACKBONES)}; default: all")
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--memory", choices=BACKBONES, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.memory:
        backbone = BACKBONES[arguments.memory]
        Extractor(backbone).features_of_all(random_pictures(backbone, available_cores()))
        print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6)
        return
    if unknown := set(arguments.names) - set(BACKBONES):
        parser.error(f"no backbone {', '.join(sorted(unknown))}; expected {', '.join(BACKBONES)}")
    for name, megabytes in {name: peak_mb(BACKBONES[name]) for name in arguments.names or BACKBONES}.items():
        print(f"{name}, {available_cores()} cores: memory {megabytes:.0f} MB")
        measure(BACKBONES[name], arguments.turns)


if __name__ == "__main__":
    main()
