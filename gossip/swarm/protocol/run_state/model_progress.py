"""How far this member's model has come, in the recipe's samples: one number, which members average like the weights.

Each of the k members that hold a model adds k times its own work to its number, and pairs of them average their numbers
and keep the sum. So the mean grows by everybody's work, and nobody counts anybody else's steps. The number is saved and
downloaded with the weights, and untrained weights have 0. A restart therefore cannot count a step twice, or count it
for another model.

Averaging moves the number both ways, so the run follows `confirmed`, which never falls. A bad member is bounded three
times: a claim far from ours and from the statuses' median is ignored, `confirmed` grows at least by our own work, and
it grows by at most twice the work that the peers claim to do.
"""

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median_high

from gossip.swarm.protocol.interface.bookkeeping import REPORTS_FOR_MEDIAN_MIN
from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.messages import COUNT_MAX, ProgressAnswer, ProgressOffer, State
from gossip.swarm.protocol.members.membership import Membership, is_alive_with_model
from gossip.swarm.protocol.run_state.speed import SwarmSpeed

OFFER_EVERY_S = 1.0  # also without work of its own, since a paused member may be the only path between two others
OFFER_SHARE = 0.005  # a change by this fraction of the run is passed on at once; schedules do not notice less
# An unanswered offer holds back the next one for this long, or for three round trips. The wait doubles each time.
TIMEOUT_MIN_S, TIMEOUT_MAX_S = 1.0, 30.0
# Honest members differ by the work that is still on its way. That is allowed for as so many seconds of the swarm's
# work, and so many steps of every member.
SLACK_S, SLACK_ROUNDS = 3.0, 2
SLACK_ROUND_TRIPS = 8  # and so many round trips, which on a full link take seconds
FAR_SHARE = 0.02  # a claim is far from ours if it differs by this fraction of the run beyond the slack
CATCH_UP_FACTOR = 2.0  # the peers' work counts up to this multiple of their claimed speed, so that a lag can shrink
ROUNDING = 0.5  # in samples; averaging approaches the end of the run without ever reaching it


@dataclass(frozen=True, slots=True)
class _Offer:
    number: int
    at: float
    value: float  # what we have claimed
    work: float  # our work that it includes for the first time
    members: int  # how many times it includes that work
    counts_peer: bool  # whether the receiver is one of these members
    lowest: float  # the lowest credible claim at that time


class ModelProgress:
    """One side of the averaging. It takes part from `begin` to `suspend`, whether or not the member trains."""

    def __init__(self, membership: Membership, speed: SwarmSpeed, total: int, rng: random.Random) -> None:
        self.total = total  # the run's length
        self.confirmed = 0.0  # ends the run, and is published and saved
        self.estimate = 0.0  # for schedules: `confirmed`, and what the peers have probably done since the last transfer
        self.queued_s = 0.0  # how long the exchanges wait for their answers; the node keeps it current
        self._round_trip_s = 0.0  # of the last offer
        self._membership = membership
        self._speed = speed
        self._rng = rng
        self._has_model = False
        self._value = 0.0  # the number that is averaged
        self._unshared = 0.0  # own work that `_value` does not include yet
        self._guessed = 0.0  # the peers' work since the last transfer, if they have kept pace with ours
        self._moved = 0.0  # how far transfers have moved `_value` since our last offer
        self._counted_until = 0.0  # the peers' claimed speed up to this time is used up
        self._transferred_at = self._in_touch_since = -math.inf
        self._ended_at = math.inf
        self._offers: dict[bytes, _Offer] = {}  # the unanswered offer to each linked peer, even if it is overdue
        self._open: _Offer | None = None  # the one that holds back the next
        self._offer_count = 0
        self._offered_at = -math.inf
        self._timeout_s = TIMEOUT_MIN_S
        self._apart: set[bytes] = set()  # linked peers whose last transfer failed, so that they take no share

    def begin(self, now: float) -> None:
        """Starts to average, with a model that has come as far as `confirmed` says."""
        self._has_model = True
        self._counted_until = now - SLACK_S

    def suspend(self) -> None:
        """Stops averaging, while the model is being replaced."""
        self._has_model = False

    def load(self, samples: float) -> None:
        """Takes the progress of weights that have replaced ours."""
        self._value, self._unshared, self._guessed = samples, 0.0, 0.0
        self._offers.clear()
        self._open = None
        self._confirm(samples)

    def on_work(self, work: float) -> None:
        """Counts this member's own work."""
        self._unshared += work
        peers_per_own = self._speed.per_own_work - 1
        self._guessed += peers_per_own * work
        self._confirm(self.confirmed + work)
        # The peers send their work of the last step themselves, and a guess must not reach the end of the run.
        guess = self._guessed - peers_per_own * self._speed.step_work
        self.estimate = max(self.estimate, self.confirmed + min(guess, (self.total - self.confirmed) / 2))

    def on_link_down(self, peer: bytes) -> None:
        self._apart.discard(peer)
        if self._offers.pop(peer, None) is self._open:
            self._take_back_open_offer()

    # -- Transfers -------------------------------------------------------------------------------------

    def offer_if_due(self, linked: Iterable[bytes], now: float) -> list[Effect]:
        """Adds our new work to the number, and offers that to a random neighbour."""
        if self._open is not None and now > self._open.at + max(self._timeout_s, 3 * self._delay_s):
            self._take_back_open_offer()
            self._timeout_s = min(TIMEOUT_MAX_S, 2 * self._timeout_s)
        if not self._has_model:
            return []
        if not self._speed.peers:  # alone or cut off
            self.load(self.confirmed)
            return []
        self._hold_at_the_end(now)
        peers = [] if self._open or not self._is_due(now) else list(filter(self._holds_model, linked))
        return [self._offer(self._rng.choice(peers), now)] if peers else []

    def on_offer(self, peer: bytes, offer: ProgressOffer, now: float) -> list[Effect]:
        """Moves halfway towards a credible claim, and answers with that move."""
        value = self._claim
        declined = Send(peer, ProgressAnswer(offer.number, value))
        if not (self._has_model and self._holds_model(peer)):
            return [declined]
        lowest, highest = self._credible_range(now)
        if not lowest <= offer.value <= highest:
            return [*self._ignore(peer, offer.value), declined]
        # A peer that has not believed our claim would not believe our answer either, and our move would be lost.
        if self._catch_up(offer.value, now) or (peer in self._apart and offer.value < value):
            return [declined]
        # If both sides of two crossing offers moved halfway, they would only swap their numbers.
        moved = (offer.value - value) / (3 if self._open else 2)
        self._transfer(peer, moved, now)
        return [Send(peer, ProgressAnswer(offer.number, value, moved, is_accepted=True))]

    def on_answer(self, peer: bytes, answer: ProgressAnswer, now: float) -> list[Effect]:
        """Subtracts the peer's move once, however late, because the peer has already made it."""
        offer = self._offers.get(peer)
        if offer is None or offer.number != answer.number:
            return []
        del self._offers[peer]
        self._round_trip_s = now - offer.at
        self._timeout_s = min(TIMEOUT_MAX_S, max(TIMEOUT_MIN_S, 3 * self._round_trip_s))
        is_credible = offer.lowest <= answer.value <= self._credible_range(now)[1]
        is_accepted = is_credible and answer.is_accepted
        if offer is self._open:
            self._open = None
            self._value -= offer.work if offer.counts_peer and not is_accepted else 0.0
        if is_accepted:
            least, most = sorted((0.0, (offer.value - answer.value) / 2))
            self._transfer(peer, -min(most, max(least, answer.moved)), now)
            return []
        if not is_credible:
            return self._ignore(peer, answer.value)
        if not self._catch_up(answer.value, now):
            self._apart.add(peer)
        return []

    def _hold_at_the_end(self, now: float) -> None:
        """Pulls the others to the end too, if they have not got there soon after us, since we train no more."""
        self._ended_at = min(self._ended_at, now) if self.confirmed >= self.total else math.inf
        if now >= self._ended_at + OFFER_EVERY_S:
            self._value = max(self._value, self.total)

    def _is_due(self, now: float) -> bool:
        change = (self._speed.peers + 1) * self._unshared + abs(self._moved)
        enough = max(ROUNDING, min(OFFER_SHARE * self.total, (self.total - self.confirmed) / 2))
        return change >= enough or now >= self._offered_at + OFFER_EVERY_S

    def _offer(self, peer: bytes, now: float) -> Send:
        sharing = {
            member.key
            for member in self._membership.members.alive()
            if member.state == State.ALIVE and is_alive_with_model(member) and member.key not in self._apart
        }
        members = len(sharing) + 1
        work = min(self._unshared, self.tolerance / 4 / members)  # more at once would look like a lie
        self._unshared -= work
        self._value += members * work
        self._moved = 0.0
        self._offered_at = now
        self._offer_count = (self._offer_count + 1) % 2**32
        lowest = self._credible_range(now)[0]
        offer = _Offer(self._offer_count, now, self._claim, work, members, peer in sharing, lowest)
        self._open = self._offers[peer] = offer
        return Send(peer, ProgressOffer(offer.number, offer.value))

    def _take_back_open_offer(self) -> None:
        """Makes its work unshared again. Otherwise unanswered offers would pile up a lead that looks like progress."""
        if self._open is not None:
            self._value -= self._open.members * self._open.work
            self._unshared += self._open.work
            self._open = None

    def _transfer(self, peer: bytes, moved: float, now: float) -> None:
        self._apart.discard(peer)
        self._value += moved
        self._moved += moved
        self._guessed = 0.0
        if now > self._transferred_at + SLACK_S:
            self._in_touch_since = now
        self._transferred_at = now
        # An allowance that was not needed cannot be saved up. But the first claims after a silence may be from before.
        if self._follow_value(now) and now > self._in_touch_since + SLACK_S:
            self._counted_until = max(self._counted_until, now - self._slack_s)

    def _catch_up(self, claim: float, now: float) -> bool:
        """Adopts a credible claim that is far ahead. Averaging it would undo the work that we have missed."""
        if claim <= self._value + self.tolerance:
            return False
        self._value = claim
        # Earlier offers claimed the old number. A late answer to one would add the distance a second time.
        self._offers.clear()
        self._open = None
        self._follow_value(now)
        return True

    def _follow_value(self, now: float) -> bool:
        """Raises `confirmed` to the averaged number, as far as the peers' speed allows. Returns whether it is there."""
        target = self._value + self._unshared - (self._open.members * self._open.work if self._open else 0.0)
        # The number lacks the work of about one round trip. The exchanges confirm it, so that no one peer sets it.
        target += min(self._round_trip_s, self._delay_s) * self._speed.work_per_s
        lag = (self.total if 0 < self.total - target < ROUNDING else target) - self.confirmed
        gain = min(lag, self._allowance(now))
        if gain > 0:
            self._counted_until += gain / (CATCH_UP_FACTOR * self._speed.peers_limit_per_s)
            self._confirm(self.confirmed + gain)
        return gain == lag

    def _confirm(self, samples: float) -> None:
        self.confirmed = max(self.confirmed, samples)
        self.estimate = max(self.estimate, self.confirmed)

    # -- Bounds on claims ------------------------------------------------------------------------------

    @property
    def _claim(self) -> float:
        return min(max(0.0, self._value), COUNT_MAX)

    @property
    def _delay_s(self) -> float:
        return min(self.queued_s, TIMEOUT_MAX_S)

    @property
    def _slack_s(self) -> float:
        per_s = self._speed.peers_limit_per_s
        return (
            SLACK_S
            + self._delay_s
            + (SLACK_ROUNDS * self._speed.peers * self._speed.step_work / per_s if per_s else 0.0)
        )

    @property
    def tolerance(self) -> float:
        """The largest difference between two numbers that is averaged."""
        rounds = SLACK_ROUNDS * (self._speed.peers + 1) * self._speed.step_work
        return FAR_SHARE * self.total + rounds + (SLACK_S + SLACK_ROUND_TRIPS * self._delay_s) * self._speed.work_per_s

    def _allowance(self, now: float) -> float:
        """Returns the most that the peers can have added. It grows while we are asleep, cut off or behind."""
        return CATCH_UP_FACTOR * self._speed.peers_limit_per_s * (now - self._counted_until)

    def _credible_range(self, now: float) -> tuple[float, float]:
        """Returns the lowest and the highest claim to believe. Two members have no median that one cannot set."""
        claims = [self.confirmed, *self._speed.peer_progress]
        median = median_high(claims) if len(claims) >= REPORTS_FOR_MEDIAN_MIN else self.confirmed
        lowest, highest = sorted((self.confirmed, median))
        return lowest - self.tolerance, highest + max(self.tolerance, self._allowance(now))

    def _ignore(self, peer: bytes, claim: float) -> list[Effect]:
        if peer in self._apart:
            return []
        self._apart.add(peer)
        return [Emit("progress_ignored", {"peer": peer.hex()[:8], "claim": round(claim), "own": round(self.confirmed)})]

    def _holds_model(self, peer: bytes) -> bool:
        member = self._membership.members.get(peer)
        return member is not None and is_alive_with_model(member)
