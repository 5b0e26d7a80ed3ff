"""Reports this node's metrics once a second, in the status that it gossips to peers and as a `status` log event."""

import math
from dataclasses import dataclass

from gossip.swarm.protocol.connections.links import Links
from gossip.swarm.protocol.exchanging.exchange import Exchanges
from gossip.swarm.protocol.exchanging.pacing import Pacing
from gossip.swarm.protocol.exchanging.rate_scale import RateScale
from gossip.swarm.protocol.interface.events import Effect, Emit, Evaluated, MeasureTraffic, StepsDone, Traffic
from gossip.swarm.protocol.interface.messages import Limit, Phase, Status
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.progress import RunProgress
from gossip.swarm.protocol.run_state.scores import Scores

REPORT_EVERY_S = 1.0
# A status has a loss of 0 until one is measured, so a loss that really is 0 travels as this. A denormal
# number would not do, since a node's thread flushes those to 0.
ZERO_LOSS = 1e-300


def loss_fields(status: Status) -> dict[str, float | None]:
    """Return a status's "loss", which is None if unknown, and "is_loss_finite" if that is False."""
    if not status.is_loss_finite:
        return {"loss": None, "is_loss_finite": False}
    if status.loss == ZERO_LOSS:
        return {"loss": 0.0}
    return {"loss": float(f"{status.loss:.6g}") or None}


@dataclass
class Reports:
    """Collects metrics from the node's other components, and publishes them in our status and the event log."""

    membership: Membership
    links: Links
    exchanges: Exchanges
    progress: RunProgress
    scores: Scores
    scale: RateScale
    pacing: Pacing
    has_local_holdout: bool = False

    def __post_init__(self) -> None:
        # With private held-out data, the accuracy refers to each member's local model, not to the averaged model. This
        # label makes `history.accuracy_note` say so.
        self._accuracy_label = {"accuracy_of": "own_copies"} if self.has_local_holdout else {}
        self._next_report_at = 0.0
        self._evaluation: Evaluated | None = None  # an evaluation that is logged once the traffic count arrives

    def next_deadline(self) -> float:
        return self._next_report_at

    def on_tick(self, now: float) -> list[Effect]:
        if now < self._next_report_at:
            return []
        self._next_report_at = now + REPORT_EVERY_S
        return [MeasureTraffic()]

    def on_evaluated(self, event: Evaluated) -> list[Effect]:
        """Requests a traffic count before logging the evaluation, so that the log pairs accuracy with bytes sent."""
        self._evaluation = event
        return [MeasureTraffic()]

    def on_values(self, values: dict[str, float], step: int, *, is_evaluation: bool) -> list[Effect]:
        """Logs what a user's loop has measured after its `step`, under the loop's own names."""
        place = {
            "step": step,
            "samples": step,
            "swarm_samples": self.progress.samples,
            "bytes_sent": self.membership.status.bytes_sent,
        }
        return [Emit("evaluated" if is_evaluation else "metrics", place | values)]

    def on_traffic(self, traffic: Traffic, phase: Phase, report: StepsDone, now: float) -> list[Effect]:
        if self._evaluation is not None:
            return self._log_evaluation(self._evaluation, traffic, report)
        is_finite = math.isfinite(report.loss)
        self.membership.set_status(loss=report.loss if is_finite else 0.0, is_loss_finite=is_finite)
        peers = {
            "links": len(self.links.up),
            "relayed_links": self.links.relayed_count,
            "members": self.membership.reachable_count + 1,
        }
        byte_counts = {"bytes_sent": traffic.bytes_sent, "bytes_received": traffic.bytes_received}
        self.progress.publish(now)
        self.scores.publish()
        if (accuracy := self.scores.accuracy()) is not None:
            self.membership.set_status(accuracy=accuracy)
        self.membership.is_link_full = self.pacing.decision.limit in (Limit.LINK, Limit.CAP)
        limit = self.pacing.decision.limit if phase == Phase.TRAINING and self.links.up else Limit.UNKNOWN
        self.membership.set_status(phase=phase, step=report.steps, limit=int(limit), **peers, **byte_counts)
        status = self.membership.status
        fields = {
            "phase": phase.name.lower(),
            "step": report.steps,
            "samples": report.samples,
            "samples_per_s": round(status.samples_per_s, 4),
            **loss_fields(status),
            "accuracy": status.accuracy,
            "progress": round(self.progress.fraction, 5),
            "swarm_samples": self.progress.samples,
            "samples_total": self.progress.samples_total,
            **({"time_s": self.progress.time_s} if self.progress.time_s < math.inf else {}),
            "worth": status.worth,  # what one of this node's samples adds to "swarm_samples"
            "speed_up": round(self.progress.speed.speed_up, 2) or None,  # over the fastest member alone
            "run_s": round(self.progress.run_s, 2),
            "wants_end": status.wants_end,
            **peers,
            "cut_off_from": self.membership.cut_off_from,  # number of unreachable members, if we have no link left
            "ignores": status.ignored_names,  # the members that we ignore because their models are outliers
            "is_ignored": status.is_ignored,
            "disputes": status.disputes.hex(),
            "exchanges": self.exchanges.completed,
            "exchanges_failed": self.exchanges.failed,
            "exchanges_answered": self.exchanges.answered,
            **byte_counts,
            "limit": Limit.name_of(limit),  # what keeps this node from exchanging more
            "step_s": round(report.step_s, 6),
            "distance": round(report.distance, 5),
            "rate_scale": round(report.gain, 3) if self.scale.is_applied else 1.0,
            "rate_bound": report.gain_bound if self.scale.is_applied else None,  # what has decided `rate_scale`
            "signal_share": report.signal_share,
            "like_data": not report.is_non_iid,  # whether the data look IID
            "heterogeneity": round(report.heterogeneity, 2),
            "step_cpu_s": round(report.step_cpu_s, 6),
            "exchange_cpu_s": round(report.exchange_cpu_s, 3),
            "longest_gap_s": round(report.longest_gap_s, 4),
            "round_trip_s": round(self.exchanges.round_trip_s, 4),
        }
        return [Emit("status", fields | self._accuracy_label)]

    def _log_evaluation(self, evaluation: Evaluated, traffic: Traffic, report: StepsDone) -> list[Effect]:
        self._evaluation = None
        accuracy = self.scores.accuracy() if evaluation.scores else None
        accuracy = evaluation.accuracy if accuracy is None else accuracy
        self.membership.set_status(accuracy=accuracy)
        loss = evaluation.loss if math.isfinite(evaluation.loss) else None
        fields: dict[str, object] = {
            "accuracy": accuracy,
            "held_out_loss": loss,
            "looked_at": evaluation.samples,  # number of evaluated samples
            "step": report.steps,
            "samples": report.samples,
            "swarm_samples": self.progress.samples,
            "bytes_sent": traffic.bytes_sent,
        }
        # With private held-out data, "accuracy" pools the results of each member's local model on its own samples.
        if evaluation.scores:
            fields["own_accuracy"] = evaluation.accuracy
            fields["by_class"] = [[label, *counts] for label, counts in self.scores.by_class().items()]
        return [Emit("evaluated", fields | self._accuracy_label)]
