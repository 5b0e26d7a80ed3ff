# %% [markdown]
# # Bandwidth versus convergence
#
# How much bandwidth does a swarm need, and what is a byte worth? Four simulated nodes hold three of the ten digits
# each, so alone none of them reaches more than 30 % accuracy. The nodes, their training and every byte are real.
# Links and clocks are modelled.

# %%
import contextlib
import io
import os
import sys
from tempfile import TemporaryDirectory, mkdtemp

from IPython.display import display
from matplotlib import pyplot

import gossip

sys.path.insert(0, "..")
from harness.tables.documents import plot
from harness.tasks.time_to_accuracy import GOSSIP, RunSearch, Swarm

pyplot.style.use("gossip.plots")
IS_SMALL = os.environ.get("GOSSIP_NOTEBOOKS") == "small"  # the tests run this notebook with small swarms
MBIT = 125_000  # bytes
DIGITS = {
    "name": "digits",
    "data": {"recipe": "glyphs", "partition": "classes(3)", "shards": 4},
    "model": {"preset": "mlp"},
    "train": {"samples": 16_000 if IS_SMALL else 160_000, "learning_rate": 0.03},
    "exchange": {"every_steps": "auto", "blocks": "auto"},  # as often, and as much, as the link carries
}
folder = TemporaryDirectory()  # keeps the runs while this notebook is open


def simulate(conditions: gossip.Conditions, changes: dict[str, object] | None = None) -> gossip.Run:
    return gossip.simulate(
        DIGITS, changes, nodes=4, preset=conditions, step_s=0.02, together=True, folder=mkdtemp(dir=folder.name)
    )


def megabytes(run: gossip.Run) -> float:
    """Return the megabytes that all nodes sent together."""
    return sum(node["bytes_sent"] for node in run.nodes) / 1e6


# %% [markdown]
# ## Bandwidth decides how often nodes can average
#
# The same experiment on ever faster links, with a delay of 20 ms from one node to another. Nobody tells the nodes how
# fast their link is. They measure it, and exchange as much as it carries.

# %%
by_link = {
    f"{rate:g} mbit/s": simulate(
        gossip.Conditions(upload_bytes_per_s=rate * MBIT, download_bytes_per_s=rate * MBIT, delay_s=0.02)
    )
    for rate in ((0.3, 10) if IS_SMALL else (0.1, 0.3, 1, 10))
}
print("link        worst node  mean model  seconds  MB sent  exchanges")
for link, run in by_link.items():
    worst, mean, seconds = (run.result[key] for key in ("accuracy_min", "accuracy_of_mean_model", "seconds"))
    exchanges = sum(node["exchanges"] for node in run.nodes)
    print(f"{link:11} {worst:10.1%} {mean:11.1%} {seconds:8.1f} {megabytes(run):8.1f} {exchanges:10,}")

# %%
figure, panels = pyplot.subplots(1, 3, figsize=(11, 3.4), sharey=True)
for panel, key, unit, label in zip(
    panels,
    ("samples", "seconds", "bytes_sent"),
    (1e6, 1, 1e6),
    ("million samples, all nodes", "seconds", "MB sent, all nodes"),
    strict=True,
):
    for number, (link, run) in enumerate(by_link.items()):
        moments = run.moments()
        x = [moment[key] / unit for moment in moments]
        panel.plot(x, [100 * moment["accuracy_mean"] for moment in moments], color=f"C{number}", label=link)
        panel.plot(x, [100 * moment["accuracy_min"] for moment in moments], "--", color=f"C{number}", linewidth=0.8)
    panel.set(xlabel=label, xlim=(0, None), ylim=(0, 101))
panels[0].set_ylabel("test accuracy, %")
panels[0].legend(loc="lower right")
pyplot.show()

# %% [markdown]
# **What to see:** solid lines are the mean of all nodes, dashed ones the worst node. By samples and by seconds each
# faster link learns faster than the one before. The step from 1 to 10 mbit/s is worth less than that from 0.1 to 1. By
# bytes (right) it is the other way round: rare exchanges gain more per byte. On the slowest link the run goes on
# beyond the samples it was given, because the nodes hear late how far the others are.

# %% [markdown]
# ## What a byte is worth
#
# Now the link is fast, and the experiment says how often nodes exchange and how much of the model: from everything
# every 8 steps to a quarter every 128.

# %%
periods, shares = ((8, 32), (1.0,)) if IS_SMALL else ((8, 32, 128), (0.25, 1.0))
figure, panel = pyplot.subplots(figsize=(6.5, 3.6))
for number, share in enumerate(shares):
    runs = [
        simulate(gossip.Conditions(), {"exchange.every_steps": period, "exchange.blocks": share}) for period in periods
    ]
    x = [megabytes(run) for run in runs]
    y = [100 * run.result["accuracy_min"] for run in runs]
    panel.plot(x, y, "o-", label=f"{share:.0%} of the model each time")
    above = number == 0  # the labels of one curve stand above it, those of the other one below
    for period, *point in zip(periods, x, y, strict=True):
        panel.annotate(
            f"every {period}",
            point,
            (-6, 5) if above else (7, -9),
            textcoords="offset points",
            fontsize=8,
            ha="right" if above else "left",
        )
panel.set(xlabel="MB sent by all nodes", ylabel="worst node, %", xscale="log", xlim=(0.5, 150))
panel.legend(loc="lower right")
pyplot.show()

# %% [markdown]
# **What to see:** more bytes make better nodes, but both curves bend. The first megabytes are worth many points each,
# the last ones a fraction of one (each step to the right is ten times as many).

# %% [markdown]
# ## Beside other methods
#
# This plot is drawn from the committed rows of `python analysis/run.py bytes`. Each line joins the settings of one
# method, from rare to frequent exchanges. [RESULTS.md](../RESULTS.md#bytes-against-accuracy) has the ranges.

# %%
display(plot())

# %% [markdown]
# ## Bytes buy time
#
# Now every node has all ten digits, so one node can do the job alone, and more nodes are there to finish sooner. With
# `scaling = "members"` they raise the learning rate as far as their exchanges keep their models close. Each point is
# the shortest run that ends at the single node's accuracy, under an upload cap.

# %%
IID_DIGITS = {
    "name": "digits",
    "model": {"preset": "mlp"},
    "train": {"samples": 3_000 if IS_SMALL else 24_000, "batch": 8, "learning_rate": 0.01, "scaling": "members"},
}
nodes, caps = (2, ("10 mbit/s",)) if IS_SMALL else (8, ("0.3 mbit/s", "1 mbit/s", "3 mbit/s", "10 mbit/s"))
figure, panel = pyplot.subplots(figsize=(6.5, 3.6))
points = {}
with contextlib.redirect_stderr(io.StringIO()):  # hide the progress messages
    for cap in caps:
        runs = RunSearch(
            IID_DIGITS | {"node": {"upload": cap}}, gossip.Conditions(), step_s=0.02, seeds=(1,) if IS_SMALL else (1, 2)
        )
        single_node = runs.single_node_result(1.0)
        if result := runs.shortest_run(single_node.accuracy, Swarm(GOSSIP, nodes)):
            points[cap] = result.bytes_sent / 1e6, single_node.seconds / result.seconds
panel.plot(*zip(*points.values(), strict=True), "o-")
for cap, point in points.items():
    panel.annotate(cap, point, (6, -12), textcoords="offset points", fontsize=8)
panel.set(xlabel="MB sent by each node", ylabel=f"times sooner, {nodes} nodes", xlim=(0, 14), ylim=(1, 4))
pyplot.show()

# %% [markdown]
# **What to see:** at 0.3 mbit/s the swarm is no faster than one node, and above 3 mbit/s it gains little more. Each
# point is from two seeds, and uncertain by about a tenth. The setting `upload` caps a node's bandwidth.
