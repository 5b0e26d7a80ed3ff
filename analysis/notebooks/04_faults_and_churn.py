# %% [markdown]
# # Faults and churn
#
# What do lost messages, crashes, a split network and unequal machines cost? Eight simulated nodes each hold three of
# the ten digits. We add one fault at a time, and compare the result with a calm run, which has none. Each run has one
# seed, so a difference of a point or two may be chance.
#
# To try these faults on your own experiment, give `gossip simulate` one of the options `--loss 20%`,
# `--churn 100%/min`, `--partition 10s@8s` and `--speed-spread 10x`. Churn is the average share of the nodes that crash
# in a minute. Each of them restarts later, or is replaced by [a newcomer](05_a_newcomer_catches_up.ipynb).

# %% tags=["hide-input"]
import os
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from matplotlib import pyplot

import gossip
from gossip.node.observe import read_events
from gossip.sim.conditions import Partition

pyplot.style.use("gossip.plots")
IS_SMALL = os.environ.get("GOSSIP_NOTEBOOKS") == "small"  # the tests run this notebook with small swarms
DIGITS = {
    "name": "faults",
    "data": {"recipe": "glyphs", "partition": "classes(3)", "shards": 8},
    "model": {"preset": "mlp"},
    "train": {"samples": 8_000 if IS_SMALL else 140_000, "learning_rate": 0.03},
    "exchange": {"every_steps": 8, "blocks": 0.5},
}
PARTITION = Partition(seconds=1, at_s=1) if IS_SMALL else Partition(seconds=10, at_s=8)
FAULTS: dict[str, dict[str, Any]] = {
    "calm": {},
    "20% lost": {"loss": 0.2},
    "churn 100%/min": {"churn_per_min": 1.0},
    "cut in two": {"partitions": (PARTITION,)},
    "speeds 1 to 10": {"speed_spread": 10.0},
}
folder = TemporaryDirectory()  # keeps the runs while this notebook is open


def simulate(**fault: Any) -> gossip.Run:
    """Simulate a run on intercontinental links. All nodes are equally fast unless the fault says otherwise."""
    conditions = {"speed_spread": 1.0} | fault
    return gossip.simulate(
        DIGITS, nodes=8, preset="wan", step_s=0.05, together=True, folder=mkdtemp(dir=folder.name), **conditions
    )


def exchanges_failed(run: gossip.Run) -> float:
    """Return the share of all exchanges whose answer was lost or came too late."""
    done, failed = (sum(node[key] for node in run.nodes) for key in ("exchanges", "exchanges_failed"))
    return failed / (done + failed)


runs = {name: simulate(**fault) for name, fault in FAULTS.items()}
print("fault           worst node  mean model  seconds  MB sent  exchanges failed")
for name, run in runs.items():
    worst, mean, seconds = (run.result[key] for key in ("accuracy_min", "accuracy_of_mean_model", "seconds"))
    megabytes = sum(node["bytes_sent"] for node in run.nodes) / 1e6
    print(f"{name:15} {worst:10.1%} {mean:11.1%} {seconds:8.1f} {megabytes:8.1f} {exchanges_failed(run):17.1%}")
crashes = sum(event["event"] == "killed" for event in read_events(runs["churn 100%/min"].folder / "events.jsonl"))
print(f"\nCrashes in the run with churn: {crashes}")

# %% tags=["hide-input"]
figure, panels = pyplot.subplots(1, 4, figsize=(9, 2.8), sharey=True)
for number, (panel, name) in enumerate(zip(panels, list(runs)[1:], strict=True), 1):
    for run_name, colour in (("calm", "C7"), (name, f"C{number}")):
        moments = runs[run_name].moments()
        seconds = [moment["seconds"] for moment in moments]
        panel.plot(seconds, [100 * moment["accuracy_mean"] for moment in moments], color=colour)
        panel.plot(seconds, [100 * moment["accuracy_min"] for moment in moments], "--", color=colour, linewidth=0.7)
    if name == "cut in two":
        panel.axvspan(PARTITION.at_s, PARTITION.at_s + PARTITION.seconds, color=f"C{number}", alpha=0.12, linewidth=0)
    panel.set(title=name, xlabel="seconds", xlim=(0, None), ylim=(0, 101))
panels[0].set_ylabel("test accuracy, %")
pyplot.show()

# %% [markdown]
# **What to see:** solid lines show the mean of the nodes and dashed lines the worst node; the calm run is grey. No
# fault stops the swarm, and none costs more than two points. In the end all nodes hold the same model, so the worst one
# is as good as the mean. Lost messages lengthen the final averaging by about six seconds. Crashes come at random
# times, and this short run happens to have only one. While the network is cut in two (shaded), the swarm falls behind,
# and then it catches up.

# %% [markdown]
# ## Lost messages
#
# If an offer is lost, no averaging takes place. If an answer is lost, only one of the two partners has moved. The next
# runs lose more and more of these messages.

# %% tags=["hide-input"]
percent = (0, 20, 40) if IS_SMALL else (0, 20, 40, 60)
by_loss = [runs["calm"], runs["20% lost"], *(simulate(loss=lost / 100) for lost in percent[2:])]
print("messages lost  worst node  exchanges failed")
for lost, run in zip(percent, by_loss, strict=True):
    print(f"{lost:12}% {run.result['accuracy_min']:11.1%} {exchanges_failed(run):17.1%}")

figure, (accuracy, failed) = pyplot.subplots(1, 2, figsize=(8, 2.8))
accuracy.plot(percent, [100 * run.result["accuracy_min"] for run in by_loss], "o-")
accuracy.set(xlabel="messages lost, %", ylabel="worst node, %", ylim=(0, 101))
failed.plot(percent, [100 * exchanges_failed(run) for run in by_loss], "o-", color="C1")
failed.set(xlabel="messages lost, %", ylabel="exchanges failed, %", ylim=(0, 101))
pyplot.show()

# %% [markdown]
# **What to see:** an exchange needs two messages, so the share of failed exchanges is higher than that of lost
# messages. With 40 % of the messages lost, two exchanges in three fail, and the result is five points below the
# calm run's. With 60 % lost, six in seven fail, and it is twelve points below.
