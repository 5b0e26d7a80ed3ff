"""The event loop of a live node, for the built-in trainer and for users' training loops.

The thread that calls `run` owns every socket. It passes transport events and the workers' results to the engine, which
sends messages through the transport and submits jobs to the workers.
"""

import queue
import random
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

from gossip.errors import NetworkError
from gossip.node.behind_router import OutageLogger
from gossip.node.effect_stages import EffectStages
from gossip.node.peer_record import PeerRecord
from gossip.node.result import node_result
from gossip.node.start import LiveNode
from gossip.node.trainer import NodeTrainer
from gossip.node.workers import LiveWorkers
from gossip.swarm.engine import Engine, Observer, Workers
from gossip.swarm.identity.owner import verifier
from gossip.swarm.identity.person import read_person
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import BODY_BYTES_MAX
from gossip.swarm.protocol.interface.wire_events import LinkRefused, WireEvent
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.settings import RunSettings
from gossip.swarm.thanks.record import SIGNING_KEY_LABEL, RecordWriter, Signer


class LiveDataWorkers(Workers, Protocol):
    """Threads that read, write and download the chunks of a data set."""

    @property
    def failure(self) -> BaseException | None:
        """The error that has ended one of the threads, if any."""


class MainLoop:
    """The main loop of a node that has founded or joined its swarm. The constructor starts the worker threads."""

    def __init__(
        self,
        live: LiveNode,
        trainer: NodeTrainer,
        stages: EffectStages,
        observe: Observer,
        settings: RunSettings,
        *,
        step_s_min: float = 0.0,
        data: Callable[[Callable[[ev.Input], None]], LiveDataWorkers | None] = lambda deliver: None,
        post_to_loop: Callable[[Callable[[], None]], None] | None = None,
        **node_settings: Any,
    ) -> None:
        """Create the engine and start the worker threads.

        Args:
            live: The node's transport, run folder and swarm membership.
            trainer: Trains the model.
            stages: Splits each action that the engine requests into jobs for the worker threads.
            observe: Receives log events.
            settings: The protocol's settings that all members share.
            step_s_min: The shortest time from one step to the next.
            data: A factory for the workers that handle data set chunks. It receives the callback for their results,
                and returns None unless the data arrives during training.
            post_to_loop: Runs a job on the thread of the user's training loop.
            **node_settings: Fields of NodeSettings that only the caller knows.
        """
        entry = live.entry
        transport = live.transport
        self._live = live
        self._transport = transport
        self._trainer = trainer
        self._outage_logger = OutageLogger(observe)
        self._inbox: queue.SimpleQueue[ev.Input] = queue.SimpleQueue()
        replica = trainer.replica
        replica.policy.seed_spot_checks(secrets.randbits(64))
        self.workers = LiveWorkers(
            trainer, stages, settings.every_steps, self._inbox.put, transport.wake, step_s_min, post_to_loop
        )
        settings = settings.for_codec(replica.rule.codec.bits)
        if not replica.store.shares_momentum:
            settings = replace(settings, momentum=0.0)
        person = read_person()  # the user's saved identity, if any
        settings_for_node = settings.for_node(
            key=transport.key,
            display_name=person.name if person else "",
            asks_for_names=True,
            address=transport.address,
            seeds=tuple((key, address) for address, key in entry.seeds),
            incarnation=entry.incarnation,
            has_own_optimizer=entry.description.is_program,
            parameters=replica.store.exchanged,
            upload_bytes_per_s=live.machine.upload_bytes_per_s,
            # `unix_s` is the offset from the monotonic clock to Unix time.
            keys=replace(entry.keys, key=entry.swarm_key, unix_s=time.time() - time.perf_counter()),
            **node_settings,
        )
        self._chunk_workers = data(self._post)
        signer = Signer(transport.derived_secret(SIGNING_KEY_LABEL), transport.key, entry.swarm)
        self.engine = Engine(
            Node(settings_for_node, random.Random(secrets.randbits(64))),
            entry.description.hash,
            clock=_MonotonicClock(),
            transport=transport,
            workers=self.workers,
            data=self._chunk_workers,
            shut_out=transport.ban,
            on_discarded_message=transport.on_discarded_message,
            ledger=live.ledger,
            observe=observe,
            verify=verifier(entry.description.owner, entry.swarm),
            sign=signer.sign,
        )
        transport.use_keys(self.engine.node.keys)
        self._peer_record = PeerRecord(self.engine.node, live.observe.record)
        # Saves signed records of the members' contributions, which `gossip thanks` shows.
        self._contributions_writer = RecordWriter(live.folder.path, signer, time.perf_counter())

    def run(
        self, after_each_batch: Callable[[], None], intercept: Callable[[WireEvent], bool] = lambda event: False
    ) -> None:
        """Handle events until the node has left the swarm.

        Args:
            after_each_batch: Called after each batch of events.
            intercept: Sees each transport event first, and returns True to hide it from the engine.
        """
        self.engine.start()
        while self.engine.finished is None:
            for event in self._transport.poll(self.engine.seconds_to_deadline() if self._inbox.empty() else 0.0):
                if isinstance(event, LinkRefused):
                    self._raise_if_rule_differs(event)
                if not intercept(event):
                    self.engine.on_transport(event)
            while not self._inbox.empty():
                self._on_worker_result(self._inbox.get())
            if failure := self.workers.failure or (self._chunk_workers and self._chunk_workers.failure):
                raise failure
            self.engine.tick_if_due()
            for job_if_due in (self._live.addresses.job_if_due, self._contributions_writer.job_if_due):
                if job := job_if_due(self.engine.node, time.perf_counter()):
                    self.workers.run_on_saver_thread(job)
            self._peer_record.update(time.perf_counter())
            self._outage_logger.report(self._transport.meeting_outages())
            self._live.wake_lock.set_held(not self.engine.node.commands.is_paused)
            after_each_batch()
        self._peer_record.close(time.perf_counter())
        self.workers.run_on_saver_thread(self._contributions_writer.job(self.engine.node))

    def _raise_if_rule_differs(self, refusal: LinkRefused) -> None:
        """Raise NetworkError if this node has restarted with a different update rule, since it would train alone."""
        node = self.engine.node
        # The refusal is fatal only if this node is not training with the swarm's model, and has no other link.
        if refusal.code == "BAD_RULE" and refusal.dialed and not (node.lifecycle.can_share_model or node.links.up):
            raise NetworkError(f"could not join: {refusal.code}, {refusal.reason}")

    def result(self, name: str, outcome: str, accuracy: float, looked_at: int) -> dict[str, Any]:
        """Return the summary of this node's run.

        `looked_at` is the number of samples on which `accuracy` was measured. See `node_result` for the other fields.
        """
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

    def _on_worker_result(self, event: ev.Input) -> None:
        # An unreadable payload counts towards its sender's limit on discarded bytes. The event does not hold the
        # payload's size, so the largest possible size is counted.
        if isinstance(event, ev.PayloadUnreadable):
            self._transport.on_discarded_message(event.peer, event.code, BODY_BYTES_MAX)
        self.engine.handle(event)

    def _post(self, event: ev.Input) -> None:
        """Pass a worker's result to the main loop. Called on the workers' threads."""
        self._inbox.put(event)
        self._transport.wake()


class _MonotonicClock:
    @staticmethod
    def now() -> float:
        return time.perf_counter()
