"""Runs one node that trains an experiment, from start to end: keys, links, data, trainer, and the files it leaves."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from secrets import token_bytes
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip.data.download import DOWNLOADED
from gossip.errors import GossipError, SpecError
from gossip.identity.person import chosen_name
from gossip.live.checkpointing import Checkpointing
from gossip.live.main_loop import MainLoop, ticket_of
from gossip.live.node_data import ChunkedData, GivenData, OwnData, WholeData, open_data
from gossip.live.node_folder import Addresses, NewKeys, find_home
from gossip.live.node_start import (
    Entry,
    NodeOptions,
    as_before,
    enter,
    enter_again,
    invitation,
    listen,
    machine_of,
    move_in,
    shard_for,
    to_remember,
)
from gossip.live.stop_signals import StopButton, on_standard_input
from gossip.models.model import Model
from gossip.net import wire
from gossip.net.ledger import Ledger
from gossip.net.shared_secret import PATIENCE_S
from gossip.net.tickets import swarm_id
from gossip.net.transport import ZmqTransport
from gossip.observe import Console, EventFile, EventLog
from gossip.protocol.interface import events as ev
from gossip.protocol.lifecycle import ROLLED_BACK
from gossip.runs import RunFolder
from gossip.runs.node_result import over_everybodys
from gossip.runs.pidfile import PidFile
from gossip.spec import Experiment, initial_model
from gossip.training.building import model_of
from gossip.training.trainer import Trainer
from gossip.training.warmup import warm_up
from gossip.util.limits import Cores

LAST_EVALUATION_S = 0.5  # a node that was told to stop evaluates its model for this long at most
STEP_PATIENCE_S = 1.0  # and waits this long for the current training step: a large batch must not delay Ctrl-C


def run_node(experiment: Experiment | None, options: NodeOptions, console: Console) -> dict[str, Any]:
    """Run a node to the end of its run and return its result. Raises GossipError, one line.

    experiment: None for the swarm's own, with a ticket, or that of the run to resume.
    """
    while isinstance(result := _run_once(experiment, options, console), Path):
        console.say(f"{ROLLED_BACK}: this node starts again from its checkpoints")
        options = replace(
            options,
            run_dir=result,
            listen="",  # at the same port as before: the others start again too, and know that one
            ticket=options.ticket if options.secret_file else "",
            fresh=False,
            waits_for_others=False,
            on_home=lambda run: None,
        )
    return result


def _run_once(experiment: Experiment | None, options: NodeOptions, console: Console) -> dict[str, Any] | Path:
    """The node's result; or its run folder, where the owner has taken the swarm back and it has to start again."""
    ledger = Ledger()
    secret, ticket = invitation(options, begins=experiment is not None)
    with contextlib.ExitStack() as stack:
        stop = stack.enter_context(StopButton())
        home = find_home(options, experiment, ticket, secret)
        stack.callback(home.leave)
        past = home.past
        if past is not None:
            console.say(past.story())
            experiment, options = past.experiment, as_before(options, past)
        new: NewKeys | None = None
        if past is not None:
            keys = past.keys
        elif secret is not None and ticket is None:
            keys = secret.first_node
        else:
            swarm_key = options.swarm_key or token_bytes(32)
            options = replace(options, swarm_key=swarm_key)
            new = NewKeys(options, ticket.swarm_id if ticket else swarm_id(swarm_key))
            stack.callback(new.release)
            keys = new.pair
        machine = machine_of(options, experiment, joins=past is None and ticket is not None)
        transport = ZmqTransport(
            keys,
            ledger,
            advertise=machine.announced,
            kind_of=wire.kind_of_frames,
            detour=options.detour,
            name=chosen_name(options.name),
        )
        try:
            if options.follow:
                transport.watch(sys.stdin.fileno(), lambda: on_standard_input(stop))
            if past is not None:
                addresses = Addresses(past.run, past.swarm_now(ticket))
            if home.running is not None and ticket is None:
                if secret is not None:
                    raise SpecError(f"{home.running}: this secret's first node runs there; add others with --join")
                console.say(
                    f"{home.running} trains this experiment already; this node begins a swarm of its own. To add it to "
                    f"that one instead: gossip node --join TICKET, which gossip ticket {home.running} prints"
                )
            listen(transport, machine.endpoint, was_here=past is not None)
            within_s = PATIENCE_S if secret else options.join_within_s
            if past is not None:
                entry = enter_again(transport, past, ticket, within_s)
            else:
                if secret is not None and ticket is not None:
                    console.say(f"waits for the first node at {options.ticket}")
                entry = enter(transport, experiment, ticket, secret, options.swarm_key, within_s)
            from_file = entry.experiment
            entry = entry.on(machine)
            data = open_data(entry.experiment, transport, entry.seeds, options.own, options.share)
            if isinstance(data, OwnData | GivenData):
                for line in data.story(begins=past is None and ticket is None):
                    console.say(line)
            if isinstance(data, OwnData):
                machine = machine.settled(data_dir=str(data.prepared.folder))
                options = replace(options, data_dir=machine.data_dir)
            shard_for(entry.experiment, options, transport.key)  # a shard that does not exist leaves no run folder
            if past is None:
                run = RunFolder.create(from_file, options.run_dir)
                home.move_in(run)
                addresses = move_in(run, entry, keys, options)
                if new is not None:
                    new.keep_for(run)
                if not options.follow:  # a launcher keeps its nodes' folders in its own
                    console.say(f"begins in {run.path}")
            else:
                run = past.run
            stack.enter_context(PidFile(run.path))
            options.on_home(run.path)
            options = replace(options, name=options.name or "node")
            run.note(node=to_remember(options, machine, transport.endpoint), data_dir=machine.data_folder)
            events = run.open_events()
            stack.callback(_close, events)
            observe = EventLog(events, options.name, time.time, console)
            cores = stack.enter_context(Cores(machine.threads))
            node = _TrainingNode(entry, options, data, transport, ledger, run, addresses, observe, console, stop, cores)
            node.run()
            if node.loop.engine.finished == ROLLED_BACK:
                core = node.loop.engine.node
                addresses.look_last(core)  # it holds the command, by which checkpoints are chosen
                node.checkpointing.go_back(core.commands.all)
                return run.path
        finally:
            transport.close()  # lets the last messages out first
        result = node.result()
    if result["outcome"] == "failed":
        raise GossipError(f"{result['why']}; what happened is in {run.events}")
    return result


@dataclass
class _TrainingNode:
    """A node that has joined or founded its swarm, and trains the swarm's experiment with our own trainer."""

    entry: Entry
    options: NodeOptions
    data: WholeData | ChunkedData
    transport: ZmqTransport
    ledger: Ledger
    folder: RunFolder
    addresses: Addresses
    observe: EventLog
    console: Console
    stop: StopButton
    cores: Cores

    def run(self) -> None:
        """Prepare, train, and return once the node has left the swarm."""
        key, shard = self.transport.key.hex()[:8], shard_for(self.entry.experiment, self.options, self.transport.key)
        started = {"key": key, "address": self.transport.address, "shard": shard, "pid": os.getpid()}
        self.observe("started", started | {"incarnation": self.entry.incarnation})
        self.model, self.trainer = self._prepare(shard)
        self.checkpointing = Checkpointing(
            self.folder,
            self.entry.experiment,
            self.trainer,
            self.model,
            shard,
            node=f"{self.options.name}-{key}",
            observe=self.observe,
            wake=self.transport.wake,
        )
        resumed = self.checkpointing.restore(self.ledger, self.entry.keys.commands) if self.entry.was_here else None
        self.loop = MainLoop(
            self.entry,
            self.transport,
            self.ledger,
            self.addresses,
            self.trainer,
            self._observe_health,
            save=self.checkpointing.save,
            data=self.data.workers,
            chunks=self.data.chunks,
            shared=self.data.shared,
            waits_for_others=self.options.waits_for_others,
            resumed=resumed,
        )
        self.stop.arm(self.transport.wake)
        if self.options.follow:
            self.transport.watch(sys.stdin.fileno(), self._on_standard_input)
        # Only now: a node that joins with this ticket must get an answer.
        self.console.on_ticket(ticket_of(self.entry, self.transport))
        try:
            self.loop.run(self._look_around)
        finally:
            patience_s = STEP_PATIENCE_S if self.stop.reason is not None else None
            self.has_stopped_stepping = self.loop.workers.close(patience_s)

    def _prepare(self, shard: int) -> tuple[Model, Trainer]:
        """Compile the kernels, and build the model and its trainer."""
        experiment, dataset = self.entry.experiment, self.data.dataset
        warm_up(self.console.on_warm_up)
        model = model_of(experiment, self.cores.most())
        order_seed = int.from_bytes(self.transport.key[:4], "big")
        samples = self.data.samples(shard, order_seed)
        numbers = {"order_seed": order_seed, "shard_number": shard}
        trainer = Trainer(experiment.train, experiment.seed, model, dataset, samples, **numbers)
        if experiment.model.init_sha256 or experiment.model.freeze:
            self.observe("started_from", initial_model.story(experiment.model, experiment.recipe, model))
        self.observe(
            "prepared",
            {"parameters": model.dim, "train_samples": len(samples)}
            | ({"are_divided": True} if self.data.chunks.sizes and self.data.chunks.are_dealt else {}),
        )
        return model, trainer

    def _observe_health(self, name: str, fields: dict[str, Any]) -> None:
        """An event of the core: what it says of this node's training is looked at too."""
        self.trainer.health.on_event(name, fields)
        if name == "status":  # for gossip volunteer, which makes way on a full line
            queue_s = self.loop.engine.node.pacing.windows.queues.ours_s(time.monotonic())
            fields = fields | self._on_line() | {"queue_s": round(queue_s, 3)}
        self.observe(name, fields)

    def _on_line(self) -> dict[str, int]:
        """What has passed since this process began, downloads included. The core's own counts go on over restarts."""
        received = self.ledger.on_line("received") + DOWNLOADED.total()
        return {"line_sent": self.ledger.on_line("sent"), "line_received": received}

    def _look_around(self) -> None:
        """What the main loop does in each round for our own trainer."""
        if self.stop.reason is not None:
            self.loop.engine.handle(ev.StopRequested(self.stop.reason))
        self.checkpointing.say()
        while not self.trainer.health.findings.empty():
            self.observe("finding", self.trainer.health.findings.get().told())
        self.model.use_threads(self.cores.threads())

    def _on_standard_input(self) -> None:
        """Whatever a launcher writes means that all of its nodes are ready to train."""
        if on_standard_input(self.stop):
            self.loop.engine.handle(ev.AllAreReady())

    # -- The end -------------------------------------------------------------------------------------

    def result(self) -> dict[str, Any]:
        """Save the last checkpoint and the model, evaluate on all held-out samples, and return the node's result."""
        engine, trainer = self.loop.engine, self.trainer
        has_state = engine.node.life.has_state
        has_learnt = trainer.steps > 0 or engine.node.life.holds_the_swarms
        if self.has_stopped_stepping:
            trainer.replica.end_loading(is_whole=has_state)
        if has_learnt and not self.loop.workers.has_diverged:
            self.checkpointing.save_last(engine.notes(), self._why_not_saved())
        # If a step is still running x is between two steps: good enough to save, but not to evaluate. The accuracy is
        # then the last one that we told the swarm.
        told = engine.node.membership.status.accuracy
        accuracy, looked_at = _last_evaluation(trainer, self.stop) if self.has_stopped_stepping else (max(0.0, told), 0)
        result = self.loop.result(self.options.name, self._outcome(), accuracy, looked_at)
        if (counts := engine.node.scores.by_class()) and engine.node.membership.status.has_last_scores:
            result |= over_everybodys(counts, self.entry.experiment.recipe.classes, accuracy)
        is_good = has_learnt and trainer.replica.is_finite() and (self.has_stopped_stepping or has_state)
        result = self._save_result(result, trainer.x if is_good else None)
        if result["outcome"] == "finished":
            self.checkpointing.forget_older()
        # Before the last backup, so that the result need not wait for it.
        self.observe("finished", result | self._on_line())
        self.checkpointing.back_up_last(lambda: self.stop.pressed_at)
        return result | {"run": str(self.folder.path)}

    def _save_result(self, result: dict[str, Any], x: NDArray[np.float32] | None) -> dict[str, Any]:
        """Save the model and the result in the run's folder. Returns the result, failed if they cannot be written."""
        try:
            if x is not None:
                self.folder.save_model(self.model, x, self.entry.experiment)
            self.folder.note(result=result)
        except SpecError as error:
            return result | {"outcome": "failed", "why": str(error)}
        return result

    def _why_not_saved(self) -> str:
        """Why there can be no last checkpoint, or ""."""
        if not self.loop.engine.node.life.has_state:
            return "the swarm's state has not come whole, and ours is on the disk"
        if not self.has_stopped_stepping:
            return "a step is still in hand"
        return "the disk is still busy with the one before" if self.loop.workers.is_still_saving else ""

    def _outcome(self) -> str:
        """finished: at the end of the swarm's run. left: earlier, in order. failed: its training diverged."""
        if self.loop.workers.has_diverged:
            return "failed"
        engine = self.loop.engine
        is_over = engine.node.life.settling.has_begun and engine.finished != self.stop.reason
        return "finished" if is_over else "left"


def _close(events: EventFile) -> None:
    with contextlib.suppress(OSError):  # a full disk was reported when it happened
        events.close()


def _last_evaluation(trainer: Trainer, stop: StopButton) -> tuple[float, int]:
    """(accuracy, held-out samples evaluated): all, or after a request to stop those that LAST_EVALUATION_S allows."""
    began = time.monotonic()
    right = looked_at = 0.0
    for part in trainer.evaluate_in_slices():
        right += part.accuracy * len(part.predictions)
        looked_at += len(part.predictions)
        if stop.reason is not None and time.monotonic() > began + LAST_EVALUATION_S:
            break
    return right / max(1.0, looked_at), int(looked_at)
