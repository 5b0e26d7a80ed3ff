"""Trains a small residual network on CIFAR-10 with eight simulated nodes, as a stand-in for the run of ResNet-20."""

import gossip
from gossip.rule import Rule
from harness import CHECKOUT
from harness.grid import temporary_folder
from harness.simulation import mean_bytes_sent

EXPERIMENT = CHECKOUT / "analysis" / "experiments" / "small-resnet-cifar10.toml"
NODES = 8
STEP_S = 0.14  # ResNet-20's step time, so that a message is delayed by as many steps as there
DELAY_S = 0.03
MID_RUN = 0.75  # the fraction of the run at which the members' own models are judged


def figures(seed: int, split: str, rule: Rule | None = None) -> dict[str, float]:
    """Simulate one run, and return its accuracies in percent, a node's megabytes and the virtual seconds.

    "accuracy" is that of the final models. "mid-run" is that of the members' own models at MID_RUN of the run.
    """
    with temporary_folder() as folder:
        run = gossip.simulate(
            EXPERIMENT,
            {"seed": seed, "data.partition": split},
            nodes=NODES,
            preset=gossip.Conditions(delay_s=DELAY_S),
            step_s=STEP_S,
            seed=seed,
            rule=rule,
            folder=folder,
        )
        moments = run.moments()
    mid_run = min(moments, key=lambda moment: abs(moment["samples"] - MID_RUN * moments[-1]["samples"]))
    return {
        "accuracy": 100 * run.result["accuracy_mean"],
        "mid-run": 100 * mid_run["accuracy_mean"],
        "MB": mean_bytes_sent(run.result) / 1e6,
        "seconds": run.result["seconds"],
    }
