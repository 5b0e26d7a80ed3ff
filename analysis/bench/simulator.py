"""Measures the simulator's speed, both for a thousand nodes without training and for swarms that train.

An event is one call of `Node.handle`, including the actions that it requests. Without training, each node starts one
exchange and sends one liveness probe per second. The nodes know each other from the start, as they would after some
minutes: what is timed is their normal operation, not a thousand joins. Seconds are CPU time of this process, which uses
one core.
"""

import cProfile
import gc
import pstats
import time
from contextlib import nullcontext

import _paths  # noqa: F401
import numpy as np
from scale_law import connected_swarm

from gossip.sim.conditions import PRESETS
from gossip.sim.swarm import SimSwarm
from harness.cli import ArgumentParser, Option, print_result, run_script
from harness.grid import Row
from harness.simulation import simulate
from harness.timing import time_calls
from harness.usage import peak_mb
from harness.workloads import make_experiment


def counts(swarm: SimSwarm) -> np.ndarray:
    """Return the total numbers of events handled, exchanges completed and probes sent."""
    nodes = [node.node for node in swarm.nodes.values()]
    return np.sum([(node.handled, node.exchanges.completed, node.membership._probes._number) for node in nodes], 0)


def measure_protocol(nodes: int, virtual_s: float, *, is_checked: bool, with_profile: bool) -> Row:
    """Time `virtual_s` simulated seconds of a connected swarm that does not train. The JSON key for this is "talk"."""
    swarm = connected_swarm(nodes)
    swarm.checks_invariants = is_checked
    before = counts(swarm)
    gc.collect()
    gc.disable()
    with cProfile.Profile() if with_profile else nullcontext() as profile:
        seconds = time_calls(lambda: swarm.run(virtual_s), 1, 1)
    gc.enable()
    if profile:
        pstats.Stats(profile).sort_stats("tottime").print_stats(30)
    events, exchanges, probes = (counts(swarm) - before) / (seconds, virtual_s, virtual_s)
    rates = {"events_per_s": events, "exchanges_per_virtual_s": exchanges, "probes_per_virtual_s": probes}
    row = {"nodes": nodes, "are_invariants_checked": is_checked, "virtual_s": virtual_s}
    return row | rates | {"memory_mb": peak_mb()}


def measure_training(nodes: int, steps: int, hidden: int) -> Row:
    """Simulate training an MLP on synthetic digits. "seconds" is wall time, with set-up and final evaluation."""
    changes = {"data.recipe": "glyphs", "exchange.every_steps": 8, "exchange.blocks": 0.5, "train.learning_rate": 0.05}
    experiment = make_experiment([f"dense {hidden}", "relu", "dense classes"], changes, samples=32 * nodes * steps)
    row = {"nodes": nodes, "steps": steps, "parameters": sum(layer.parameters for layer in experiment.layers)}
    start_time = time.monotonic()
    result = simulate(experiment, nodes=nodes, seed=1, conditions=PRESETS["lan"], step_s=0.05, together=True)
    row |= {"seconds": time.monotonic() - start_time, "memory_mb": peak_mb()}
    return row | {name: result[name] for name in ("virtual_s", "accuracy_min")}


def main() -> None:
    args = ArgumentParser(
        __doc__,
        nodes=1_000,
        seconds=Option(10.0, "virtual duration of each measurement"),
        quick=Option(False, "use 100 nodes for two seconds, and 8 nodes with --learn"),
        profile=Option(False, "print a profile"),
        learn=Option(False, "also train: 64 nodes for 400 steps, 1,000 nodes for 100 steps"),
        json=False,
    ).parse_args()
    nodes, seconds = (100, 2.0) if args.quick else (args.nodes, args.seconds)
    rows = [
        measure_protocol(nodes, seconds, is_checked=checked, with_profile=args.profile) for checked in (False, True)
    ]
    # Each size is (nodes, steps per node, hidden units).
    sizes = [(8, 50, 32)] if args.quick else [(64, 400, 128), (1_000, 100, 32)]
    training_rows = [measure_training(*size) for size in sizes if args.learn]
    print_result({"talk": rows, "learn": training_rows}, args.json, rows + training_rows)


if __name__ == "__main__":
    run_script(main)
