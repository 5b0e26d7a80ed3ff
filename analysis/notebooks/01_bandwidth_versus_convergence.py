# %% [markdown]
# # Bandwidth versus convergence
#
# How much bandwidth does a swarm need, and how is it best spent? This notebook first shows what the link's speed and
# an upload cap cost, beside other tools. Then it shows what one run sent and what it learned; that run can be your own.
# Finally, it compares link speeds, exchange sizes and bit widths.
#
# ## What a link is worth
#
# Here several machines train a small transformer to the loss that one machine reaches. A link's speed is given in
# bits for each parameter and step. `python analysis/run.py time-to-loss` draws the plot, and
# [Results](../RESULTS.md#time-to-the-recipes-loss) has the method and the numbers.
#
# ![The time to that loss, for gossip and tuned rivals](../results/time-to-loss.png)
#
# **What to see:** a slower link costs time, and not quality. On a 40 times slower link, gossip takes about twice as
# long. Rivals that wait for the link are slower than gossip, but some that overlap their sending are faster.
#
# ## Choosing an upload cap
#
# By default, a node spends bytes to save time. `--upload`, `node.upload` or `upload=` caps its traffic. In this race,
# four live hosts with links of 10 mbit/s train an MLP on MNIST to a target accuracy. `python analysis/run.py race`
# draws the plot, and [Results](../RESULTS.md#upload-caps) has the method and the numbers.
#
# ![Seconds against megabytes, for gossip under upload caps and for four other tools](../results/upload-caps.png)
#
# **What to see:** lower is sooner, and further left is cheaper. Dots are medians of three runs, and vertical lines
# their ranges. With IID data (left), a cap of 0.8 mbit/s costs little time, and saves three quarters of the bytes. With
# non-IID data (right), each lower cap costs time, and below 0.8 mbit/s it saves few bytes. So cap freely if the
# members' data are alike. If they differ, choose the highest cap that you can afford.
#
# ## The examples
#
# From here on, four simulated nodes train a small network on synthetic digits. Each holds three of the ten digits,
# so alone it could reach only about 30 % accuracy. The training and the messages are real, while links and clocks are
# modelled. Most simulations have one seed, so a difference of a point or two may be chance.

# %% tags=["hide-input"]
import contextlib
import io
import os
import sys
from pathlib import Path
from typing import Any

from matplotlib import pyplot

import gossip
from gossip.errors import GossipError
from gossip.sim.tuning import DEFAULT_TUNING
from gossip.util.overrides import with_overrides

sys.path.insert(0, "..")
import convergence
import traffic

from harness import CHECKOUT
from harness.cli import text_table
from harness.finished_runs import Run, read_run, read_runs
from harness.simulation import open_simulation
from harness.tasks.time_to_accuracy import GOSSIP, RunSearch, Swarm

pyplot.style.use("gossip.plots")
IS_SMALL = os.environ.get("GOSSIP_NOTEBOOKS") == "small"  # the tests run this notebook with small swarms
MBIT = 125_000  # bytes
NODES = 2 if IS_SMALL else 4
DIGITS = {
    "data": {"recipe": "glyphs", "partition": "classes(3)", "shards": 4},
    "model": {"preset": "mlp"},
    "train": {"samples": 2_000 if IS_SMALL else 80_000, "learning_rate": 0.03},
}


def simulate(name: str, exchange: dict[str, Any], mbit_per_s: float = 1000, **plan: Any) -> Run:
    """Simulate the example with these settings of [exchange]. A step takes 20 ms, and so does the network's delay."""
    rate = mbit_per_s * MBIT
    links = gossip.Conditions(upload_bytes_per_s=rate, download_bytes_per_s=rate, delay_s=0.02)
    experiment = gossip.experiment(DIGITS | {"exchange": exchange})
    plan |= {"nodes": NODES, "seed": 1, "conditions": links, "step_s": 0.02, "together": True}
    with open_simulation(experiment, **plan) as simulation:
        simulation.run()
        return read_run(simulation.run_folder.path, name)


def megabytes(run: Run) -> float:
    """Return the megabytes that all nodes sent together."""
    return sum(node["bytes_sent"] or 0 for node in run.result["nodes"]) / 1e6


def print_results(runs: list[Run]) -> None:
    rows = []
    for run in runs:
        worst, samples, seconds = (run.result[key] for key in ("accuracy_min", "samples", "seconds"))
        sent = megabytes(run)
        rate = 8 * sent / NODES / seconds
        rows.append((run.name, f"{worst:.1%}", f"{samples:,}", f"{seconds:.1f}", f"{sent:.1f}", f"{rate:.2f}"))
    print(text_table(("run", "worst node", "samples", "seconds", "MB sent", "mbit/s a node"), rows))


def plot_curves(runs: list[Run], metric: str | None = None) -> None:
    """Plot the mean accuracy and that of the worst node, or the mean loss of runs that recorded no accuracy."""
    if (metric := metric or convergence.choose_metric(runs)) is None:
        print("There is no learning curve, because neither a loss nor an evaluation was recorded.")
        return
    has_accuracy = metric == "accuracy"
    curves = [convergence.curve(run, metric) for run in runs]
    scale = 100 if has_accuracy else 1
    _, panels = pyplot.subplots(1, 3, figsize=(9, 3), sharey=True)
    for panel, (label, key, unit) in zip(panels, convergence.axes_of(runs), strict=True):
        for number, (run, curve) in enumerate(zip(runs, curves, strict=True)):
            x = [getattr(moment, key) / unit for moment in curve]
            mean = [scale * moment.accuracy_mean for moment in curve]
            panel.plot(x, mean, f"C{number}o-", markevery=[-1], label=run.name)
            if has_accuracy:
                panel.plot(x, [scale * moment.accuracy_min for moment in curve], f"C{number}--", linewidth=0.8)
        panel.set(xlabel=label, xlim=(0, None))
    panels[0].set(ylabel="test accuracy, %" if has_accuracy else metric, ylim=(0 if has_accuracy else None, None))
    panels[-1].legend()
    pyplot.show()


def lz4_savings(run: Run) -> float:
    """Return the megabytes that lz4 saved all nodes together."""
    return sum(part["raw"] - part["stored"] for part in run.result["lz4_gain_by_kind"].values()) / 1e6


def report(run: Run) -> None:
    """Show a run's learning curves and its traffic."""
    plot_curves([run])
    if run.is_program and convergence.choose_metric([run]) != "training loss" and run.curve("loss"):
        plot_curves([run], "training loss")
    if run.moments:
        print(convergence.milestones([run]), end="\n\n")
    print(traffic.kind_table(run), end="\n\n")
    print(f"In all, {megabytes(run):,.1f} MB were sent, and lz4 saved {lz4_savings(run):,.1f} MB.")
    if bits := traffic.bits_per_parameter(run):
        print(f"An exchange cost {bits:.1f} bits per offered parameter, both ways together.")


# %% [markdown]
# ## One run: yours, or an example
#
# To see your own run, open this notebook: `pip install '.[analysis]' jupyterlab`, then `jupyter lab
# analysis/notebooks`. Set `RUN_FOLDER`, and run the first two code cells. It takes the folder of `gossip train`
# or `gossip simulate`, that of any member of your own program's run, or what `gossip deploy collect` has written. To
# compare runs, separate their folders with commas. A relative path starts at the root of the repository. The bytes of
# nodes that were killed, or whose own folder is missing, are listed as `unsorted`. The later sections do not depend on
# your run.

# %%
RUN_FOLDER = ""  # such as "runs/mnist"; leave it empty for the example

if RUN_FOLDER:
    try:
        own_runs = read_runs([str(CHECKOUT / Path(folder.strip()).expanduser()) for folder in RUN_FOLDER.split(",")])
        if len(own_runs) > 1:
            plot_curves(own_runs)
        for own_run in own_runs:
            report(own_run)
    except (GossipError, OSError) as error:
        print(f"RUN_FOLDER: {error}", file=sys.stderr)
else:
    report(simulate("example", {"every_steps": 8, "blocks": 0.25}))

# %% [markdown]
# **What to see:** the solid line is the mean accuracy of the nodes, and the dashed line is that of the worst node. Both
# are measured on a part of the test samples, and the final dot on all of them. Samples and megabytes are totals over
# all nodes. The first table shows what it took for the worst node to reach each accuracy, and the second shows where
# the bytes went. In the example, nine tenths belong to exchanges, and offers take about twice as many as answers.
# `mean` is the final averaging.

# %% [markdown]
# ## Slower and faster links
#
# Here the nodes choose how often they exchange and how much, which is the default. Nobody tells them how fast their
# links are; they measure it. For comparison, the last row fixes the exchanges at 5 % of the model every 8 steps.

# %%
rates = (1,) if IS_SMALL else (0.1, 0.3, 1, 10)
by_link = [simulate(f"{rate:g} mbit/s", {}, rate) for rate in rates]
fixed = simulate("1 mbit/s, fixed", {"every_steps": 8, "blocks": 0.05}, 1)
print_results([*by_link, fixed])
plot_curves(by_link)

# %% [markdown]
# **What to see:** each faster link gives a better model from the same number of samples, but the gain per byte falls.
# The nodes use four fifths of a slow link, and only a quarter of the fastest one. At 1 mbit/s, the fixed setting
# is as accurate as the automatic one, and sends less: the default does not try to save bytes.
#
# A link of 0.1 mbit/s is too slow for a run this short. The nodes stay near 30 % while they train, and owe almost all
# of their further gain to the final averaging, which takes as long as the training itself.

# %% [markdown]
# ## Frequent exchanges, or large ones?
#
# Now the links are fast, and the experiment fixes the number of steps between exchanges (`exchange.every_steps`) and
# the share of the model in each (`exchange.blocks`).

# %% tags=["hide-input"]
periods, shares = ((8,), (0.25,)) if IS_SMALL else ((8, 32, 128), (0.25, 1.0))
figure, panel = pyplot.subplots(figsize=(6.5, 3.4))
by_size = []
for share in shares:
    runs = [simulate(f"{share:.0%} every {period}", {"every_steps": period, "blocks": share}) for period in periods]
    by_size += runs
    points = [(megabytes(run), 100 * run.result["accuracy_min"]) for run in runs]
    (line,) = panel.plot(*zip(*points, strict=True), "o-", label=f"{share:.0%} of the model each time")
    for period, point in zip(periods, points, strict=True):
        panel.annotate(f"every {period}", point, (6, -9), textcoords="offset points", size=8, color=line.get_color())
panel.set(xlabel="MB sent by all nodes", ylabel="accuracy of the worst node, %", xscale="log")
panel.margins(0.12)
panel.legend(loc="lower right")
print_results(by_size)
pyplot.show()

# %% [markdown]
# **What to see:** at equal bytes, small and frequent exchanges beat large and rare ones. At each interval, a quarter of
# the model does about as well as the whole model or better, for a third to two thirds of the bytes.
#
# None of these settings matches the automatic run at 10 mbit/s above, which is six points ahead of the best.

# %% [markdown]
# ## Bit widths, and what lz4 saves
#
# `exchange.method` sets the bits per parameter in an offer to 3, 4 or 8. The default of 4 bits has two forms. A node
# whose link or cap limits it to less than 2 MB/s uses the *compact* form. It sends only 3 of the bits, and parity bits
# from which the peer recovers the fourth, for more CPU time. Otherwise a node uses the *plain* form, which one of these
# runs enforces. All of them have links of 1 mbit/s, and exchange a quarter of the model every 8 steps if that fits.

# %% tags=["hide-input"]
quarter = {"every_steps": 8, "blocks": 0.25}
never_compact = with_overrides(DEFAULT_TUNING, {"exchange.pace.compact_below_bytes_per_s": 0.0})
by_width = {
    "3 bits": simulate("3 bits", quarter | {"method": "3-bit"}, 1),
    "4 bits, compact": simulate("4 bits", quarter, 1),
    "4 bits, plain": simulate("4 bits", quarter, 1, tuning=never_compact),
    "8 bits": simulate("8 bits", quarter | {"method": "8-bit"}, 1),
}
sent = [megabytes(run) for run in by_width.values()]
saved = [lz4_savings(run) for run in by_width.values()]
rows = []
for (name, run), sent_mb, saved_mb in zip(by_width.items(), sent, saved, strict=True):
    costs = f"{sent_mb:.1f}", f"{traffic.bits_per_parameter(run):.1f}", f"{saved_mb / (sent_mb + saved_mb):.1%}"
    rows.append((name, f"{run.result['accuracy_min']:.1%}", *costs))
print(text_table(("offers", "worst node", "MB sent", "bits per parameter", "lz4 saved"), rows))

figure, (curves, bars) = pyplot.subplots(1, 2, figsize=(9, 3))
for name, run in by_width.items():
    x = [moment.bytes_sent / 1e6 for moment in run.moments]
    curves.plot(x, [100 * moment.accuracy_mean for moment in run.moments], "o-", markevery=[-1], label=name)
curves.set(xlabel="MB sent by all nodes", ylabel="mean test accuracy, %", xlim=(0, None), ylim=(0, 101))
curves.legend(loc="lower right")
bars.barh(list(by_width), sent, color="C7", label="sent")
bars.barh(list(by_width), saved, left=sent, color="C5", label="saved by lz4")
bars.set(xlabel="MB of all nodes")
bars.invert_yaxis()
bars.legend(loc="lower center", bbox_to_anchor=(0.5, 1), ncols=2)
pyplot.show()

# %% [markdown]
# **What to see:** the link limits all four runs to about the same bytes, so cheaper offers mean more averaging. Those
# of 3 and 4 bits end within 2.5 points of each other, and 8 bits are four to six behind. The bits per parameter in
# the table include offers, answers, headers and low-rank projections; sending float32 both ways would take 64.
#
# lz4 saves about a tenth of the traffic. Compact answers already have a Huffman code, so it saves less in that run,
# whose nodes change to the compact form once they find their link full. The next table shows which parts of the
# messages lz4 shrinks in the plain 4-bit run.

# %%
print(traffic.compression_table(by_width["4 bits, plain"]))

# %% [markdown]
# **What to see:** the largest part is the offers' `symbols`. They look random, so lz4 is not even tried on them. Nearly
# all of its savings come from the answers, where `plane_0` holds the lowest bit of each update's magnitude, `plane_1`
# the next bit, and so on. Most updates are small, so the high planes are mostly zeros.
# [Anatomy of an exchange](03_anatomy_of_an_exchange.ipynb) takes such a message apart.

# %% [markdown]
# ## How much bandwidth does a speed-up need?
#
# Now each of the four nodes has samples of all ten digits, and the aim is to finish sooner than one node with all the
# data. With `scaling = "members"`, the nodes raise their learning rate for as long as exchanges keep their models
# close. For each upload cap (`node.upload`), we search for the shortest run that ends at the single node's accuracy,
# on average over three seeds.

# %% tags=["hide-input"]
IID_DIGITS = {
    "model": {"preset": "mlp"},
    "train": {"samples": 600 if IS_SMALL else 12_000, "batch": 8, "learning_rate": 0.02, "scaling": "members"},
}
SEEDS = (1,) if IS_SMALL else (1, 2, 3)
rows = []
with contextlib.redirect_stderr(io.StringIO()):  # hide the progress messages
    for cap in ("10 mbit/s",) if IS_SMALL else ("0.3 mbit/s", "1 mbit/s", "3 mbit/s", "10 mbit/s"):
        search = RunSearch(IID_DIGITS | {"node": {"upload": cap}}, gossip.Conditions(), step_s=0.02, seeds=SEEDS)
        alone = search.single_node_result(1.0)
        if result := search.shortest_run(alone.accuracy, Swarm(GOSSIP, NODES)):
            speedup = alone.seconds / result.seconds
            rows.append((cap, f"{result.seconds:.1f}", f"{speedup:.1f}", f"{result.bytes_sent / 1e6:.1f}"))
        else:
            rows.append((cap, "longer", "-", "-"))
print(f"One node reaches {alone.accuracy:.1%} in {alone.seconds:.1f} seconds.\n")
print(text_table(("upload cap", "seconds", "speed-up", "MB sent by each node"), rows))

# %% [markdown]
# **What to see:** at 0.3 mbit/s, four nodes are only a little faster than one. At 3 mbit/s they are over twice as fast.
# A cap of 10 mbit/s nearly triples the bytes again, and is slower: exchanges take CPU time, and beyond some point they
# save too few steps to pay for it. These nodes are equally fast, unlike those in [Scaling and
# speed-up](02_scaling_and_speedup.ipynb).

# %% [markdown]
# ## Beside other methods
#
# `python analysis/run.py bytes` draws this plot, for MNIST. Each line joins several settings of one method. The other
# methods are our own implementations. [Results](../RESULTS.md#bytes-against-accuracy) has the numbers and their ranges.
#
# ![Accuracy against bytes sent, for gossip and four other methods](../results/frontier.png)
#
# **What to see:** at equal bytes, gossip is level with local SGD with 4 bits, or ahead by less than a point. The
# exception is its leftmost point, where exchanges are fixed and rare. With frequent exchanges, both come
# within a point of all-reduce for a fortieth of its bytes or less.
