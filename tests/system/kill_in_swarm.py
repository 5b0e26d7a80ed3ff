"""Repeatedly kills and restarts one node of a swarm, and compares the result with that of an undisturbed swarm.

Both swarms run at the same time. Steps are slowed down (`paced.py`), so that two cores suffice for six processes, and
so that the number of samples needed to outlast the kills is known. In the report, "calm" means never killed.
"""

from __future__ import annotations

import functools
import itertools
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fork_server import ForkServer
from lives import INTERVAL_S, LIFE_S, Life, Losses, check_lives, lives_of, wait_at_random
from paced import PACED, STEP_S
from processes import EventTail, GossipProcess, spec_text, wait_until

from gossip.observe import Event

BATCH = 32
KILL_S = 20.0  # upper bound on one kill-and-restart cycle on a busy machine
SETTLED = 0.5  # probability of waiting with a kill until the victim has fully rejoined
BACK_S = 30.0
VIEWS = ("member_alive", "member_suspect", "member_dead", "member_left")


class Calm:
    """A node that is never killed, and its view of the other members."""

    def __init__(self, process: GossipProcess) -> None:
        self.process = process
        self.tail = EventTail(process.run)
        self.view: dict[str, str] = {}  # the latest state that it reported for each member
        self.deaths: list[str] = []

    def refresh(self) -> None:
        assert self.process.process.poll() in (None, 0), self.process.story()
        for event in self.tail.read():
            if event["event"] in VIEWS:
                self.view[event["peer"]] = event["event"].removeprefix("member_")
                if event["event"] == "member_dead":
                    self.deaths.append(event["peer"])

    def sees_alive(self, peer: str) -> bool:
        self.refresh()
        return self.view.get(peer) == "alive"


class Swarm:
    """A founder and those who join it, each in a run folder of its own."""

    def __init__(self, folder: Path, names: list[str], samples: int, forks: ForkServer | None = None) -> None:
        """Start the nodes, and wait until all of them are training."""
        self.forks = forks
        folder.mkdir()
        spec = folder / "swarm.toml"
        spec.write_text(
            spec_text(
                data_shards=len(names), train_samples=samples, train_batch=BATCH, node_checkpoint_every_s=INTERVAL_S
            ),
            encoding="utf-8",
        )
        self.processes: dict[str, GossipProcess] = {}
        for shard, name in enumerate(names):
            join = ("--join", self.processes[names[0]].ticket()) if shard else ()
            words = ("node", spec, *join, "--listen", "tcp://127.0.0.1:0", "--shard", str(shard), "--name", name)
            self.processes[name] = GossipProcess(
                *words, "--json", "--run-dir", folder / name, cwd=folder, name=name, prefix=PACED, forks=forks
            )
        for process in self.processes.values():
            process.wait_for("training", 60.0)

    def accuracies(self, within_s: float) -> dict[str, float]:
        """Wait for the run to end, and return each node's final accuracy."""
        return {name: process.result(within_s)["accuracy"] for name, process in self.processes.items()}

    def close(self) -> None:
        for process in self.processes.values():
            process.close()


def kill_in_swarm(
    folder: Path, kills: int, seed: int, others: int, *, founds: bool = True, samples: int = 0
) -> dict[str, Any]:
    """Run both swarms in `folder`, and return a report. With `founds`, the victim is the swarm's first node."""
    draw = random.Random(seed)
    samples = samples or int(kills * KILL_S * (1 + others) * BATCH / STEP_S)
    calm_ones = [f"calm{number}" for number in range(others)]
    names = ["victim", *calm_ones] if founds else [*calm_ones, "victim"]
    swarm = Swarm(folder / "killed", names, samples)
    beside = Swarm(folder / "calm", names, samples)
    try:
        found = play_kills(swarm, draw, kills)
        longest_s = samples * STEP_S / BATCH + 60.0
        killed = swarm.accuracies(longest_s)
        calm = beside.accuracies(longest_s)
    finally:
        swarm.close()
        beside.close()
    return found | {"accuracy_killed": killed, "accuracy_calm": calm}


def play_kills(swarm: Swarm, draw: random.Random, kills: int) -> dict[str, Any]:
    """Kill and restart the node named "victim", check each restart, and report the training time that was lost."""
    victim = swarm.processes["victim"]
    others = [process for name, process in swarm.processes.items() if name != "victim"]
    calm = [Calm(process) for process in others]
    calm_keys = [process.all("started")[0]["key"] for process in others]
    key = victim.all("started")[0]["key"]
    wait_until(lambda: all(one.sees_alive(key) for one in calm), BACK_S, "the others see the victim")
    story = EventTail(victim.run)
    losses = Losses()
    returns = Returns()
    life = Life(story, victim)
    words = ("node", "--run-dir", victim.run)
    while len(losses) < kills:
        if draw.random() < SETTLED:
            returns.wait_until_back(life, calm, key, calm_keys)
            life.survives(draw.uniform(0, LIFE_S / 2))
        else:
            wait_at_random(draw, life)
        for one in calm:
            one.refresh()
        loss = life.kill()
        assert loss is not None, f"the run was over after {len(losses)} kills"
        losses.add(loss)
        life = Life.start(story, *words, cwd=victim.cwd, name=victim.name, prefix=PACED, forks=swarm.forks)
        swarm.processes[victim.name] = life.process
    returns.wait_until_back(life, calm, key, calm_keys)
    check_lives(story.events)
    return {
        "kills": len(losses),
        **_choices(story.events),
        **losses.report(),
        "longest_to_exchange_s": round(returns.longest_to_exchange_s, 2),
        "longest_to_view_s": round(returns.longest_to_view_s, 2),
        "deaths_of_victim": sum(death == key for one in calm for death in one.deaths),
        "deaths_of_calm_nodes": sum(death != key for one in calm for death in one.deaths),
        "incarnation": [event["incarnation"] for event in story.events if event["event"] == "started"][-1],
    }


class Returns:
    """The longest times from the victim's start of training until it exchanged, and until all saw it alive."""

    def __init__(self) -> None:
        self.longest_to_exchange_s = self.longest_to_view_s = 0.0

    def wait_until_back(self, life: Life, calm: list[Calm], key: str, calm_keys: list[str]) -> None:
        """Wait until the victim has exchanged, and all other nodes see it and each other as alive."""
        began = life.wait_for("training")
        assert began is not None, life.process.story()
        exchanged = life.wait_for("exchange_mixed", "exchange_answered", within_s=BACK_S)
        assert exchanged is not None, life.process.story()
        wait_until(lambda: all(one.sees_alive(key) for one in calm), BACK_S, "the others see the victim alive")
        if not life.is_first:
            self.longest_to_exchange_s = max(self.longest_to_exchange_s, exchanged["t"] - began["t"])
            self.longest_to_view_s = max(self.longest_to_view_s, time.time() - began["t"])
        for one, other in itertools.product(calm, calm_keys):
            if other != one.process.key():
                wait_until(functools.partial(one.sees_alive, other), BACK_S, f"{one.process.name} sees {other} alive")


def _choices(events: list[Event]) -> dict[str, int]:
    """Count the starts by where their model came from.

    "given_up" means that the node kept its checkpoint for lack of a donor, and "from_none" that it had none.
    """

    def says(name: str) -> Callable[[list[Event]], bool]:
        return lambda life: any(event["event"] == name for event in life)

    trained = list(filter(says("training"), lives_of(events)))
    return {
        "trained": len(trained),
        "from_its_own_state": sum(says("restored")(life) and not says("far_behind")(life) for life in trained),
        "from_the_swarms": sum(says("far_behind")(life) and says("state_received")(life) for life in trained),
        "given_up": sum(says("state_given_up")(life) for life in trained),
        "from_none": sum(not says("restored")(life) for life in trained),
    }
