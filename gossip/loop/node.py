"""Runs a node on a background thread beside the user's training loop.

A model's layout says which tensors are averaged.
"""

import contextlib
import math
import queue
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

from gossip.errors import NetworkError, SpecError
from gossip.kernels.denormals import flush_denormals
from gossip.loop import local_swarm
from gossip.loop.model.mismatch import ModelMismatchError
from gossip.loop.notices import Notices
from gossip.loop.options import LoopOptions
from gossip.loop.owner_rate import OwnerRate
from gossip.loop.records import member_records
from gossip.loop.saving.resuming import command_digest, read_folder_member
from gossip.loop.saving.saved_member import SavedMember
from gossip.loop.sync.downloads import Download, FragmentCallback, Progress
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.loop.sync.means import Waits, wait_for
from gossip.loop.sync.peer_links import LiveRoutes, PeerLinks
from gossip.node.effect_stages import EffectStages
from gossip.node.find_swarm import PERMIT_VALIDITY_S, with_known_members
from gossip.node.folder import RunFolder, RunLock
from gossip.node.loss_plot import save_loss_picture
from gossip.node.machine import MachineSettings
from gossip.node.main_loop import MainLoop
from gossip.node.pidfile import PidFile
from gossip.node.previous_run import PreviousRun, save_node_keys
from gossip.node.start import Entry, LiveNode, open_transport
from gossip.node.swarmfile import read_swarm_file
from gossip.swarm.description import RunDescription
from gossip.swarm.engine import Engine
from gossip.swarm.identity.owner import OwnerKey
from gossip.swarm.net.address_notes import ticket_note
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.security import KeyPair, load_keys, mint_permit
from gossip.swarm.net.shared_secret import SharedSecret, read_shared_secret
from gossip.swarm.net.tickets import SEEDS_MAX, Ticket, parse_ticket
from gossip.swarm.net.virtual_networks import virtual_network
from gossip.swarm.protocol.ending import stopping
from gossip.swarm.protocol.ending.ending import Outcome
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import FragmentRequest, State, Status, fingerprint_index
from gossip.swarm.protocol.members.member import is_alive_with_model
from gossip.swarm.protocol.newcomers.resuming import Resumed, Source
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.reporting import loss_fields
from gossip.swarm.protocol.run_state.swarm_keys import SwarmKeys

CLOSE_TIMEOUT_S = 5.0  # how long to wait for the node's thread to exit
CALL_TIMEOUT_S = 5.0  # timeout for a call on the node's thread
# Users share a ticket, and expect it to stay valid for the whole run. One year is longer than any run.
TICKET_VALID_S = 365 * 24 * 3600.0
RESTART_S = 15.0  # delay before reporting that all links are lost, if peers may be restarting to unfreeze parameters
RESTART_REASON = "it restarts to exchange unfrozen parameters"
ATTACHMENT_TIMEOUT_S = 30.0  # without any piece
TICKET_EVERY_S = 1.0  # interval at which the ticket's member addresses are updated


def _member_keys(options: LoopOptions, secret: SharedSecret | None) -> KeyPair:
    """Return a saved member's keys, else the secret's for its first member, else those in the folder, else new ones."""
    if options.resume_from is not None:
        return KeyPair.from_secret(bytes.fromhex(options.resume_from.node_key))
    if secret is not None and not options.ticket:
        return secret.first_node
    if options.run_dir is not None and (file := RunFolder(options.run_dir).node_key).exists():
        return load_keys(file)
    return KeyPair.new()


def _notes_if_has_model(engine: Engine) -> dict[str, Any] | None:
    return engine.state_dict() if engine.node.lifecycle.has_state else None


class BackgroundNode:
    """A node on its own thread. Any thread may read its attributes, which are updated about once a second."""

    def __init__(
        self, trainer: LoopAsTrainer, description: RunDescription, options: LoopOptions, lock: RunLock | None = None
    ) -> None:
        """Start the node's thread.

        Args:
            trainer: The adapter for the user's loop.
            description: That of a new swarm's run. Joining or resuming uses only its layout.
            options: The node's options.
            lock: The lock on a resumed member's run folder. It is released when the node ends.
        """
        self.failure: BaseException | None = None  # the error that ended the node, if any
        self._progress_at_step = 0.0, trainer.steps, 1.0  # and what a further step is worth
        self.downloaded_share = 0.0  # the fraction of the swarm's model that has been downloaded
        self.total_steps = 0  # the run's length, in one machine's steps, or without scaling in all members'
        self.members: tuple[bytes, ...] = ()  # keys of the training members, including this one
        self.stepping_members: tuple[bytes, ...] = ()  # without the peers that have voted to stop, and wait
        self.cut_off_from = 0  # the number of members that are unreachable because no link is left
        self.is_left_alone = False  # all other members have left a run that is not over
        self._linked_at = time.perf_counter()
        self._has_reported_isolation = False
        self.others: tuple[Status, ...] = ()  # statuses of the training peers
        # Mask of the tensors that any member has unfrozen; see frozen_part.py.
        self.unfrozen = trainer.model.frozen.unfrozen
        self.key = b""
        self.ticket = ""
        self.folder: Path | None = None
        self.is_over = False  # the run's steps are done, or its owner has stopped it
        self.outcome: Outcome | None = None  # which model this member ends with, once that is decided
        self.silent_members = 0  # see protocol/ending/silent_members.py
        self.is_last_survivor = False  # whether all other members have crashed before the end of the run
        self.has_restarted_peer = False
        self.waits_for_data = self.expects_others = False  # these and the next: see protocol/missing_data.py
        self.all_heard_at: float | None = None
        self.end_reason = ""  # why the node has left
        self._last_notes: dict[str, Any] | None = None  # the protocol's state when it left
        self._departures = 0
        self._announced_peak: float | None = None
        self.speed_up: float | None = None  # over the fastest member alone, in the run so far
        self.notify = options.on_notice  # shows a line to the user
        self.offers: dict[bytes, Callable[[int], bytes | None]] = {}  # see election.py
        self.owner_rate = OwnerRate(options.program.get("learning_rate", 0.0))
        self.has_ended = threading.Event()
        self._trainer = trainer
        self._description = description
        self._options = options
        self._frozen = trainer.model.frozen
        self._counted_steps = trainer.steps  # local steps that `progress` includes
        self._count_changed = threading.Condition()
        file = options.secret_file
        self._secret = read_shared_secret(file, may_create=False, run_name=options.run_name) if file else None
        self.waits_for_others = local_swarm.is_starting()
        self._keys = _member_keys(options, self._secret)
        self._calls: queue.SimpleQueue[tuple[Callable[[Engine], Any], Future[Any]]] = queue.SimpleQueue()
        self._wake: Callable[[], None] = lambda: None
        self._lock = lock
        # The hash that identifies this run and layout in messages, the swarm's secret keys, and this node's links.
        self._download_context: tuple[bytes, SwarmKeys, PeerLinks] | None = None
        self._ticket: Ticket | None = None
        self._checked_key = b""  # the swarm key that the ticket is known to match
        self._handled_besides_training = -1  # the node's count when the members were last read
        self._next_ticket_update_at = 0.0  # when the ticket's addresses are next updated
        trainer.sync.is_over = lambda: self.is_over or self.has_ended.is_set()
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run_and_record_failure, name="gossip", daemon=True)
        self._thread.start()

    @property
    def progress(self) -> float:
        """The completed fraction of the run, with all of this member's steps."""
        progress, steps, worth = self._progress_at_step
        work = (self._trainer.steps - steps) * worth
        return min(1.0, progress + work / self.total_steps) if self.total_steps else progress

    def stop(self, reason: str) -> None:
        """Leave the swarm gracefully, and wait for the node's thread to end."""
        self._is_stopped = True
        self.call(lambda engine: engine.handle(ev.StopRequested(reason)), timeout_s=0.0)
        self._thread.join(CLOSE_TIMEOUT_S)

    def stop_to_restart(self) -> None:
        """Stop without notifying peers, which would wait for seconds before dialing a member that has left."""
        self.call(lambda engine: setattr(engine, "finished", RESTART_REASON))
        self._thread.join(2 * CLOSE_TIMEOUT_S)

    def fail(self, step: int, loss: float) -> None:
        """Leave the swarm without sending any more of the model, because it is not finite."""
        self.call(lambda engine: engine.handle(ev.TrainingFailed(step, loss)), timeout_s=0.0)

    def wake(self) -> None:
        """Have the node look at once whether it may begin."""
        self._wake()

    def refresh(self) -> None:
        """Update the attributes immediately. They are otherwise updated about once a second."""
        self.call(lambda engine: self._update_attributes(engine.node))

    def set_status(self, **fields: Any) -> None:
        """Change fields of this member's status."""
        self.call(lambda engine: engine.node.membership.set_status(**fields), timeout_s=0.0)

    def record(self, values: dict[str, float], *, is_evaluation: bool) -> None:
        """Log values that the loop has measured. The peers get an evaluation's too."""
        steps = self._trainer.steps

        def log(engine: Engine) -> None:
            if is_evaluation:
                engine.node.metrics.share({name: value for name, value in values.items() if math.isfinite(value)})
            engine.act(lambda now: engine.node.reports.on_values(values, steps, is_evaluation=is_evaluation))

        self.call(log, timeout_s=0.0)

    def set_out_of_steps(self, is_out_of_steps: bool) -> None:
        """Record whether this member has made its last step."""
        self.call(lambda engine: engine.node.lifecycle.set_out_of_steps(is_out_of_steps))

    @property
    def has_downloaded(self) -> bool:
        """Whether the model has come from the other members."""
        return self._trainer.downloads > 0

    def resume_own_model_at(self, samples: float) -> bool:
        """Set the model's progress and return True, unless the model was downloaded."""

        def resume(engine: Engine) -> bool:
            lifecycle = engine.node.lifecycle
            if lifecycle.source != Source.OWN:
                return False
            engine.act(lambda now: lifecycle.resume_at(samples, now))
            self._update_attributes(engine.node)
            return True

        return bool(self.call(resume))

    def wait_until_counted(self, timeout_s: float) -> None:
        """Wait until `progress` includes this member's last step, or the run is over, after which nothing counts."""
        with self._count_changed:
            self._count_changed.wait_for(lambda: self.is_over or self._counted_steps >= self._trainer.steps, timeout_s)

    def recount(self) -> None:
        """Update the swarm's progress now, which may end the run. It otherwise updates a few times a second."""

        def count(engine: Engine) -> None:
            engine.state_dict()  # called for its side effect: it updates the progress estimate
            engine.handle(ev.Tick())
            self._update_attributes(engine.node)

        self.call(count)

    @property
    def has_left(self) -> bool:
        return self.has_ended.is_set()

    def comparable_peers(self) -> list[bytes]:
        """Return the keys of the peers that average the same tensors as this member, neighbours first."""

        def read_keys(engine: Engine) -> list[bytes]:
            members = filter(is_alive_with_model, engine.node.membership.members.values())
            keys = [member.key for member in members if self._frozen.has_same_layout(member.status)]
            return sorted(keys, key=lambda key: key not in engine.node.links.up)

        while (keys := self.call(read_keys)) is None and not self.has_ended.is_set():
            pass  # retry, because a timeout must not be mistaken for having no peers
        return keys or []

    def download(
        self,
        members: Sequence[bytes],
        requests: Sequence[FragmentRequest],
        on_fragment: FragmentCallback,
        should_continue: Callable[[], bool],
    ) -> Waits[None]:
        """Ask each of these members for these fragments: see downloads.py."""
        reachable = self.call(lambda engine: self._peer_endpoints(engine.node, include_neighbours=True)) or []
        if self._download_context is None or not (
            endpoints := [endpoint for endpoint in reachable if endpoint[1] in members]
        ):
            return
        spec_hash, keys, links = self._download_context
        permit = mint_permit(keys.key, valid_for_s=PERMIT_VALIDITY_S, now=time.time())
        transport = open_transport(KeyPair.new(), self._options, Ledger())
        with contextlib.closing(LiveRoutes(links, transport, spec_hash)) as routes:
            transport.use_permit(permit)
            for _ in Download(routes, requests, on_fragment, time.perf_counter).run(endpoints, should_continue):
                yield 0.0  # no sleep is needed, because `routes.poll` blocks

    def fetch_attachments(self, member: bytes, numbers: Iterable[int]) -> dict[int, bytes]:
        """Return these parts of what a member offers, as far as they arrive. See attachments.py."""
        first = fingerprint_index(self._trainer.replica.fragments) + 1
        bodies: dict[int, bytes] = {}
        progress = Progress(lambda _: None, ATTACHMENT_TIMEOUT_S)
        waits = self.download(
            [member],
            [FragmentRequest(first + number) for number in numbers],
            lambda _, index, body: bodies.update({index - first: bytes(body)}),
            lambda: not self.has_left and progress.should_continue(len(bodies), ""),
        )
        wait_for(waits)
        return bodies

    def records(self) -> list[dict[str, Any]]:
        """Return a status record for each known member, this one first."""
        return self.call(lambda engine: member_records(engine.node)) or []

    def model_notes(self) -> dict[str, Any] | None:
        """Return the protocol's state for a checkpoint, also after the node has left; None while it has no model."""
        notes: dict[str, Any] | None = self.call(_notes_if_has_model)
        return notes or self._last_notes

    def end_alone(self) -> None:
        """End the run, although its last steps are missing, because no member is left to make them."""

        def end(engine: Engine) -> None:
            engine.node.progress.end_with_peers(time.perf_counter())

        self.call(end)
        self.recount()

    def saved(self) -> SavedMember | None:
        """Return the state needed to rejoin, or None if the node has left or its thread does not respond."""
        notes = self.call(lambda engine: engine.state_dict())
        folder = self.folder
        if notes is None or folder is None or read_swarm_file(folder) is None:
            return None
        member = read_folder_member(folder, self._trainer.steps)
        return structs.replace(member, notes=notes, policy=self._trainer.policy.state())

    def call(self, call: Callable[[Engine], Any], timeout_s: float = CALL_TIMEOUT_S) -> Any:
        """Run `call` on the node's thread, and return its result, or None after a timeout."""
        if self.has_ended.is_set():
            return None
        future: Future[Any] = Future()
        self._calls.put((call, future))
        self._wake()
        try:
            return future.result(timeout_s)
        except TimeoutError:
            return None

    def _run_and_record_failure(self) -> None:
        try:
            self._run()
        except BaseException as error:  # the user's thread raises it
            self.failure = error
        finally:
            self.has_ended.set()
            while not self._calls.empty():
                self._calls.get()[1].set_exception(TimeoutError())

    def _run(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(lambda: self._lock.release() if self._lock else None)  # `_start` may acquire the lock later
            live = self._start(stack)
            if not self._open_trainer(live.folder.path):
                return
            stages = EffectStages(self._trainer, live.ledger.record_compression)
            stages.fingerprint = self._options.fingerprint.encode(self._frozen.names)
            stages.read_attachment = self._options.read_attachment
            stages.offers = self.offers
            settings = self._trainer.settings | self._resume_settings(live.ledger)
            settings |= {"scales": self._options.scales, "expects_other_data": self._options.expects_other_data}
            settings |= {"may_have_lost_run": live.entry.is_resuming, "has_shared_secret": self._secret is not None}
            settings |= {"waits_for_others": self.waits_for_others}
            replica = self._trainer.replica
            shared = live.entry.description.program_settings(replica.fragments)
            shared = replace(shared, has_second_moments=replica.store.has_second_moments)
            main_loop = MainLoop(
                live, self._trainer, stages, live.observe, shared, post_to_loop=self._trainer.sync.post, **settings
            )
            stack.callback(main_loop.workers.close, CLOSE_TIMEOUT_S)
            engine = main_loop.engine
            engine.layout = self._frozen.layout
            engine.node.membership.set_status(**self._frozen.status_fields())
            spec_hash = (int.from_bytes(live.entry.description.hash) ^ engine.layout).to_bytes(8)
            links = PeerLinks(live.transport, spec_hash)
            self._download_context = spec_hash, engine.node.keys, links
            flush_denormals()  # this thread averages small models too (node/workers.py)
            main_loop.run(lambda: self._on_loop_iteration(engine, live.entry, links), links.consume_event)
            self.end_reason, self._last_notes = engine.finished or "", _notes_if_has_model(engine)
            live.addresses.write_now(engine.node)
            if self.is_over:
                outcome = "finished"
            else:
                outcome = "left" if self._trainer.sync.is_finite else "failed"
            accuracy = self._trainer.accuracy
            result = main_loop.result(live.name, outcome, accuracy, looked_at=0) | (
                {"accuracy": None} if accuracy < 0 else {}
            )
            if self._trainer.loss and math.isfinite(self._trainer.loss) and outcome != "failed":
                result |= loss_fields(Status(loss=self._trainer.loss))  # which is newer than the last status's
            if self.is_over and self.is_last_survivor:
                result |= {"outcome": outcome, "model_note": None}
            live.observe("finished", result)
            if not self.is_over and result.get("cut_off_from") and engine.finished != RESTART_REASON:
                self.notify("this member has ended cut off from the others, so its model is not the swarm's")
            if not (engine.node.lifecycle.has_state or self._is_stopped or engine.finished == RESTART_REASON):
                self.notify(
                    f"this member never got the swarm's model, so its weights are not the swarm's: {engine.finished}"
                )
            try:
                live.folder.note(result=result)
            except SpecError as error:  # a full disk must not keep the program from saving its model elsewhere
                self.notify(str(error))
        if engine.finished != RESTART_REASON:
            save_loss_picture(live.folder)

    def _open_trainer(self, folder: Path) -> bool:
        """Open the trainer on the user's thread, which may read the model.

        Return False if the node is stopped first.
        """
        is_open = threading.Event()

        def job() -> None:
            self._trainer.open(folder)
            is_open.set()

        self._trainer.sync.post(job)
        while not is_open.wait(0.1):
            if self._is_stopped:
                return False
        return True

    def _on_loop_iteration(self, engine: Engine, entry: Entry, links: PeerLinks) -> None:
        """Handle the requests of the user's thread, and update the attributes. Runs in each main loop iteration."""
        links.send_requests()
        if self.waits_for_others and not local_swarm.is_starting():
            self.waits_for_others = False
            engine.handle(ev.AllAreReady())
        key = engine.node.keys.key
        if self._ticket is not None and key != self._checked_key:
            self._checked_key = key
            if not self._ticket.permit.is_made_with(key):  # the owner has banned a member
                self._ticket = entry.ticket(self._ticket.seeds, TICKET_VALID_S, key)
                self.ticket = self._ticket.text()
        self._update_attributes(engine.node)
        while not self._calls.empty():
            call, future = self._calls.get()
            future.set_result(call(engine))

    def _update_attributes(self, node: Node) -> None:
        """Update the attributes that the user's thread may read at any time."""
        steps = self._trainer.steps
        self._progress_at_step = node.progress.fraction_given_own_samples(steps), steps, node.progress.speed.own.worth
        self.downloaded_share = node.joiner.share
        self.total_steps = node.progress.samples_total
        self.is_over = self.is_over or node.ending.has_begun
        self.outcome = node.ending.outcome
        missing = node.lifecycle.missing_data
        self.waits_for_data, self.expects_others = missing.must_wait, missing.expects_others
        if self._departures < missing.departures and not (missing.must_wait and self._trainer.sync.may_step.is_set()):
            self._departures = missing.departures
            self._trainer.sync.post(self._options.on_departure)
        self.speed_up = node.progress.speed_up.mean
        if node.handled_besides_training != self._handled_besides_training:
            self._handled_besides_training = node.handled_besides_training
            self._update_members(node)
            if node.lifecycle.has_state:
                self._follow_owners_rate(node)
        if node.lifecycle.last_report.steps != self._counted_steps or self.is_over:
            with self._count_changed:
                self._counted_steps = node.lifecycle.last_report.steps
                self._count_changed.notify()

    def _follow_owners_rate(self, node: Node) -> None:
        rate, peak = self._trainer.policy.rate, node.commands.learning_rate
        rate.by_owner = self.owner_rate.factor(node.membership, peak)
        if peak != self._announced_peak and node.membership.status.peak_rate:
            self._announced_peak = peak
            self.notify(
                f"the owner has set the peak learning rate to {peak:g}, so each step has {rate.by_owner:.3g} times "
                "the rate that the program shows"
            )

    def _update_members(self, node: Node) -> None:
        if self.outcome is None:  # afterwards, members disappear because they are done
            node.silent.update(time.perf_counter())
            self.silent_members = node.silent.count
            may_others_end = self.silent_members or node.membership.members.ending_members
            self.is_last_survivor = node.membership.cut_off_from > 0 and not may_others_end
        alive = node.membership.alive()
        self.all_heard_at = node.lifecycle.missing_data.all_heard_at
        self.has_restarted_peer |= any(member.incarnation for member in alive)
        members = tuple(sorted([self.key, *(member.key for member in alive if member.has_trained)]))
        self.others = tuple(member.status for member in alive if member.has_trained)
        if self._frozen.full_mask:
            self.unfrozen |= self._frozen.merged_mask([member.status for member in alive])
        if members != self.members:  # otherwise keep the same tuple, because samplers detect changes by identity
            departed_members = [member for member in node.membership.members.gone() if member.key in self.members]
            self.is_left_alone = not self.others and any(
                m.state == State.LEFT and not stopping.has_ended(m) for m in departed_members
            )
            self.members = members
        waiting = {member.key for member in alive if member.status.is_spent and member.status.wants_end}
        if (stepping := tuple(key for key in members if key not in waiting)) != self.stepping_members:
            self.stepping_members = stepping
        if time.perf_counter() >= self._next_ticket_update_at:
            self._next_ticket_update_at = time.perf_counter() + TICKET_EVERY_S
            self._renew_ticket(node)
        self._notify_if_isolated(node.membership.cut_off_from)
        self._trainer.policy.suspects = node.lifecycle.ignored.suspects()
        self._trainer.sync.is_alone = not node.links.up

    def _notify_if_isolated(self, unreachable_count: int) -> None:
        if not unreachable_count:
            if self._has_reported_isolation:
                self.notify("this member is no longer cut off")
            self._linked_at = time.perf_counter()
            self._has_reported_isolation = False
        elif not self._has_reported_isolation and (
            not self._frozen.full_mask or time.perf_counter() > self._linked_at + RESTART_S
        ):
            self._has_reported_isolation = True
            self.notify(
                "no link to any other member: either they have stopped, or this one is cut off. "
                "It trains alone, and keeps trying to reach them"
            )
        self.cut_off_from = unreachable_count

    def _renew_ticket(self, node: Node) -> None:
        """Update the ticket with the addresses of the current members, neighbours first."""
        local_addresses = node.links.reachability.addresses
        endpoints = [*([(local_addresses, self.key)] if local_addresses else []), *self._peer_endpoints(node)]
        if self._ticket is not None and endpoints and (seeds := tuple(endpoints[:SEEDS_MAX])) != self._ticket.seeds:
            self._ticket = replace(self._ticket, seeds=seeds)
            self.ticket = self._ticket.text()

    @staticmethod
    def _peer_endpoints(node: Node, *, include_neighbours: bool = False) -> list[tuple[str, bytes]]:
        """Return the address and key of each live peer that can be dialed, neighbours first.

        With `include_neighbours`, neighbours without an address are included too.
        """
        alive = sorted(node.membership.alive(), key=lambda member: (member.key not in node.links.up, member.key))
        return [
            (member.address, member.key)
            for member in alive
            if member.address or (include_neighbours and member.key in node.links.up)
        ]

    # -- Start-up ------------------------------------------------------------------------------------

    def _start(self, stack: contextlib.ExitStack) -> LiveNode:
        """Start a swarm, join the ticket's swarm, or resume. `stack` closes the node. Raises GossipError."""
        options = self._options
        saved = self._options.resume_from
        join_ticket = self._ticket_to_join()
        previous_run = None if saved is None else self._restore_run_folder(saved)
        live = stack.enter_context(
            LiveNode(self._keys, options, self._machine(), previous_run, self._trainer.replica.rule)
        )
        transport = live.transport
        self._wake = transport.wake
        self.key = transport.key
        # A member that never received the swarm's model must not resume training by itself.
        has_state = saved is not None and (bool(saved.notes) or join_ticket is None)
        if self._secret is not None and join_ticket is not None and not has_state:
            self.notify(f"waiting for the first member at {join_ticket.seeds[0][0].removeprefix('tcp://')}")
        description = None if options.ticket else self._description
        live.start_or_join(description, join_ticket, self._secret, has_state=has_state, say=options.on_notice)
        self._check_same_model(live.entry.description)
        self._trainer.sync.scales_rate = live.entry.description.scaling != "none"
        live.open_folder()
        self.folder = live.folder.path
        if self._lock is None:
            # The folder may be locked by another process that the user has deliberately resumed as the same member.
            with contextlib.suppress(OSError):
                self._lock = RunLock.take(self.folder)
        stack.enter_context(PidFile(self.folder))
        node_notes = {"listen": transport.endpoint, "unfrozen": f"{self._frozen.unfrozen:x}"}
        program = live.folder.notes().get("program", {}) | options.program
        live.folder.note(node=node_notes | {"command": command_digest()}, program=program)
        local_seeds = [(transport.address, transport.key)] if transport.address else []
        self._ticket = live.entry.ticket([*local_seeds, *live.entry.seeds], TICKET_VALID_S)
        self.ticket = self._ticket.text()
        if not live.entry.seeds and virtual_network() and (note := ticket_note([transport.address])):
            self.notify(note)
        live.open_log(Notices(self.notify), shard=0)
        local_swarm.invite_others(self.ticket, self.folder)
        return live

    def _machine(self) -> MachineSettings:
        """Return this machine's settings. A resumed member prefers its old port, which its peers know."""
        machine = self._options.machine
        saved_member = self._options.resume_from
        if saved_member is None or not machine.endpoint.endswith(":0"):
            return machine
        return machine.with_overrides(listen=f"{machine.endpoint[:-1]}{saved_member.port}")

    def _restore_run_folder(self, saved: SavedMember) -> PreviousRun:
        """Open a saved member's run folder, and recreate it if it is gone. Raises GossipError."""
        description = saved.description
        self._check_same_model(description)
        folder = self._options.run_dir or Path(saved.folder)
        swarm = saved.current_swarm_file(folder)
        run = (
            RunFolder(folder)
            if swarm is not None
            else RunFolder.create(description, self._options.run_dir, self._options.runs)
        )
        save_node_keys(run, self._keys)
        if saved.owner_key and not run.owner_key.exists():
            OwnerKey(bytes.fromhex(saved.owner_key)).save(run.owner_key)
        return PreviousRun(run=run, description=description, keys=self._keys, swarm=swarm or saved.swarm)

    def _resume_settings(self, ledger: Ledger) -> dict[str, Any]:
        """Return the node settings that restore a resumed member's counters; empty for a new member."""
        saved = self._options.resume_from or self._options.progress
        if saved is None:
            return {}
        steps = saved.steps
        notes = saved.notes
        if notes:
            ledger.restore(notes["ledger"])
        return {"resumed": Resumed(steps=steps, samples=steps, protocol_state=notes, has_state=bool(notes))}

    def _ticket_to_join(self) -> Ticket | None:
        """Return the user's ticket, extended by the members known to this machine, or None if it names no peer."""
        if not self._options.ticket:
            return None
        search_folders = [] if self._options.run_dir is None else [self._options.run_dir.parent]
        ticket = with_known_members(parse_ticket(self._options.ticket), self._options.runs, *search_folders)
        others = tuple(endpoint for endpoint in ticket.seeds if endpoint[1] != self._keys.public)
        return replace(ticket, seeds=others) if others else None

    def _check_same_model(self, swarms: RunDescription) -> None:
        if not swarms.is_program:
            raise NetworkError(
                "this ticket belongs to a swarm that uses gossip's built-in trainer; "
                "join it with: gossip node --join TICKET"
            )
        if (name := self._options.run_name) and name != swarms.name:
            raise NetworkError(f"--name {name}: this swarm's run is called {swarms.name}; give that name, or none")
        if swarms.layout != self._description.layout:
            raise ModelMismatchError(self._description.layout, swarms.layout)
