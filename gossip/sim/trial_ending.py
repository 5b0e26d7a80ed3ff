"""Ends a randomised fault test (trial.py), with further faults during the end, and checks two invariants:

- Members that finish while they are linked hold the same model, bit for bit. One that lacks it has been told.
- Nobody stops alone: when a member decides on its final model, none of its neighbours still trains.
"""

import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from gossip.codec.interface import Vector
from gossip.sim.exchange_audit import require
from gossip.sim.swarm import SWARM, SimNode, SimSwarm
from gossip.swarm.protocol.interface.messages import Phase

TIMEOUT_S = 300.0  # for all nodes to leave; an upload cap slows the final mean
CUT_OFF_S = 30.0  # after this time, the owner stops the nodes that a crash has cut off from the news of the end
FAULT_KINDS = ("kill", "pause", "loss")


class TrialEnding:
    """Ends the run of a swarm that has recovered. `models` holds each node's parameters by name, and stays current."""

    def __init__(self, swarm: SimSwarm, models: Mapping[str, Vector], rng: random.Random) -> None:
        self.faults: Counter[str] = Counter()
        self.is_requested = False
        self._swarm = swarm
        self._models = models
        self._rng = rng
        self._disturbed: set[str] = set()  # nodes that were killed or suspended
        self._linked_pairs: list[tuple[SimNode, SimNode]] = []  # when the first of each pair decided on its model

    def run(self) -> None:
        swarm, rng = self._swarm, self._rng
        members = swarm.alive()
        self.is_requested = True
        if rng.random() < 0.5:
            command = swarm.owner.command(SWARM, 1, "stop")
        else:
            length = max(node.node.progress.samples for node in members) + rng.randint(1, 500)
            command = swarm.owner.command(SWARM, 1, "set samples", str(length))
        for node in rng.sample(members, min(2, len(members))):
            swarm.deliver_message(node.name, command)
        swarm.run(TIMEOUT_S, lambda: any(node.node.ending.has_begun for node in members))
        for _ in range(rng.randint(0, 2)):
            swarm.run(10 ** rng.uniform(-2.5, 0.5))
            self._cause_fault()
        swarm.run(CUT_OFF_S, lambda: not swarm.alive())
        for node in swarm.alive():
            swarm.deliver_message(node.name, swarm.owner.command(SWARM, 2, "stop"))
        require(
            swarm.run(TIMEOUT_S, lambda: not swarm.alive()),
            f"{TIMEOUT_S:.0f} s after the end of the run, all nodes must have left",
        )
        self._check_models([node for node in members if node.engine.finished is not None])

    def on_event(self, name: str, event: str) -> None:
        if event == "settling":
            require(self.is_requested, f"nobody stops alone, but {name} has stopped before the end of the run")
        if event != "final_model" or name in self._disturbed:
            return
        node = self._swarm.nodes[name]
        for peer in self._swarm.alive():
            if peer.key in node.node.links.up and peer.name not in self._disturbed:
                require(
                    peer.node.phase != Phase.TRAINING, f"nobody stops alone, but {peer.name} trains on after {name}"
                )
                self._linked_pairs.append((node, peer))

    def _cause_fault(self) -> None:
        swarm, rng = self._swarm, self._rng
        kind = rng.choice(FAULT_KINDS)
        running = [node.name for node in swarm.alive() if not node.paused]
        if kind == "loss":
            swarm.network.model = replace(swarm.network.model, loss=rng.uniform(0, 0.3))
        elif len(running) > 2:
            self._disturbed.add(victim := rng.choice(running))
            if kind == "kill":
                swarm.kill(victim)
            else:
                swarm.pause(victim, 10 ** rng.uniform(-0.5, 1.3))
        else:
            return
        self.faults[f"{kind} at the end"] += 1

    def _check_models(self, finishers: list[SimNode]) -> None:
        outcomes = {node.name: outcome for node in finishers if (outcome := node.node.ending.outcome)}
        require(len(outcomes) == len(finishers), "every node that leaves has decided on its model")
        for name, outcome in outcomes.items():
            is_told = outcome.digest or outcome.note or not any(other.digest for other in outcomes.values())
            require(bool(is_told), f"{name} must be told that it lacks the common model")
        pairs = [(a.name, b.name) for a, b in self._linked_pairs if a.name in outcomes and b.name in outcomes]
        if not self.faults and len(finishers) > 1:
            pairs = [(finishers[0].name, name) for name in outcomes]
        for first, second in pairs:
            nodes = self._swarm.nodes[first], self._swarm.nodes[second]
            if len(finishers) == 2 and any(
                a.node.membership.status.is_ignoring(b.key) for a, b in (nodes, nodes[::-1])
            ):
                continue  # two members cannot tell whose model is the faulty one
            require(
                outcomes[first].digest == outcomes[second].digest != ""
                and np.array_equal(self._models[first], self._models[second]),
                f"{first} and {second} must end with the same model: {outcomes[first]}, {outcomes[second]}",
            )
