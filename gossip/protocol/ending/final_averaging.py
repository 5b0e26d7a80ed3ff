"""The final averaging of a run: nodes go on exchanging without training until their models agree, or time is up.

Without training, an exchange only reduces the difference that is left between two models: the four nodes of
deploy/experiments/mnist-mlp.toml end at the same accuracy. Where all members have stopped training and are linked with
each other, they take turns by a plan (dimension_exchange.py). Otherwise partners are random: while some members still
train, where links are missing, or once a member of the plan is gone.

An offer holds the whole model, or as much as a message can. On a slow link that would take many seconds, in which
probes go unanswered, and several rounds would send as much as a short run does. So if one member's link is slow, all
average *in pieces* of the size that they used in training, and make only the rounds that the mean needs.

Dead members are not waited for, and living ones that have not finished for at most PATIENCE_S. A trainer in the middle
of a step answers at its end, so that the time of a step comes on top.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable

from gossip.protocol.ending.dimension_exchange import ROUNDS_MIN, DimensionExchange
from gossip.protocol.interface.events import AnswerReady, Mixed
from gossip.protocol.interface.messages import Phase, State
from gossip.protocol.members.membership import Member, Membership, is_trained

BODY_BYTES = 890_000  # bytes of parameters in one exchange
FINE_BITS = 8  # per parameter, where the usual grid would leave models apart
EXCHANGE_EVERY_S = 0.05  # between two checks whether an exchange should begin
# Average time between the exchanges that a node begins, in round trips, and its maximum in seconds. An exchange that
# overlaps with others of its two nodes halves a difference that no longer exists. Spaced like this, eight nodes need
# half as many exchanges to agree.
APART, APART_MAX_S = 3.0, 0.5
# How many times a node offers its whole model after the last member has stopped training: at least, and at most. It
# goes on beyond the minimum while the last exchange showed a distance above AGREED. Others begin as many exchanges.
# Eight nodes that exchanged little and often in training are 0.1 point of accuracy apart after one; but where messages
# are lost, some nodes leave before they had any. Nodes that exchanged every 32 steps are 0.3 point apart after two, and
# 0.1 after ten.
EXCHANGES, EXCHANGES_MAX = 2, 10
# Relative distance |x - y| / |x| below which two models agree. Members with non-IID data are further from the mean in
# what their models say: three with other digits each ended up to 5 points apart at 0.1, and lose 1 point at 0.04.
AGREED = 0.03
FAILED_SHARE_MAX = 0.1  # the distance is unknown where this share of an exchange's blocks has failed
# With random partners a node goes on while this share fails. One block that has run away can cost 14 points, and it is
# replaced only after three partners have failed to read it (codec/unreadable_blocks.py).
STRAY_SHARE_MAX = 0.002
LONELY_S = 1.0  # how long to wait without any partner: members that still seem to be there have left
OVERDUE_S = 1.0  # and three round trips: then we begin in the partner's turn; it may have no plan, or another one
LINGER_S = 0.3  # and two round trips: how long to stay after our last answer, which may have to be repeated
PATIENCE_S = 8.0  # time limit: a member that needs longer for its last period of training is not waited for
EXCHANGE_S = 1.0  # added to the time limit for each further exchange that a large model takes
DOWNLOADING_MAX = 4  # members that end by downloading each other's models; more send less by averaging in pairs
SLOW_OFFER_S = 0.5  # a link is slow if an offer of the whole model takes longer: a probe behind it would time out
FAILED_PART = 0.25  # of a piece's failed blocks, so many count as done: the others are offered again
# The side that answers pieces goes on to its next round after this share. Otherwise it would wait in vain where its
# partner has counted one more piece, such as an exchange from the end of training.
ANSWERED_SHARE = 0.9
FINE_SHARE = 0.05  # of the model, at the start of a round of pieces: running statistics come first, and need more bits
ROUNDING = 1e-9  # of a sum of shares
SLOWER_MAX = 10.0  # a partner's step is waited for if it is at most so many times as long as ours


class FinalAveraging:
    """Decides when to exchange and with whom, and when the models agree well enough."""

    def __init__(self, membership: Membership, exchanges: int = 1, is_streamed: bool = False) -> None:
        """exchanges: how many the whole model takes. is_streamed: it always ends by download."""
        self.averaged = 0  # exchanges so far
        self.is_cut_short = False  # it has ended at its time limit, with models that differ
        self.by_download = is_streamed  # the trainer computes the mean (loop/means.py), and then calls `release`
        self.is_in_pieces = False
        self._is_complete = False
        self._is_released, self._averaged_at = False, -math.inf
        self.exchanges = exchanges
        self._membership = membership
        self.began_at = math.inf
        self._step_s = 0.0  # the longest step that may be under way
        self._completed = 0.0  # exchanges of the whole model that we began and completed
        self._largest = 0  # the largest of these, in blocks
        self._completed_before: float | None = None  # `_completed` when the last partner stopped training
        self._next_at = math.inf  # the next check whether an exchange should begin
        self._exchange_at: float | None = None  # when the next exchange may begin
        self._lonely_since = math.inf  # since when there has been no partner
        self._distance = 0.0  # between our model and a partner's, in the last exchange; infinite if unknown
        self._has_strays = False  # blocks that failed in it
        self._shares: defaultdict[bytes, float] = defaultdict(float)  # of the model, in pieces, by partner
        self._unreadable: set[bytes] = set()  # partners with which many blocks have failed, and some still do
        self._plan: DimensionExchange | None = None  # None: partners are random
        self._round = 0  # of the plan
        self._takes_turn = False  # we offer the pieces of this round
        self._answered_at = -math.inf  # when we last answered an exchange of the plan
        self._round_trip_s = 0.0

    @property
    def has_begun(self) -> bool:
        return self.began_at < math.inf

    @property
    def partner(self) -> bytes | None:
        """The partner of the next exchange; None for a random one."""
        return self._plan.partner if self._plan else None

    @property
    def _overdue_s(self) -> float:
        return OVERDUE_S + 3 * self._round_trip_s

    def next_deadline(self) -> float:
        return self._next_at

    def begin(self, now: float, step_s: float = 0.0) -> None:
        """step_s: how long one of our own steps takes."""
        self.began_at = self._next_at = now
        trained = [member.status for member in self._membership.alive() if is_trained(member)]
        self.by_download = self.would_download()
        theirs = [status.run_s / status.step for status in trained if status.step > 0]
        self._step_s = max(step_s, min(SLOWER_MAX * step_s, max(theirs, default=0.0)))

    def would_download(self) -> bool:
        """Whether the present members end by downloading each other's models, and not with exchanges."""
        trained = [member.status for member in self._membership.alive() if is_trained(member)]
        all_can = all(status.reads_differences for status in (self._membership.status, *trained))
        return self.by_download or (all_can and len(trained) < DOWNLOADING_MAX)

    def release(self) -> None:
        """The trainer needs the other members no longer."""
        self._is_released = True

    def choose_form(self, all_know_pieces: bool) -> None:
        """Go on in pieces if a member's link is slow. The form is fixed once all have stopped training."""
        if self._completed_before is None:
            statuses = (self._membership.status, *(member.status for member in self._membership.alive()))
            self.is_in_pieces = all_know_pieces and any(status.has_slow_link for status in statuses)

    def on_exchanged(self, peer: bytes, done: AnswerReady | Mixed, now: float) -> None:
        """Takes the result of a peer's offer, or of one that we have made for the final averaging."""
        has_answered = isinstance(done, AnswerReady)
        if self.is_in_pieces and self.has_begun:
            self._on_piece(peer, done.offered * (1 - (1 - FAILED_PART) * done.failed / done.blocks), now, has_answered)
            return
        if done.failed < done.blocks:
            self.on_averaged(peer, now, has_answered)
        self.on_read(peer, done.blocks, done.failed)
        if not has_answered:
            self.on_mixed(done.distance, done.blocks, done.failed)

    def _on_piece(self, peer: bytes, share: float, now: float, has_answered: bool) -> None:
        """Both sides count the pieces between them, also before either has a plan, or has reached their round."""
        self.averaged += 1
        self._completed += 0.0 if has_answered else share * self.exchanges
        member = self._membership.members.get(peer)
        # The offers of a member that still trains are no pieces, and nobody keeps us here for ever.
        if member is not None and member.status.phase == Phase.SETTLING and self._shares[peer] < EXCHANGES_MAX:
            self._shares[peer] += share
            self._averaged_at = now
            self._answered_at = now if has_answered else self._answered_at

    def on_averaged(self, peer: bytes, now: float, has_answered: bool) -> None:
        """An exchange with `peer` has changed our model. has_answered: the peer began it, and we answered."""
        self.averaged += self.has_begun
        if self._plan and peer == self._plan.partner:
            self._averaged_at = now
            self._plan.on_averaged(peer)
            if has_answered:
                self._answered_at = now

    def on_read(self, peer: bytes, blocks: int, failed: int) -> None:
        """Takes the number of failed blocks in an exchange with `peer`, whichever side began it.

        Ranges shrink as models meet, so a member that has missed a round cannot be read by the others. Each failure
        widens the ranges again, and the others stay until that has worked.
        """
        if not self.has_begun or 2 * blocks <= self._largest:
            return
        if failed <= STRAY_SHARE_MAX * blocks:
            self._unreadable.discard(peer)
        elif failed >= FAILED_SHARE_MAX * blocks:
            self._unreadable.add(peer)

    def on_mixed(self, distance: float, blocks: int, failed: int) -> None:
        """Takes the result of an exchange that we began, with an offer of the whole model.

        distance: of the peer's model from ours, relative, over the blocks that were averaged. Failed blocks are those
        that differ most, so `distance` counts only if few have failed.

        Where several exchanges run at once, the later ones hold the few blocks that the first left over. These are
        ignored. An exchange in which all blocks failed does not count either.
        """
        self._largest = max(self._largest, blocks)
        if 2 * blocks <= self._largest:
            return
        self._completed += failed < blocks
        self._distance = distance if failed < FAILED_SHARE_MAX * blocks else math.inf
        self._has_strays = failed > STRAY_SHARE_MAX * blocks

    def exchange_is_due(self, now: float) -> bool:
        """Returns True every EXCHANGE_EVERY_S: time to ask `is_over` and `should_exchange`."""
        if now < self._next_at:
            return False
        self._next_at = now + EXCHANGE_EVERY_S
        return True

    def should_exchange(self, round_trip_s: float, chance: float, now: float) -> bool:
        """Should an exchange begin now? chance: a random number from 0 to below 1."""
        if self.by_download or self._is_complete:
            return False
        apart_s, self._round_trip_s = min(APART * round_trip_s, APART_MAX_S), round_trip_s
        if self._exchange_at is None:  # by then most swarms have stopped training, and have a plan
            self._exchange_at = now + APART_MAX_S * (0.5 + chance)
        if self.is_in_pieces:
            return self._is_piece_due(now)
        if self._plan:
            if self._round < self._plan.round:
                self._round, self._exchange_at = self._plan.round, self._exchange_at + apart_s
            wait_s = 0.0 if self._plan.is_first else self._overdue_s
            return not self._plan.is_over and now >= self._exchange_at + wait_s
        if now < self._exchange_at:
            return False
        self._exchange_at = now + apart_s * (0.5 + chance)
        return True

    def _is_piece_due(self, now: float) -> bool:
        """None is while we wait for others to stop training, since their steps would undo it."""
        if self._plan is None:
            return self._completed_before is not None
        is_overdue = now - max(self._averaged_at, self._exchange_at or 0.0) >= self._overdue_s
        self._takes_turn = self._plan.is_first or self._takes_turn or is_overdue
        return self._takes_turn and not self._plan.is_over

    def piece(self, usual: float, under_way: float) -> float:
        """The share of the model for the next piece: the `usual` one, or what the round lacks; 0 if it lacks nothing.

        under_way: the shares of our open offers.
        """
        left = 1.0 - self._shares[self.partner] if self.partner else 1.0
        return max(0.0, min(usual, left - under_way))

    def is_piece_fine(self, under_way: float) -> bool:
        """May the next piece hold running statistics? under_way: the shares of our open offers."""
        return self.partner is None or self._shares[self.partner] + under_way < FINE_SHARE

    def is_over(self, linked: Collection[bytes], now: float) -> bool:
        """May this node leave? A linked newcomer has until PATIENCE_S to download the model."""
        if not self._is_complete:
            self._is_complete = self._do_models_agree(linked, now)
        joining = (member.key for member in self._membership.alive() if member.status.phase == Phase.JOINING)
        return self._is_complete and (now - self.began_at > PATIENCE_S or not any(key in linked for key in joining))

    def _do_models_agree(self, linked: Iterable[bytes], now: float) -> bool:
        """Have all partners stopped training, and do our models agree? Also True if there is nobody to wait for."""
        if not self.has_begun or self.by_download:
            return self.has_begun and self._is_released
        others = self._membership.alive()
        patience_s = PATIENCE_S + self._step_s + EXCHANGE_S * (self.exchanges - 1)
        if self.is_in_pieces and self._plan:  # a silent partner's turn must become ours before time is up
            patience_s += self._overdue_s
        if all(member.status.phase == Phase.DONE for member in others):
            return True
        if self.is_in_pieces and self._completed_before is None and now - self.began_at > patience_s:
            self._completed_before, self._averaged_at = self._completed, now  # begin without those that still train
        # A plan has a fixed number of exchanges. Where the model takes several, it goes on as long as they succeed.
        is_single = self.exchanges == 1 and not self.is_in_pieces
        if now - self.began_at > patience_s and (is_single or now - self._averaged_at > patience_s):
            self.is_cut_short = bool(self._plan) or self.averaged < self.exchanges or self._distance >= AGREED
            return True
        # Only linked members: news of the others is late, and their parameters reach us only through these.
        members = self._membership.members
        partners = {peer: members[peer] for peer in linked if peer in members and self._takes_part(members[peer])}
        self._lonely_since = math.inf if partners else min(self._lonely_since, now)
        if not partners:
            return now - self._lonely_since >= LONELY_S
        waits_for_all = self._completed_before is None or not self.is_in_pieces
        if waits_for_all and any(member.status.phase != Phase.SETTLING for member in partners.values()):
            return False
        if self._completed_before is None:
            self._completed_before = self._completed
            if len(partners) == sum(map(self._takes_part, others)) and not self._membership.status.is_ignored:
                rounds = 1 if self.is_in_pieces else ROUNDS_MIN
                self._plan = DimensionExchange(self._membership.key, partners, self.exchanges, rounds)
                self._exchange_at = now
        if self.is_in_pieces:
            return self._are_pieces_done(partners, now)
        are_readable = self._unreadable.isdisjoint(partners)
        if self._plan:
            partner = partners.get(self._plan.partner or b"")
            if partner and partner.state == State.ALIVE:
                return False
            if self._plan.is_over and self._plan.is_exact and self._distance < math.inf and are_readable:
                return now - self._answered_at >= LINGER_S + 2 * self._round_trip_s
            self._plan = None
        rounds = EXCHANGES if self._distance < AGREED and not self._has_strays else EXCHANGES_MAX
        rounds = rounds if are_readable else 2 * EXCHANGES_MAX
        return self._completed - self._completed_before >= rounds * self.exchanges

    def _takes_part(self, member: Member) -> bool:
        """Nobody waits to agree with a member that is ignored. It makes offers of its own, which are answered."""
        is_ignored = member.status.is_ignored or self._membership.status.is_ignoring(member.key)
        return is_trained(member) and not is_ignored

    def _are_pieces_done(self, partners: Collection[bytes], now: float) -> bool:
        """One pass over the model with each partner of the plan; where that is not exact, more with random ones."""
        while (plan := self._plan) and (partner := plan.partner):
            share, is_here = self._shares[partner], partner in partners
            if is_here and share < (1.0 - ROUNDING if plan.is_first else ANSWERED_SHARE):
                return False
            # A partner that is gone may have counted a few pieces more than we have.
            self._plan = plan if is_here or share > 0.5 else None
            self._takes_turn, self._exchange_at = False, now
            plan.next_round()
        if self._plan and self._plan.is_exact:
            return now - self._answered_at >= LINGER_S + 2 * self._round_trip_s
        self._plan = None
        return self._completed - (self._completed_before or 0.0) >= EXCHANGES * self.exchanges


def is_link_slow(bytes_per_s: float, parameters: int, bits: int) -> bool:
    """Is it too slow for offers of the whole model, with so many bits per parameter?"""
    return min(BODY_BYTES, parameters * bits / 8) > SLOW_OFFER_S * bytes_per_s


def exchanges_for(parameters: int, bits: int) -> int:
    """Returns how many exchanges the whole model takes."""
    return max(1, math.ceil(parameters * bits / 8 / BODY_BYTES))
