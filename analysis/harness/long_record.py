"""Writes the folder that one member of a large swarm has after a long run, without running it.

A real node receives made-up statuses, and logs through the product's own code, with its rotation and thinning. The last
hours are logged second by second. Earlier ones are logged more sparsely, but still more densely than thinning keeps.
"""

import math
import random
import time
from pathlib import Path
from typing import Any

from gossip.node.folder import RunFolder
from gossip.node.loss_plot import save_loss_picture
from gossip.node.observe import EventFile, EventLog, Silent
from gossip.node.peer_record import PeerRecord
from gossip.node.result import node_result
from gossip.swarm.description import RunDescription
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Greeting, Phase, State, Status, Update
from gossip.swarm.protocol.node import Node

WEEK_S = 7 * 86_400
DENSE_S = 2 * 3_600  # enough to fill the two files that are not thinned
SPARSE_REPORTS = 6_000
STEPS_PER_S = 2.0
BYTES_PER_S = 1.2e6
WORTH = 0.6
EVALUATIONS = 300
EXCHANGES_PER_S = 4


def write_record(folder: Path, members: int = 64, seconds: int = WEEK_S, is_finished: bool = True) -> RunFolder:
    """Write the first member's run folder, as of now. Every eighth member joins late, and every tenth crashes."""
    steps = round(members * seconds * STEPS_PER_S * WORTH * (1.0 if is_finished else 1.5))
    description = RunDescription.of_program(folder.name, steps, ("weights 124000000",), "members", owner="ab" * 32)
    run = RunFolder.create(description, folder)
    began = time.time() - seconds
    run.note(began=began, program={"command": "python train.py", "optimizer": "AdamW", "learning_rate": 6e-4})
    events = EventFile(run.events)
    member = _Member(description, events, members, seconds, began)
    sparse_s = max(0, seconds - DENSE_S)
    for second in (*range(0, sparse_s, max(1, sparse_s // SPARSE_REPORTS)), *range(sparse_s, seconds)):
        member.report(second)
    if is_finished:
        run.note(result=member.finish())
        save_loss_picture(run)
    events.close()
    return run


class _Member:
    """The member that writes the record. The others are numbered from 1."""

    def __init__(self, description: RunDescription, events: EventFile, members: int, seconds: int, began: float):
        self._rng = random.Random(1)
        self._keys = [self._rng.randbytes(32) for _ in range(members)]
        self._seconds = seconds
        self._second = 0
        self._evaluations = 0
        settings = description.program_settings(fragments=1)
        self._node = Node(settings.for_node(key=self._keys[0], address="", seeds=(), has_own_optimizer=True), self._rng)
        self._log = EventLog(events, "gpu-00", lambda: began + self._second, Silent())
        self._peers = PeerRecord(self._node, self._log.record)
        self._log("started", {"key": self._keys[0].hex()[:8], "address": "10.0.0.1:7700", "incarnation": 0})
        self._log("training", {"progress": 0.0})
        self._heard: dict[int, int] = {}  # when each member's status has last arrived

    def _loss(self) -> float:
        return 2.6 + 8 / math.sqrt(1 + 2_000 * self._second / self._seconds)

    def _figures(self, number: int) -> dict[str, Any]:
        trained_s = self._second - self._joins_at(number)
        steps, sent = round(STEPS_PER_S * trained_s), round(BYTES_PER_S * trained_s)
        return {
            "step": steps,
            "samples": steps,
            "samples_per_s": STEPS_PER_S * self._rng.uniform(0.97, 1.03),
            "loss": round(self._loss() * self._rng.gauss(1, 0.02), 5),
            "swarm_samples": round(len(self._keys) * self._second * STEPS_PER_S * WORTH),
            "run_s": float(self._second),
            "worth": WORTH,
            "links": 8,
            "members": len(self._keys),
            "bytes_sent": sent,
            "bytes_received": sent,
        }

    def _joins_at(self, number: int) -> int:
        return self._seconds * number // (2 * len(self._keys)) if number % 8 == 7 else 0

    def _has_crashed(self, number: int) -> bool:
        return number % 10 == 9 and self._second > self._seconds * (1 + number / len(self._keys)) / 2

    def _hear(self, number: int, phase: Phase = Phase.TRAINING) -> None:
        node, key = self._node, self._keys[number]
        if number not in self._heard:
            node.greetings.on_link_up(key, Greeting(name=f"gpu-{number:02}"))
        self._heard[number] = self._second
        metrics = node.membership.status.metrics
        status = Status(sequence=self._second + 1, phase=phase, metrics=metrics, **self._figures(number))
        update = Update(key, f"10.0.0.{number + 1}:7700", 0, State.ALIVE, status)
        self._emit(node.membership.on_updates(key, [update], self._second))

    def _emit(self, effects: list[ev.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ev.Emit):
                self._log(effect.name, effect.fields)

    def report(self, second: int) -> None:
        self._second = second
        node, own = self._node, self._figures(0)
        present = [n for n in range(1, len(self._keys)) if second >= self._joins_at(n) and not self._has_crashed(n)]
        for number in sorted(present, key=lambda number: self._heard.get(number, -1))[:6]:
            self._hear(number)
        for number in filter(self._has_crashed, self._heard):
            node.membership.members.set_state(node.membership.members[self._keys[number]], State.DEAD, second)
        traffic = ev.Traffic(own["bytes_sent"], own["bytes_received"])
        (status,) = node.reports.on_traffic(traffic, Phase.TRAINING, node.lifecycle.last_report, second)
        assert isinstance(status, ev.Emit)
        progress = round(own["swarm_samples"] / node.progress.samples_total, 5)
        self._log("status", status.fields | own | {"progress": progress, "speed_up": round(WORTH * len(present), 2)})
        if second * EVALUATIONS // self._seconds > self._evaluations:
            self._evaluations = second * EVALUATIONS // self._seconds
            values = {"eval_loss": round(self._loss() + 0.15, 5)}
            node.metrics.share(values)
            place = {name: own[name] for name in ("step", "samples", "swarm_samples", "run_s", "bytes_sent")}
            self._log("evaluated", place | values)
        for _ in range(EXCHANGES_PER_S if present else 0):
            peer = self._keys[self._rng.choice(present)].hex()[:8]
            fields = {"peer": peer, "id": self._rng.getrandbits(31), "blocks": 2_000, "blocks_failed": 0}
            self._log("exchange_answered", fields | {"momentum_mixed": 0})
            self._log("exchange_mixed", fields | {"momentum_mixed": 0, "seconds": 0.21, "late": False})
        self._peers.update(second)

    def finish(self) -> dict[str, Any]:
        """Log the end of the run, and return the member's result."""
        self._second = self._seconds
        own = self._figures(0)
        for number in [number for number in self._heard if not self._has_crashed(number)]:
            self._hear(number, Phase.SETTLING)
        self._emit(self._node.lifecycle.finish("the run is over", self._second))
        self._peers.close(self._second)
        result = node_result(
            "gpu-00", self._node, Ledger(), outcome="finished", why="the run is over", steps=own["step"],
            samples=own["step"], accuracy=-1.0, looked_at=0, longest_gap_s=1.0, failed_share=0.0,
        )  # fmt: skip
        result |= {name: own[name] for name in ("swarm_samples", "bytes_sent", "bytes_received")} | {"accuracy": None}
        result["bytes_by_kind"] = {"exchange": {"sent": own["bytes_sent"], "received": own["bytes_received"]}}
        self._log("finished", result)
        return result
