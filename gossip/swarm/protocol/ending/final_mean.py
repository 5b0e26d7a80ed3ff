"""Brings all members that finish a run to one model: the mean of theirs, with the same bits on each.

Members that have stopped training tell their neighbours their *state*, on every change and once a second. Everything
follows from the latest states, so a lost message only costs time:

1. Once its neighbours are ready, a member proposes a plan (plan.py), unless it has heard of one. The best plan spreads.
2. Each member chooses a parent towards every owner of slices, and the slices flow along these trees (shares.py).
3. A member that has all slices hashes them. The digest becomes part of the plan, and the others check theirs.
4. A member *settles* on the mean once all its neighbours have it too.

A lost child is left out, and the results of a lost parent come from any neighbour that has them. If an owner is lost,
or if most other owners distrust it, a new plan begins. A member that already has a mean answers every new plan with a
still newer one that names its digest, as in Paxos (Lamport 1998). No plan completes without all reachable members, so
the first complete mean prevails.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, replace

from gossip.swarm.protocol.ending.plan import Plan
from gossip.swarm.protocol.ending.shares import Share
from gossip.swarm.protocol.ending.slices import Fetched, SliceRequests
from gossip.swarm.protocol.exchanging.ignored_members import is_outvoted
from gossip.swarm.protocol.interface import mean_events as ev
from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.messages import (
    IGNORED_MAX,
    OWNERS_MAX,
    SHORT_KEY_BYTES,
    MeanStage,
    MeanState,
    Phase,
    SliceRequest,
)
from gossip.swarm.protocol.members.membership import Member, Membership, is_alive_with_model

STATE_EVERY_S = 1.0
TRAINING_WAIT_S = 8.0  # how long, plus a step, a neighbour is waited for that still trains or joins
# How long, plus STALLED_STEPS steps, a neighbour is waited for that has stopped training but makes no progress. It may
# be evaluating a large model.
STALLED_S = 120.0
STALLED_STEPS = 10
RECONNECT_S = 5.0  # how long a member waits for links to living members that the mean lacks
PROPOSALS_MAX = 20  # a member whose plans have failed this often gives up
PEER_STEP_RATIO_MAX = 10.0  # a peer's step counts as at most this multiple of ours


@dataclass(frozen=True, slots=True)
class Wishes:
    """What a member knows when its model is ready."""

    blocks: int
    plan: Plan  # the bits and the size of slices that its link can take
    distrusted: Collection[bytes] = ()


class FinalMean:
    """One member's part in the final mean. Call `advance` after every input, and when `next_deadline` is reached.

    Attributes:
        job: The workers' job that holds the slices of the current plan; 0 if there is none.
        models: How many models the mean averages, once this member has it.
    """

    def __init__(self, membership: Membership, requests: SliceRequests) -> None:
        self.stage = MeanStage.WAITING
        self.plan = Plan()
        self.job = 0
        self.models = 0
        self.had_peers = False  # at any time since training stopped
        self._membership = membership
        self._requests = requests
        self._wishes: Wishes | None = None
        self._states: dict[bytes, MeanState] = {}  # of the neighbours
        self._sent: dict[bytes, MeanState] = {}
        self._shares: list[Share] = []
        self._owners: list[Member | None] = []
        self._has_trees = (
            False  # false if the digest was known from the start: slices then come from those who have all
        )
        self._is_hashing = False
        self._lost: dict[bytes, None] = {}  # peers that the current job goes on without
        self._invalid: dict[bytes, None] = {}  # peers that have sent something invalid
        self._outliers: dict[bytes, None] = {}  # members whose models we have left out of a slice
        self._rejected_owners: set[bytes] = set()
        self._peers: dict[bytes, Member] = {}  # the neighbours that take part, as of the last `advance`
        self._proposals = 0
        self._jobs = 0
        self._step_s = 0.0
        self._began_at = self._progress_at = self._linked_at = self._complete_at = self._send_at = math.inf

    @property
    def has_mean(self) -> bool:
        return self.stage >= MeanStage.COMPLETE and bool(self.plan.digest)

    def next_deadline(self) -> float:
        return self._send_at

    def begin(self, now: float, step_s: float) -> None:
        """Record that this member has stopped training, with steps of this duration."""
        self._began_at = self._progress_at = self._linked_at = self._send_at = now
        statuses = [member.status for member in self._membership.alive() if is_alive_with_model(member)]
        slowest_s = max((status.run_s / status.step for status in statuses if status.step), default=0.0)
        self._step_s = max(step_s, min(PEER_STEP_RATIO_MAX * step_s, slowest_s))

    # -- Inputs --------------------------------------------------------------------------------------

    def on_ready(self, wishes: Wishes, now: float) -> None:
        self._wishes = wishes
        self.plan = wishes.plan
        self.stage = MeanStage.WORKING
        self._progress_at = self._linked_at = now

    def on_state(self, peer: bytes, state: MeanState) -> None:
        self._states[peer] = state

    def on_link_down(self, peer: bytes) -> None:
        self._states.pop(peer, None)
        self._sent.pop(peer, None)
        self._lose(peer)

    def on_progress(self, now: float) -> None:
        """Record that a slice was sent or received."""
        self._progress_at = now

    def on_stall(self, seconds: float) -> None:
        """Exclude a suspension of this process from all waits."""
        self._began_at += seconds
        self._progress_at += seconds
        self._linked_at += seconds
        self._complete_at += seconds

    def on_fetched(self, fetched: Fetched) -> None:
        if fetched.is_valid:
            self._shares[fetched.index % len(self._shares)].on_fetched(fetched)
        else:
            self._invalid[fetched.peer] = None
            self._lose(fetched.peer)

    def on_averaged(self, event: ev.SliceAveraged) -> list[Effect]:
        self._shares[event.index % len(self._shares)].on_averaged(event.index)
        keys = (key or self._membership.key for key in event.outliers)
        new = [key for key in keys if key not in self._outliers]
        self._outliers |= dict.fromkeys(new)
        return [Emit("mean_leaves_out", {"peer": key.hex()[:8]}) for key in new]

    def on_digested(self, event: ev.MeanDigested, now: float) -> list[Effect]:
        self._is_hashing = False
        self._progress_at = now
        if self.plan.digest not in (b"", event.digest):
            if not self._has_trees:  # a peer has not sent the mean that it had announced
                return self._propose(now)
            return self._start_job(self.plan, now)
        self.plan = replace(self.plan, digest=event.digest)
        self.models = event.models
        self.stage = MeanStage.COMPLETE
        self._complete_at = now
        return []

    def job_for(self, request: SliceRequest) -> int | None:
        """Return our job if it has the slice that a peer asks for."""
        if not (self._shares and self._wishes and request.plan == self.plan.tag):
            return None
        is_valid = (request.slices, request.bits) == (self.plan.slices(self._wishes.blocks), self.plan.bits)
        return self.job if is_valid and self._shares[request.index % len(self._shares)].has(request) else None

    # -- Decisions -----------------------------------------------------------------------------------

    def advance(self, linked: Collection[bytes], now: float) -> list[Effect]:
        """Do whatever has become possible, and tell the neighbours what has changed."""
        peers = self._find_peers(linked)
        for peer in self._peers.keys() - peers.keys():
            self._lose(peer)
        self._peers = peers
        if peers:
            self.had_peers = True
            self._linked_at = now
        effects: list[Effect] = []
        if self.stage != MeanStage.WAITING:
            effects += self._follow_best_plan(now)
        if self.stage == MeanStage.WORKING:
            effects += self._work(now)
        if self.stage == MeanStage.COMPLETE and self._may_settle(linked, now):
            self.stage = MeanStage.SETTLED
        return self._send_states(now) + effects

    def is_needed(self, now: float) -> bool:
        """Return whether a neighbour may still want our mean."""
        return self.has_mean and not self._is_stalled(now) and any(map(self._lacks_our_mean, self._awaited(now)))

    def _find_peers(self, linked: Collection[bytes]) -> dict[bytes, Member]:
        members = self._membership.members
        unfrozen = self._membership.status.unfrozen
        return {
            key: member
            for key in linked
            if (member := members.get(key)) is not None
            and (is_alive_with_model(member) or (member.is_alive and key in self._states))
            and member.status.unfrozen == unfrozen
            and key not in self._invalid
            and not self.is_separated_from(member)
        }

    def is_separated_from(self, member: Member) -> bool:
        """Return whether this is the only other member, and either of us ignores the other."""
        own = self._membership
        has_one_peer = own.members.alive_count == 1
        return has_one_peer and (own.status.is_ignoring(member.key) or member.status.is_ignoring(own.key))

    def _stage_of(self, peer: bytes) -> int:
        return self._states[peer].stage if peer in self._states else MeanStage.WAITING

    def _awaited(self, now: float) -> list[bytes]:
        """Return the neighbours that have not settled, without those that have taken too long to get ready."""
        waited_s = now - self._began_at

        def is_awaited(member: Member) -> bool:
            if (stage := self._stage_of(member.key)) != MeanStage.WAITING:
                return stage != MeanStage.SETTLED
            has_stopped = member.status.phase == Phase.SETTLING
            return waited_s < (self._stalled_s if has_stopped else TRAINING_WAIT_S + self._step_s)

        return [key for key, member in self._peers.items() if is_awaited(member)]

    @property
    def _stalled_s(self) -> float:
        return STALLED_S + STALLED_STEPS * self._step_s

    def _is_stalled(self, now: float) -> bool:
        # A neighbour may itself be waiting for another one.
        return now > self._progress_at + self._stalled_s + TRAINING_WAIT_S and not self._is_hashing

    def _lacks_our_mean(self, peer: bytes) -> bool:
        return self._stage_of(peer) < MeanStage.COMPLETE or self._states[peer].digest != self.plan.digest

    def _may_settle(self, linked: Collection[bytes], now: float) -> bool:
        members = self._membership.alive()
        is_joining = any(member.status.phase == Phase.JOINING and member.key in linked for member in members)
        if self.is_needed(now) or (is_joining and now < self._began_at + TRAINING_WAIT_S):
            return False
        # Members that the mean lacks may have one of their own, if a crash has just cut all links between us.
        others = [member for member in members if is_alive_with_model(member)]
        may_be_split = self.models <= len(others) and any(member.key not in linked for member in others)
        return not may_be_split or now >= self._complete_at + RECONNECT_S

    # -- Plans ---------------------------------------------------------------------------------------

    def _follow_best_plan(self, now: float) -> list[Effect]:
        """Adopt the best of the neighbours' plans, or outbid it with the mean that we have."""
        is_settled = self.stage == MeanStage.SETTLED
        states = (self._states[peer] for peer in self._peers if peer in self._states)
        plans = [Plan.of(state) for state in states if not (is_settled and state.stage == MeanStage.SETTLED)]
        best = max(plans, key=lambda plan: plan.rank, default=self.plan)
        if not best.attempt or best.rank <= self.plan.rank or (is_settled and not self.has_mean):
            return []
        is_same_mean = replace(best, attempt=0) == replace(self.plan, attempt=0)
        if self.has_mean and (is_same_mean or is_settled or not best.digest):
            self.plan = best if is_same_mean else replace(self.plan, attempt=best.attempt + 1)
            return []
        if replace(best, digest=b"") == self.plan:
            self.plan = best
            return []
        assert self._wishes is not None
        return self._start_job(best if best.digest else best.within(self._wishes.plan), now)

    def _propose(self, now: float) -> list[Effect]:
        """Begin a new plan, whose owners are this member and its neighbours. Give up if there are none."""
        assert self._wishes is not None
        ready = [peer for peer in self._peers if self._stage_of(peer) == MeanStage.WORKING]
        self._proposals += 1
        if not ready or self._proposals > PROPOSALS_MAX:
            return self._give_up()
        candidates = sorted([self._membership.key, *ready])
        owners = [key for key in candidates if not (key in self._rejected_owners or self._is_left_out(key))]
        owners = owners or candidates
        prefixes = b"".join(key[:SHORT_KEY_BYTES] for key in owners[: min(OWNERS_MAX, self._wishes.blocks)])
        plan = replace(self._wishes.plan, attempt=self.plan.attempt + 1, owners=prefixes)
        for peer in ready:
            plan = plan.within(Plan.of(self._states[peer]))
        return self._start_job(plan, now)

    def _give_up(self) -> list[Effect]:
        self.stage = MeanStage.SETTLED
        self.plan = Plan()
        return self._drop_job()

    def _drop_job(self) -> list[Effect]:
        job, self.job = self.job, 0
        self._requests.cancel(job)
        self._shares = []
        self._is_hashing = False
        return [ev.DropMean(job)] if job else []

    def _start_job(self, plan: Plan, now: float) -> list[Effect]:
        assert self._wishes is not None
        effects = self._drop_job()
        self._jobs += 1
        self.job = self._jobs
        self.plan = plan
        self.stage = MeanStage.WORKING
        self._has_trees = not plan.digest
        self._progress_at = now
        self._lost = {}
        slices = plan.slices(self._wishes.blocks)
        template = SliceRequest(0, plan.tag, 0, slices, plan.bits, plan.bits)
        count = plan.owner_count
        self._shares = [
            Share(self.job, range(number, slices, count), template, plan.window, self._requests)
            for number in range(count)
        ]
        members = {key[:SHORT_KEY_BYTES]: member for key, member in self._membership.members.items()}
        self._owners = [members.get(plan.owner(number)) for number in range(count)]
        fields = {"attempt": plan.attempt, "owners": count, "slices": slices, "bits": plan.bits}
        return [*effects, ev.BeginMean(self.job, slices, plan.bits, is_final=True), Emit("mean_planned", fields)]

    def _is_left_out(self, key: bytes) -> bool:
        """Return whether most members around us ignore or distrust this one."""
        statuses = {peer: member.status for peer, member in self._peers.items()}
        statuses[self._membership.key] = self._membership.status
        if statuses.pop(key).is_ignored or is_outvoted(key, statuses.values()):
            return True
        return self._is_distrusted_by_most(key, statuses)

    def _has_rejected_owner(self) -> bool:
        """Return whether the plan has an owner that most other owners distrust, and remember such owners.

        Nobody checks an owner's slices. But the other owners see its model, and tell us before their results arrive.
        """
        owners = {owner.key for owner in self._owners if owner is not None and owner.key in self._peers}
        owners |= {self._membership.key for share in self._shares if share.is_owner}
        self._rejected_owners |= {key for key in sorted(owners) if self._is_distrusted_by_most(key, owners - {key})}
        return not self._rejected_owners.isdisjoint(owners)

    def _is_distrusted_by_most(self, key: bytes, voters: Collection[bytes]) -> bool:
        """Return whether most `voters`, and at least two, distrust a member. They are neighbours, or this member."""
        lists = [self._states[peer].distrusts for peer in voters if peer in self._states]
        lists += [self._distrusts] if self._membership.key in voters else []
        votes = sum(key[:SHORT_KEY_BYTES].hex() in keys.hex(" ", -SHORT_KEY_BYTES).split() for keys in lists if keys)
        return votes > max(1, len(voters) // 2)

    @property
    def _distrusts(self) -> bytes:
        distrusted = dict.fromkeys(self._wishes.distrusted if self._wishes else ()) | self._outliers
        prefixes = [key[:SHORT_KEY_BYTES] for key in distrusted if self._membership.is_alive(key)]
        return b"".join(prefixes[:IGNORED_MAX])

    # -- Slices --------------------------------------------------------------------------------------

    def _work(self, now: float) -> list[Effect]:
        awaited = self._awaited(now)
        effects: list[Effect] = []
        has_rejected_owner = not self.plan.digest and self._has_rejected_owner()
        if self._shares and all(share.is_complete for share in self._shares) and not has_rejected_owner:
            effects = [] if self._is_hashing else [ev.DigestMean(self.job)]
            self._is_hashing = True
            return effects
        if not awaited and not any(self._states[peer].held for peer in self._peers if peer in self._states):
            others = (member for member in self._membership.alive() if not self.is_separated_from(member))
            may_connect = any(is_alive_with_model(member) and member.key not in self._peers for member in others)
            return [] if may_connect and now < self._linked_at + RECONNECT_S else self._give_up()
        has_lost_owner = any(map(self._is_owner_lost, range(len(self._shares))))
        if not self.plan.attempt or has_rejected_owner or has_lost_owner or self._is_stalled(now):
            # This includes a neighbour that has just reconnected, and whose state is still on its way.
            if any(self._stage_of(peer) == MeanStage.WAITING for peer in awaited):
                return []
            effects = self._propose(now)
        for number, share in enumerate(self._shares):
            if self._has_trees and not self.plan.digest:
                self._grow_tree(number, share, awaited)
                effects += share.average(now)
            if not (share.is_complete or share.is_owner):
                effects += share.fetch(self._source(number, share), now)
        return effects

    def _on_our_plan(self) -> dict[bytes, MeanState]:
        """Return the states of the neighbours that follow our plan."""
        plan = self.plan
        ours = plan.attempt, plan.owners, plan.slice_blocks, plan.bits
        return {
            peer: state
            for peer in self._peers
            if (state := self._states.get(peer))
            and (state.attempt, state.owners, state.slice_blocks, state.bits) == ours
        }

    def _grow_tree(self, number: int, share: Share, awaited: Collection[bytes]) -> None:
        """Choose our parent, and then our children once every neighbour has chosen its parent."""
        if share.children is not None:
            return
        routed = {peer: state for peer, state in self._on_our_plan().items() if state.routed >> number & 1}
        owner = self._owners[number]
        if share.parent is None:
            if self.plan.owner(number) == self._membership.key[:SHORT_KEY_BYTES]:
                share.parent = self._membership.key
                share.is_owner = True
            elif owner is not None and owner.key in awaited:
                share.parent = owner.key
            elif routed:
                parents = [other.parent for other in self._shares]
                share.parent = min(routed, key=lambda peer: (self._is_left_out(peer), parents.count(peer)))
        if share.parent is not None and all(peer in routed for peer in awaited):
            children = (peer for peer, state in routed.items() if state.via_you >> number & 1)
            share.set_children(peer for peer in children if not self._is_left_out(peer))

    def _source(self, number: int, share: Share) -> bytes | None:
        """Return the neighbour to fetch a share's results from: our parent, or else one that has all of them."""
        states = self._on_our_plan()
        if share.parent in states and states[share.parent].routed >> number & 1 and share.parent not in self._lost:
            return share.parent
        holders = [
            peer
            for peer, state in states.items()
            if state.held >> number & 1 and (self._has_trees or not self._lacks_our_mean(peer))
        ]
        return holders[number % len(holders)] if holders else None

    def _is_owner_lost(self, number: int) -> bool:
        """Return whether a share can no longer arrive, because its owner is gone or the link to it has broken."""
        owner = self._owners[number]
        share = self._shares[number]
        if share.is_complete or self.plan.digest or owner is None:
            return False
        is_lost = not owner.is_alive or (share.parent == owner.key and owner.key in self._lost)
        return is_lost and not any(state.held >> number & 1 for state in self._on_our_plan().values())

    def _lose(self, peer: bytes) -> None:
        self._lost[peer] = None
        self._requests.cancel(self.job, peer)
        for share in self._shares:
            share.on_lost(peer)

    # -- States --------------------------------------------------------------------------------------

    def _send_states(self, now: float) -> list[Effect]:
        is_due = now >= self._send_at
        if is_due:
            self._send_at = now + STATE_EVERY_S
        plan = self.plan
        shares = list(enumerate(self._shares))
        routed = sum(1 << number for number, share in shares if share.parent is not None)
        held = sum(1 << number for number, share in shares if share.is_complete)
        common = self.stage, plan.attempt, plan.owners, plan.slice_blocks, plan.bits, plan.digest, routed
        effects: list[Effect] = []
        for peer in self._peers if self.stage != MeanStage.WAITING else ():
            via_peer = sum(1 << number for number, share in shares if share.parent == peer and peer not in self._lost)
            state = MeanState(*common, via_peer, held, self._distrusts)
            last = self._sent.get(peer)
            # Only a peer that has lost its parent needs `held`, so its changes wait for the next regular state.
            is_news = last is None or replace(last, held=held) != state
            if is_news or (is_due and self._stage_of(peer) != MeanStage.SETTLED):
                self._sent[peer] = state
                effects.append(Send(peer, state))
        return effects
