"""What would other kinds of exchange be worth? Ideas, compared before they are built.

Eight nodes train as in bytes_to_accuracy.py, in one process and without a network. Every 8th step (--every) a node
picks a random other one, and both move half the way towards each other at once. An idea says which parameters move, how
exactly, and how many bytes that would take. The accuracy is that of the mean of all models at the end.

    as shipped         half of the blocks, those that moved most: 4 bits a parameter, the package's own Mixer and codec
    exact              the same blocks without rounding, 4 bytes a parameter each way: the most that codes could gain
    exact, momentum    the same, and momentum too
    coordinates        single parameters, those that moved most, a fifth as many; their places cost 4.7 bits each
    N bits, M mended   lattice codes of N bits; M wrong readings in a block are corrected (a BCH code: M bytes)
    momentum, free     momentum is corrected by the displacement d of an exchange, without bytes: v -= 0.04 d / rate

    python analysis/ideas.py [--ideas "as shipped" exact] [--splits iid "dirichlet(0.3)"] [--rates 0.05] [--seeds 1 2 3]
        [--share 0.5]
"""

from __future__ import annotations

import argparse
import math
import random
import statistics
import sys
from collections.abc import Callable

import lz4.block
import numpy as np
from baselines.task import Learner, Task, task_of
from bytes_to_accuracy import Setting, experiment_of
from lab import main_of, table
from numpy.typing import NDArray

from gossip.codec.answer import encode_answer
from gossip.codec.offer import encode_offer
from gossip.kernels.bit_packing import pack
from gossip.kernels.blocks import BLOCK
from gossip.mixing.mixer import Mixer
from gossip.training.trainer import learning_rate_at

NODES, STEPS, SPREAD = 8, 400, 4.0
Vector = NDArray[np.float32]


class Node:
    """One node. x, ref: float32[blocks * BLOCK]; ref has each block as it was last mixed."""

    def __init__(self, task: Task, number: int, steps: int, share: float = 0.5) -> None:
        """share: of the blocks that one exchange mixes."""
        self.share = share
        self.learner, self._train = Learner(task, number, number, steps), task.train
        dim = len(self.learner.x)
        self.x = np.zeros(-(-dim // BLOCK) * BLOCK, np.float32)
        self.x[:dim] = self.learner.x
        self.learner.x = self.x[:dim]
        self.ref = self.x.copy()
        self.mixer = Mixer(self.x, number)

    @property
    def rate(self) -> float:
        """The learning rate, but at least a tenth of its peak: what is divided by it was moved at a higher rate."""
        train, progress = self._train, self.learner.steps / self.learner.steps_total
        return max(learning_rate_at(progress, train.learning_rate, train.warmup), 0.1 * train.learning_rate)

    def most_moved(self) -> NDArray[np.int64]:
        """The blocks that moved most since they were last mixed."""
        drift = ((self.x - self.ref).reshape(-1, BLOCK) ** 2).sum(1)
        return np.argsort(drift)[-math.ceil(self.share * len(drift)) :]

    def move(self, blocks: NDArray[np.int64], by: Vector) -> None:
        rows = self.x.reshape(-1, BLOCK)
        rows[blocks] += by
        self.ref.reshape(-1, BLOCK)[blocks] = rows[blocks]


def momentum_of(node: Node) -> Vector:
    """float32[dim]; these nodes' optimizer keeps one."""
    assert node.learner.momentum is not None
    return node.learner.momentum


Idea = Callable[[Node, Node], float]  # both move; returns the bytes of offer and answer


def as_shipped(i: Node, j: Node) -> float:
    request = i.mixer.offer(i.x, i.share, skip_in_flight=True)
    assert request is not None
    answer, _ = j.mixer.respond(j.x, request)
    i.mixer.apply(i.x, request.offered, answer)
    return len(encode_offer(request, i.mixer.n_blocks).body) + len(encode_answer(answer).body)


def exact(i: Node, j: Node, with_momentum: bool = False) -> float:
    blocks = i.most_moved()
    half = (i.x.reshape(-1, BLOCK)[blocks] - j.x.reshape(-1, BLOCK)[blocks]) / 2
    i.move(blocks, -half)
    j.move(blocks, half)
    if with_momentum:
        ours, theirs = momentum_of(i), momentum_of(j)
        chosen = np.repeat(np.isin(np.arange(i.mixer.n_blocks), blocks), BLOCK)[: len(ours)]
        ours[chosen] = theirs[chosen] = (ours[chosen] + theirs[chosen]) / 2
    return 8.0 * half.size * (1 + with_momentum)


def coordinates(i: Node, j: Node) -> float:
    share = i.share / 5
    count = int(share * i.x.size)
    chosen = np.argpartition(np.abs(i.x - i.ref), -count)[-count:]
    half = (i.x[chosen] - j.x[chosen]) / 2
    for node, by in ((i, -half), (j, half)):
        node.x[chosen] += by
        node.ref[chosen] = node.x[chosen]
    places = -math.log2(share) + (1 - share) / share * -math.log2(1 - share)
    return count * (places + 4 + 1.3) / 8


def corrected(bits: int, width: float, errors: int) -> Idea:
    """width: of a block's range, in standard deviations of the nodes' difference, which both are assumed to know."""

    def idea(i: Node, j: Node) -> float:
        blocks = i.most_moved()
        theirs, ours = i.x.reshape(-1, BLOCK)[blocks], j.x.reshape(-1, BLOCK)[blocks]
        apart = theirs - ours
        size = width * np.sqrt((apart**2).mean(1, keepdims=True)) + 1e-12
        is_read = (np.abs(apart) > size).sum(1, keepdims=True) <= errors
        step = size / 2 ** (bits - 1)
        read = np.floor(theirs / step + 0.5) * step - ours
        levels = (np.clip(np.rint(read / 2 / step), -3, 3) * is_read).astype(np.int8)
        half = (levels * step).astype(np.float32)
        i.move(blocks, -half)
        j.move(blocks, half)
        return blocks.size * (BLOCK * bits / 8 + 3 + errors) + i.x.size / BLOCK / 8 + _answer_bytes(levels)

    return idea


def free_momentum(i: Node, j: Node, kappa: float = 0.04) -> float:
    before = i.x.copy(), j.x.copy()
    sent = as_shipped(i, j)
    for node, x in zip((i, j), before, strict=True):
        momentum = momentum_of(node)
        momentum -= np.float32(kappa / node.rate) * (node.x - x)[: len(momentum)]
    return sent


def _answer_bytes(levels: NDArray[np.int8]) -> float:
    """Size of an answer as the package packs it: two bit planes through lz4, and the signs."""
    planes, signs = np.empty((2, levels.size // 8), np.uint8), np.empty(levels.size // 8, np.uint8)
    moved = pack(levels.ravel(), planes, signs)
    packed = (min(len(lz4.block.compress(plane.tobytes(), store_size=False)), plane.size) for plane in planes)
    return sum(packed) + moved / 8 + levels.shape[0]


IDEAS: dict[str, Idea] = {
    "as shipped": as_shipped,
    "exact": exact,
    "exact, momentum": lambda i, j: exact(i, j, with_momentum=True),
    "coordinates": coordinates,
    "8 bits": corrected(8, 12, 0),
    "4 bits": corrected(4, 8, 0),
    "3 bits, 2 mended": corrected(3, 5, 2),
    "2 bits, 8 mended": corrected(2, 3, 8),
    "momentum, free": free_momentum,
}


def play(idea: Idea, split: str, rate: float, seed: int, every: int, share: float) -> tuple[float, float]:
    """(accuracy of the mean model, bytes sent per node). Nodes differ in speed by up to SPREAD."""
    setting = Setting(method="none", split=split, nodes=NODES, steps=STEPS)
    task = task_of(experiment_of(setting, seed, rate))
    rng, sent = random.Random(seed), 0.0
    speeds = [math.exp(rng.uniform(0, math.log(SPREAD))) for _ in range(NODES)]
    steps = [round(NODES * STEPS * speed / sum(speeds)) for speed in speeds]
    nodes = [Node(task, number, count, share) for number, count in enumerate(steps)]
    moments = sorted(((step + 0.5) / count, number) for number, count in enumerate(steps) for step in range(count))
    for _, number in moments:
        node = nodes[number]
        node.learner.step()
        if (node.learner.steps + number) % every == 0:
            sent += idea(node, rng.choice([other for other in nodes if other is not node]))
    mean = np.mean([node.learner.x for node in nodes], 0, dtype=np.float32)
    return task.accuracy(mean), sent / NODES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ideas", nargs="+", choices=IDEAS, default=list(IDEAS), metavar="IDEA")
    parser.add_argument("--splits", nargs="+", default=["iid", "dirichlet(0.3)"])
    parser.add_argument("--rates", type=float, nargs="+", default=[0.05])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--share", type=float, default=0.5, help="of the blocks, in one exchange")
    parser.add_argument("--every", type=int, default=8, help="steps from one exchange to the next")
    options = parser.parse_args()
    rows = []
    for split in options.splits:
        for name in options.ideas:
            for rate in options.rates:
                found = [play(IDEAS[name], split, rate, seed, options.every, options.share) for seed in options.seeds]
                accuracies, sent = zip(*found, strict=True)
                spread = max(accuracies) - min(accuracies)
                row = f"{statistics.fmean(accuracies):.2%}", f"{spread:.2%}", f"{statistics.fmean(sent) / 1e3:,.0f}"
                rows.append((f"{split}, {name}", str(rate), *row))
                print(" ".join(rows[-1]), file=sys.stderr, flush=True)
    print(table(("idea", "rate", "accuracy", "spread", "kB per node"), rows))


if __name__ == "__main__":
    main_of(main)
