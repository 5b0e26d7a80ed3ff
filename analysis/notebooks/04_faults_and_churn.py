# %% [markdown]
# # Faults and churn
#
# What do lost messages, killed nodes, a cut network and unequal machines cost? Eight simulated nodes, three of the
# ten digits each, one fault at a time, compared with a run without faults. The command line has the same faults:
# `gossip simulate SPEC --nodes 8 --preset wan --loss 20%`, or `--churn 60%/min`, `--partition 10s@10s` and
# `--speed-spread 10x`.

# %%
import os
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from matplotlib import pyplot

import gossip
from gossip.sim.conditions import Partition

pyplot.style.use("gossip.plots")
IS_SMALL = os.environ.get("GOSSIP_NOTEBOOKS") == "small"  # the tests run this notebook with small swarms
DIGITS = {
    "name": "faults",
    "data": {"recipe": "glyphs", "partition": "classes(3)", "shards": 8},
    "model": {"preset": "mlp"},
    "train": {"samples": 30_000 if IS_SMALL else 200_000, "learning_rate": 0.03},
    "exchange": {"every_steps": 8, "blocks": 0.5},
}
PARTITION = Partition(seconds=1, at_s=1) if IS_SMALL else Partition(seconds=10, at_s=10)
FAULTS: dict[str, dict[str, Any]] = {
    "calm": {},
    "20% lost": {"loss": 0.2},
    "churn 60%/min": {"churn_per_min": 0.6},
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

# %%
figure, panels = pyplot.subplots(1, 4, figsize=(11, 3), sharey=True)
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
# **What to see:** grey is the fault-free run, dashed lines are worst nodes. No fault stops the swarm, and each run ends
# within a few points of that run. With a fifth of the messages lost it is behind from early on. While the network
# is cut (shaded) both halves keep training, and the run ends as accurate as the fault-free one.

# %% [markdown]
# ## Lost messages
#
# A lost offer changes nothing. A lost answer means that only one side has moved, by a bounded amount. The next runs
# lose more and more messages.

# %%
losses = (0.0, 0.4) if IS_SMALL else (0.0, 0.1, 0.2, 0.4, 0.6)
by_loss = [simulate(loss=loss) for loss in losses]
percent = [100 * loss for loss in losses]

figure, (accuracy, failed) = pyplot.subplots(1, 2, figsize=(8, 2.8))
accuracy.plot(percent, [100 * run.result["accuracy_min"] for run in by_loss], "o-")
accuracy.set(xlabel="messages lost, %", ylabel="worst node, %", ylim=(0, 101))
failed.plot(percent, [100 * exchanges_failed(run) for run in by_loss], "o-", color="C1")
failed.set(xlabel="messages lost, %", ylabel="exchanges failed, %", ylim=(0, 101))
pyplot.show()

# %% [markdown]
# **What to see:** an exchange is two messages, so more of them fail than messages are lost. Where two exchanges in
# three fail the worst node is some points behind. Where five in six fail the swarm still learns.
