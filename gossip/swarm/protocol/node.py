"""One node of the swarm as a state machine without I/O: `Node.handle(event, now)` returns a list of effects.

An *effect* is a request, such as a message to send, that the engine executes. This module mostly routes events to
components (membership, links, exchanges, lifecycle and so on), each of which can be read and tested alone.

SETTLING is the phase of the final mean.
"""

import math
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, get_args

from gossip.swarm.protocol.chunks.shared_samples import SharedSamples
from gossip.swarm.protocol.chunks.transfer import ChunkTransfer
from gossip.swarm.protocol.connections.links import LINKS_MAX, Links
from gossip.swarm.protocol.ending.early_stopping import CommonEvaluation
from gossip.swarm.protocol.ending.ending import Ending
from gossip.swarm.protocol.ending.silent_members import SilentMembers
from gossip.swarm.protocol.exchanging.batch_size import BatchSize
from gossip.swarm.protocol.exchanging.data_weight import size_code
from gossip.swarm.protocol.exchanging.exchange import ANSWERING_MAX, Exchanges
from gossip.swarm.protocol.exchanging.offer_credit import OfferCredit
from gossip.swarm.protocol.exchanging.pacing import PACING_INPUTS, Pacing
from gossip.swarm.protocol.exchanging.partners import Partners
from gossip.swarm.protocol.exchanging.rate_scale import RateScale
from gossip.swarm.protocol.exchanging.slow_link import SlowLinkWatch
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.chunk_events import ChunkChecked, PieceRead
from gossip.swarm.protocol.interface.class_balance import balanced_if_skewed
from gossip.swarm.protocol.interface.mean_events import MeanInput
from gossip.swarm.protocol.interface.messages import Phase, State
from gossip.swarm.protocol.interface.wire_events import (
    AddressChanged,
    AddressTried,
    LinkDown,
    LinkRefused,
    LinkUp,
    ShutOut,
)
from gossip.swarm.protocol.lifecycle import Lifecycle
from gossip.swarm.protocol.members.greetings import PeerGreetings
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.newcomers.donating import Donor
from gossip.swarm.protocol.newcomers.joining import Joiner
from gossip.swarm.protocol.newcomers.resuming import Resumed
from gossip.swarm.protocol.reporting import Reports
from gossip.swarm.protocol.resume_state import ResumeState
from gossip.swarm.protocol.run_state.absent_classes import AbsentClasses
from gossip.swarm.protocol.run_state.checkpoint_timing import CheckpointTiming
from gossip.swarm.protocol.run_state.commands import BAN, BANNED, ROLLBACK, Commands
from gossip.swarm.protocol.run_state.metrics import Metrics
from gossip.swarm.protocol.run_state.progress import RunProgress
from gossip.swarm.protocol.run_state.scores import Scores
from gossip.swarm.protocol.run_state.shown_work import AuditResponder
from gossip.swarm.protocol.run_state.swarm_classes import SwarmClasses
from gossip.swarm.protocol.run_state.swarm_keys import SwarmKeys
from gossip.swarm.protocol.run_state.vouching import Vouching
from gossip.swarm.protocol.settings import NodeSettings

# A tick is due at least once a second. After this long without any input the process must have been suspended: it was
# stopped, its container paused, or its machine put to sleep.
STALL_S = 3.0
TRAINING_INPUTS = (ev.StepsDone, ev.OfferReady, ev.PayloadReceived, ev.AnswerReady, ev.Mixed)  # the frequent ones
PROGRESS_INPUTS = (ev.StepsDone, ev.MessageReceived, ev.Tick)  # after these, an offer of progress may be due


class Node:
    """Owns all protocol components of one node, and routes each input to them."""

    def __init__(self, settings: NodeSettings, rng: random.Random) -> None:
        self.settings = settings
        self._rng = rng
        self.handled = 0  # number of events handled so far
        self.handled_besides_training = 0  # the same without TRAINING_INPUTS, which bring no news of members
        self._handled_at = math.inf
        self.membership = Membership(settings.key, settings.address, rng, settings.incarnation)
        if settings.has_own_optimizer and settings.has_second_moments:
            self.membership.set_status(has_second_moments=True)
        if settings.scales:
            self.membership.set_status(scales=settings.scales)
        self.greetings = PeerGreetings(self.membership)
        self.links = Links(self.membership, rng)
        self.partners = Partners(self.membership, rng)
        thresholds = settings.thresholds
        self.exchanges = Exchanges(
            settings.incarnation,
            rng.getrandbits(31),
            settings.bits,
            settings.key,
            thresholds.deadlines,
            settings.is_streamed,
        )
        burst = thresholds.credit.burst * self.exchanges.answering_max / ANSWERING_MAX
        self.credit = OfferCredit(self.membership, replace(thresholds.credit, burst=burst))  # limits each peer's offers
        self.rate_scale = RateScale(self.membership, settings)
        self.pacing = Pacing(self.exchanges, settings)
        self.slow_link = SlowLinkWatch(settings.parameters)
        self.batching = BatchSize(self.membership, settings.batch, thresholds.batch) if settings.is_batch_auto else None
        self.donor = Donor(settings.fragments, settings.incarnation, self.membership, rng)
        self.progress = RunProgress(
            self.membership,
            rng,
            settings.samples_total,
            settings.time_s,
            settings.target_accuracy,
            settings.plateau,
            settings.early_stop_after_s,
            counts_steps=settings.has_own_optimizer,
            batch=settings.batch,
        )
        self.chunks = ChunkTransfer(settings.chunks, self.membership, rng)
        self.shared = SharedSamples(settings.shared, settings.incarnation, settings.is_private)
        self.commands = Commands(self.membership)
        self.checkpoint_timing = CheckpointTiming(settings.checkpoint_every_s)
        self.scores = Scores(self.membership)
        self.metrics = Metrics(self.membership, self.links.up)
        self.absent = AbsentClasses(self.membership, self.scores)  # classes whose last member has gone
        self._swarm_classes = SwarmClasses(self.scores)
        # Cleared when our first evaluation is requested. Its per-class results tell the peers which classes we have.
        self._must_announce_classes = settings.has_local_holdout
        self.work = AuditResponder(settings.incarnation)  # answers requests for evidence that this node really trains
        self.vouching = Vouching(settings.display_name)  # records and signs how much work each partner has done
        self.reports = Reports(
            self.membership,
            self.links,
            self.exchanges,
            self.progress,
            self.scores,
            self.rate_scale,
            self.pacing,
            settings.has_local_holdout,
        )
        self._resume_state = ResumeState(
            self.membership, self.progress, self.exchanges, self.commands, self.vouching, self.batching, self.scores
        )
        initial_report = self._resume_state.restore(settings.resumed or Resumed())
        self.commands.restore_commands(settings.keys.commands)
        self.keys = SwarmKeys(self.membership, self.commands, settings.keys)
        if banned := self.membership.banned:
            settings = replace(settings, seeds=tuple(seed for seed in settings.seeds if seed[0] not in banned))
            self.settings = settings
        self.ending = Ending(settings, self.membership, self.links.up, self.pacing, self.scores)
        self.silent = SilentMembers(self.membership)
        self.lifecycle = Lifecycle(
            settings,
            initial_report,
            self.membership,
            self.links,
            self.progress,
            self.commands,
            self.checkpoint_timing,
            self.ending,
            rng,
        )
        self.links.protected_peers = lambda: [*self.joiner.active_donors(), *self.donor.joiners]
        self._handlers: dict[type, Callable[[Any, float], list[ev.Effect]]] = {
            **dict.fromkeys(get_args(MeanInput), self.ending.on_result),
            LinkUp: self._on_link_up,
            AddressTried: lambda e, now: self.links.reachability.on_tried(e),
            AddressChanged: lambda e, now: self.links.on_address_changed(e.address, now),
            LinkDown: self._on_link_down,
            LinkRefused: self._on_link_refused,
            ev.MessageReceived: self._on_message_received,
            ev.PayloadReceived: self._on_payload,
            ev.PayloadUnreadable: self._on_unreadable,
            ev.Tick: self._on_tick,
            ev.StepsDone: self._on_steps_done,
            ev.OfferReady: lambda e, now: self.exchanges.on_offer_ready(
                e.exchange_id, e.body, self.lifecycle.last_report.steps, now
            ),
            ev.AnswerReady: self._on_answer_ready,
            ev.Mixed: self._on_mixed,
            ev.FragmentReady: lambda e, now: self.donor.on_ready(
                e.peer, e.index, e.body, self.lifecycle.last_report.steps, self.progress.model.confirmed
            ),
            ev.FragmentLoaded: lambda e, now: self.joiner.on_loaded(e.peer, e.index, now, self.links.up),
            ev.DonorsCompared: self.lifecycle.on_donors_compared,
            ev.Evaluated: self._on_evaluated,
            ev.AuditEvidenceReady: lambda e, now: self.work.on_ready(e),
            ev.TrainingFailed: self.lifecycle.on_training_failed,
            ev.Traffic: lambda e, now: self.reports.on_traffic(e, self.phase, self.lifecycle.last_report, now),
            ev.CheckpointSaved: lambda e, now: self.checkpoint_timing.on_saved(e),
            ev.CheckpointFailed: lambda e, now: self.checkpoint_timing.on_failed(e),
            PieceRead: lambda e, now: self.chunks.on_read(e, settings.incarnation, self.lifecycle.last_report.steps),
            ChunkChecked: lambda e, now: self.chunks.on_checked(e, now, self.links.up),
            ev.StopRequested: lambda e, now: self.lifecycle.finish(e.reason, now),
            ev.AllAreReady: lambda e, now: self.lifecycle.on_all_ready(now),
        }

    @property
    def phase(self) -> Phase:
        return self.lifecycle.phase

    @property
    def joiner(self) -> Joiner:
        return self.lifecycle.joiner

    def handle(self, event: ev.Input, now: float) -> list[ev.Effect]:
        """Handles one event and returns the resulting effects. A node that has finished returns no effects."""
        if self.lifecycle.phase == Phase.DONE:
            return []
        self.handled += 1
        if now - self._handled_at > STALL_S:
            self.lifecycle.on_stall(now - self._handled_at)
            self.silent.on_stall(now)
        self._handled_at = now
        kind = type(event)
        self.handled_besides_training += kind not in TRAINING_INPUTS
        if kind in PACING_INPUTS:
            self.pacing.on_input(event, now)
        effects = self._handlers[kind](event, now)
        self.pacing.on_effects(effects, now)
        if kind in PROGRESS_INPUTS and self.phase != Phase.DONE:
            effects += self.progress.model.offer_if_due(self.links.up, now)
        if self.ending.is_active and self.phase != Phase.DONE:
            effects += self.lifecycle.advance_ending(now)
        effects = self.pacing.spreading.filter(effects, now, self.lifecycle.phase == Phase.TRAINING)
        while self.pacing.wants_exchange and (begun := self._exchange_if_due(now)):
            effects = effects + begun
            if not self.settings.is_streamed:  # others start one exchange for each input, which spreads them out
                break
        return effects

    def start(self, now: float) -> list[ev.Effect]:
        """Returns the initial effects: start training immediately, or dial the members through which to join."""
        if self.settings.key in self.membership.banned:
            return self.lifecycle.finish(BANNED, now)
        effects = self.lifecycle.start(now)
        return effects + [e for key, address in self.settings.seeds for e in self.links.dial_seed(key, address)]

    def next_deadline(self) -> float:
        """Returns when the next Tick is due, at the latest."""
        phase = self.lifecycle.phase
        if phase == Phase.DONE:
            return math.inf
        return min(
            self.membership.next_deadline(),
            self.links.next_deadline(),
            self.exchanges.next_deadline(),
            self.lifecycle.next_deadline(),
            self.reports.next_deadline(),
            self.checkpoint_timing.next_deadline(),
            self.keys.next_deadline(),
            self.chunks.next_deadline(),
            self.shared.next_deadline(),
            self.pacing.spreading.next_deadline(),
            self.pacing.next_deadline() if phase == Phase.TRAINING else math.inf,
        )

    def state_dict(self, now: float) -> dict[str, Any]:
        """Returns what this node needs after a restart, as plain JSON for its checkpoints."""
        # Update the progress estimate first, so that the checkpoint includes the latest samples.
        self.progress.advance(now, force=True)
        lifecycle = self.lifecycle
        return self._resume_state.state_dict() | lifecycle.isolation.state_dict() | lifecycle.missing_data.state_dict()

    # -- Network -------------------------------------------------------------------------------------

    def _on_link_up(self, event: LinkUp, now: float) -> list[ev.Effect]:
        if ban := self.commands.ban_of(event.peer):  # the peer was offline when it was banned, so tell it now
            return [ev.Send(event.peer, ban), ShutOut(event.peer)]
        self.greetings.on_link_up(event.peer, event.greeting)
        self.progress.early_stopper.on_link_up(event)
        # Send the peer up-to-date progress, which a joining PyTorch loop needs for its learning rate schedule before
        # its first step.
        if self.settings.has_own_optimizer:
            self.progress.advance(now, force=True)
        effects = self.membership.on_link_up(event.peer)
        if len(self.links.up) >= LINKS_MAX and self.lifecycle.can_share_model:
            effects += self.donor.suggest_other_donors(event.peer)
        effects += self.links.on_link_up(event, now)
        effects += self.lifecycle.on_link_up(event.peer, now) + self.chunks.on_link_up(event.peer)
        effects += self.shared.on_link_up(event.peer)
        effects += self.commands.on_link_up(event.peer, now)
        # Send the swarm's secret key after the bans, so that the peer does not forward it to a banned member.
        return effects + self.keys.on_link_up(event.peer)

    def _on_link_refused(self, event: LinkRefused, now: float) -> list[ev.Effect]:
        effects = self.links.on_link_refused(event.peer, event.address, event.code, event.reason, now)
        return effects + self.lifecycle.on_link_refused(event.peer, event.address, event.code, now)

    def _on_link_down(self, event: LinkDown, now: float) -> list[ev.Effect]:
        effects: list[ev.Effect] = []
        if self.links.is_disconnect_unexpected(event.peer):
            self.silent.on_link_broken(event.peer, now)
            effects += self.membership.on_link_broken(event.peer, now, event.reason)
        self.membership.on_link_closed(event.peer)
        effects += self.links.on_link_down(event.peer, now, event.reason)
        effects += self.exchanges.on_link_down(event.peer) + self.lifecycle.check_links(now)
        self.greetings.on_link_down(event.peer)
        self.ending.on_link_down(event.peer)
        self.progress.early_stopper.on_link_down(event.peer)
        self.progress.model.on_link_down(event.peer)
        self.commands.on_link_down(event.peer)
        self.keys.on_link_down(event.peer)
        self.donor.on_link_down(event.peer)
        self.work.on_link_down(event.peer)
        effects += self.chunks.on_link_down(event.peer, now, self.links.up)
        effects += self.shared.on_link_down(event.peer, now)
        return effects + self.joiner.on_link_down(event.peer, now, self.links.up)

    def _on_message_received(self, event: ev.MessageReceived, now: float) -> list[ev.Effect]:
        if event.peer in self.membership.banned:
            return []
        self.progress.advance(now)  # our replies contain the progress estimate
        old_incarnation = self.membership.incarnation
        previous_estimate = self.progress.estimated_progress
        effects = self.membership.on_heard(event.peer, now)
        effects += self._on_message(event.peer, event.message, now)
        self.keys.on_heard(event.peer, now)
        effects += self.lifecycle.download_if_far_behind(previous_estimate, now)
        # We have refuted a report that we crashed, so broadcast the refutation immediately.
        if self.membership.incarnation != old_incarnation:
            effects += self.membership.broadcast_updates(self.links.up)
        missing_commands = self.commands.on_contact(event.peer, now) if event.peer in self.links.up else []
        return effects + missing_commands + (self.keys.send_key(event.peer) if missing_commands else [])

    def _on_message(self, peer: bytes, message: msg.Message, now: float) -> list[ev.Effect]:
        linked = self.links.up
        match message:
            case msg.Ping() as ping:
                return self.membership.on_ping(peer, ping, now)
            case msg.Ack() as ack:
                return self.membership.on_ack(peer, ack, now)
            case msg.PingRequest() as request:
                return self.membership.on_ping_request(peer, request, now, linked)
            case msg.News(updates):
                return self._on_updates(peer, updates, now)
            case msg.ProgressOffer() as offer:
                return self.progress.model.on_offer(peer, offer, now) + self.lifecycle.on_model_progress(now)
            case msg.ProgressAnswer() as answer:
                return self.progress.model.on_answer(peer, answer, now) + self.lifecycle.on_model_progress(now)
            case msg.MembersRequest():
                return self.membership.on_members_request(peer, now)
            case msg.Parting():
                self.links.on_parting(peer)
            case msg.Members(updates):
                self.links.on_members(peer, updates, now)
                return self._on_updates(peer, updates, now) + self.lifecycle.on_members(peer, now)
            case msg.DialBackRequest() | msg.DialBack():
                return self.links.reachability.on_message(peer, message, now)
            case msg.NeighboursRequest() | msg.Neighbours() | msg.IntroductionRequest() | msg.Introduction():
                return self.links.on_introduction(peer, message, now)
            case msg.FragmentRequest() as request:
                in_debt = self.pacing.bucket.is_in_debt(now)
                return self.donor.on_request(peer, request, self.lifecycle.can_share_model, now, in_debt)
            case msg.MeanState() | msg.SliceRequest() | msg.Refusal(msg.PayloadKind.SLICE):
                return self.ending.on_message(peer, message, now)
            case msg.Command() as command:
                return self._on_command(peer, command, now)
            case msg.SwarmKey() as key:
                return self.keys.on_key(peer, key, now, linked)
            case msg.Holdings() as holdings:
                return self.chunks.on_holdings(peer, holdings, now, linked)
            case msg.PieceRequest() as request:
                return self.chunks.on_request(peer, request, self.pacing.is_link_busy(now), now)
            case msg.SharedList() as shared:
                return self.shared.on_list(peer, shared, now) if self.settings.has_local_holdout else []
            case msg.SharedRequest() as request:
                return self.shared.on_request(peer, request, self.pacing.is_link_busy(now))
            case msg.WorkRequest() as request:
                step_s = self.lifecycle.last_report.step_s
                is_busy = self.pacing.is_link_busy(now)
                return self.work.on_request(peer, request, step_s, is_busy, now)
            case msg.GreetingsRequest() as request:
                return [ev.Send(peer, self.greetings.build_reply(request))]
            case msg.Greetings() as greetings:
                self.greetings.on_reply(peer, greetings)
            case msg.ThanksRequest():
                return self.vouching.on_request(peer, now)
            case msg.Thanks() as thanks:
                self.vouching.on_thanks(peer, thanks)
            case msg.Refusal(msg.PayloadKind.PIECE, number, code):
                return self.chunks.on_refusal(peer, number, code, now, linked)
            case msg.Refusal(msg.PayloadKind.OFFER, number, code):
                return self.exchanges.on_refusal(peer, number, code, now)
            case msg.Refusal(msg.PayloadKind.FRAGMENT, number, code, others):
                effects = self._on_updates(peer, others, now)
                effects += self.joiner.on_refusal(peer, number, code, others, now, linked)
                return effects + self.links.connect_to_members(self.joiner.peers_to_dial(now, linked), now)
        return []

    def _on_updates(self, peer: bytes, updates: tuple[msg.Update, ...], now: float) -> list[ev.Effect]:
        effects = self.membership.on_updates(peer, updates, now)
        if any(update.key == peer and update.state == State.LEFT for update in updates):
            effects += self.links.hang_up(peer, "it left")
        return effects

    def _on_payload(self, event: ev.PayloadReceived, now: float) -> list[ev.Effect]:
        peer = event.peer
        header = event.header
        body = event.body
        if peer in self.membership.banned:
            return []
        effects = self.membership.on_heard(peer, now)
        if header.kind == msg.PayloadKind.OFFER:
            # Answers to offers could use up the whole upload cap and starve a newcomer's download. So while a newcomer
            # waits for fragments, refuse offers as soon as the token bucket is overdrawn at all.
            in_debt = self.pacing.bucket.is_in_debt(now, beyond_capacity=not self.donor.has_waiting_newcomer(now))
            is_training = self.phase == Phase.TRAINING
            is_busy = in_debt or (is_training and not self.credit.admit_offer(peer))
            is_ready = self.lifecycle.can_exchange
            has_same_optimizer = self._has_same_optimizer(peer)
            return effects + self.exchanges.on_offer(peer, header, body, now, is_ready, is_busy, has_same_optimizer)
        if header.kind == msg.PayloadKind.ANSWER:
            return effects + self.exchanges.on_answer(peer, header, body) if self.ending.may_change_model else effects
        if header.kind == msg.PayloadKind.SLICE:
            effects += self._credit_partner(peer, now) if self.ending.has_begun else []
            return effects + self.ending.on_slice(peer, header.number, body)
        if header.kind == msg.PayloadKind.PIECE:
            return effects + self.chunks.on_data(peer, header.number, body, now)
        if header.kind == msg.PayloadKind.SHARED:
            return effects + self.shared.on_data(peer, header.number, body, now, self.links.up)
        return effects + self.joiner.on_fragment(peer, header, body, now)

    def _on_unreadable(self, event: ev.PayloadUnreadable, now: float) -> list[ev.Effect]:
        number = event.header.number
        kind = event.header.kind
        log_event = ev.Emit(
            "payload_unreadable", {"peer": event.peer.hex()[:8], "code": event.code, "why": event.reason}
        )
        if kind == msg.PayloadKind.OFFER:
            return [log_event, *self.exchanges.on_offer_unreadable(event.peer, number, event.code)]
        if kind == msg.PayloadKind.ANSWER:
            return [log_event, *self.exchanges.on_unreadable(number, event.code)]
        return [log_event, *self.joiner.on_unreadable(event.peer, number, event.code, now)]

    # -- Training ------------------------------------------------------------------------------------

    def _on_command(self, peer: bytes, command: msg.Command, now: float) -> list[ev.Effect]:
        is_new = self.commands.is_new(command)
        effects = self.commands.on_command(peer, command, now, self.links.up)
        if not is_new:
            return effects
        self.checkpoint_timing.request_urgent_save(now)
        if self.settings.key in self.membership.banned:
            return [*effects, *self.lifecycle.finish(BANNED, now)]
        if command.name == ROLLBACK and self.lifecycle.must_roll_back:
            return effects + self.lifecycle.restart_for_rollback(now)
        if command.name == BAN:
            effects += self.links.shut_out(bytes.fromhex(command.value))
        return [*effects, *self.lifecycle.apply_commands(now), *self.membership.broadcast_updates(self.links.up)]

    def _on_steps_done(self, event: ev.StepsDone, now: float) -> list[ev.Effect]:
        self.progress.work_factor = self.rate_scale.work_factor(self.progress.speed.training)
        effects = self.lifecycle.on_steps_done(event, now)
        if self.phase != Phase.TRAINING:
            return effects
        if self.settings.has_local_holdout:
            effects += self.absent.on_steps(now) + self._swarm_classes.on_steps(now)
        if self._must_announce_classes:  # evaluate early, so that the peers know which classes are lost if we crash
            self._must_announce_classes = False
            effects.append(ev.Evaluate(full=False))
        if self.batching is not None:
            effects += self.batching.on_steps(now)
        self.membership.set_status(data_size=size_code(event.data.samples), shares_data=event.data.is_shared)
        effects += self.rate_scale.on_steps(event, self.progress.samples_total / self.settings.batch, now)
        return effects + self._check_link_speed(now) + self.pacing.on_steps(event, now)

    def _check_link_speed(self, now: float) -> list[ev.Effect]:
        """Warn the user if our connection is too slow for the run."""
        self.progress.time.queued_s = self.progress.model.queued_s = self.exchanges.longest_wait_s(now)
        speed = self.pacing.link_bytes_per_s if self.links.up else math.inf
        progress_per_s = self.progress.fraction_for_seconds(1.0) if speed < math.inf else 0.0
        return self.slow_link.check(
            speed, 1 / progress_per_s if progress_per_s else math.inf, self.progress.fraction, now
        )

    def _exchange_if_due(self, now: float) -> list[ev.Effect]:
        if self.phase != Phase.TRAINING or not self.pacing.is_due(now):
            return []
        open_partners = self.exchanges.open_partners() if self.pacing.is_measuring_link else []
        peer = self._choose_partner(now, only=open_partners[0] if open_partners else None)
        return self.pacing.on_tried(self._offer(peer, now) if peer else [], self.lifecycle.last_report.steps)

    def _choose_partner(self, now: float, only: bytes | None = None) -> bytes | None:
        """Returns a random eligible partner, or None. With `only`, no other peer is considered."""
        candidates = [
            peer for peer in self.links.up if only in (None, peer) and not self.exchanges.is_backing_off(peer, now)
        ]
        return self.partners.choose(candidates, self.exchanges.open_partners(), self.pacing.partner_weight)

    def _offer(self, peer: bytes, now: float) -> list[ev.Effect]:
        pacing = self.pacing
        pace = pacing.current
        has_same_optimizer = self._has_same_optimizer(peer)
        return self.exchanges.begin(
            peer,
            pacing.share_to_offer(peer),
            pacing.every_s,
            now,
            slots=pace.slots,
            with_momentum=has_same_optimizer and pacing.sends_optimizer_state(),
            with_square_means=has_same_optimizer and pace.second_moments > 0,
            with_projections=pace.with_projections,
            projects_momentum=pace.projects_momentum,
            is_compact=pace.is_compact,
            by_age=pace.by_age,
            budget=pace.budget,
            turn=self.partners.turn_of(peer, self.links.up),
        )

    def _has_same_optimizer(self, peer: bytes) -> bool:
        """Returns whether `peer` averages the same optimizer state as we do: momentum, or Adam's second moments."""
        if not self.settings.has_own_optimizer:
            return True
        member = self.membership.members.get(peer)
        return member is not None and member.status.has_second_moments == self.settings.has_second_moments

    def _on_answer_ready(self, event: ev.AnswerReady, now: float) -> list[ev.Effect]:
        self.credit.on_answered(event.peer, event.blocks)
        # An offer from a departed peer was queued before it left, so it does not show that we have a partner.
        if event.failed < event.blocks and self.membership.is_alive(event.peer):
            self.lifecycle.alone.on_averaged(now)
        return self.exchanges.on_answer_ready(event, self.lifecycle.last_report.steps, now)

    def _on_mixed(self, event: ev.Mixed, now: float) -> list[ev.Effect]:
        if share := self.exchanges.offered_fraction(event.exchange_id):
            # The offer may have been shrunk for a slow peer, so scale its block count to our usual offer size.
            self.credit.on_own_offer(event.blocks / share * self.pacing.decision.blocks)
        if event.failed < event.blocks:
            self.lifecycle.alone.on_averaged(now)
        peer = self.exchanges.peer_of(event.exchange_id)
        effects = self.exchanges.on_mixed(event, now)
        return effects + self._credit_partner(peer, now) if event.failed < event.blocks else effects

    def _credit_partner(self, peer: bytes | None, now: float) -> list[ev.Effect]:
        """Records the partner's contribution to the run, after an exchange that we started or a slice of the mean."""
        member = self.membership.members.get(peer) if peer is not None else None
        if member is None:
            return []
        is_final_averaging = self.phase == Phase.SETTLING
        max_samples_per_s = self.progress.speed.max_plausible_per_s
        return self.vouching.on_exchanged(member.key, member.status.samples, max_samples_per_s, now, is_final_averaging)

    def _on_evaluated(self, event: ev.Evaluated, now: float) -> list[ev.Effect]:
        self.lifecycle.evaluation_budget.on_evaluated(event.seconds)
        is_final_evaluation = self.ending.is_evaluating
        is_first_evaluation = not self.membership.status.scores
        if event.scores or is_final_evaluation:
            self.scores.on_evaluated(event.scores, is_last=is_final_evaluation, summary=event.summary)
        accuracy = self.scores.accuracy()
        if event.common is not None:
            self.progress.early_stopper.on_evaluation(CommonEvaluation(*event.common, self.lifecycle.last_report.steps))
        balanced = event.balanced if accuracy is None else balanced_if_skewed(self.scores.by_class().values())
        self.progress.on_evaluation(event.accuracy if accuracy is None else accuracy, now, balanced)
        effects = self.reports.on_evaluated(event)
        if event.scores and (is_first_evaluation or is_final_evaluation):
            return effects + self.scores.send_remaining(self.links.up)
        return effects + (self.membership.broadcast_updates(self.links.up) if is_final_evaluation else [])

    # -- Time ----------------------------------------------------------------------------------------

    def _on_tick(self, event: ev.Tick, now: float) -> list[ev.Effect]:
        self.progress.advance(now)
        effects = self.links.on_tick(now)
        for peer in self.keys.on_tick(now, self.links.up):
            effects += self.links.hang_up(peer, "not a member from before the ban")
        effects += self.membership.on_tick(now, self.links.up)
        effects += self.exchanges.on_tick(now)
        effects += self.joiner.on_tick(now, self.links.up)
        effects += self.links.connect_to_members(self.joiner.peers_to_dial(now, self.links.up), now)
        effects += self.chunks.on_tick(now, self.links.up)
        effects += self.links.connect_to_members(self.chunks.peers_to_dial(now), now)
        effects += self.shared.on_tick(now)
        if self.settings.asks_for_names:
            effects += self.greetings.ask_for_names(now, self.links.up)
        effects += self.lifecycle.on_tick(now)
        if self.phase == Phase.DONE:
            return effects
        effects += self.checkpoint_timing.on_tick(now, lambda: self.state_dict(now))
        return effects + self.reports.on_tick(now)
