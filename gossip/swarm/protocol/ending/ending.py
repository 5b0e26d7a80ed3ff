"""Takes a node from its last step to its leaving: final mean, loading it, final evaluation.

It also serves the means that peers compute during the run, since those use the same requests.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Protocol

from gossip.swarm.protocol.ending.current_mean import CurrentMean
from gossip.swarm.protocol.ending.final_eval import FinalEvaluation
from gossip.swarm.protocol.ending.final_mean import FinalMean, Wishes
from gossip.swarm.protocol.ending.plan import Plan
from gossip.swarm.protocol.ending.slices import SliceAnswers, SliceRequests
from gossip.swarm.protocol.ending.stopping import has_ended
from gossip.swarm.protocol.exchanging.ignored_members import is_outvoted
from gossip.swarm.protocol.exchanging.pacing import Pacing
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface import mean_events
from gossip.swarm.protocol.interface.messages import OWNERS_MAX, MeanStage, MeanState, Refusal, SliceRequest
from gossip.swarm.protocol.members.membership import Membership, is_alive_with_model

EndingMessage = MeanState | SliceRequest | Refusal


@dataclass(frozen=True, kw_only=True)  # must match NodeSettings for the type checker
class EndingSettings(Protocol):
    """The part of NodeSettings that the end of a run needs."""

    incarnation: int
    has_local_holdout: bool
    has_own_optimizer: bool
    is_streamed: bool


class Scores(Protocol):
    """The part of run_state/scores.py that spreads the final evaluation."""

    @property
    def has_sent_all(self) -> bool: ...

    def send_remaining(self, linked: Iterable[bytes]) -> list[ev.Effect]: ...


@dataclass(frozen=True, slots=True)
class Outcome:
    """Which model a member ends with."""

    digest: str = ""  # of the common model, in hexadecimal; "" if the member keeps its own
    models: int = 1  # how many models that one averages
    note: str = ""  # why the member lacks a common model that it should have, and what to do


class Ending:
    """One node's end of the run. The node passes it the inputs that concern means, and calls `advance` after each.

    Attributes:
        outcome: None until the final model is decided.
        current_mean: The mean that the user's loop has asked for during the run, if any.
    """

    def __init__(
        self,
        settings: EndingSettings,
        membership: Membership,
        linked: Collection[bytes],
        pacing: Pacing,
        scores: Scores,
    ) -> None:
        """`linked` holds the keys of the neighbours, and is kept current by the caller."""
        self.outcome: Outcome | None = None
        self.current_mean: CurrentMean | None = None
        self.has_begun = False
        self._settings = settings
        self._membership = membership
        self._linked = linked
        self._pacing = pacing
        self._scores = scores
        self._requests = SliceRequests()
        self._answers = SliceAnswers(pacing.bucket, settings.incarnation)
        self.mean = FinalMean(membership, self._requests)
        self._evaluation = FinalEvaluation(membership)
        self._run_s = 0.0
        self._current_means = 0
        self._is_loading = self._is_preparing = False
        # Only a loop's own thread can hold a streamed model still, and the loop may yet score the final model.
        self._is_model_busy = settings.is_streamed
        self._is_held_by_loop = settings.has_own_optimizer

    @property
    def is_active(self) -> bool:
        """Whether `advance` may have something to do."""
        return self.has_begun or self.current_mean is not None or self._answers.has_requests

    def next_deadline(self) -> float:
        if not self.is_active:
            return math.inf
        parts = self._requests, self._answers, self.mean, self._evaluation, self.current_mean
        return min(part.next_deadline() for part in parts if part is not None)

    def begin(self, now: float, step_s: float, run_s: float) -> None:
        """Record that training has stopped, after steps of `step_s` in a run of `run_s`."""
        self.has_begun = True
        self._run_s = run_s
        self.mean.begin(now, step_s)

    def is_over(self, now: float) -> bool:
        """Return whether the node may leave."""
        if self.outcome is None or self._is_held_by_loop or self.mean.is_needed(now):
            return False
        return not self._evaluation.has_begun or (self._evaluation.is_over(now) and self._scores.has_sent_all)

    @property
    def may_change_model(self) -> bool:
        """Whether a late answer may still be applied."""
        return self.mean.stage < MeanStage.COMPLETE

    @property
    def is_evaluating(self) -> bool:
        """Whether the trainer's next evaluation is that of the final model."""
        return self._evaluation.has_begun

    # -- For a user's loop ---------------------------------------------------------------------------

    def on_model_still(self) -> list[ev.Effect]:
        """Record that a streamed model will not change any more."""
        self._is_model_busy = False
        return []

    def release(self) -> list[ev.Effect]:
        """Let the node leave once it has the final model."""
        self._is_held_by_loop = False
        return self.on_model_still()

    def begin_current_mean(self, blocks: int, within_s: float, now: float) -> list[ev.Effect]:
        """Begin to average our model with up to OWNERS_MAX neighbours' that are not ignored."""
        own = self._membership.status
        members = (self._membership.members.get(key) for key in self._linked)
        statuses = {
            m.key: m.status for m in members if m and is_alive_with_model(m) and m.status.unfrozen == own.unfrozen
        }
        peers = [
            key
            for key, status in statuses.items()
            if not (status.is_ignored or own.is_ignoring(key))
            and not is_outvoted(key, [own, *(statuses[other] for other in statuses if other != key)])
        ]
        self._current_means += 1  # these jobs have negative numbers
        self.current_mean = CurrentMean(-self._current_means, peers[:OWNERS_MAX], blocks, self._requests, now, within_s)
        self.current_mean.ignored = len(statuses) - len(peers)
        return self.current_mean.start()

    def end_current_mean(self) -> list[ev.Effect]:
        if (mean := self.current_mean) is None:
            return []
        self.current_mean = None
        self._requests.cancel(mean.job)
        return [mean_events.DropMean(mean.job)]

    # -- Inputs --------------------------------------------------------------------------------------

    def on_message(self, peer: bytes, message: EndingMessage, now: float) -> list[ev.Effect]:
        match message:
            case MeanState():
                self.mean.on_state(peer, message)
                return []
            case SliceRequest():
                return self._answers.on_request(peer, message)
        return self._requests.on_already_answered(peer, message.number, now)

    def on_slice(self, peer: bytes, number: int, body: bytes) -> list[ev.Effect]:
        return self._requests.on_answer(peer, number, body)

    def on_link_down(self, peer: bytes) -> None:
        self._answers.forget(peer)
        self.mean.on_link_down(peer)
        if self.current_mean is not None:
            self.current_mean.on_lost(peer)

    def on_result(self, event: mean_events.MeanInput, now: float) -> list[ev.Effect]:
        """Handle a result of the workers."""
        current = self.current_mean
        match event:
            case mean_events.MeanPrepared(blocks, block_size, distrusted):
                peers = min(OWNERS_MAX, len(self._linked))
                plan = Plan.for_link(self._pacing.link_bytes_per_s, blocks, block_size, peers, self._run_s)
                self.mean.on_ready(Wishes(blocks, plan, distrusted), now)
            case mean_events.SliceEncoded():
                if event.body is not None:
                    self.mean.on_progress(now)
                return self._answers.on_encoded(event, now)
            case mean_events.SliceDecoded():
                self.mean.on_progress(now)
                effects, fetched = self._requests.on_decoded(event, now)
                if fetched is not None and fetched.job == self.mean.job:
                    self.mean.on_fetched(fetched)
                elif fetched is not None and current is not None:
                    current.on_fetched(fetched, now)
                return effects
            case mean_events.SliceAveraged(job) if job == self.mean.job:
                return self.mean.on_averaged(event)
            case mean_events.SliceAveraged(job) if current is not None and job == current.job:
                current.on_averaged(event)
            case mean_events.MeanDigested(job) if job == self.mean.job:
                return self.mean.on_digested(event, now)
            case mean_events.MeanDigested(job) if current is not None and job == current.job:
                current.models = event.models
            case mean_events.MeanLoaded(digest):
                return self._decide(digest, now)
        return []

    def advance(self, can_share_model: bool, now: float) -> list[ev.Effect]:
        """Do whatever has become possible."""
        effects = self._requests.on_tick(now)
        if self.current_mean is not None:
            effects += self.current_mean.advance(now)
        if self.has_begun and not (self._is_preparing or self._is_model_busy):
            self._is_preparing = True
            effects.append(mean_events.PrepareMean())
        if self.has_begun:
            effects += self.mean.advance(self._linked, now)
            self._answers.keep_only((0, self.mean.plan.tag))
        if self.mean.stage == MeanStage.SETTLED and not self._is_loading:
            self._is_loading = True
            effects += [mean_events.LoadMean(self.mean.job)] if self.mean.has_mean else self._decide(b"", now)
        if self._evaluation.has_begun:
            self._evaluation.on_tick(now)
            effects += self._scores.send_remaining(self._linked)

        def job_for(request: SliceRequest) -> int | None:
            return self.mean.job_for(request) if request.plan else 0 if can_share_model else None

        return effects + self._answers.serve(job_for, now)

    # -- Internals -----------------------------------------------------------------------------------

    def _decide(self, digest: bytes, now: float) -> list[ev.Effect]:
        """Record the final model: the mean with this digest, or our own."""
        self.outcome = Outcome(digest.hex(), self.mean.models) if digest else Outcome(note=self._why_no_mean())
        self._membership.set_status(final_mean=digest)
        fields = {"digest": self.outcome.digest or None, "models": self.outcome.models, "note": self.outcome.note}
        effects: list[ev.Effect] = [ev.Emit("final_model", fields)]
        if not (digest and self._settings.has_local_holdout):
            return effects
        self._evaluation.begin(now)
        return [*effects, ev.Evaluate(full=False, is_final=True)]

    def _why_no_mean(self) -> str:
        """Return what to tell a member that keeps its own model; "" if there are no others to share one with."""
        if self.mean.has_mean:
            return "the members' mean is far worse than this member's model, so it keeps its own"
        members = list(self._membership.members.values())
        if holder := next((member for member in members if member.status.final_mean), None):
            return (
                f"this member has missed the common model {holder.status.final_mean.hex()}, and keeps its own; "
                f"copy the model from member {holder.key.hex()[:8]}, or any other that shows this digest"
            )
        if any(map(self.mean.is_separated_from, filter(is_alive_with_model, members))):
            return "one of the two members ignores the other, since their models were far apart, so each keeps its own"
        has_others = any(has_ended(member) or is_alive_with_model(member) for member in members)
        if has_others or self.mean.had_peers or self._membership.cut_off_from:
            return (
                "this member could not average with the others, and keeps its own model; "
                "copy the common one from a member whose last lines show a digest"
            )
        return ""
