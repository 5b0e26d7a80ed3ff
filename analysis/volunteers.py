"""What do hundreds of volunteers achieve who are there for hours, and away for days? Accuracy over hours and bytes.

    python analysis/volunteers.py [--json] [--out volunteers.png] [--volunteers 500] [--hours 72] [--online 3]
        [--away 48] [--hour-s 10] [--steps 15] [--seed 1]

Simulated nodes behind home routers (the preset "home") train MNIST, each on a shard of its own with labels by
Dirichlet(0.3). Only the owner's node is always there. A volunteer stays and is away for random times, --online and
--away hours on average, and comes back with what it has saved. One in five leaves without notice. For comparison, as
many machines as are there on average stay all the time, and hold all data between them.

Days of heartbeats would take hours to simulate, so an hour lasts --hour-s virtual seconds, in which a median node makes
--steps steps. Joining and noticing a death take their usual seconds, and so far more of a visit than they really do.
Bytes that keep the swarm together are those of the virtual seconds: real hours need more of them.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from lab import main_of, picture_file, save, sheet, table
from rows import record

import gossip
from gossip.engine import Workers
from gossip.protocol.interface.messages import Phase
from gossip.sim.conditions import PRESETS
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm
from gossip.sim.workers import InlineWorkers
from gossip.sim.workloads import ANSWER_BYTES, OFFER_BYTES, WORKLOADS, Training
from gossip.spec.run_settings import run_settings
from gossip.training.trainer import Trainer
from gossip.training.warmup import warm_up

HOME, OWNER, BATCH = PRESETS["home"], "0", 32
SILENT = 0.2  # share of visits that end as a crash does
EVALUATIONS, EVALUATED_NODES = 18, 6  # how often accuracy is measured, and on how many of the nodes that train


@dataclass(frozen=True, slots=True)
class Point:
    """The swarm at one time. seen: machines that have taken part. mb: what all of them have sent."""

    hours: float
    training: int
    seen: int
    accuracy: float
    mb: float


class Crowd:
    """An owner's node, and machines that come and go unless they all stay."""

    def __init__(self, given: argparse.Namespace, *, stays: bool) -> None:
        self._given, self._stays, self._draw = given, stays, random.Random(given.seed)
        share = given.online / (given.online + given.away)
        usual = 1 + round(share * given.volunteers)
        machines = usual if stays else 1 + given.volunteers
        self._experiment = gossip.experiment(
            {
                "name": "volunteers",
                "seed": given.seed,
                "data": {"recipe": given.recipe, "partition": "dirichlet(0.3)", "shards": machines},
                "model": {"preset": "mlp"},
                "train": {"samples": round(usual * given.hours * given.steps * BATCH), "batch": BATCH},
            }
        )
        workload = WORKLOADS["real"](self._experiment)
        assert isinstance(workload, Training)
        self._workload = workload
        self._swarm = SimSwarm(given.seed, run_settings(self._experiment, workload.fragments), HOME.network())
        self._swarm.events_kept, self._swarm.is_checked = 0, False
        self._trainers: dict[str, Trainer] = {}
        self._come(OWNER)
        for number in range(1, machines):
            is_there = stays or self._draw.random() < share
            self._swarm.world.after(self._drawn_s(0.1 if is_there else given.away), self._come, str(number))

    def play(self) -> Iterator[Point]:
        """Until the owner's node has ended, or three times the hours have passed."""
        swarm, given, owner = self._swarm, self._given, self._swarm.nodes[OWNER]
        for _ in range(3 * EVALUATIONS):
            is_over = swarm.run(given.hours * given.hour_s / EVALUATIONS, lambda: not owner.alive)
            there = [node.name for node in swarm.alive() if node.node.phase in (Phase.TRAINING, Phase.SETTLING)]
            some = [OWNER] if is_over else self._draw.sample(there, min(len(there), EVALUATED_NODES))
            accuracy = statistics.fmean(self._trainers[name].evaluate(full=True).accuracy for name in some)
            sent = sum(node.ledger.total_bytes("sent") for node in swarm.nodes.values())
            point = Point(swarm.world.now() / given.hour_s, len(there), len(swarm.nodes), accuracy, sent / 1e6)
            print(f"hour {point.hours:.0f}: {len(there)} train, {accuracy:.1%}", file=sys.stderr, flush=True)
            yield point
            if is_over:
                return

    def _drawn_s(self, hours: float) -> float:
        return self._draw.expovariate(1 / (hours * self._given.hour_s))

    def _come(self, name: str) -> None:
        swarm = self._swarm
        if before := swarm.nodes.get(name):
            swarm.restart(name, pace=before.machine.pace, make_workers=self._workers, spent=before.ledger.notes())
        else:
            swarm.network.places[swarm.key_of(name)] = HOME.place(self._draw)
            if name != OWNER and self._draw.random() < HOME.unreachable:
                swarm.network.shut(swarm.key_of(name), swarm.address_of(name))
            step_s = self._given.hour_s / self._given.steps * HOME.slowness(self._draw)
            offer, answer = (round(each * self._workload.parameters) for each in (OFFER_BYTES, ANSWER_BYTES))
            pace = Timing(step_s, offer_bytes=offer, answer_bytes=answer)
            swarm.add(name, () if name == OWNER else (OWNER,), pace, self._workers)
        if name != OWNER and not self._stays:
            swarm.world.after(self._drawn_s(self._given.online), self._go, name)

    def _go(self, name: str) -> None:
        (self._swarm.kill if self._draw.random() < SILENT else self._swarm.stop)(name)
        self._swarm.world.after(self._given.hour_s + self._drawn_s(self._given.away - 1), self._come, name)

    def _workers(self, machine: Machine) -> Workers:
        number, workload = int(machine.name), self._workload
        trainer = self._trainers[machine.name] = workload.new_trainer(machine, number, number, workload.dataset)
        return InlineWorkers(self._swarm.world, machine, trainer, self._experiment.exchange.every_steps_first)


def draw(curves: Mapping[str, Sequence[Point]], path: Path) -> None:
    figure, (by_hours, by_bytes) = sheet(2)
    for label, points in curves.items():
        accuracies = [100 * point.accuracy for point in points]
        by_hours.plot([point.hours for point in points], accuracies, label=label)
        by_bytes.plot([point.mb for point in points], accuracies)
    by_hours.set(xlabel="hours", ylabel="accuracy of the nodes' own models, %")
    by_bytes.set(xlabel="MB that all nodes have sent")
    by_hours.legend()
    save(figure, path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--volunteers", type=int, default=500)
    parser.add_argument("--hours", type=float, default=72.0, help="that the run would take if no time were lost")
    parser.add_argument("--online", type=float, default=3.0, help="hours of a visit, on average")
    parser.add_argument("--away", type=float, default=48.0, help="hours between two visits, on average; above 1")
    parser.add_argument("--hour-s", type=float, default=10.0, help="virtual seconds that stand for an hour")
    parser.add_argument("--steps", type=float, default=15.0, help="of a median node in an hour")
    parser.add_argument("--recipe", choices=["mnist", "glyphs"], default="mnist")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=picture_file)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    if given.away <= 1 or min(given.volunteers, given.hours, given.online, given.hour_s, given.steps) <= 0:
        parser.error("expected numbers above 0, and --away above 1")
    warm_up()
    curves = {
        label: list(Crowd(given, stays=stays).play())
        for label, stays in (("volunteers come and go", False), ("machines stay", True))
    }
    settings = {name: value for name, value in vars(given).items() if name not in ("out", "json")}
    for label, points in curves.items():
        record("volunteers", "simulated", {**settings, "swarm": label, "points": [asdict(point) for point in points]})
    if given.json:
        print(json.dumps({label: [asdict(point) for point in points] for label, points in curves.items()}))
    else:
        ends = {label: points[-1] for label, points in curves.items()}
        rows = [
            [label, f"{end.seen}", f"{end.hours:.0f}", f"{end.accuracy:.1%}", f"{end.mb:,.0f}"]
            for label, end in ends.items()
        ]
        print(table(["", "machines", "hours", "accuracy", "MB"], rows))
    if given.out:
        draw(curves, given.out)


if __name__ == "__main__":
    main_of(main)
