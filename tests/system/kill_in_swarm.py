"""Repeatedly kills and restarts one node of a swarm, and compares the result with that of an undisturbed swarm.

The two swarms run at the same time. Steps are slowed to a fixed rate (`paced.py`), so that two cores suffice for six
processes. The fixed rate also determines how many samples the run needs to last through all kills. In the report,
"calm" means never killed. An incarnation is one process of the killed node, from a start to the next kill.
"""

import functools
import itertools
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fork_server import ForkServer
from lives import (
    CHECKPOINT_INTERVAL_S,
    TRAINING_S_MAX,
    Incarnation,
    LostWorkLog,
    check_restarts,
    split_by_incarnation,
    wait_for_random_moment,
)
from node_inputs import spec_text

from gossip.node.history import Event
from harness.live.paced import PACED, STEP_S
from harness.live.processes import EventTail, GossipProcess, wait_until

BATCH = 32
CYCLE_S_MAX = 20.0  # upper bound on one kill-and-restart cycle on a busy machine
WAIT_FOR_REJOIN_SHARE = 0.5  # probability that a kill is delayed until the victim has fully rejoined
REJOIN_TIMEOUT_S = 30.0
MEMBER_EVENTS = ("member_alive", "member_suspect", "member_dead", "member_left")


class Bystander:
    """A node that is never killed, and its view of the other members."""

    def __init__(self, process: GossipProcess) -> None:
        self.process = process
        self.tail = EventTail(process.run)
        self.view: dict[str, str] = {}  # the latest state that it reported for each member
        self.deaths: list[str] = []

    def refresh(self) -> None:
        assert self.process.process.poll() in (None, 0), self.process.diagnostics()
        for event in self.tail.read():
            if event["event"] in MEMBER_EVENTS:
                self.view[event["peer"]] = event["event"].removeprefix("member_")
                if event["event"] == "member_dead":
                    self.deaths.append(event["peer"])

    def sees_alive(self, peer: str) -> bool:
        self.refresh()
        return self.view.get(peer) == "alive"


class Swarm:
    """A running swarm of paced nodes, each with its own run folder."""

    def __init__(self, folder: Path, names: list[str], samples: int, forks: ForkServer | None = None) -> None:
        """Start the nodes, and wait until all of them are training."""
        self.forks = forks
        folder.mkdir()
        spec = folder / "swarm.toml"
        spec.write_text(
            spec_text(
                data_shards=len(names),
                train_samples=samples,
                train_batch=BATCH,
                node_checkpoint_every_s=CHECKPOINT_INTERVAL_S,
            ),
            encoding="utf-8",
        )
        self.processes: dict[str, GossipProcess] = {}
        for shard, name in enumerate(names):
            join = ("--join", self.processes[names[0]].ticket()) if shard else ()
            args = ("node", spec, *join, "--listen", "tcp://127.0.0.1:0", "--shard", str(shard), "--name", name)
            self.processes[name] = GossipProcess(
                *args, "--json", "--run-dir", folder / name, cwd=folder, name=name, prefix=PACED, forks=forks
            )
        for process in self.processes.values():
            process.wait_for("training", 60.0)

    def accuracies(self, timeout_s: float) -> dict[str, float]:
        """Wait for the run to end, and return each node's final accuracy."""
        return {name: process.result(timeout_s)["accuracy"] for name, process in self.processes.items()}

    def close(self) -> None:
        for process in self.processes.values():
            process.close()


def kill_in_swarm(
    folder: Path, kills: int, seed: int, others: int, *, founds: bool = True, samples: int = 0
) -> dict[str, Any]:
    """Run both swarms in `folder`, and return a report. With `founds`, the victim is the swarm's first node."""
    rng = random.Random(seed)
    samples = samples or int(kills * CYCLE_S_MAX * (1 + others) * BATCH / STEP_S)
    bystander_names = [f"calm{number}" for number in range(others)]
    names = ["victim", *bystander_names] if founds else [*bystander_names, "victim"]
    swarm = Swarm(folder / "killed", names, samples)
    control = Swarm(folder / "calm", names, samples)
    try:
        report = kill_and_restart_victim(swarm, rng, kills)
        longest_s = samples * STEP_S / BATCH + 60.0
        accuracies = swarm.accuracies(longest_s)
        control_accuracies = control.accuracies(longest_s)
    finally:
        swarm.close()
        control.close()
    return report | {"accuracy_killed": accuracies, "accuracy_calm": control_accuracies}


def kill_and_restart_victim(swarm: Swarm, rng: random.Random, kills: int) -> dict[str, Any]:
    """Kill and restart the node named "victim", check each restart, and report the training time that was lost."""
    victim = swarm.processes["victim"]
    others = [process for name, process in swarm.processes.items() if name != "victim"]
    bystanders = [Bystander(process) for process in others]
    bystander_keys = [process.all("started")[0]["key"] for process in others]
    key = victim.all("started")[0]["key"]
    wait_until(
        lambda: all(bystander.sees_alive(key) for bystander in bystanders),
        REJOIN_TIMEOUT_S,
        "the others see the victim",
    )
    tail = EventTail(victim.run)
    losses = LostWorkLog()
    rejoin_times = RejoinTimes()
    incarnation = Incarnation(tail, victim)
    args = ("node", "--run-dir", victim.run)
    while len(losses) < kills:
        if rng.random() < WAIT_FOR_REJOIN_SHARE:
            rejoin_times.wait_until_back(incarnation, bystanders, key, bystander_keys)
            incarnation.survives(rng.uniform(0, TRAINING_S_MAX / 2))
        else:
            wait_for_random_moment(rng, incarnation)
        for bystander in bystanders:
            bystander.refresh()
        loss = incarnation.kill()
        assert loss is not None, f"the run was over after {len(losses)} kills"
        losses.add(loss)
        incarnation = Incarnation.start(tail, *args, cwd=victim.cwd, name=victim.name, prefix=PACED, forks=swarm.forks)
        swarm.processes[victim.name] = incarnation.process
    rejoin_times.wait_until_back(incarnation, bystanders, key, bystander_keys)
    check_restarts(tail.events)
    return {
        "kills": len(losses),
        **_count_state_sources(tail.events),
        **losses.report(),
        "longest_to_exchange_s": round(rejoin_times.longest_to_exchange_s, 2),
        "longest_to_view_s": round(rejoin_times.longest_to_view_s, 2),
        "deaths_of_victim": sum(death == key for bystander in bystanders for death in bystander.deaths),
        "deaths_of_calm_nodes": sum(death != key for bystander in bystanders for death in bystander.deaths),
        # The incarnation number of the victim's last process.
        "incarnation": [event["incarnation"] for event in tail.events if event["event"] == "started"][-1],
    }


class RejoinTimes:
    """The longest times that the victim needed to rejoin, measured from the moment when it resumed training.

    `longest_to_exchange_s` ends at its first exchange. `longest_to_view_s` ends when all other nodes list it as alive.
    """

    def __init__(self) -> None:
        self.longest_to_exchange_s = self.longest_to_view_s = 0.0

    def wait_until_back(
        self, incarnation: Incarnation, bystanders: list[Bystander], key: str, bystander_keys: list[str]
    ) -> None:
        """Wait until the victim has exchanged, and all other nodes see it and each other as alive."""
        training_event = incarnation.wait_for("training")
        assert training_event is not None, incarnation.process.diagnostics()
        exchange_event = incarnation.wait_for("exchange_mixed", "exchange_answered", within_s=REJOIN_TIMEOUT_S)
        assert exchange_event is not None, incarnation.process.diagnostics()
        wait_until(
            lambda: all(bystander.sees_alive(key) for bystander in bystanders),
            REJOIN_TIMEOUT_S,
            "the others see the victim alive",
        )
        if not incarnation.is_first:
            self.longest_to_exchange_s = max(self.longest_to_exchange_s, exchange_event["t"] - training_event["t"])
            self.longest_to_view_s = max(self.longest_to_view_s, time.time() - training_event["t"])
        for bystander, other in itertools.product(bystanders, bystander_keys):
            if other != bystander.process.key():
                wait_until(
                    functools.partial(bystander.sees_alive, other),
                    REJOIN_TIMEOUT_S,
                    f"{bystander.process.name} sees {other} alive",
                )


def _count_state_sources(events: list[Event]) -> dict[str, int]:
    """Count the victim's starts by the source of its model.

    Returns:
        The number of starts that reached training ("trained"), and how many of them used the checkpoint
        ("from_its_own_state"), replaced an outdated checkpoint by the peers' model ("from_the_swarms"), kept the
        checkpoint because no peer sent a model ("given_up"), or had no checkpoint ("from_none").
    """

    def has_event(name: str) -> Callable[[list[Event]], bool]:
        return lambda incarnation: any(event["event"] == name for event in incarnation)

    trained = list(filter(has_event("training"), split_by_incarnation(events)))
    return {
        "trained": len(trained),
        "from_its_own_state": sum(
            has_event("restored")(incarnation) and not has_event("far_behind")(incarnation) for incarnation in trained
        ),
        "from_the_swarms": sum(
            has_event("far_behind")(incarnation) and has_event("state_received")(incarnation) for incarnation in trained
        ),
        "given_up": sum(has_event("state_given_up")(incarnation) for incarnation in trained),
        "from_none": sum(not has_event("restored")(incarnation) for incarnation in trained),
    }
