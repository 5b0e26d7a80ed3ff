"""Runs a member of a swarm, whoever trains its model: the engine with its ports, and the loop that feeds them.

The thread that calls `run` owns every socket. It passes transport events and the workers' answers to the engine, whose
effects go out through its ports.
"""

from __future__ import annotations

import queue
import random
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from gossip.engine import Engine
from gossip.errors import NetworkError
from gossip.identity.owner import verifier
from gossip.identity.person import read_person
from gossip.live.behind_router import Outages
from gossip.live.chunk_workers import ChunkWorkers
from gossip.live.node_start import LiveNode
from gossip.live.workers import LiveWorkers
from gossip.observe import Observer
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import BODY_BYTES_MAX
from gossip.protocol.interface.wire_events import LinkRefused, WireEvent
from gossip.protocol.node import Node
from gossip.runs.node_result import node_result
from gossip.spec.run_settings import run_settings
from gossip.thanks.record import PURPOSE, Keeper, Signer
from gossip.training.effect_stages import EffectStages
from gossip.training.interface import NodeTrainer


class MainLoop:
    """The main loop of a node that has founded or joined its swarm. Its threads start when it is made."""

    def __init__(
        self,
        live: LiveNode,
        trainer: NodeTrainer,
        stages: EffectStages,
        observe: Observer,
        *,
        data: Callable[[Callable[[ev.Input], None]], ChunkWorkers | None] = lambda deliver: None,
        post_to_loop: Callable[[Callable[[], None]], None] | None = None,
        **own: Any,
    ) -> None:
        """data: makes the port for the data set's chunks, where they arrive while we train.

        post_to_loop: has the thread of a user's loop do a job. own: fields of NodeSettings that only the caller knows.
        """
        entry, transport = live.entry, live.transport
        self._live, self._transport, self._trainer = live, transport, trainer
        self._outages = Outages(observe)
        self._inbox: queue.SimpleQueue[ev.Input] = queue.SimpleQueue()
        experiment, replica = entry.experiment, trainer.replica
        is_loop = bool(experiment.model.torch)
        step_s_min = 0.0 if is_loop else experiment.train.step_s_min
        every_steps = experiment.exchange.every_steps_first
        self.workers = LiveWorkers(
            trainer, stages, every_steps, self._inbox.put, transport.wake, step_s_min, post_to_loop
        )
        settings = run_settings(experiment, replica.fragments).for_codec(replica.rule.codec.bits)
        if not replica.store.shares_momentum:
            settings = replace(settings, momentum=0.0)
        if is_loop:  # the experiment does not know its members' optimizers
            settings = replace(settings, has_second_moments=replica.store.has_second_moments)
        person = read_person()
        node = settings.of_node(
            key=transport.key,
            told_name=person.name if person else "",
            address=transport.address,
            seeds=tuple((key, address) for address, key in entry.seeds),
            incarnation=entry.incarnation,
            has_own_optimizer=is_loop,
            parameters=replica.store.exchanged,
            upload_bytes_per_s=experiment.node.upload_bytes_per_s,
            keys=replace(entry.keys, key=entry.swarm_key, unix_s=time.time() - time.perf_counter()),
            **own,
        )
        self._chunk_workers = data(self._post)
        signer = Signer(transport.derived_secret(PURPOSE), transport.key, entry.swarm)
        self.engine = Engine(
            Node(node, random.Random(secrets.randbits(64))),
            experiment.hash,
            clock=_MonotonicClock(),
            transport=transport,
            workers=self.workers,
            data=self._chunk_workers,
            shut_out=transport.ban,
            on_useless=transport.on_useless,
            ledger=live.ledger,
            observe=observe,
            verify=verifier(experiment.owner, entry.swarm),
            sign=signer.sign,
        )
        transport.use_keys(self.engine.node.keys)
        self._thanks = Keeper(live.folder.path, signer, time.perf_counter())

    def run(self, each_round: Callable[[], None], takes: Callable[[WireEvent], bool] = lambda event: False) -> None:
        """Take part until the node has left the swarm.

        each_round: called after each batch of events is handled. takes: sees each event of the transport first, and
        returns True to keep it from the engine.
        """
        self.engine.start()
        while self.engine.finished is None:
            for event in self._transport.poll(self.engine.seconds_to_deadline()):
                if isinstance(event, LinkRefused):
                    self._check_rule(event)
                if not takes(event):
                    self.engine.on_transport(event)
            while not self._inbox.empty():
                self._on_answer(self._inbox.get())
            if failure := self.workers.failure or (self._chunk_workers and self._chunk_workers.failure):
                raise failure
            self.engine.tick_if_due()
            for job_if_due in (self._live.addresses.job_if_due, self._thanks.job_if_due):
                if job := job_if_due(self.engine.node, time.perf_counter()):
                    self.workers.on_saver(job)
            self._outages.report(self._transport.meeting_outages())
            each_round()
        self.workers.on_saver(self._thanks.job(self.engine.node))

    def _check_rule(self, refused: LinkRefused) -> None:
        """Raises NetworkError where this node comes back with another rule: it would train on alone."""
        node = self.engine.node
        if refused.code == "BAD_RULE" and refused.dialed and not (node.life.is_trained or node.links.up):
            raise NetworkError(f"could not join: {refused.code}, {refused.reason}")

    def result(self, name: str, outcome: str, accuracy: float, looked_at: int) -> dict[str, Any]:
        """The node's result. outcome, accuracy, looked_at: as for `node_result`."""
        return node_result(
            name,
            self.engine.node,
            self._live.ledger,
            outcome=outcome,
            why=self.engine.finished,
            steps=self._trainer.steps,
            samples=self._trainer.samples,
            accuracy=accuracy,
            looked_at=looked_at,
            longest_gap_s=self._trainer.longest_gap_s,
            failed_share=self._trainer.replica.counts.failed_share,
        )

    def _on_answer(self, event: ev.Input) -> None:
        if isinstance(event, ev.PayloadUnreadable):  # its size is not known any more: count it as the largest
            self._transport.on_useless(event.peer, event.code, BODY_BYTES_MAX)
        self.engine.handle(event)

    def _post(self, event: ev.Input) -> None:
        """Pass a worker's answer to the main loop. Called on the workers' threads."""
        self._inbox.put(event)
        self._transport.wake()


class _MonotonicClock:
    @staticmethod
    def now() -> float:
        return time.perf_counter()
