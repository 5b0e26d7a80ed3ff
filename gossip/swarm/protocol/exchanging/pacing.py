"""Decides when an exchange starts: collects the measurements for `controller.decide`, and applies its decision.

An offer may also carry low-rank *projections* of the whole model. Each open exchange occupies a *slot*.

Every node chooses its own *pace*, the frequency and size of its exchanges. The pace changes only if a new decision
differs markedly from the current decision, and the reason is logged. Values that the experiment fixes are never
changed. The first offers form a *packet train*: they are sent back to back, to measure the bandwidth.
"""

import math
from dataclasses import dataclass, replace
from typing import Protocol

from gossip.swarm.protocol.exchanging.config import ExchangeConfig
from gossip.swarm.protocol.exchanging.congestion import CongestionWindows
from gossip.swarm.protocol.exchanging.controller import Decision, Measurements, decide, for_packet_train
from gossip.swarm.protocol.exchanging.exchange import OPEN_MAX, OPEN_MIN, Exchanges
from gossip.swarm.protocol.exchanging.momentum import MOMENTUM_COST, momentum_steps_max
from gossip.swarm.protocol.exchanging.packet_train import TRAIN_LENGTH
from gossip.swarm.protocol.exchanging.pipeline_costs import PipelineCosts
from gossip.swarm.protocol.exchanging.queueing_delay import lag
from gossip.swarm.protocol.exchanging.spreading import Spreading
from gossip.swarm.protocol.exchanging.token_bucket import TokenBucket
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.events import Effect, Emit
from gossip.swarm.protocol.interface.messages import Limit, PayloadKind
from gossip.swarm.protocol.interface.wire_events import LinkDown

# The trainer reports its step count at least this often, because the run's progress is computed from these reports.
REPORT_S = 0.5
STEP_WAITS = 7  # an exchange of a streamed model may wait for this many steps to end, counting both sides
WEIGHT_MIN = 1e-6  # sampling weight of a peer whose congestion window is full
RETRY_S = 0.001  # the shortest wait before the token bucket is asked again
# The average step time is reset if steps become this many times faster. This discards the first step of a PyTorch loop,
# which is slow because it includes start-up work.
STEP_TIME_RESET_RATIO = 3.0
# The size of a whole-model offer is extrapolated from actual offers, but limited to this multiple of the quantised
# parameters' size. Headers and projections have a fixed size, so a small offer overestimates the total. Without the
# limit, the overestimate would shrink the next offer, which would raise the estimate further.
OFFER_OVERHEAD_FACTOR_MAX = 4.0
PACING_INPUTS = (ev.Traffic, LinkDown, ev.PayloadReceived, ev.Mixed)  # the inputs that `Pacing.on_input` measures


@dataclass(frozen=True, kw_only=True)  # must match NodeSettings for the type checker
class PaceSettings(Protocol):
    """The part of NodeSettings that pacing needs."""

    every_steps: int  # `every_steps` and `blocks` are fixed values, or initial values if they are set to "auto"
    blocks: float  # fraction of the model per exchange
    is_interval_auto: bool  # every_steps is "auto"
    are_blocks_auto: bool  # blocks is "auto"
    average_momentum: str  # "auto", "on" or "off"
    momentum: float  # the optimizer's momentum coefficient
    has_second_moments: bool  # the optimizer is Adam
    scales_rate: bool  # the learning rate grows with the number of members
    parameters: int  # number of model parameters; 0 if unknown until the first offer
    bits: int  # bits per parameter in an offer
    upload_bytes_per_s: float
    is_streamed: bool  # the model is so large that it is averaged in place, between steps
    thresholds: ExchangeConfig


def initial_report_period(every_steps: int) -> int:
    """Returns the initial number of steps between the trainer's reports, used until the step time is known."""
    return min(every_steps, 16)


def report_is_due(steps: int, seconds: float, every_steps: int) -> bool:
    """Returns whether the trainer should report, given the steps and seconds since its last report.

    Slow steps are reported individually. With one-minute steps, a report every eight steps would leave the run's
    progress far out of date.
    """
    return steps >= every_steps or seconds >= REPORT_S


class Pacing:
    """Tracks a node's exchange schedule, and decides whether an exchange is due."""

    def __init__(self, exchanges: Exchanges, settings: PaceSettings) -> None:
        self._scales_rate = settings.scales_rate
        self._is_streamed = settings.is_streamed
        thresholds = settings.thresholds
        self._config = thresholds.pace
        self._small_exchange_bytes = thresholds.congestion.small_exchange_bytes
        self._busy_queue_s = thresholds.congestion.ours_target_s
        self._burst_max_s = thresholds.congestion.burst_max_s if settings.is_streamed else 0.0
        self.bucket = TokenBucket(settings.upload_bytes_per_s, thresholds.congestion)
        self.spreading = Spreading()
        self.windows = CongestionWindows(thresholds.congestion)
        self.measurements = Measurements(cap_bytes_per_s=settings.upload_bytes_per_s)
        self._fixed_every_steps = None if settings.is_interval_auto else settings.every_steps
        self._fixed_blocks = None if settings.are_blocks_auto else settings.blocks
        self._sends_packet_train = settings.is_interval_auto and settings.are_blocks_auto and settings.parameters > 0
        self._momentum_steps_max = momentum_steps_max(
            settings.average_momentum, settings.momentum, settings.scales_rate, self._config
        )
        self._averages_moments = settings.average_momentum != "off"
        self._has_second_moments = settings.has_second_moments
        self._offers_since_moments = 0  # offers sent since the last one with optimizer moments
        with_momentum = settings.every_steps <= self._momentum_steps_max
        self.decision = self._logged_decision = Decision(
            every_steps=settings.every_steps,
            blocks=settings.blocks,
            slots=self._window_slots,
            with_momentum=with_momentum,
            projects_momentum=self._averages_moments and not with_momentum,
        )
        self._exchanges = exchanges
        self._min_offer_bytes = settings.bits / 8 * settings.parameters  # lower bound for a whole-model offer
        self._offer_bytes = self._min_offer_bytes  # measured size of an offer, scaled to the whole model
        self._answer_bytes = self._offer_bytes / 2
        self._failed_share = 0.0  # moving average of the fraction of offered blocks that could not be averaged
        self._parameters = settings.parameters
        # The total time lost to exchanges, and the number of finished exchanges, at the last measurement.
        self._previous_cpu_s_and_count: tuple[float, int] | None = None
        self._cpu_per_exchange_s = self._background_s = 0.0
        self._pipeline_costs = PipelineCosts()
        self._was_link_measured = False  # whether the bandwidth was known at the last decision
        self._report_period = initial_report_period(settings.every_steps)  # steps between the trainer's reports
        self._last_exchange_step = 0
        self._exchanges_in_interval = 0  # exchanges started in the current interval of `every_steps` steps
        self.wants_exchange = False  # whether enough steps have passed for another exchange to start
        self._reassess_at = -math.inf
        self._retry_at = math.inf

    @property
    def every_s(self) -> float:
        """The time between two exchanges: their interval in steps times the step time."""
        return self.decision.every_steps * self.measurements.step_s

    @property
    def link_bytes_per_s(self) -> float:
        """The upload cap or, if the connection is congested, its measured speed. Infinite if neither limit applies."""
        return min(self.bucket.bytes_per_s, self._window_bytes_per_s if self.windows.is_congested else math.inf)

    @property
    def is_measuring_link(self) -> bool:
        """Whether offers still form the initial packet train: small, to one peer, and without projections."""
        return self._sends_packet_train and not self._was_link_measured

    @property
    def current(self) -> Decision:
        """The decision that applies to the next offer."""
        if not self.is_measuring_link:
            return self.decision
        return for_packet_train(self.decision, self._small_exchange_bytes / self._full_exchange_bytes)

    @property
    def _window_bytes_per_s(self) -> float:
        """The upload rate that the congestion windows allow.

        A window counts our offers and the answers that we receive. This total approximates our upload, because we send
        about as many answers as we receive.
        """
        round_trip_s = self._exchanges.round_trip_s
        return self.windows.total_bytes / round_trip_s if round_trip_s else math.inf

    # -- Inputs --------------------------------------------------------------------------------------

    def on_steps(self, report: ev.StepsDone, now: float) -> list[Effect]:
        """Handles a report of the trainer: an exchange may be wanted now, and the pace may need a change."""
        self.spreading.on_step(self.decision.spread_s, now)
        if report.steps - self._last_exchange_step >= self.decision.every_steps:
            self.wants_exchange = True
            self._exchanges_in_interval = 0
        if self.is_measuring_link and self._is_packet_train_overdue(now):
            self._sends_packet_train = False
        is_link_newly_measured = self._is_link_measured and not self._was_link_measured
        must_reassess = (
            is_link_newly_measured
            or self._is_first_cpu_estimate_due()
            or not self._are_close(report.share, self.measurements.share)
            or self._has_outgrown_measurements()
        )
        if 0 < STEP_TIME_RESET_RATIO * report.step_s < self.measurements.step_s:
            self.measurements = replace(self.measurements, step_s=report.step_s)
            must_reassess = True
        if report.step_s <= 0 or (now < self._reassess_at and not must_reassess):
            return []
        self._reassess_at = now + self._config.reassess_s
        self._measure(report, now)
        return self._reassess(now)

    def on_input(self, event: ev.Input, now: float) -> None:
        """Takes measurements from an input. Call this first, while the exchange that the input completes is open."""
        if isinstance(event, ev.Traffic):
            self.bucket.on_traffic(event.bytes_sent, now)
        elif isinstance(event, LinkDown):
            self.windows.forget(event.peer)
        elif isinstance(event, ev.PayloadReceived) and event.header.kind == PayloadKind.ANSWER:
            pending_offer = self._exchanges.pending_offer(event.peer, event.header.number)
            if pending_offer is not None:
                self._on_answer(event, *pending_offer, now)
        elif isinstance(event, ev.Mixed) and self._exchanges.offered_fraction(event.exchange_id) is not None:
            self._failed_share += (event.failed / max(1, event.blocks) - self._failed_share) / self._config.memory

    def on_effects(self, effects: list[Effect], now: float) -> None:
        """Charges sent payloads to the upload cap, and updates the estimated size of a whole-model offer."""
        for effect in effects:
            if type(effect) is ev.SendPayload:
                self.bucket.spend(len(effect.body), now)
                header = effect.header
                share = self._exchanges.offered_fraction(header.number) if header.kind == PayloadKind.OFFER else None
                if share is not None:
                    full_model_bytes = len(effect.body) / share / self._momentum_cost
                    full_model_bytes = min(
                        full_model_bytes, OFFER_OVERHEAD_FACTOR_MAX * self._min_offer_bytes or math.inf
                    )
                    # An offer may hold fewer parameters than requested, which would make the estimate too low.
                    self._offer_bytes = self._average(self._offer_bytes, max(self._min_offer_bytes, full_model_bytes))

    # -- Decisions -------------------------------------------------------------------------------------

    def is_due(self, now: float) -> bool:
        """Returns whether a wanted exchange may begin now. With limited bandwidth, it waits for tokens and a slot."""
        self._retry_at = math.inf
        is_measurement_pending = self.is_measuring_link and self._exchanges.round_trip_s > 0
        if is_measurement_pending and (self._exchanges.open_partners() or self._is_link_measured):
            return False  # another small offer would hold a slot for a whole round trip
        if not (self.decision.is_bandwidth_limited or self.bucket.has_cap):
            return True
        if len(self._exchanges.open_partners()) >= self.current.slots:
            return False
        if self.bucket.has_cap:
            reserved_bytes = self._exchanges.share_being_encoded * self._offer_bytes * self._momentum_cost
            if self.bucket.balance(now) < reserved_bytes:
                self._retry_at = max(now + RETRY_S, self.bucket.time_when_available(now, reserved_bytes))
                return False
        return True

    def is_link_busy(self, now: float) -> bool:
        """Returns whether sending anything else now would delay exchanges."""
        return (
            self.bucket.is_in_debt(now, beyond_capacity=False)
            or self.windows.queues.local_delay_s(now) > self._busy_queue_s
        )

    def share_to_offer(self, peer: bytes) -> float:
        """Returns the decision's size, or less if a congestion window has shrunk since, or that of `peer` is small."""
        blocks = self.current.blocks
        window = self.windows.peer_window(peer)
        if self._fixed_blocks is not None or self.is_measuring_link:
            return blocks
        if self.decision.is_bandwidth_limited:
            blocks = min(blocks, self.windows.local_window.bytes / self._window_messages / self._full_exchange_bytes)
        elif not window.is_congested:
            return blocks
        return min(blocks, window.bytes / self._open_exchanges_per_peer / self._full_exchange_bytes)

    def sends_optimizer_state(self) -> bool:
        """Returns whether it is the next offer's turn to carry momentum, or Adam's factored second moments."""
        return self.decision.with_momentum or (self._offers_since_moments + 1) * self.decision.second_moments >= 1.0

    def partner_weight(self, peer: bytes) -> float:
        """Returns the sampling weight of `peer` as a partner, at most 1.

        A peer that answers slowly is chosen less often, because the offered parameters cannot be offered to another
        peer in the meantime.
        """
        if (
            self._exchanges.share_in_flight_with(peer) * self._full_exchange_bytes
            >= self.windows.peer_window(peer).bytes
        ):
            return WEIGHT_MIN
        round_trip_s = self._exchanges.round_trip_with(peer)
        if round_trip_s * self.every_s <= 0:
            return 1.0
        return max(WEIGHT_MIN, min(1.0, self._config.slow_periods * self.every_s / round_trip_s))

    def on_tried(self, effects: list[Effect], steps: int) -> list[Effect]:
        """Records an attempt to begin an exchange at step `steps`, and returns its `effects` unchanged.

        Further attempts follow until the decision's `offers` have begun, and then wait for the trainer's report.
        """
        self.wants_exchange = False
        for offer in (effect for effect in effects if isinstance(effect, ev.PickBlocks)):
            self._offers_since_moments = 0 if offer.with_momentum else self._offers_since_moments + 1
            self._last_exchange_step = steps
            self._exchanges_in_interval += 1
            self.wants_exchange = self._exchanges_in_interval < self.current.offers
        return effects

    def next_deadline(self) -> float:
        """Returns when the token bucket will allow the exchange that is waiting for it."""
        return self._retry_at

    # -- Internals -----------------------------------------------------------------------------------

    @property
    def _window_slots(self) -> int:
        """The number of exchanges into which the congestion window is divided.

        Fewer, larger exchanges are used if the fixed overhead of each exchange would otherwise dominate.
        """
        return max(OPEN_MIN, min(OPEN_MAX, int(self.windows.local_window.bytes / self._small_exchange_bytes)))

    @property
    def _window_messages(self) -> int:
        """Like `_window_slots`, but counts each of the messages into which a streamed model's exchange is divided."""
        return self._window_slots * (int(self.decision.offers) if self._is_streamed else 1)

    @property
    def _is_link_measured(self) -> bool:
        return self._exchanges.round_trip_s > 0 and (self.windows.train.is_complete or not self._sends_packet_train)

    @property
    def _full_exchange_bytes(self) -> float:
        """Bytes of an exchange of the whole model, with momentum if it is averaged now."""
        return self._momentum_cost * (self._offer_bytes + self._answer_bytes)

    def _is_packet_train_overdue(self, now: float) -> bool:
        """Returns whether an answer to the packet train is so late that a message must have been lost."""
        return 0 < (TRAIN_LENGTH + 1) * self._exchanges.round_trip_s < self._exchanges.longest_wait_s(now)

    @property
    def _open_exchanges_per_peer(self) -> int:
        """The number of open exchanges per peer, if peers are chosen uniformly."""
        return math.ceil(self._window_messages / max(1, self.windows.peers))

    @property
    def _momentum_cost(self) -> float:
        return MOMENTUM_COST if self.decision.with_momentum else 1.0

    def _on_answer(self, event: ev.PayloadReceived, sent_at: float, share: float, now: float) -> None:
        # Use this answer to estimate the size of the answers that we send. A valid answer is no larger than its offer.
        full_model_bytes = min(self._offer_bytes, len(event.body) / share / self._momentum_cost)
        self._answer_bytes = self._average(self._answer_bytes, full_model_bytes)
        shares = self._exchanges.share_in_flight, self._exchanges.share_in_flight_with(event.peer)
        lags = event.header.lag, lag(event.header.sent_at, now)
        size, bytes_to_all_peers, bytes_to_peer = (part * self._full_exchange_bytes for part in (share, *shares))
        reserved = (
            (self._window_messages * size, self._open_exchanges_per_peer * size)
            if self.decision.is_bandwidth_limited
            else (0.0, 0.0)
        )
        # A burst's queue only shows that spreading is due. Under an upload cap, spreading may never follow.
        was_burst = sent_at < self.spreading.began_at if self.decision.spread_s else not self.windows.is_congested
        avoidable_s = was_burst * max(0.0, self.measurements.step_s - self.measurements.queue_max_s)
        in_flight = bytes_to_all_peers, bytes_to_peer
        self.windows.on_trip(event.peer, lags, now - sent_at, size, in_flight, now, reserved, avoidable_s)

    def _is_first_cpu_estimate_due(self) -> bool:
        """Returns whether enough exchanges have just finished for a first estimate of their CPU time."""
        finished_count = self._exchanges.completed + self._exchanges.answered
        return (
            self._previous_cpu_s_and_count is not None
            and self._previous_cpu_s_and_count[1] < self._config.memory <= finished_count
        )

    def _has_outgrown_measurements(self) -> bool:
        """Returns whether the round trip or a window that limits the pace has changed markedly since the decision."""
        old = self.measurements
        if self.decision.limit == Limit.LINK and not self.windows.is_congested:
            return not self._are_close(old.window_bytes, self.windows.total_bytes)
        round_trip_s = self._exchanges.round_trip_s
        is_round_trip_relevant = old.headroom > 1 and not old.is_link_slow and round_trip_s > old.step_s
        return is_round_trip_relevant and not self._are_close(old.round_trip_s + old.queue_s, round_trip_s)

    def _measure_cpu(self, report: ev.StepsDone) -> None:
        if self._is_streamed:
            self._cpu_per_exchange_s, self._background_s = self._pipeline_costs.update(
                report, self._exchanges.mixed_share
            )
            return
        finished_count = self._exchanges.completed + self._exchanges.answered
        if self._previous_cpu_s_and_count is not None and finished_count > self._previous_cpu_s_and_count[1]:
            cost = (report.lost_s - self._previous_cpu_s_and_count[0]) / (
                finished_count - self._previous_cpu_s_and_count[1]
            )
            full_model_cpu_s = cost * (1 + self._config.fixed_share) / (self.decision.blocks + self._config.fixed_share)
            self._cpu_per_exchange_s = self._average(self._cpu_per_exchange_s, full_model_cpu_s / self._momentum_cost)
        self._previous_cpu_s_and_count = (report.lost_s, finished_count)

    def _measure(self, report: ev.StepsDone, now: float) -> None:
        self._measure_cpu(report)
        self._was_link_measured = self._is_link_measured
        # Messages that are spread out queue only once the link is nearly full, so they need an earlier signal.
        self.windows.burst_s = min(self._burst_max_s / (2 if self.decision.spread_s else 1), report.step_s)
        if self._is_streamed:
            self.bucket.allow_bursts(report.step_s)
            self._exchanges.step_wait_s = STEP_WAITS * report.step_s
        queues = self.windows.queues
        queue_s = min(self._exchanges.round_trip_s, queues.local_delay_s(now) + queues.median_remote_delay_s())
        # A pause in a user's PyTorch loop looks like one long step, so the average below is clipped to recover quickly.
        step_cpu_s = report.step_cpu_s or report.step_s
        self.measurements = Measurements(
            step_s=self._average(self.measurements.step_s, report.step_s),
            step_cpu_s=self._average(min(self.measurements.step_cpu_s, 1.5 * step_cpu_s), step_cpu_s),
            exchange_cpu_s=self._cpu_per_exchange_s,
            background_s=self._background_s,
            sync_s=report.sync_s,
            round_trip_s=self._exchanges.round_trip_s - queue_s,
            queue_s=queue_s,
            full_exchange_bytes=self._offer_bytes + self._answer_bytes,
            cap_bytes_per_s=self.bucket.bytes_per_s,
            bucket_s=self.bucket.depth_s,
            queue_max_s=self._burst_max_s or math.inf,
            window_bytes=self.windows.total_bytes,
            is_link_slow=self.windows.is_congested or self._is_streamed,
            link_bytes_per_s=self.link_bytes_per_s,
            window_bytes_per_s=self._window_bytes_per_s,
            slots_max=self._window_slots,
            share=report.share,
            headroom=report.headroom,
            heterogeneity=report.heterogeneity,
            is_rate_scaled=self._scales_rate,
            parameters=self._parameters,
            is_streamed=self._is_streamed,
            averages_moments=self._averages_moments,
            second_moments=report.second_moments * self._has_second_moments,
            # Hysteresis: once momentum is being averaged, raise the limit, so that averaging is not switched on and off
            # every second.
            momentum_steps_max=int(
                self._momentum_steps_max * (self._config.change_min if self.decision.with_momentum else 1)
            ),
        )

    def _reassess(self, now: float) -> list[Effect]:
        """Makes a new decision. Its interval and size take effect only if they differ markedly."""
        proposal = decide(self.measurements, self._fixed_every_steps, self._fixed_blocks, self._config)
        current = self._logged_decision
        is_same = (
            (proposal.is_bandwidth_limited, proposal.with_momentum)
            == (current.is_bandwidth_limited, current.with_momentum)
            and self._are_close(proposal.every_steps, current.every_steps)
            and self._are_close(proposal.blocks, current.blocks)
            and (not self._is_streamed or self._are_close(proposal.offers, current.offers))
        )
        self.decision = proposal
        # Where the link or a streamed model's budget is the limit, the pace follows it exactly.
        if is_same and not self._is_streamed and proposal.limit != Limit.LINK:
            self.decision = replace(proposal, every_steps=current.every_steps, blocks=current.blocks)
        effects = self._set_report_period()
        if is_same:
            return effects
        self._logged_decision = proposal
        fields = {
            "every_steps": proposal.every_steps,
            "blocks": round(proposal.blocks, 4),
            "slots": proposal.slots,
            "offers": math.ceil(proposal.offers),
            "limit": proposal.limit.name.lower(),
            "is_compact": proposal.is_compact,
            "why": proposal.why,
            "step_s": round(self.measurements.step_s, 6),
            "step_cpu_s": round(self.measurements.step_cpu_s, 6),
            "exchange_cpu_s": round(self.measurements.exchange_cpu_s, 6),
            "round_trip_s": round(self.measurements.round_trip_s, 4),
            "exchange_bytes": round(self._full_exchange_bytes),
            "queue_s": round(self.windows.queues.local_delay_s(now), 3),
            "peers_queue_s": round(self.windows.queues.median_remote_delay_s(), 3),
            "failed_share": round(self._failed_share, 3),
            "share": round(self.measurements.share, 5),
        }
        return [*effects, Emit("pacing", fields)]

    def _set_report_period(self) -> list[Effect]:
        """Sets the trainer's report interval: `every_steps`, subdivided so that reports come about every REPORT_S."""
        every = self.decision.every_steps
        reports_per_exchange = max(1, min(every, math.ceil(self.every_s / REPORT_S)))
        period = math.ceil(every / reports_per_exchange)
        is_equivalent = (
            self._report_period < period
            and every % self._report_period == 0
            and self._are_close(period, self._report_period)
        )
        if period == self._report_period or is_equivalent:
            return []
        self._report_period = period
        return [ev.SetPeriod(period)]

    def _are_close(self, a: float, b: float) -> bool:
        return max(a, b) <= self._config.change_min * min(a, b)

    def _average(self, average: float, value: float) -> float:
        """Returns the moving `average` updated with `value`. The first value initialises the average."""
        return average + (value - average) / self._config.memory if average > 0 else value
