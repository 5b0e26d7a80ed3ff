"""A randomised fault test: one seed decides the kind and number of nodes, their conditions, and every fault.

One run of this test is a *trial*. Faults of every kind occur in random order, and all invariants must hold throughout.
Within 90 s of the last fault, the remaining nodes must know each other, train, and have models as close together as
without faults. They are all honest by then, so none may be reported as harmful, or ignored by most of its peers. Then
the run ends, with further faults (trial_ending.py).

protocol/invariants.py checks the invariants of a single node. exchange_audit.py checks each exchange. This module
checks the invariants that span time. tests/sim/test_trial.py injects bugs into the protocol and the defence, and
requires that trials catch them.
"""

import math
import random
from collections import Counter
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

import numpy as np

from gossip.codec.fragment import fragment_count
from gossip.codec.interface import Vector
from gossip.errors import InvariantError
from gossip.kernels.blocks import BLOCK
from gossip.node.trainer import NodeTrainer
from gossip.sim.conditions import Conditions
from gossip.sim.exchange_audit import AuditedStages, ExchangeAudit, require
from gossip.sim.machine import Machine, Timing
from gossip.sim.network import HostProfile, NetworkModel
from gossip.sim.routers import Router
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.sim.trial_ending import TrialEnding
from gossip.sim.trial_members import BATCH, ArrayLoop, Kind, built_in_trainer
from gossip.sim.user_loops import LoopWorkers, UserLoop, UserLoops
from gossip.sim.workers import InlineWorkers
from gossip.swarm.protocol.interface.messages import Phase, State

EVERY_STEPS = 2
CAP_BYTES_PER_S = 3_000  # upload cap for the smaller model: a third of what an uncapped node sends
# The measured upload rate may exceed the cap by this factor, because one message of a few kB takes seconds at the cap.
CAP_OVERSHOOT_FACTOR_MAX = 1.5
CAP_WINDOW_S = 10.0  # the rate is measured over this time
IN_TRANSIT_S = 10.0  # a misdirected answer may arrive this long after the last fault, at a node that was paused
RECOVERY_S = 90.0  # time allowed for the swarm to recover after the last fault
RELATIVE_DISTANCE_MAX = 0.3  # largest distance from the mean model, relative to that model's norm
# Memory limits per parameter and per block of 256 parameters. A parameter needs three float32: its value, its momentum,
# and its value after its last exchange.
STATE_BYTES_PER_PARAMETER = 12
STATE_BYTES_PER_BLOCK = 16
ROUTERS = Conditions(unreachable=0.3, random_ports=0.3)  # the distribution from which nodes' NAT routers are drawn
REPORTED_EVENTS = 8  # events of each node that a failure report shows
UNREPORTED_EVENT_NAMES = ("status", "checkpoint_saved", "exchange_skipped", "evaluated")
# See `_cause_fault`. "kill" is listed twice, to make it twice as likely. "return" restarts a node, and "echo" makes a
# node send messages to the wrong peers.
FAULT_KINDS = ("kill", "kill", "stop", "join", "return", "cut", "one way", "heal", "network", "pause", "echo")


class TrialFailed(InvariantError):
    """An invariant was violated. The message lists the preceding events and the command that replays the trial."""

    def __str__(self) -> str:
        """Return the whole report, which other errors would cut down to one line."""
        return str(self.args[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The statistics of a trial in which all invariants held."""

    seed: int
    kind: Kind
    nodes: int
    faults: dict[str, int]
    virtual_s: float
    exchanges: int
    half_finished: int  # exchanges in which only one side moved, as the answer was lost
    drift: float  # how far the half-finished exchanges have moved the mean model, relative to its norm


def draw_member_kind(seed: int) -> Kind:
    """Return the kind of members that the trial with this seed uses."""
    return random.Random(f"kind {seed}").choice(list(Kind))


def run_trial(seed: int, kind: Kind | None = None) -> Report:
    """Run one fault trial and return its statistics.

    Args:
        seed: Determines the nodes and the faults.
        kind: The kind of members. By default it is drawn from the seed.

    Raises:
        TrialFailed: If an invariant is violated.
    """
    trial = _Trial(seed, kind or draw_member_kind(seed))
    try:
        with trial.loops_attached():
            return trial.run()
    except InvariantError as error:
        raise TrialFailed(
            f"{error}\n{trial.failure_report()}\nto see it again: gossip simulate --seed {seed}"
        ) from error


class _Trial:
    def __init__(self, seed: int, kind: Kind) -> None:
        self._seed = seed
        self._kind = kind
        self._rng = rng = random.Random(f"trial {seed}")
        self._audit = ExchangeAudit()
        self._names = self._audit.names
        self._momentum = rng.choice([0.0, 0.9])
        self._trainers: dict[str, NodeTrainer] = {}
        self._models: dict[str, Vector] = {}  # the parameters that each node trains, by node name
        self._loops = None if kind is Kind.BUILT_IN else UserLoops(self._new_loop)
        self._cap_bytes_per_s = CAP_BYTES_PER_S * kind.dim // Kind.BUILT_IN.dim
        self._healthy_network = NetworkModel(delay_s=rng.choice([0.0005, 0.02, 0.1]), jitter_s=0.01)
        settings = SwarmSettings(
            batch=BATCH,
            every_steps=EVERY_STEPS,
            blocks=rng.choice([0.25, 0.5, 1.0]),
            fragments=fragment_count(kind.dim // BLOCK),
            average_momentum="auto",
            momentum=self._momentum,
            checkpoint_every_s=2.0,
        )
        self._swarm = SimSwarm(
            seed, replace(settings, **self._loops.settings) if self._loops else settings, self._healthy_network
        )
        self._swarm.on_event = self._on_event
        # (observer, its incarnation, peer) -> the peer's incarnation when the observer declared it dead
        self._dead_incarnations: dict[tuple[str, int, str], int] = {}
        self._capped_nodes: dict[str, None] = {}
        self._faults: Counter[str] = Counter()
        self._ending = TrialEnding(self._swarm, self._models, rng)

    def loops_attached(self) -> AbstractContextManager[None]:
        return self._loops.attached(self._swarm) if self._loops else nullcontext()

    def run(self) -> Report:
        rng, swarm = self._rng, self._swarm
        for number in range(rng.randint(3, 7)):
            self._add(f"n{number}")
            self._run(rng.uniform(0, 1))
        self._run(rng.uniform(1, 6))
        for _ in range(rng.randint(4, 9)):
            self._cause_fault()
            self._run(rng.uniform(0, 6))
        swarm.network.heal()
        swarm.network.model = self._healthy_network
        swarm.network.tamper_hooks.clear()
        swarm.world.after(IN_TRANSIT_S, self._audit.liars.clear)
        self._run_until_recovered()
        self._check_upload_caps()
        mean = self._mean_model()
        drift = self._audit.drift(len(swarm.alive())) / float(np.sqrt(np.mean(mean**2)))
        if (loops := self._loops) is not None:
            swarm.on_end = lambda node: loops.running[node.name].end()
        self._ending.run()
        return Report(
            seed=self._seed,
            kind=self._kind,
            nodes=len(swarm.nodes),
            faults=dict(sorted((self._faults + self._ending.faults).items())),
            virtual_s=swarm.world.now(),
            exchanges=self._audit.answers_applied,
            half_finished=self._audit.half_finished,
            drift=drift,
        )

    # -- Nodes ---------------------------------------------------------------------------------------

    def _add(self, name: str) -> None:
        rng, swarm = self._rng, self._swarm
        running_nodes = [node.name for node in swarm.alive() if not node.paused]
        key = swarm.key_of(name)
        self._names[key] = name
        swarm.network.host_profiles[key] = HostProfile(delay_s=rng.choice([0.0, 0.03]))
        if running_nodes:
            router = ROUTERS.router(rng)
            if router != Router.NONE:
                swarm.network.routers.put(key, router)
        cap = self._cap_bytes_per_s if rng.random() < 0.25 else math.inf
        timing = Timing(step_s=0.05 * 10 ** rng.random(), offer_bytes=self._kind.dim // 2, upload_bytes_per_s=cap)
        seeds = tuple(rng.sample(running_nodes, min(2, len(running_nodes))))
        self._align_exchange_ids(swarm.add(name, seeds, timing, self._workers, offset_s=rng.uniform(0, 1e4)))
        if cap < math.inf:
            self._capped_nodes[name] = None

    @staticmethod
    def _align_exchange_ids(node: SimNode) -> None:
        """Make all nodes start from the same exchange id instead of a random id, so that their ids collide."""
        node.node.exchanges._next_id = node.node.settings.incarnation << 20

    def _workers(self, machine: Machine) -> InlineWorkers | LoopWorkers:
        name = machine.name
        number = int(machine.name[1:])
        world = self._swarm.world
        workers: InlineWorkers | LoopWorkers
        if self._loops is None:
            built_in = built_in_trainer(number, self._momentum)
            self._trainers[name] = built_in
            self._models[name] = built_in.x
            workers = InlineWorkers(world, machine, built_in, EVERY_STEPS)
        else:
            workers = loop_workers = self._loops.workers(world, machine, 0, number)  # shard 0; `number` is the seed
            self._trainers[name] = loop_workers.trainer
        trainer = self._trainers[name]
        parameters = self._models[name] if self._kind is Kind.STREAMED else trainer.replica.store.x
        workers.stages = AuditedStages(trainer, machine, self._audit, parameters)
        return workers

    def _new_loop(self, number: int) -> UserLoop:
        member = ArrayLoop(self._kind, number)
        self._models[f"n{number}"] = member.x
        return member.loop

    # -- Faults --------------------------------------------------------------------------------------

    def _cause_fault(self) -> None:
        """Cause a random fault, if it is possible now."""
        rng, swarm = self._rng, self._swarm
        running = [node.name for node in swarm.alive() if not node.paused]
        dead = [node.name for node in swarm.nodes.values() if not node.alive]
        kind = rng.choice(FAULT_KINDS)
        if kind in ("kill", "stop") and len(running) > 2:
            victim = rng.choice(running)
            others = [node for node in swarm.reachable() if node.name != victim]
            if any(node.node.phase == Phase.TRAINING for node in others):
                getattr(swarm, kind)(victim)  # a reachable training node must remain, or nobody could join
        elif kind == "join" and running:
            self._add(f"n{len(swarm.nodes)}")
        elif kind == "return" and dead:
            name = rng.choice(dead)
            self._capped_nodes.pop(name, None)
            has_disk = rng.random() < 0.7
            self._align_exchange_ids(
                swarm.restart(name, timing=Timing(0.1), has_disk=has_disk, make_workers=self._workers)
            )
        elif kind in ("cut", "one way") and len(running) > 1:
            rng.shuffle(running)
            split = rng.randint(1, len(running) - 1)
            swarm.cut(running[:split], running[split:], one_way=kind == "one way")
        elif kind == "heal":
            swarm.network.heal()
        elif kind == "network":
            swarm.network.model = NetworkModel(
                delay_s=rng.choice([0.001, 0.05, 0.15]),
                jitter_s=0.02,
                loss=rng.uniform(0, 0.3),
                link_life_s=rng.choice([2.0, 10.0, 1e6]),
                strays=0.7,  # the fraction of in-flight messages that still arrive after their connection breaks
            )
        elif kind == "pause" and running:
            swarm.pause(rng.choice(running), rng.uniform(0.5, 6))
        elif kind == "echo" and running:
            self._misdirect_payloads(rng.choice(running))
        else:
            return
        self._faults[kind] += 1

    def _misdirect_payloads(self, name: str) -> None:
        """Make a node send some messages to the wrong peers, which then get answers that they did not ask for."""
        self._audit.liars[name] = None
        delayed_payloads: list[tuple[bytes, ...]] = []

        def swap_payloads(frames: tuple[bytes, ...]) -> tuple[bytes, ...]:
            if len(frames) != 2 or self._rng.random() < 0.7:
                return frames
            delayed_payloads.append(frames)
            return delayed_payloads.pop(0) if len(delayed_payloads) > 1 else frames

        self._swarm.network.tamper_hooks[self._swarm.key_of(name)] = swap_payloads  # type: ignore[assignment]

    # -- Invariants ----------------------------------------------------------------------------------

    def _run(self, seconds: float) -> None:
        """Let virtual time pass, and check the whole swarm at least once a second."""
        while seconds > 0:
            self._swarm.run(min(1.0, seconds))
            seconds -= 1.0
            self._check_nodes()

    def _check_nodes(self) -> None:
        """Check that each node counts its bytes correctly, and that its memory is bounded."""
        swarm = self._swarm
        for node in swarm.alive():
            recorded_bytes, link_bytes = swarm.network.bytes_sent(node.key)
            require(
                recorded_bytes == link_bytes,
                f"{node.name} counted {recorded_bytes:,} bytes sent, but its link carried {link_bytes:,}",
            )
            replica = self._trainers[node.name].replica
            state_bytes = sum(array.nbytes for array in replica.arrays().values())
            bound = STATE_BYTES_PER_PARAMETER * self._kind.dim + STATE_BYTES_PER_BLOCK * replica.store.blocks
            require(
                state_bytes <= bound,
                f"{node.name} keeps {state_bytes:,} bytes of model state, expected at most {bound:,}",
            )

    def _check_upload_caps(self) -> None:
        """Check the upload caps, once all faults are over.

        The caps are not checked during faults: control messages are never throttled, and may then exceed such a small
        cap.
        """
        capped = [self._swarm.nodes[name] for name in self._capped_nodes if self._swarm.nodes[name].alive]
        before = [self._bytes_transmitted(node) for node in capped]
        self._run(CAP_WINDOW_S if capped else 0.0)
        for node, sent in zip(capped, before, strict=True):
            share = (self._bytes_transmitted(node) - sent) / CAP_WINDOW_S / self._cap_bytes_per_s
            require(
                share <= CAP_OVERSHOOT_FACTOR_MAX,
                f"{node.name} must obey its upload cap (it sent at {share:.0%} of the cap for {CAP_WINDOW_S:.0f} s)",
            )

    def _bytes_transmitted(self, node: SimNode) -> float:
        """Return the bytes that have left a node's uplink so far."""
        return node.ledger.total_bytes("sent") - self._swarm.network.queued_bytes(node.key)

    def _on_event(self, name: str, event: str, fields: dict[str, object]) -> None:
        """Check that answers come from the right peer, and that dead members return with a new incarnation."""
        self._ending.on_event(name, event)
        if event == "exchange_mixed":
            responder = self._swarm.key_of(self._audit.responder_by_exchange.pop((name, int(str(fields["id"]))))).hex()[
                :8
            ]
            require(responder == fields["peer"], f"{name} must apply only its partner's answer, {fields}")
        if event not in ("member_dead", "member_alive") or name not in self._swarm.nodes:
            return
        observer = self._swarm.nodes[name].node
        for key, member in observer.membership.members.items():
            if key.hex()[:8] == fields["peer"]:
                observation = name, observer.settings.incarnation, str(fields["peer"])
                if event == "member_dead":
                    self._dead_incarnations[observation] = member.incarnation
                elif observation in self._dead_incarnations:
                    dead_incarnation = self._dead_incarnations.pop(observation)
                    require(
                        member.incarnation > dead_incarnation,
                        f"{self._names[key]} must have a higher incarnation when {name} sees it alive again",
                    )

    def _run_until_recovered(self) -> None:
        """Run until the swarm has recovered, which must take at most RECOVERY_S."""
        deadline = self._swarm.world.now() + RECOVERY_S
        while rule := self._unmet_recovery_rule():
            require(self._swarm.world.now() < deadline, f"{RECOVERY_S:.0f} s after the last fault, {rule}")
            self._run(1.0)

    def _unmet_recovery_rule(self) -> str | None:
        if not self._is_one_swarm():
            return "all nodes must train as one swarm"
        if rejected := self._rejected_members():
            return f"the defence must accept every honest member (it rejects {', '.join(rejected)})"
        return None if self._models_are_close() else "all models must be close together"

    def _rejected_members(self) -> list[str]:
        """Return the nodes that any peer reports as harmful, or that most peers find too far away."""
        alive = self._swarm.alive()
        policies = [self._trainers[node.name].replica.policy for node in alive]
        harmful = {key for policy in policies for key in policy.trust.distrusted}
        votes = Counter(key for policy in policies for key in policy.outliers.ignored + policy.outliers.disputed)
        return [node.name for node in alive if node.key in harmful or 2 * votes[node.key] > len(alive) - 1]

    def _is_one_swarm(self) -> bool:
        """Return whether all nodes train, and their member tables agree."""
        all_train = all(not node.paused and node.node.phase == Phase.TRAINING for node in self._swarm.alive())
        return all_train and self._swarm.views_agree()

    def _models_are_close(self) -> bool:
        alive = self._swarm.alive()
        mean = self._mean_model()
        models = [self._models[node.name] for node in alive]
        return all(np.linalg.norm(x - mean) <= RELATIVE_DISTANCE_MAX * np.linalg.norm(mean) for x in models)

    def _mean_model(self) -> np.ndarray:
        return np.mean([self._models[node.name] for node in self._swarm.alive()], axis=0)

    # -- The report of a failure ---------------------------------------------------------------------

    def failure_report(self) -> str:
        """Describe each node's view of the membership and its most recent events."""
        faults = dict(self._faults + self._ending.faults)
        lines = [f"seed {self._seed}, {self._kind.value}, {self._swarm.world.now():.2f} s, faults {faults}"]
        for node in self._swarm.nodes.values():
            lines += [self._describe_node(node) if node.alive else f"{node.name} is gone"]
            recent_events = [line for line in node.events if line[1] not in UNREPORTED_EVENT_NAMES][-REPORTED_EVENTS:]
            lines += [f"    {at:8.3f} {event} {_format_fields(fields)}" for at, event, fields in recent_events]
        return "\n".join(lines)

    def _describe_node(self, node: SimNode) -> str:
        states = {self._names.get(key, "?"): m.state.name for key, m in node.node.membership.members.items()}
        not_alive = {name: state for name, state in states.items() if state != State.ALIVE.name}
        links = [self._names.get(peer, "?") for peer in node.node.links.up]
        return f"{node.name} {node.node.phase.name}, links {links}, knows {len(states)} members, not alive: {not_alive}"


def _format_fields(fields: dict[str, object]) -> str:
    return " ".join(f"{name}={value}" for name, value in fields.items())
