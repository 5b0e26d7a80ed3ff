"""Simulates hundreds of volunteers who are online for hours and away for days, and reports accuracy and traffic.

Simulated nodes behind home routers (the preset "home") train MNIST, each on a shard of its own with labels by
Dirichlet(0.3). Only the owner's node is always there. A volunteer stays and is away for random times, --online and
--away hours on average, and comes back with what it has saved. One in five leaves without notice. The baseline is a
permanent swarm of the same average size that holds all data.

Days of heartbeats would take hours to simulate, so an hour lasts --hour-s virtual seconds, in which a median node makes
--steps steps. Joining and crash detection are not sped up, so they take far more of a visit than in reality. Control
traffic is counted per virtual second, so real hours would need more of it. "seen" counts the machines that have taken
part, and "mb" is what all of them have sent.
"""

import argparse
import random
import statistics
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from gossip.engine import Workers
from gossip.protocol.interface.messages import Phase
from gossip.sim.conditions import PRESETS
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm
from gossip.sim.workers import InlineWorkers
from gossip.sim.workloads import ANSWER_BYTES, OFFER_BYTES, WORKLOADS
from gossip.spec.run_settings import run_settings
from gossip.training.trainer import Trainer
from gossip.training.warmup import warm_up
from harness.cli import ArgumentParser, Option, line_of, main_of, progress, show
from harness.grid import Row
from harness.plots import OUT, save, sheet
from harness.workloads import experiment_of

HOME = PRESETS["home"]
OWNER = "0"
BATCH = 32
SILENT = 0.2  # share of visits that end as a crash does
EVALUATIONS = 18  # per run
EVALUATED_NODES = 6  # the number of training nodes that each evaluation samples


class Crowd:
    """Simulates the owner's node and the volunteers, which come and go unless `always_online` is set."""

    def __init__(self, given: argparse.Namespace, *, stays: bool) -> None:
        self._given = given
        self._stays = stays
        self._draw = random.Random(given.seed)
        share = given.online / (given.online + given.away)
        usual = 1 + round(share * given.volunteers)
        machines = usual if stays else 1 + given.volunteers
        data = {"data.recipe": given.recipe, "data.partition": "dirichlet(0.3)", "data.shards": machines}
        samples = round(usual * given.hours * given.steps * BATCH)
        self._experiment = experiment_of("mlp", data | {"name": "volunteers"}, given.seed, samples=samples, batch=BATCH)
        self._workload = workload = WORKLOADS["real"](self._experiment)
        self._swarm = SimSwarm(given.seed, run_settings(self._experiment, workload.fragments), HOME.network())
        self._swarm.events_kept = 0
        self._swarm.is_checked = False
        self._trainers: dict[str, Trainer] = {}
        self._come(OWNER)
        for number in range(1, machines):
            is_there = stays or self._draw.random() < share
            self._swarm.world.after(self._drawn_s(0.1 if is_there else given.away), self._come, str(number))

    def play(self) -> Iterator[Row]:
        """Yield points of the learning curve, until the owner's node ends or three times the planned time has
        passed.
        """
        swarm = self._swarm
        given = self._given
        owner = self._swarm.nodes[OWNER]
        for _ in range(3 * EVALUATIONS):
            is_over = swarm.run(given.hours * given.hour_s / EVALUATIONS, lambda: not owner.alive)
            there = [node.name for node in swarm.alive() if node.node.phase in (Phase.TRAINING, Phase.SETTLING)]
            some = [OWNER] if is_over else self._draw.sample(there, min(len(there), EVALUATED_NODES))
            accuracy = statistics.fmean(self._trainers[name].evaluate(full=True).accuracy for name in some)
            sent = sum(node.ledger.total_bytes("sent") for node in swarm.nodes.values())
            point = {"hours": swarm.world.now() / given.hour_s, "training": len(there), "seen": len(swarm.nodes)}
            point |= {"accuracy": accuracy, "mb": sent / 1e6}
            progress(line_of(point))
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
        number = int(machine.name)
        workload = self._workload
        trainer = self._trainers[machine.name] = workload.new_trainer(machine, number, number, workload.dataset)
        return InlineWorkers(self._swarm.world, machine, trainer, self._experiment.exchange.every_steps_first)


def draw(curves: Mapping[str, Sequence[Row]], path: Path) -> None:
    figure, (by_hours, by_bytes) = sheet(2)
    for label, points in curves.items():
        accuracies = [100 * point["accuracy"] for point in points]
        by_hours.plot([point["hours"] for point in points], accuracies, label=label)
        by_bytes.plot([point["mb"] for point in points], accuracies)
    by_hours.set(xlabel="hours", ylabel="accuracy of the nodes' own models, %")
    by_bytes.set(xlabel="MB that all nodes have sent")
    by_hours.legend()
    save(figure, path)


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        volunteers=500,
        hours=Option(72.0, "duration of the run if no time were lost"),
        online=3.0,
        away=48.0,
        hour_s=10.0,
        steps=15.0,
        recipe=Option("mnist", choices=["mnist", "glyphs"]),
        seed=1,
        out=OUT,
        json=False,
    )
    given = parser.parse_args()
    if given.away <= 1 or min(given.volunteers, given.hours, given.online, given.hour_s, given.steps) <= 0:
        parser.error("expected numbers above 0, and --away above 1")
    warm_up()
    crowds = {"volunteers come and go": False, "machines stay": True}
    curves = {label: list(Crowd(given, stays=stays).play()) for label, stays in crowds.items()}
    show(curves, given.json, [{"swarm": label, **points[-1]} for label, points in curves.items()])
    if given.out:
        draw(curves, given.out)


if __name__ == "__main__":
    main_of(main)
