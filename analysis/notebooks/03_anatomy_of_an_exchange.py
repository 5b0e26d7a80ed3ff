# %% [markdown]
# # Anatomy of an exchange
#
# Two nodes hold different digits. They train, and average parts of their models every eight steps. Then we stop them
# and take the next exchange apart. The trainer and the exchange are those of a live node, but we call them directly,
# without a network.
#
# The messages here have the plain 4-bit form. A node that is short of bandwidth uses a more compact form;
# [Bandwidth versus convergence](01_bandwidth_versus_convergence.ipynb) compares the two.

# %% tags=["hide-input"]
import os

import numpy as np
from matplotlib import pyplot

import gossip
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import load_dataset
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.replica import exchange

pyplot.style.use("gossip.plots")
IS_SMALL = os.environ.get("GOSSIP_NOTEBOOKS") == "small"  # the tests run this notebook with few steps
ROUNDS = 5 if IS_SMALL else 60
EXCHANGE = 1  # the id of the exchange that we take apart
A, B = b"a", b"b"  # the keys by which the nodes know each other

experiment = gossip.experiment(
    {
        "data": {"partition": "classes(5)", "shards": 2},  # the first node holds the digits 0 to 4, the second 5 to 9
        "model": {"preset": "mlp"},
        "train": {"learning_rate": 0.03},
    }
)
dataset = load_dataset(experiment.recipe)
model = build_experiment_model(experiment)


def node(shard: int) -> Trainer:
    indices = experiment.indices_of(shard, dataset.train_labels)
    return Trainer(experiment.train, experiment.seed, model, dataset, indices, order_seed=shard)


def accuracy(x: np.ndarray) -> str:
    return f"{model.evaluate(x, dataset.test_images, dataset.test_labels).accuracy:.1%}"


a = node(0)
b = node(1)
for number in range(ROUNDS):
    for trainer in (a, b):
        trainer.progress = number / ROUNDS / 2  # up to the middle of a run: the learning rate is still high
        for _ in range(8):
            trainer.step()
    if number < ROUNDS - 1:
        exchange(a.replica, b.replica, 0.5, keys=(A, B))  # half of the blocks, and projections
        exchange(b.replica, a.replica, 0.5, keys=(B, A))

before_a = a.x.copy()
before_b = b.x.copy()
blocks_total = a.x.size // BLOCK
print(f"{model.dim:,} parameters in {blocks_total} blocks of {BLOCK}")
print(f"accuracy on all ten digits: {accuracy(a.x)} for the first node, {accuracy(b.x)} for the second one")

# %% [markdown]
# ## 1. Which blocks are offered
#
# A model travels in blocks, and the first node offers half of them. It ranks them mainly by their *drift*, which is how
# far they have moved since they were last averaged.

# %% tags=["hide-input"]
drift = np.sqrt(np.mean((a.x - a.store.ref).reshape(-1, BLOCK) ** 2, axis=1))
offer = a.replica.offer(EXCHANGE, 0.5)
order = np.argsort(-drift)
is_offered = np.isin(order, offer.part.blocks)

figure, panel = pyplot.subplots(figsize=(9, 2.8))
ranks = np.arange(len(order))
panel.bar(ranks[is_offered], drift[order][is_offered], width=1.0, label="offered")
panel.bar(ranks[~is_offered], drift[order][~is_offered], width=1.0, color="C5", alpha=0.5, label="not this time")
panel.set(xlabel="blocks, by how far they moved", ylabel="drift (rms)")
panel.legend()
pyplot.show()

# %% [markdown]
# **What to see:** nearly all offered blocks are in the left half, where the drift is largest. There are a few
# exceptions, because drift is not the only thing that [the update rule](../../ALGORITHM.md) weighs. The other
# blocks keep drifting until a later exchange takes them.

# %% [markdown]
# ## 2. What is sent about them
#
# Each value is rounded to a lattice of evenly spaced points, and only the point's index modulo 16 is sent. This
# *symbol* takes four bits. Of all the points with that symbol, the receiver takes the one nearest to its own value. The
# lattice spacing is chosen for each block, from how much the nodes have differed there.
#
# The offer also carries projections of each layer and of its momentum, on the few directions in which the layer moves
# fastest. They cover the whole layer, whichever of its blocks are offered.

# %% tags=["hide-input"]
encoded_offer = a.replica.encode_offer(offer)
received_offer = b.replica.decode_offer(encoded_offer.body)

figure, (symbols, levels) = pyplot.subplots(1, 2, figsize=(9, 2.8))
counts = np.bincount(received_offer.part.symbols, minlength=16)
symbols.bar(range(16), 100 * counts / counts.sum())
shares = counts[counts > 0] / counts.sum()
print(f"a symbol takes 4 bits and has an entropy of {-(shares * np.log2(shares)).sum():.2f} bits")
symbols.set(title="the offer's symbols", xlabel="place on the lattice, modulo 16", ylabel="% of parameters")

answer, statistics = b.replica.respond(received_offer, A)
counts = np.bincount(answer.part.levels.astype(int) + 7, minlength=15)
levels.bar(range(-7, 8), 100 * counts / counts.sum(), color="C1")
levels.set(title="the answer's steps", xlabel="half steps both sides move by", ylabel="% of parameters")
pyplot.show()

# %% [markdown]
# **What to see:** on the left, all sixteen symbols are about equally frequent, so they cannot be compressed. On the
# right, most parameters move by at most half a step of the lattice, and hardly any by more than three half steps. The
# answer sends each magnitude in three bits, so the highest bit is nearly always zero.

# %% [markdown]
# ## 3. Both sides move, and their sum stays
#
# The second node has moved already: in the offered blocks by half the difference, rounded to the lattice, and in all
# blocks towards the first node's projections. Its answer says by how much, and the first node moves by the same amount
# in the opposite direction.
#
# So an exchange preserves the sum of both models. There are [exceptions](../../ARCHITECTURE.md#how-an-exchange-flows),
# such as a lost answer or an update that the defence rejects, but none occurs here.

# %% tags=["hide-input"]
encoded_answer = b.replica.encode_answer(answer)
a.replica.apply(EXCHANGE, a.replica.decode_answer(EXCHANGE, encoded_answer.body), B)

moved_a = a.x - before_a
moved_b = b.x - before_b
gap = before_a - before_b
in_offer = np.isin(np.arange(a.x.size) // BLOCK, offer.part.blocks)
groups = {"offered blocks": in_offer, "other blocks: projections only": ~in_offer}

figure, panels = pyplot.subplots(1, 2, figsize=(9, 3.6))
for panel, (title, is_in_group) in zip(panels, groups.items(), strict=True):
    changed_indices = np.flatnonzero(is_in_group & (moved_b != 0))
    sample = np.random.default_rng(1).choice(changed_indices, min(3000, changed_indices.size), replace=False)
    panel.plot(gap[sample], moved_b[sample], ".", color="C1", markersize=2, label="second node")
    panel.plot(gap[sample], moved_a[sample], ".", color="C0", markersize=2, label="first node")
    edge = np.abs(gap[sample]).max()
    panel.plot([-edge, edge], [-edge / 2, edge / 2], color="C7", linewidth=0.8, linestyle=":", label="half the gap")
    panel.set(title=title, xlabel="gap before: first minus second", ylabel="displacement")
panels[0].legend(markerscale=4)
pyplot.show()

# %% [markdown]
# **What to see:** on the left the second node's updates follow the dotted half of the gap, apart from rounding and the
# projections' small share. On the right they close much less of the gap, since projections only reach the part that
# lies along their directions. In both, the first node's updates are the mirror image, so the sum is kept. Each panel
# has its own scale, and shows a sample of the parameters that moved.

# %% tags=["hide-input"]
error = np.abs((a.x + b.x) - (before_a + before_b)).max()
print(f"blocks left alone, because the second node could not read them: {statistics.failed} of {statistics.blocks}")
print(f"distance of the two models: {np.linalg.norm(gap):.3f} before, {np.linalg.norm(a.x - b.x):.3f} after")
print(f"their sum has changed by {error:.1e} at most, which is float32's own rounding")
print(f"accuracy now: {accuracy(a.x)} for the first node, {accuracy(b.x)} for the second one")

# %% [markdown]
# ## 4. What it cost

# %% tags=["hide-input"]
parts = [("offer", part) for part in encoded_offer.parts] + [("answer", part) for part in encoded_answer.parts]
parameters = offer.part.blocks.size * BLOCK
print("part                    raw bytes    sent  bits per offered parameter")
for message, part in parts:
    bits = 8 * part.wire_bytes / parameters
    print(f"{message + ': ' + part.kind:22} {part.raw_bytes:10,} {part.wire_bytes:7,} {bits:27.2f}")
total = len(encoded_offer.body) + len(encoded_answer.body)
print(f"\n{total:,} bytes both ways, {8 * total / parameters:.2f} bits per offered parameter; float32 has 2 x 32")
projections = sum(part.wire_bytes for _, part in parts if part.kind == "projections")
print(f"projections add {projections:,} bytes, or {projections / (total - projections):.0%}, to those of the blocks")

# %% tags=["hide-input"]
figure, panel = pyplot.subplots(figsize=(9, 2.8))
names = [f"{part.kind} ({message})".replace("_", " ") for message, part in parts]
panel.barh(names, [part.raw_bytes / 1e3 for _, part in parts], color="C5", alpha=0.45, label="raw")
panel.barh(names, [part.wire_bytes / 1e3 for _, part in parts], color="C0", height=0.45, label="as sent")
panel.set(xlabel="kB")
panel.invert_yaxis()
panel.legend()
pyplot.show()

# %% [markdown]
# **What to see:** the offer's symbols are about half of all bytes, and are sent uncompressed. Each *plane* of the
# answer holds one bit of every magnitude. lz4 saves most on plane 2, which marks the few parameters that move by four
# half steps or more. The projections add about an eighth to the bytes. Most of that is in the offer, which also carries
# their directions.
