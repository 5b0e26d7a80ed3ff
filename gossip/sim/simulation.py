"""Implements `gossip simulate`, which runs all nodes of a training run in virtual time, from one random seed.

It runs an experiment under the given network conditions, and writes the same files as a real run: events.jsonl, a
summary, a model and a plot. The nodes, their trainers, their codecs and their messages use the production code. Clocks,
the network and the duration of computations are modelled.

*Bad members* are simulated attackers (bad_members.py).
"""

import contextlib
import gc
import hashlib
import math
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.result import aggregate_results, mean_model, save_best_if_diverged
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.run_settings import run_settings
from gossip.builtin.training.warmup import warm_up
from gossip.codec.projections import PARAMETERS_MAX as PROJECTED_MAX
from gossip.errors import InvariantError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.history import Event, NodeHistory, has_model
from gossip.node.observe import EventLog, Silent
from gossip.node.result import node_result
from gossip.platforms.limits import available_memory
from gossip.platforms.signals import on_signals
from gossip.sim.bad_members import BadMembers, backdoor_share, bad_workers, check_attack
from gossip.sim.conditions import Conditions, Partition
from gossip.sim.costs import (
    COMPACT_S_PER_PARAMETER,
    EXCHANGE_OVERHEAD_S,
    EXCHANGE_S_PER_PARAMETER,
    PROJECTIONS_S_PER_PARAMETER,
    SYNC_OVERHEAD_S,
    SYNC_S_PER_PARAMETER,
    modelled_sample_s,
    modelled_step_s,
)
from gossip.sim.machine import Machine, Timing
from gossip.sim.routers import Router
from gossip.sim.swarm import SimNode, SimSwarm
from gossip.sim.tuning import DEFAULT_TUNING, Tuning
from gossip.sim.user_loops import UserLoops
from gossip.sim.workloads import ANSWER_BYTES_PER_PARAMETER, OFFER_BYTES_PER_PARAMETER, WORKLOADS, Training, Workload
from gossip.swarm.description import RunDescription
from gossip.swarm.engine import Workers
from gossip.swarm.mixing.warmup import warm_up as warm_up_exchanges
from gossip.swarm.protocol.interface.messages import Phase
from gossip.ui.simulation_console import SimulationConsole
from gossip.ui.summary import save
from gossip.util.units import format_bytes

JOIN_WINDOW_S = 1.0  # all other nodes join within this time after the first node has started
SHARE_STATUS_AFTER_S = 2.0  # with `Plan.together`, the nodes learn each other's speed after this time
RESTART_DELAY_S = (2.0, 20.0)  # minimum and maximum time from a crash to the restart or replacement
REJOIN_CHECK_EVERY_S = 0.2  # interval between checks of whether bad members should rejoin under new keys
MEMORY_PER_PEER_BYTES = 700  # memory that one node needs for each other node
NODE_BYTES = 150_000  # memory of one node without its model: protocol state, queues and events
# With more nodes than this, each node's final model is evaluated on only a subset of the held-out samples.
FULL_EVALUATION_NODES_MAX = 100
QUICK_EVALUATION_SAMPLES = 32  # held-out samples per evaluation if `Plan.evaluates_nodes` is False
OVERSHOOT_WARNING_RATIO = 1.2  # the user is told if the run took more than this many times the samples asked for


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The settings of one simulation.

    `step_s` is the median node's step time at the experiment's batch size. None selects the reference machine's step
    time.
    """

    nodes: int
    seed: int
    conditions: Conditions
    step_s: float | None = None
    time_s: float = math.inf  # limit, in virtual time
    workload: str = "real"  # one of WORKLOADS
    # If true, all nodes start simultaneously and already know each other. Otherwise they join within a second.
    together: bool = False
    last_joins_at_s: float | None = None  # if set, the last node joins at this time, regardless of `together`
    bad: BadMembers | None = None
    tuning: Tuning = DEFAULT_TUNING
    # If false, each node is evaluated on only a few samples. That saves time if only the mean model matters.
    evaluates_nodes: bool = True

    def __post_init__(self) -> None:
        """Raise SpecError if the bad members do not fit the workload or the number of nodes."""
        if self.bad is None:
            return
        if self.workload != "real":
            raise SpecError(f"bad members need real training, not the workload {self.workload!r}")
        if self.bad.count >= self.nodes:
            raise SpecError(f"{self.bad.count} bad members of {self.nodes}: expected at least one honest node")


def check_memory(node_bytes: int, nodes: int) -> None:
    """Raise SpecError if the nodes would not fit into memory. The message says how many would fit."""
    bytes_per_node = node_bytes + NODE_BYTES
    free_bytes = available_memory() * 0.9
    needed_bytes = nodes * (bytes_per_node + MEMORY_PER_PEER_BYTES * nodes)
    if needed_bytes > free_bytes:
        max_nodes = int(
            (math.sqrt(bytes_per_node**2 + 4 * MEMORY_PER_PEER_BYTES * free_bytes) - bytes_per_node)
            / (2 * MEMORY_PER_PEER_BYTES)
        )
        raise SpecError(
            f"--nodes {nodes}: they need {format_bytes(needed_bytes)} of memory, but {format_bytes(free_bytes)} are "
            f"free; at most {max_nodes:,} fit"
        )


class Simulation:
    """One simulated run, from its first node to its summary."""

    def __init__(
        self,
        run: Experiment | RunDescription,
        plan: Plan,
        *,
        run_dir: Path | None = None,
        console: SimulationConsole,
        loops: UserLoops | None = None,
    ) -> None:
        """Prepare the run and create its folder.

        Args:
            run: An experiment, or with `loops` the description of a program's run.
            plan: The number of nodes, the seed and the network conditions.
            run_dir: The folder for the results, or None for the default.
            console: Shows progress and messages.
            loops: Users' training loops to run in place of the plan's workload.

        Raises:
            SpecError: If the nodes do not fit into memory, or the attack does not work with the codec.
        """
        self.experiment = experiment = run if isinstance(run, Experiment) else None
        self.description = run.description if isinstance(run, Experiment) else run
        self.plan = plan
        self.console = console
        codec = plan.tuning.policy.rule.codec
        if plan.bad is not None:
            check_attack(plan.bad.attack, codec)
        self.workload: Workload
        if experiment is None:
            assert loops is not None and plan.step_s is not None
            warm_up_exchanges(lambda: console.say("compiling kernels, once on this machine; this can take a minute"))
            self.workload = loops
            step_s, sample_s = plan.step_s, 0.0
            settings = replace(self.description.program_settings(loops.fragments), **loops.settings)
        else:
            warm_up(console.on_warm_up)
            self.workload = WORKLOADS[plan.workload](experiment, plan.tuning.policy)
            modelled_s = modelled_step_s(experiment, self.workload.parameters)
            step_s = plan.step_s or modelled_s
            sample_s = modelled_sample_s(experiment) * step_s / modelled_s
            settings = run_settings(experiment, self.workload.fragments)
        if not plan.evaluates_nodes and isinstance(self.workload, Training):
            self.workload.evaluation_samples_max = QUICK_EVALUATION_SAMPLES
        check_memory(self.workload.node_bytes, plan.nodes)
        parameters = self.workload.parameters
        offer_bytes, answer_bytes = (
            round(OFFER_BYTES_PER_PARAMETER * parameters),
            round(ANSWER_BYTES_PER_PARAMETER * parameters),
        )
        if codec.bits:
            offer_bytes = answer_bytes = round(codec.bits / 8 * parameters)
        has_projections = plan.tuning.policy.rule.rank > 0 and not (loops and loops.model.is_streamed)
        self.timing = Timing(
            step_s,
            EXCHANGE_OVERHEAD_S,
            EXCHANGE_S_PER_PARAMETER * parameters,
            projections_s=PROJECTIONS_S_PER_PARAMETER * min(parameters, PROJECTED_MAX) if has_projections else 0.0,
            compact_s=COMPACT_S_PER_PARAMETER * parameters,
            sample_s=sample_s,
            sync_s=SYNC_OVERHEAD_S + SYNC_S_PER_PARAMETER * parameters,
            offer_bytes=offer_bytes,
            answer_bytes=answer_bytes,
            bits=codec.bits or 4,
            upload_bytes_per_s=experiment.node.upload_bytes_per_s if experiment else math.inf,
            delays_steps=True,
        )
        settings = replace(settings, thresholds=plan.tuning.exchange)
        self.swarm = SimSwarm(plan.seed, settings.for_codec(codec.bits), plan.conditions.network())
        self.swarm.max_events_per_node = 0  # keep no events in memory, since they are written to events.jsonl
        self.swarm.on_event = self._record
        self.swarm.on_end = self._on_end
        console.view.now = self.swarm.world.now
        self.histories: dict[str, NodeHistory] = {}
        # The honest nodes that were still running with a model when the run ended, and their parameters.
        self.survivors: list[tuple[NodeHistory, NDArray[np.float32] | None]] = []
        self.run_folder = (
            create_folder(experiment, run_dir) if experiment else RunFolder.create(self.description, run_dir)
        )
        self.log = _HashedLog(self.run_folder)
        self._logs: dict[str, EventLog] = {}
        self._rng = random.Random(f"{plan.seed} conditions")
        self._alive_count = 0
        self._is_stopped = False  # set by Ctrl-C, or when the time limit is reached
        self._rejoined_bad_nodes: set[str] = set()  # bad members under new keys
        self._partition_sides: tuple[list[str], list[str]] = [], []  # the two sides of a partition, while it lasts

    # -- The whole run -------------------------------------------------------------------------------

    def run(
        self, guard: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    ) -> dict[str, Any]:
        """Run the simulation and return its summary.

        Args:
            guard: Returns a context manager to process events in, such as `interruptible`.

        Raises:
            GossipError: If no node finished.
        """
        if not isinstance(self.workload, UserLoops):
            return self._run(guard)
        with self.workload.attached(self.swarm, self.run_folder.path):
            return self._run(guard)

    def _start(self) -> None:
        """Start the first node, and schedule the other nodes and the faults."""
        plan = self.plan
        world = self.swarm.world
        self._add_node(())
        for number in range(1, plan.nodes):
            if plan.last_joins_at_s is not None and number == plan.nodes - 1:
                world.after(plan.last_joins_at_s, self._join)
            elif plan.together:
                self._add_node(())
            else:
                world.after(self._rng.uniform(0, JOIN_WINDOW_S), self._join)
        if plan.together:
            self.swarm.fill_member_tables()
            world.after(SHARE_STATUS_AFTER_S, self.swarm.fill_member_tables)
        for partition in plan.conditions.partitions:
            world.after(partition.at_s, partial(self._start_partition, partition))
        self._schedule_crash()
        self._rejoin_bad_members_if_due(0)

    def _run(self, guard: Callable[[], contextlib.AbstractContextManager[None]]) -> dict[str, Any]:
        started_at = time.perf_counter()
        plan = self.plan
        world = self.swarm.world
        self.console.view.begin()
        if not self.histories:  # a simulation that was restored in mid-run already has nodes
            self._start()
        if not isinstance(self.workload, UserLoops):  # users' code may need the garbage collector
            gc.disable()  # the collector would repeatedly scan millions of objects, almost none of them in a cycle
        try:
            with guard():
                world.run(plan.time_s, self._is_over)
        except InvariantError as error:
            context = f"seed {plan.seed}, {world.now():.3f} s; what happened is in {self.run_folder.events}"
            raise InvariantError(f"{error} ({context})") from error
        finally:
            gc.enable()
        self._is_stopped = True
        for node in self.swarm.alive():
            self.swarm.stop(node.name)
        self.log.file.close()
        histories = list(self.histories.values())
        result = aggregate_results(
            self.description.name, self.run_folder, histories, [history for history, _ in self.survivors]
        )
        if self.experiment and isinstance(self.workload, Training):
            by_name = {history.name: x for history, x in self.survivors if x is not None}
            models = list(by_name.values())
            result |= mean_model(self.experiment, self.run_folder, models, self.workload.model, self.workload.dataset)
            result |= save_best_if_diverged(
                result, self.experiment, self.run_folder, by_name, self.workload.model, self.workload.dataset
            )
            if plan.bad is not None and plan.bad.attack == "backdoor":
                result["backdoor_share"] = backdoor_share(models, self.workload.model, self.workload.dataset)
        node_results = [history.result or {} for history, _ in self.survivors]
        if losses := [
            final_record["held_out_loss"] for final_record in node_results if "held_out_loss" in final_record
        ]:
            result["loss_mean"] = statistics.fmean(losses)
        seconds = time.perf_counter() - started_at
        result |= {
            "seed": plan.seed,
            "digest": self.log.hash.hexdigest(),  # hash of the event log; equal digests mean identical runs
            "virtual_s": round(world.now(), 6),
            "step_s": self.timing.step_s,
            "conditions": asdict(plan.conditions),
            "bytes_between_regions": self.swarm.network.bytes_between_regions(),
        }
        if plan.bad is not None:
            result["bad"] = {name: plan.bad.attack for name in self.histories if self._is_bad(name)}
        result["deviations"] = list(self._deviations(result))
        save(self.run_folder, self.experiment or self.description, histories, result, f"simulated, seed {plan.seed}")
        for deviation in result["deviations"]:
            self.console.say(deviation)
        return result | {"seconds_total": round(seconds, 2)}

    def _deviations(self, result: dict[str, Any]) -> Iterator[str]:
        """Yield a sentence for each way in which the run deviated from the plan, as very short runs often do."""
        ended_at = self.swarm.world.now()
        requested_samples = self.description.length
        samples = result["samples"]
        unit = self.description.unit
        isolated_count = sum(not node["exchanges"] for node in result["nodes"])
        if isolated_count and self.plan.nodes > 1 and self.plan.workload != "none":
            yield (
                f"{isolated_count} of {self.plan.nodes} nodes never exchanged with another: connecting takes seconds; "
                f"give the run more {unit}, or each step more time (--step, or step_s in Python)"
            )
        for partition in self.plan.conditions.partitions:
            if partition.at_s >= ended_at:
                yield f"no partition at {partition.at_s:g} s: the run was over after {ended_at:.1f} s"
        if samples > OVERSHOOT_WARNING_RATIO * requested_samples:
            reason = (
                f"nodes report their {unit} a few times a second, and need some seconds to agree that the"
                f" run is over; give the run more {unit}, or each step more time (--step, or step_s in "
                "Python)"
            )
            if self.plan.conditions.partitions:
                reason = "during a partition, each half of the swarm counts only its own progress"
            yield f"{samples:,} {unit} instead of {requested_samples:,}: {reason}"

    def _is_over(self) -> bool:
        return self._is_stopped or (not self._alive_count and len(self.histories) >= self.plan.nodes)

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Make Ctrl-C or SIGTERM stop the simulation early, with a summary. A second signal ends the process."""

        def stop(number: int, frame: object) -> None:
            self._is_stopped = True
            handlers.close()

        with contextlib.ExitStack() as handlers:
            handlers.enter_context(on_signals(stop, signal.SIGINT, signal.SIGTERM))
            yield

    # -- Joins, crashes and partitions ---------------------------------------------------------------

    def put_behind_router(self, name: str, router: Router) -> None:
        """Put a node behind a router of its own, before it starts. Nodes are named n0, n1 and so on."""
        self.swarm.network.routers.put(self.swarm.key_of(name), router)

    def kill(self, name: str) -> None:
        """Crash a living node."""
        self.swarm.kill(name)
        self._alive_count -= 1
        ledger = self.swarm.nodes[name].ledger
        self.histories[name].metrics |= {
            f"bytes_{direction}": ledger.total_bytes(direction) for direction in ("sent", "received")
        }
        self._record(name, "killed", {"key": self.swarm.key_of(name).hex()[:8]})

    def _join(self, is_bad: bool = False) -> None:
        """Add a node that joins through up to three running nodes. If no node is running, it starts a new swarm."""
        seeds = [node.name for node in self.swarm.reachable()]
        if seeds or not self._alive_count:
            if is_bad:
                self._rejoined_bad_nodes.add(f"n{len(self.histories)}")
            self._add_node(tuple(self._rng.sample(seeds, min(3, len(seeds)))))
        else:
            self.swarm.world.after(JOIN_WINDOW_S, self._join, is_bad)  # no living node can be dialed yet

    def _add_node(self, seeds: tuple[str, ...]) -> None:
        number = len(self.histories)
        conditions = self.plan.conditions
        rng = self._rng
        name = f"n{number}"
        shard = number % self.experiment.data.shards if self.experiment else 0
        self.histories[name] = NodeHistory(name, shard, self.swarm.world.now())
        self._logs[name] = EventLog(self.log, name, self.swarm.world.now, _EventConsole(self))
        key = self.swarm.key_of(name)
        self.swarm.network.host_profiles[key] = conditions.place(rng, number)
        router = conditions.router(rng)
        if router != Router.NONE and len(self.histories) > 1:  # the first node must be reachable, so others can join
            self.put_behind_router(name, router)
        timing = replace(self.timing, step_s=self.timing.step_s * conditions.slowness(rng))
        self.swarm.add(name, seeds, timing, self._workers, offset_s=rng.uniform(0, 1e4))
        self._join_partition(name)

    def _workers(self, machine: Machine) -> Workers:
        self._alive_count += 1
        shard = self.histories[machine.name].shard
        key = self.swarm.key_of(machine.name)
        world = self.swarm.world
        order_seed = int.from_bytes(key[:4], "big")
        workload = self.workload
        if self.plan.bad is None or not self._is_bad(machine.name) or not isinstance(workload, Training):
            return workload.workers(world, machine, shard, order_seed)
        return bad_workers(
            world,
            machine,
            lambda transform, replica: workload.new_trainer(
                machine, shard, order_seed, transform(workload.dataset), replica
            ),
            self.swarm.settings.every_steps,
            self.plan.bad.attack,
            lambda: self.swarm.nodes[machine.name],
        )

    def _is_bad(self, name: str) -> bool:
        bad = self.plan.bad
        return bad is not None and (name in self._rejoined_bad_nodes or bad.includes(int(name[1:]), self.plan.nodes))

    def _rejoin_bad_members_if_due(self, key_changes: int) -> None:
        """Make bad members rejoin under new keys at regular intervals. `key_changes` counts the changes so far."""
        if self.plan.bad is None or key_changes == self.plan.bad.returns:  # `returns` is the planned number of changes
            return
        bad = [node for node in self.swarm.alive() if self._is_bad(node.name)]
        samples = sum(node.node.lifecycle.last_report.samples for node in self.swarm.nodes.values())
        is_due = samples * (self.plan.bad.returns + 1) >= (key_changes + 1) * self.description.length
        if is_due and len(self.histories) >= self.plan.nodes and all(node.node.phase == Phase.TRAINING for node in bad):
            for node in bad:
                self.swarm.stop(node.name)
            for _ in bad:
                self._join(is_bad=True)
            key_changes += 1
        self.swarm.world.after(REJOIN_CHECK_EVERY_S, self._rejoin_bad_members_if_due, key_changes)

    def _schedule_crash(self) -> None:
        if self.plan.conditions.churn_per_min:
            rate = self.plan.conditions.churn_per_min * self.plan.nodes / 60
            self.swarm.world.after(self._rng.expovariate(rate), self._kill_random_node)

    def _kill_random_node(self) -> None:
        """Crash a random node. Later it either restarts from its disk or is replaced, with equal probability."""
        alive = self.swarm.alive()
        if len(alive) > 2:
            victim = self._rng.choice(alive).name
            self.kill(victim)
            recover: Callable[[], None] = partial(self._restart, victim) if self._rng.random() < 0.5 else self._join
            self.swarm.world.after(self._rng.uniform(*RESTART_DELAY_S), recover)
        self._schedule_crash()

    def _restart(self, name: str) -> None:
        self.histories[name].end = ""
        self.histories[name].ended_at = None
        # Carry the traffic counters over, because the checkpoint lacks the bytes that were sent after it.
        ledger_state = self.swarm.nodes[name].ledger.state_dict()
        self.swarm.restart(
            name, timing=self.swarm.nodes[name].machine.timing, make_workers=self._workers, ledger_state=ledger_state
        )
        self._join_partition(name)

    def _start_partition(self, partition: Partition) -> None:
        names = [node.name for node in self.swarm.alive()]
        self._rng.shuffle(names)
        half = len(names) // 2
        self._partition_sides = names[:half], names[half:]
        self.swarm.cut(*self._partition_sides)
        self.swarm.world.after(partition.seconds, self._heal)

    def _join_partition(self, name: str) -> None:
        """Put a node that starts during a partition on one side of it."""
        joined_side, other_side = self._partition_sides
        if other_side and name not in (*joined_side, *other_side):
            joined_side.append(name)
            self.swarm.cut([name], other_side)

    def _heal(self) -> None:
        self._partition_sides = [], []
        self.swarm.network.heal()

    # -- Events and results --------------------------------------------------------------------------

    def _record(self, name: str, event: str, fields: dict[str, Any]) -> None:
        log = self._logs[name]
        log(event, fields)
        for finding in self.workload.findings(name, event, fields):
            log("finding", finding.event_fields())

    def _on_end(self, node: SimNode) -> None:
        """Evaluate a node that has ended, record its result, and keep its parameters if it is a survivor."""
        self._alive_count -= 1
        lifecycle = node.node.lifecycle
        on_all_samples = self.plan.evaluates_nodes and self.plan.nodes <= FULL_EVALUATION_NODES_MAX
        training_result = self.workload.end(
            node.machine, has_swarm_model=lifecycle.has_swarm_model, on_all_samples=on_all_samples
        )
        has_failed = (
            training_result.steps > 0
            and training_result.x is None
            and not training_result.evaluated_samples
            and isinstance(self.workload, Training | UserLoops)
        )
        if has_failed:
            outcome = "failed"
        elif node.node.ending.has_begun:
            outcome = "finished"
        else:
            outcome = "left"
        self.swarm.network.record_heartbeats(node.key)
        steps = max(training_result.steps, lifecycle.last_report.steps)
        samples = max(training_result.samples, lifecycle.last_report.samples)
        result = node_result(
            node.name,
            node.node,
            node.ledger,
            outcome=outcome,
            why=node.engine.finished,
            steps=steps,
            samples=samples,
            accuracy=training_result.accuracy,
            looked_at=training_result.evaluated_samples,
            longest_gap_s=0.0,
            failed_share=training_result.failed_share,
        )
        if training_result.loss is not None and math.isfinite(training_result.loss):
            result["held_out_loss"] = training_result.loss
        x = b"" if training_result.x is None else training_result.x.tobytes()
        # The event's field "x" is a hash of the final parameters.
        self._record(node.name, "finished", result | {"x": hashlib.sha256(x).hexdigest()[:16]})
        if self._is_bad(node.name):
            return
        if has_model(result) and (outcome == "finished" or (outcome == "left" and self._is_stopped)):
            self.survivors.append((self.histories[node.name], training_result.x))


class _HashedLog:
    """Writes events.jsonl and computes the SHA-256 of all lines written."""

    def __init__(self, run: RunFolder) -> None:
        self.file = run.open_events()
        self.hash = hashlib.sha256()

    def write(self, line: str) -> None:
        self.hash.update(line.encode())
        self.file.write(line)

    def flush(self) -> None:
        pass


class _EventConsole(Silent):
    """Takes the place of a node's console: hands each written event to the simulation's histories and console."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation

    def say(self, line: str) -> None:
        self._simulation.console.say(line)

    def on_event(self, event: Event) -> None:
        simulation = self._simulation
        view = self._simulation.console.view
        simulation.histories[event["node"]].on_event(event)
        simulation.console.on_event(event)
        view.progress = max(view.progress, event["t"] / simulation.plan.time_s)
