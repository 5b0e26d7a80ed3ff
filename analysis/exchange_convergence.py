"""Which exchange settings bring every node of a non-IID swarm to a good model in the fewest steps?

Four nodes train an MLP on three of MNIST's ten classes each, so alone none of them passes 32 %. They are simulated,
with steps of 20 ms. What counts is the final model of the worst node. "failed", "refused" and "momentum_mixed" are
shares of the blocks offered after the run's first quarter, and "distance" is the partners' mean distance then.
"distance_after" is the largest of a final model from the mean model. Both are relative to the model's norm.
"""

from argparse import Namespace
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
from grid import Row, grid
from script import ArgumentParser, Option, main_of, report
from simulated import simulation_of
from workloads import experiment_of, standardised

from gossip.mixing.mixer import Mixer
from gossip.sim.conditions import Conditions

NODES, STEP_S, BATCH = 4, 0.02, 32


def play(given: Namespace, steps: int, every: int, blocks: float, rate: float, momentum: str, seed: int) -> Row:
    exchange = {"every_steps": every, "blocks": blocks, "momentum": momentum}
    changes = {"data.partition": "classes(3)", "data.shards": NODES, "exchange": exchange}
    experiment = experiment_of("mlp", changes, seed, samples=NODES * steps * BATCH, learning_rate=rate, warmup=0.03)
    conditions = Conditions(delay_s=given.delay * STEP_S, loss=given.lost)
    plan = {"nodes": NODES, "seed": seed, "conditions": conditions, "step_s": STEP_S, "together": True}
    respond, seen = Mixer.respond, []

    def recorded(*arguments: Any, **keywords: Any) -> Any:
        """Events do not tell refused blocks from others that failed."""
        answer, statistics = respond(*arguments, **keywords)
        seen.append(statistics)
        return answer, statistics

    with patch.object(Mixer, "respond", recorded), simulation_of(standardised(experiment), **plan) as simulation:
        result = simulation.run()
    row, models = {"worst": result["accuracy_min"], "mean": result["accuracy_mean"]}, [x for _, x in simulation.kept]
    if late := seen[len(seen) // 4 :]:
        row["distance"] = np.mean([each.relative_distance for each in late])
        for name in ("failed", "refused", "momentum_mixed"):
            row[name] = sum(getattr(each, name) for each in late) / sum(each.blocks for each in late)
    mean = np.mean(models, 0)
    return row | {"distance_after": float(np.linalg.norm(models - mean, axis=1).max() / np.linalg.norm(mean))}


def main() -> None:
    axes = {"steps": [2000], "every": [8], "blocks": [0.25], "rate": [0.05], "seed": [1]}
    axes["momentum"] = Option(["off"], "whether it is averaged too", choices=["on", "off"])
    delay, lost = Option(1, "one way, in steps"), Option(0.0, "share of the offers, and of the answers")
    given = ArgumentParser(__doc__, **axes, delay=delay, lost=lost).parse_args()
    report(grid(partial(play, given), **{name: getattr(given, name) for name in axes}))


if __name__ == "__main__":
    main_of(main)
