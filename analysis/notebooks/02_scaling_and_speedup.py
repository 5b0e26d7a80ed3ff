# %% [markdown]
# # Scaling and speed-up
#
# Would more nodes help? `analysis/speedup.py` answers that for any experiment, by simulating how long swarms of several
# sizes take to reach the accuracy of a single node. Here a small network learns synthetic digits in batches of 8. The
# links are fast, and the machines' speeds differ by up to a factor of 1.5. The single node has its best learning rate,
# and the swarms raise that rate by themselves (`scaling = "members"`). The tables come from three seeds, so the
# speed-ups are rough.
#
# In the first table, the nodes divide a fixed data set. In the second, each node brings an eighth of it, and the swarm
# races one node that has the same data. The columns `one node, s` and `all, s` give the seconds that the single node
# and the swarm need.

# %% tags=["hide-input"]
import contextlib
import io
import os
import sys

from IPython.display import display
from matplotlib import pyplot

from gossip.sim.conditions import PRESETS

sys.path.insert(0, "..")
import speedup

from harness.cli import text_table
from harness.tasks.time_to_accuracy import GOSSIP, LENGTH_STEP, RunSearch, Swarm

pyplot.style.use("gossip.plots")
pyplot.close(pyplot.figure())  # loads the notebook's backend, which `display` needs to draw a figure
IS_SMALL = os.environ.get("GOSSIP_NOTEBOOKS") == "small"  # the tests run this notebook with small swarms
NODES = (1, 2) if IS_SMALL else (1, 2, 4, 8)
SAMPLES = 1_000 if IS_SMALL else 12_000  # of the single node with all the data
SEEDS = (1,) if IS_SMALL else (1, 2, 3)

# %%
search = RunSearch(speedup.DIGITS, PRESETS["lan"], step_s=0.02, samples=SAMPLES, seeds=SEEDS)
with contextlib.redirect_stderr(io.StringIO()):  # hide the progress messages
    scaling = speedup.measure_scaling(search, NODES)

tables = {"same data": scaling.same_data, "data grows with the nodes": scaling.more_data}
for title, points in tables.items():
    rows = [row[:-1] for row in speedup.rows(points)]  # without the learning rate
    print(f"{title}\n{text_table(speedup.COLUMNS[:-1], rows)}\n")
display(speedup.figure(scaling))

# %% [markdown]
# **What to see:** on the left, a single node's time grows in proportion to the data. If each part of the data comes
# with a node of its own, the time grows more slowly. The other two panels show that two nodes are hardly faster than
# one here, and that eight are nearly three times as fast. The green lines fit Amdahl's and Gustafson's laws, in which
# `s` is the share of the time that more nodes cannot shorten.
#
# The column `samples` shows the main reason: eight nodes together need over twice as many samples as one.
# Eight steps that are taken at the same time and averaged make less progress than eight steps in a row. Exchanges also
# take CPU time. With IID data, [a cap on the upload](01_bandwidth_versus_convergence.ipynb) can save part of that.

# %% [markdown]
# ## What are the other members' data worth?
#
# Members who cannot pool their data gain accuracy as well as time. The second table above overstates that gain, because
# a node with less data also takes fewer steps there. Here a single node takes 1,500 steps, however much data it has,
# and gets the best of three learning rates. Each bar is one run.

# %% tags=["hide-input"]
swarm = Swarm(GOSSIP, max(NODES))
accuracies = {}
with contextlib.redirect_stderr(io.StringIO()):
    rate = search.learning_rate_for(swarm)
    for share in (count / swarm.nodes for count in NODES):
        results = [search.run_once(Swarm(GOSSIP, 1, share), 1, factor * rate, seed=1) for factor in (0.5, 1, 2)]
        accuracies[f"one node with\n{100 * share:g} % of the data"] = max(result.accuracy for result in results)
    together = search.run_once(swarm, LENGTH_STEP**3, rate, seed=1)  # a length that the search also tries
    accuracies[f"{swarm.nodes} nodes with\n{100 / swarm.nodes:g} % each"] = together.accuracy
batch = speedup.DIGITS["train"]["batch"]
print(f"Steps of each node: {SAMPLES / batch:,.0f} alone, {together.samples / swarm.nodes / batch:,.0f} in the swarm")

figure, panel = pyplot.subplots(figsize=(7, 3))
colours = ["C0"] * len(NODES) + ["C1"]
bars = panel.bar(list(accuracies), [100 * accuracy for accuracy in accuracies.values()], width=0.6, color=colours)
panel.bar_label(bars, fmt="%.1f")
panel.set(ylabel="test accuracy, %", ylim=(0, 108))
pyplot.show()

# %% [markdown]
# **What to see:** a node with an eighth of the data ends about five points below a node with all of it, and each
# doubling of the data gains less than the one before. A swarm of eight such nodes closes that gap, although
# each of them takes fewer than half as many steps. Here every part is a random sample of the data. Members who hold
# different classes gain far more, as [Bandwidth versus convergence](01_bandwidth_versus_convergence.ipynb) shows.
