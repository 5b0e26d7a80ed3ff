"""Limits what a peer can do to our model, by what it has done so far. Nothing that a peer says of itself counts.

1. A suspicious move is tried: we measure the loss on some common samples with it and without. A move that raises the
   loss is taken back, and its peer is ignored for a while, each time for longer. Suspicious are moves after which the
   loss of our own next batch jumps, moves that are much longer than usual, and wide ones of a peer in doubt. What is
   usual the peers say, each with its last one: at any time honest moves are about equally long, and as long as half of
   the peers are honest, the others cannot shift the median.
2. A peer whose moves raise the loss a little, but always, is followed less and less, and at last not at all. By how
   much tells the gradient on the common samples, to first order: one product a move. Each peer is compared with the
   others, since with unlike data any move may look bad to a node.
3. An honest peer gives way in each exchange, so that its next move leads elsewhere. One that insists, by moving us the
   same way time and again, has unusual data or an aim of its own. A fresh gradient tells which: it is followed only if
   its moves help as much as the others' do.

The last two rules spare a peer whose moves are of the usual length and hardly change the loss, either way. A small
model soon comes to rest. Each member then pulls to the optimum of its own samples, always the same way, harmlessly.

Peers are compared with those that we have known longest. So new keys, however many, have no say in what is usual, and
their first moves are tried.

The common samples are fair ones of everybody's data (common_samples.py). Without such, a long move is cut to the length
that is allowed, and that is all.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence

import numpy as np

from gossip.kernels.blocks import BLOCK
from gossip.kernels.updates import approach, products
from gossip.mixing.common_samples import TRIED_ON
from gossip.mixing.peer_stats import (
    CHECKED_FIRST,
    COMPARED,
    HELPS,
    JUDGED_FROM,
    RECENT,
    Conduct,
    Move,
    Usual,
    Vector,
    smoothed,
)

LONGEST = 3.0  # times as long as usual; of honest moves, few outside the first steps are 1.5 times as long
WORSE, SLIGHT = 1.05, 0.005  # a move is taken back that multiplies the loss by more, and adds more on top
# Of a node's first so many moves a tenth are tried, since they grow fast. These stay if they do at most this share of
# that harm on so few samples. Later that would be too lax: a harmful move may well lower the loss of so few.
GLANCED_FOR, AT_A_GLANCE, GLANCE = 40, 0.2, 32
IGNORED, IGNORED_MAX = 4, 4096  # moves of a peer after a harmful one: twice as many after each further one
JUMP, JUMP_FROM = 5.0, 10  # of our own batch's loss, in standard deviations; and steps until these are known
KEPT = 8  # moves since our last step that can be taken back: after the last step of a run there are many
OWN_RECENT = 0.05  # weight of our newest batch in its usual loss
# Until COMPARED peers are known, a move is taken back only for gross harm: where the loss with it is above GROSS[0]
# times that without, plus GROSS[1].
GROSS = 1.5, 1.0
# By how much a peer may usually raise the loss, and do so more than the median peer, in standard errors: up to the
# first number it is followed like any other, from the second one on not at all. In 1,500 steps of eight honest nodes
# the worst pair reached 3.2 with like data, and .5 with Dirichlet(0.3). To be compared with the others alone is not
# enough: nodes with unlike data lower the loss by so different amounts that some were 8 above the median.
HARMFUL, HOSTILE = 2.5, 4.5
SAME_LENGTH = 1.5  # times as long as usual, at most, are the moves of a peer that is spared
# After so many moves, one in so many is judged of a peer that insists by less than this above the usual. Without the
# last condition, five of sixteen members with wrong labels cost 3 points more with Dirichlet(0.3).
PROVEN_FROM, PROVEN_EVERY, PROVEN_BELOW = 12, 3, 0.02
STRIKES, CERTAIN_FROM = 4, 25  # harmful moves, or moves that all count, until a peer is named
# Two cosines, each above that of usual peers: of a peer's moves with its earlier ones, and with the gradient. It is
# followed in full while one is below its first number, and not at all once both are above the second. Of sixteen nodes,
# most honest ones are within .03 in both; those with wrong labels insist by .1, those that shift all weights by .25.
INSISTS, UNHELPFUL = (0.06, 0.1), (0.01, 0.035)
UNLIKE = 1.5  # times the usual insistence is no excess: with a class each, honest peers have .1 to .24
OBSTINATE = 0.3  # insistence at which one harmful move is enough to name a peer; who pulls one way has .4 to .6
INSISTS_FROM = 3  # moves of a peer until these count
DOUBT_LEAST = 0.25  # by either rule, 0 to 1: less is not worth a fresh gradient, and the peer is followed in full
# Share of the model from which a move of a peer in doubt is tried. Such are those of the final averaging, where any
# gradient says that to average helps, and no step is left to mend what it spoils.
WIDE = 0.25
CHECKED_EVERY = 6  # after its first ones, of a doubted peer's moves one in so many gets a fresh gradient: a step each
ELDERS, GONE_AFTER = 13, 100  # peers that others are compared with; moves by others until one no longer counts
USUAL_FOR = 16  # moves by all until what is usual is found anew: that costs more than to judge one
NEW_AFTER, NEW_FOR = 200, 3  # moves by all until a peer that turns up is new; its moves that are tried then
PEERS_MAX = 256  # that are remembered


class Trust:
    """What one node thinks of its peers. Call it with the vectors that moves change: x, and what goes with it."""

    def __init__(
        self,
        common_loss: Callable[[int], float] | None = None,
        common_gradient: Callable[[], Vector] | None = None,
        statistics: Sequence[slice] = (),
    ) -> None:
        """The first two are of x as it is now, on common samples, the loss on so many; None without such.

        statistics: where x has running ones. Their blocks count for trials only. They move much further than weights,
        and a gradient has no slope there: honest peers would seem to insist, and to do harm, and would be cut.
        """
        spans = [np.arange(span.start // BLOCK, -(-span.stop // BLOCK)) for span in statistics]
        self._unjudged = np.concatenate(spans) if spans else None
        self.trials = self.checks = self.taken_back = 0
        self._common_loss, self._common_gradient = common_loss, common_gradient
        self._peers: dict[bytes, Conduct] = {}  # in the order in which we met them
        self._usual = Usual()
        self._moves = 0  # of all peers
        self._slope: Vector | None = None  # float32[blocks, BLOCK]: gradient on the common samples, over their loss
        self._since_step: deque[Move] = deque(maxlen=KEPT)
        self._steps = 0
        self._own_loss = self._own_variance = 0.0  # of our batches

    def judge_by(self, common_loss: Callable[[int], float], common_gradient: Callable[[], Vector]) -> None:
        """There are common samples now, or other ones."""
        self._common_loss, self._common_gradient = common_loss, common_gradient

    @property
    def distrusted(self) -> set[bytes]:
        """Peers whose harm is beyond doubt. One that others have just spoiled is harmful too, but not for long.

        To insist is no proof: a slow member lags behind, and so it always pulls back.
        """
        return {key for key, peer in self._peers.items() if peer.strikes >= STRIKES or self._is_hostile(peer)}

    def _is_hostile(self, peer: Conduct) -> bool:
        if peer.moves < CERTAIN_FROM or self._trust_in(peer):
            return False
        if peer.strikes > 0 and peer.insistence.value > OBSTINATE:
            return True
        return self._harm_of(peer) == 1.0 and peer.is_far_worse

    # -- Our own steps -------------------------------------------------------------------------------

    def on_slope(self, gradient: Vector, loss: float) -> None:
        """The gradient of `loss` on some of the common samples. Later ones are averaged with earlier ones."""
        if not math.isfinite(loss):
            return
        if self._slope is None:
            self._slope = np.zeros_like(gradient).reshape(-1, BLOCK)
        approach(self._slope.ravel(), gradient, 1 / max(loss, 1e-6), 0.25)

    def on_own_loss(self, loss: float, *vectors: Vector) -> bool:
        """The loss of our next batch is known. Returns whether moves since the last one were taken back for it."""
        is_usual = loss - self._own_loss <= JUMP * self._own_variance**0.5 or self._steps < JUMP_FROM
        harmful = not is_usual and [move for move in reversed(self._since_step) if self._harms(move, vectors)]
        self._since_step.clear()
        if harmful:
            return True
        self._steps += 1
        weight = max(OWN_RECENT, 1 / self._steps)
        self._own_loss, self._own_variance = smoothed(self._own_loss, self._own_variance, loss, weight)
        return False

    def forget_moves(self) -> None:
        """x was replaced: earlier moves are not in it."""
        self._since_step.clear()

    # -- Moves of peers ------------------------------------------------------------------------------

    def share_of(self, move: Move) -> float:
        """How much of a move, which is made, may stay: 0 to 1."""
        if not (length := move.length):  # nothing could be read
            known = self._peers.get(move.peer, Conduct())  # a failure widens our ranges, and may bring whole blocks
            return 0.0 if known.ignored else self._trust_in(known)
        if self._unjudged is not None:
            move = move.without(self._unjudged)
        if self._common_loss is None and not (length := move.length):
            return 1.0
        peer, usual = self._met(move.peer, length)
        peer.is_suspect = length > LONGEST * usual or peer.strikes > 0 or peer.on_trial > 0
        is_ordinary = length <= SAME_LENGTH * usual and not peer.is_suspect
        if is_ordinary and peer.is_proven and self._moves % PROVEN_EVERY:
            return 1.0
        peer.on_trial, peer.is_proven = max(0, peer.on_trial - 1), False
        if self._slope is not None:
            peer.on_move(move, self._slope)
        if peer.ignored:
            peer.ignored -= 1
            return 0.0
        if len(self._peers) < COMPARED:
            return 1.0
        if self._common_loss is None:
            return min(1.0, LONGEST * usual / length)
        doubt = 0.0 if self._is_spared(peer) else max(self._insists(peer), self._harm_of(peer))
        if doubt < DOUBT_LEAST:
            peer.is_proven = not doubt and peer.moves >= PROVEN_FROM and self._excess_of(peer) < PROVEN_BELOW
            return 1.0
        peer.is_suspect |= self._slope is not None and len(move.blocks) >= WIDE * len(self._slope)
        is_due = peer.checked.count < CHECKED_FIRST or peer.moves % CHECKED_EVERY == 0
        if is_due and self._common_gradient is not None:
            self.checks += 1
            peer.checked.add(*products(self._common_gradient().reshape(-1, BLOCK), move.blocks, move.levels, move.by))
        return self._trust_in(peer)

    def _met(self, key: bytes, length: float) -> tuple[Conduct, float]:
        """The peer that moves us now, by so much, and the usual length. That of our only peer is its last one."""
        peer = self._peers.get(key)
        is_due = peer is None or self._moves % USUAL_FOR == 0 or length > LONGEST * self._usual.length
        if peer is None:
            if len(self._peers) == PEERS_MAX:
                del self._peers[min(self._peers, key=lambda other: self._peers[other].moved_at)]
            peer = self._peers[key] = Conduct(on_trial=NEW_FOR if self._moves >= NEW_AFTER else 0)
        self._moves = peer.moved_at = self._moves + 1
        before, peer.length = peer.length, length
        if is_due:
            elders = [each for each in self._peers.values() if each.moved_at > self._moves - GONE_AFTER][:ELDERS]
            self._usual = Usual.of(elders)
        return peer, self._usual.length if len(self._peers) > 1 else before

    def accepts(self, move: Move, *vectors: Vector) -> bool:
        """Whether a move, which is made, may stay. If not, it is taken back."""
        peer = self._peers.get(move.peer)
        if peer is None or self._common_loss is None:
            return True
        if peer.is_suspect and self._harms(move, vectors):
            return False
        self._since_step.append(move)
        return True

    def _harms(self, move: Move, vectors: tuple[Vector, ...]) -> bool:
        """Try a move that is made. If it raises the loss it is taken back, and its peer gets a strike."""
        self.trials += 1
        peer = self._peers[move.peer]
        is_early = self._moves <= GLANCED_FOR and not peer.strikes
        is_plain = is_early and self._harm_in(move, vectors[0], GLANCE) <= AT_A_GLANCE
        if is_plain or self._harm_in(move, vectors[0], TRIED_ON) <= 1.0:
            peer.strikes = max(0, peer.strikes - 1)
            return False
        move.take_from(*vectors)
        self.taken_back += 1
        peer.ignored = min(IGNORED_MAX, IGNORED << peer.strikes)
        peer.strikes += 1
        return True

    def _harm_in(self, move: Move, x: Vector, samples: int) -> float:
        """By how much a move, which is made, raises the loss on so many samples: 1 is the most that is put up with."""
        assert self._common_loss is not None
        blocks, loss = x.reshape(-1, BLOCK), self._common_loss(samples)
        moved = blocks[move.blocks]
        blocks[move.blocks] = moved - move.change
        without = self._common_loss(samples)
        blocks[move.blocks] = moved
        if without == math.inf:  # nothing is worse
            return 0.0
        times, plus = GROSS if len(self._peers) < COMPARED else (WORSE, SLIGHT)
        return (loss - without) / ((times - 1.0) * without + plus)

    def _is_spared(self, peer: Conduct) -> bool:
        return peer.has_same_loss and peer.length <= SAME_LENGTH * self._usual.length and not peer.strikes

    def _trust_in(self, peer: Conduct) -> float:
        """0 to 1, by its moves beside those of others."""
        if peer.helps or self._is_spared(peer):
            return 1.0
        trust = 1.0 - self._harm_of(peer)
        if not peer.checked.count or not (insists := self._insists(peer)):
            return trust
        usual = max(HELPS, self._usual.uphill)
        return min(trust, 1.0 - insists * _between(peer.checked.value - usual, *UNHELPFUL))

    def _insists(self, peer: Conduct) -> float:
        """0 to 1, by how much its moves repeat themselves."""
        return _between(self._excess_of(peer), *INSISTS)

    def _excess_of(self, peer: Conduct) -> float:
        """By how much it insists more than is usual; 0 until that is known."""
        usual = self._usual.insistence
        if peer.moves < INSISTS_FROM or usual is None:
            return 0.0
        return peer.insistence.value - max(usual, UNLIKE * usual)

    def _harm_of(self, peer: Conduct) -> float:
        """0 to 1, by the usual effect of its moves on the loss."""
        if peer.moves < JUDGED_FROM or peer.effect <= 0.0 or self._usual.effect is None:
            return 0.0
        error = math.sqrt(self._usual.variance / min(peer.moves, 1 / RECENT))
        return _between((peer.effect - max(0.0, self._usual.effect)) / max(error, 1e-12), HARMFUL, HOSTILE)


def _between(value: float, low: float, high: float) -> float:
    """0 up to `low` and for NaN, 1 from `high` on."""
    return min(1.0, (value - low) / (high - low)) if value > low else 0.0
