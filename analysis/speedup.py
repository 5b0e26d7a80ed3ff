"""Would more nodes help me? Time to an accuracy over the number of nodes and the size of the data, in virtual time.

    python analysis/speedup.py [SPEC] [--nodes 1 2 4 8] [--preset lan] [--step 20ms] [--out speedup.png] [--json]

Two questions, and the law that goes with each:

    same data   I have this much data. How much sooner do n nodes, a share of it each, get as far as one with all of it?
                Amdahl: 1 / (s + (1 - s) / n), where a share s of the time does not shrink; the limit is 1 / s.
    more data   Each node brings as much data. How much sooner do n nodes get as far as one that has all theirs?
                Gustafson: n - s (n - 1).

"As far" is the accuracy that one node reaches after the experiment's number of passes over that data. Every time is
that of a whole run, with its learning rate decayed to 0 and its last exchanges done. Runs of several lengths are
played, each at the best of several learning rates: many nodes tolerate a higher one, since their mean is less noisy.
The time to an accuracy is interpolated between these runs.

Links and exchanges are a part of s. The larger part is that steps taken at the same time add less than steps taken one
after the other. The easier the task and the larger the batch, the more this costs.

SPEC is any experiment. Its data is split evenly among the nodes, and --samples makes its runs shorter, for a quick
answer.
Without SPEC: drawn digits and a small network in batches of 8. Its steps count as 20 ms, as those of a larger network
would take. That takes some two minutes.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from lab import main_of, picture_file, save, sheet, table

import gossip
from gossip.errors import DataError, GossipError, SpecError
from gossip.observe import strict_json
from gossip.sim.conditions import PRESETS, Conditions
from gossip.spec.units import seconds_of

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DIGITS = {
    "name": "digits",
    "model": {"preset": "mlp"},
    "train": {"samples": 12_000, "batch": 8, "learning_rate": 0.03},  # one pass
    "exchange": {"every_steps": 8, "blocks": 0.5},
}
DIGITS_STEP_S = 0.02
LENGTHS = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 1.0)  # of runs, by the steps one node takes for all the data
RATES = (1.0, 2.0, 4.0)  # times the experiment's


@dataclass(frozen=True, slots=True)
class Point:
    """A swarm compared with one node that has the same data. seconds: None where the swarm took longer."""

    nodes: int
    data: float  # share of the data set
    accuracy: float
    seconds_alone: float
    seconds: float | None

    @property
    def speedup(self) -> float | None:
        return None if self.seconds is None else self.seconds_alone / self.seconds


class SimulatedRuns:
    """Simulated runs of one experiment, with any number of nodes and any share of its data."""

    def __init__(
        self,
        spec: Path | None,
        conditions: Conditions,
        *,
        step_s: float | None = None,
        samples: int | None = None,
        rates: Sequence[float] = RATES,
        seed: int = 1,
    ) -> None:
        """step_s: None for the modelled time. samples: that one node trains on, None for the experiment's.

        Raises SpecError.
        """
        self._spec, self._conditions, self._rates, self._seed = spec, conditions, rates, seed
        self._step_s = step_s or (None if spec else DIGITS_STEP_S)
        train = gossip.experiment(spec or DIGITS).train
        self._samples, self._rate = samples or train.samples, train.learning_rate
        self._played: dict[tuple[int, float, float], tuple[float, float]] = {}

    def point(self, nodes: int, data: float) -> Point:
        """data: the share of the data set that the nodes have together. The single node has the same."""
        longest_s, accuracy = self._end(1, data, data)
        alone_s, seconds = (self._seconds_to(accuracy, count, data) for count in (1, nodes))
        return Point(nodes, data, accuracy, alone_s or longest_s, seconds)

    def _seconds_to(self, accuracy: float, nodes: int, data: float) -> float | None:
        """Play ever longer runs until one reaches the accuracy, but none longer than the single node's."""
        ends: list[tuple[float, float]] = []
        for length in (*(length for length in LENGTHS if length < data), data):
            if not ends or ends[-1][1] < accuracy:
                ends.append(self._end(nodes, data, length))
        return seconds_to(accuracy, ends)

    def _end(self, nodes: int, data: float, length: float) -> tuple[float, float]:
        """(seconds, accuracy of the worst node) at the best of the learning rates."""
        key = nodes, data, length
        if key not in self._played:
            print(f"{nodes} nodes, {data:.0%} of the data, {length:.0%} of the steps", file=sys.stderr)
            ends = [self._play(nodes, data, length, self._rate * factor) for factor in self._rates]
            self._played[key] = max(ends, key=lambda end: end[1])
        return self._played[key]

    def _play(self, nodes: int, data: float, length: float, rate: float) -> tuple[float, float]:
        changes = {
            "data.shards": nodes,
            "data.partition": "iid",
            "data.sample": f"{100 * data:g}%",
            "seed": self._seed,
            "train.samples": round(self._samples * length * nodes),
            "train.learning_rate": rate,
        }
        # A single node has the median speed, not a drawn one.
        conditions = self._conditions if nodes > 1 else replace(self._conditions, speed_spread=1.0)
        try:
            with TemporaryDirectory() as folder:
                result = gossip.simulate(
                    self._spec or DIGITS,
                    changes,
                    nodes=nodes,
                    preset=conditions,
                    seed=self._seed,
                    step_s=self._step_s,
                    together=True,
                    folder=folder,
                ).result
        except (SpecError, DataError):
            raise
        except GossipError:  # no node finished: at this rate they all diverge
            return math.inf, 0.0
        return result["seconds"], result["accuracy_min"] or 0.0


def seconds_to(accuracy: float, ends: Sequence[tuple[float, float]]) -> float | None:
    """How long a run has to be to end at `accuracy`, interpolated over the logarithm of time.

    ends: (seconds, accuracy) of runs, the shortest first. Where that one is good enough, its seconds; None where no run
    is.
    """
    before, low = 0.0, 0.0
    for seconds, high in ends:
        if high >= accuracy:
            share = (accuracy - low) / (high - low)
            return seconds if not before else math.exp(math.log(before) * (1 - share) + math.log(seconds) * share)
        if high > low:
            before, low = seconds, high
    return None


# -- The laws ----------------------------------------------------------------------------------------


def amdahl(serial: float, nodes: float) -> float:
    return 1 / (serial + (1 - serial) / nodes)


def gustafson(serial: float, nodes: float) -> float:
    return nodes - serial * (nodes - 1)


def fit_amdahl(points: Sequence[Point]) -> float | None:
    """The serial share by least squares of 1 / speedup, in which the law is a straight line. None without points."""
    return _grad([(1 - 1 / p.nodes, 1 / p.speedup - 1 / p.nodes) for p in points if p.nodes > 1 and p.speedup])


def fit_gustafson(points: Sequence[Point]) -> float | None:
    """The serial share by least squares of the speedup itself. None without points."""
    return _grad([(p.nodes - 1, p.nodes - p.speedup) for p in points if p.nodes > 1 and p.speedup])


def _grad(points: Sequence[tuple[float, float]]) -> float | None:
    """Least-squares gradient of a line through 0, limited to 0 to 1. None without points."""
    if not points:
        return None
    return min(1.0, max(0.0, sum(x * y for x, y in points) / sum(x * x for x, _ in points)))


@dataclass(frozen=True, slots=True)
class Answer:
    """Points by number of nodes, and the serial shares fitted to them."""

    same_data: list[Point]
    more_data: list[Point]
    serial_same: float | None
    serial_more: float | None


def answer_of(runs: SimulatedRuns, nodes: Sequence[int]) -> Answer:
    """Same data: all of it. More data: the largest swarm has all of it."""
    same = [runs.point(count, 1.0) for count in nodes]
    more = [runs.point(count, count / max(nodes)) for count in nodes]
    return Answer(same, more, fit_amdahl(same), fit_gustafson(more))


# -- Output ------------------------------------------------------------------------------------------


def verdict(answer: Answer) -> str:
    """The answer in words."""
    last = answer.same_data[-1]
    if last.nodes == 1:
        return "one node alone is no answer: name a few numbers of --nodes"
    if answer.serial_same is None or last.speedup is None or last.speedup <= 1:
        return f"no: with the same data {last.nodes} nodes take longer than one"
    now, twice = (amdahl(answer.serial_same, count) for count in (last.nodes, 2 * last.nodes))
    limit = f"about {1 / answer.serial_same:.1f} times" if answer.serial_same > 0 else "not in sight"
    return (
        f"with the same data {last.nodes} nodes are {last.speedup:.1f} times as fast as one; by Amdahl's law, with a "
        f"serial share of {answer.serial_same:.0%},\ntwice as many would be {twice / now - 1:.0%} faster than that, "
        f"and the limit is {limit}"
    )


COLUMNS = ("nodes", "data", "accuracy", "one node, s", "all, s", "speedup")


def rows(points: Sequence[Point]) -> list[tuple[str, ...]]:
    return [
        (
            f"{p.nodes}",
            f"{p.data:.0%}",
            f"{p.accuracy:.1%}",
            f"{p.seconds_alone:.1f}",
            f"{p.seconds:.1f}" if p.seconds else "longer",
            f"{p.speedup:.2f}" if p.speedup else "-",
        )
        for p in points
    ]


def figure(answer: Answer) -> Figure:
    """On the left seconds over the size of the data, then both speedups beside their laws."""
    picture, (seconds, same, more) = sheet(3, width=11)
    known = [p for p in answer.more_data if p.seconds]
    seconds.plot(
        [100 * p.data for p in answer.more_data],
        [p.seconds_alone for p in answer.more_data],
        "o-",
        color="C0",
        label="one node",
    )
    seconds.plot(
        [100 * p.data for p in known], [p.seconds for p in known], "o-", color="C1", label="a node for each part"
    )
    seconds.set(title="time to accuracy", xlabel="size of the data, % of all", ylabel="seconds", ylim=(0, None))
    seconds.legend()
    laws: tuple[tuple[Any, str, list[Point], float | None, Callable[[float, float], float], str], ...] = (
        (same, "same data", answer.same_data, answer.serial_same, amdahl, "Amdahl"),
        (more, "data grows with the nodes", answer.more_data, answer.serial_more, gustafson, "Gustafson"),
    )
    for panel, title, points, serial, law, name in laws:
        top = max(p.nodes for p in points)
        line = [1 + (top - 1) * step / 50 for step in range(51)]
        panel.plot(line, line, color="C7", linewidth=0.8, linestyle=":", label="as many times as nodes")
        if serial is not None:
            panel.plot(line, [law(serial, n) for n in line], color="C2", label=f"{name}, s = {serial:.1%}")
        known = [p for p in points if p.speedup]
        panel.plot([p.nodes for p in known], [p.speedup for p in known], "o", color="C1", label="measured")
        panel.set(title=title, xlabel="nodes", ylabel="speedup", ylim=(0, None))
        panel.legend()
    return picture


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("spec", nargs="?", type=Path, help="an experiment file  [drawn digits]")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 2, 4, 8])
    parser.add_argument("--preset", choices=PRESETS, default="lan", help="links, distances and speeds")
    parser.add_argument("--step", metavar="TIME", help='what a step takes the median node, such as "10ms"')
    parser.add_argument("--samples", type=int, help="that one node trains on, instead of the experiment's")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=picture_file, help="draw it: a .png, .svg or .pdf")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if min(options.nodes) < 1 or (options.samples is not None and options.samples < 1):
        parser.error("--nodes and --samples: expected whole numbers from 1")
    step_s = seconds_of(options.step) if options.step else None
    runs = SimulatedRuns(
        options.spec, PRESETS[options.preset], step_s=step_s, samples=options.samples, seed=options.seed
    )
    answer = answer_of(runs, sorted({1, *options.nodes}))
    for title, points in (("same data", answer.same_data), ("data grows with the nodes", answer.more_data)):
        print(f"{title}\n{table(COLUMNS, rows(points))}\n")
    print(verdict(answer))
    if options.out:
        save(figure(answer), options.out)
    if options.json:
        print(strict_json(asdict(answer)))


if __name__ == "__main__":
    main_of(main)
