"""Failure detection: which members are alive. SWIM with suspicion and incarnations (Das, Gupta, Motivala 2002).

Holds the member table. Probes go over open links only; callers pass in the linked peers. What a peer says of itself
over its own link is taken as it is. What it says of other members is a hint: a reported death is only a suspicion here,
which our own probe confirms, or which the suspect refutes by raising its incarnation (its own version number).
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, replace
from typing import Any

from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.events import Effect, Emit, Send
from gossip.protocol.interface.messages import UPDATES_MAX, Phase, State, Status, Update
from gossip.protocol.members.late_refutations import LateRefutations
from gossip.protocol.members.member import Member, is_leaf, is_trained
from gossip.protocol.members.member_table import GONE_KEPT, MemberTable, expired_keys
from gossip.protocol.members.probes import (
    INDIRECT_PROBES,
    PROBE_INTERVAL_S,
    PROBE_TIMEOUT_S,
    PROBES_MAX,
    Asker,
    Probe,
    Probes,
)

__all__ = ["Member", "Membership", "is_trained"]

# Time from suspicion to death in a swarm of up to 8. It grows with log(members): a refutation has further to go.
# A crash is known this long after a connection breaks. If the node just falls silent it is known within 5 s: peers
# silent for longest are probed first, and a suspicion is sent to all linked peers at once. A pause of 2 s is suspected
# after 1.2 s at the earliest, which leaves 1.4 s to refute. Of 1,000 such pauses none ended in a false death; with 2.0
# here two did.
SUSPICION_S = 2.2
LATE_S = 0.3  # a tick later than this means that this process was stopped: peers get that much longer to answer
# Last resort for a member that dies while nobody is linked to it: it is suspected after this long without a new status.
# One arrives about every members/6 s, with a long tail (64 nodes: 10 s, 44 at worst).
SILENT_S = 15.0
SILENT_S_PER_MEMBER = 4.0
INCARNATION_JUMP_MAX = 1_000  # reports that raise a known incarnation by more are errors or malice, and are ignored
INCARNATION_MAX = 2**32 - 1  # the largest that an update can carry
REFUTED_MAX = INCARNATION_MAX - 2**20  # false reports can raise our incarnation up to here; the rest is for restarts
REFUTE_EVERY_S = 0.1  # shortest time between refutations: peers ignore an incarnation that rises too fast
MEMBERS_KNOWN_MAX = 4_096
STATES = tuple(State)
STATUSES_PER_MESSAGE = 3  # messages are filled up to this many statuses of others: 0.9 kB/s per node at 64 nodes
STATUSES_PER_INCARNATION = 2**28  # status numbers start at incarnation * this: above all numbers from before a restart
RETRANSMIT_FACTOR = 3  # a change is sent to others this many times log2(members)


class Membership:
    """The member table, and the probes that keep it up to date."""

    def __init__(self, key: bytes, address: str, rng: random.Random, incarnation: int = 0) -> None:
        self.key = key
        self.address = address
        self.incarnation = min(incarnation, INCARNATION_MAX)
        self._status = Status(sequence=self.incarnation * STATUSES_PER_INCARNATION)
        self._status_fields = asdict(self._status)
        self._changes: dict[str, Any] = {}
        self._cached_update: Update | None = None
        self.members = MemberTable()
        self.banned: dict[bytes, None] = {}  # keys that the owner has banned; ours too, if it is one of them
        self.rolled_back = 0  # sequence number of the owner's latest command to go back to an earlier state
        self.cut_off_from = 0  # members that became unreachable when our last link closed; see isolation.py
        self.late_refutations = LateRefutations(self.members, rng)
        self._rng = rng
        self._has_left = False
        self._probes = Probes()
        self._contact_at: dict[bytes, float] = {}  # linked peer -> when it last sent something, or was probed
        self._listed_at: dict[bytes, float] = {}  # linked peer -> when it last got a member list
        self._next_probe_at = 0.0
        self._has_new_suspicion = False  # a new suspicion must be announced at the next tick
        self._refute_again_at = -math.inf

    # -- Queries -------------------------------------------------------------------------------------

    @property
    def probes(self) -> int:
        """The number of probes in flight, including those on behalf of others."""
        return len(self._probes)

    @property
    def silence_s(self) -> float:
        """Time without a new status after which a member is suspected."""
        return SILENT_S + SILENT_S_PER_MEMBER * min(len(self.members), 2 * self.members.living)

    @property
    def reachable_count(self) -> int:
        """The number of other living members, or 0 while this node is cut off from all of them."""
        return 0 if self.cut_off_from else self.members.living

    def alive(self) -> list[Member]:
        return list(self.members.alive())

    def random_members(self, count: int) -> list[Member]:
        """Return a random sample of about `count` living members, or all members if there are at most `count`."""
        return self.members.random_members(self._rng, count)

    def is_alive(self, peer: bytes) -> bool:
        return peer in self.members and self.members[peer].is_alive

    def own_update(self) -> Update:
        """Return this node's own membership record."""
        status = self.status
        record = self._cached_update
        state = State.LEFT if self._has_left else State.ALIVE
        cached_fields = None if record is None else (record.status, record.state, record.incarnation, record.address)
        if record is None or cached_fields != (status, state, self.incarnation, self.address):
            record = self._cached_update = Update(self.key, self.address, self.incarnation, state, status)
        return record

    @property
    def status(self) -> Status:
        """Our own status. Built when it is read, since most changes are replaced before they are sent."""
        if self._changes:
            self._status_fields |= self._changes
            self._status_fields["sequence"] += 1
            self._status = Status(**self._status_fields)
            self._changes.clear()
        return self._status

    def set_status(self, **changes: Any) -> None:
        """Change fields of our own status; it is sent with the next probes."""
        self._changes.update(changes)

    def set_cut_off(self, members: int) -> None:
        """Record from how many members this node is cut off. Pass 0 once it has a link again."""
        self.cut_off_from = members
        self.set_status(cut_off_from=members)
        self.members.changed |= dict.fromkeys(self.members)  # makes the swarm clock recount every member

    def set_address(self, address: str) -> None:
        """Change our own address ("" if nobody can dial us). The higher incarnation spreads it beyond linked peers."""
        self.address = address
        self.incarnation = min(self.incarnation + 1, INCARNATION_MAX)

    def sample(self, count: int, since: float = -math.inf) -> msg.Members:
        """Build a member list: our own record, then up to `count` others, living ones first.

        Args:
            count: The maximum number of other members.
            since: Members without a model are left out unless their state has changed since this time.
        """
        status = self.status
        has_large_statuses = bool(
            status.scores or status.unfrozen or status.frozen_sketch or status.buffer_sketch or status.scales
        )
        has_large_statuses = has_large_statuses or any(member.status.ignores for member in self.members.values())
        count = min(count, msg.MEMBERS_WITH_SCORES_MAX - 1) if has_large_statuses else count
        relevant = (member for member in self.members.values() if member.since >= since or is_trained(member))
        others = sorted(relevant, key=lambda member: (member.state, member.key))
        living = [member for member in others if member.is_alive]
        if len(living) > count:
            others = self._rng.sample(living, count)
        return msg.Members((self.own_update(), *(member.update() for member in others[:count])))

    def next_deadline(self) -> float:
        suspects = self.members.suspects.values()
        last_verdict_at = min(map(self._answer_due_at, suspects)) + self._suspicion_s() if suspects else math.inf
        return min(last_verdict_at, self._next_probe_at, self._probes.next_deadline())

    # -- Inputs --------------------------------------------------------------------------------------

    def on_tick(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        effects: list[Effect] = []
        if now - self._next_probe_at > LATE_S:
            self._extend_deadlines(now - self._next_probe_at)
        for number, probe in self._probes.overdue(now):
            effects += self._on_probe_timeout(number, probe, now, linked)
        for member in list(self.members.suspects.values()):
            if self._answer_due_at(member) + self._suspicion_s() <= now:
                effects += self._change_state(
                    member, State.DEAD, now, "no answer, and no other member has heard from it"
                )
        if now >= self._next_probe_at:
            effects += self._suspect_silent_members(now)
            for leaf, why in self.late_refutations.take_overdue_leaves(now):
                effects += self._suspect(leaf, now, why)
            effects += self.late_refutations.ask(now, linked)
            # Jitter, because four nodes that probe at the same instant see no more than one does.
            self._next_probe_at = now + PROBE_INTERVAL_S * self._rng.uniform(0.8, 1.0)
            effects += self._probe_next(now, linked)
            self._make_room(now)
        if self._has_new_suspicion:
            self._has_new_suspicion = False
            effects += self.broadcast_updates(linked)
        return effects

    def on_heard(self, peer: bytes, now: float) -> list[Effect]:
        """A message or payload came from `peer`: stop suspecting it."""
        self._contact_at[peer] = now
        self.late_refutations.on_heard(peer)
        return self._on_contact(peer, now) if peer in self.members.suspects else []

    def on_link_up(self, peer: bytes) -> list[Effect]:
        """Send our own record. The peer becomes a member when it sends its own: a link alone does not make it one."""
        return [Send(peer, msg.News(self._updates_for(peer)))]

    def on_link_closed(self, peer: bytes) -> None:
        """Drop the probes of `peer`: without a link, a missing answer says nothing about it."""
        self._contact_at.pop(peer, None)
        self._listed_at.pop(peer, None)
        self._probes.forget(peer)

    def on_link_broken(self, peer: bytes, now: float, reason: str) -> list[Effect]:
        """The connection ended unannounced, the earliest sign of a crash: suspect `peer`, and let others probe it."""
        member = self.members.get(peer)
        if member is None or member.state != State.ALIVE:
            return []
        if is_leaf(member.address, member.status):
            self.late_refutations.on_leaf_lost(peer, now, f"link lost: {reason}")
            return []
        return self._suspect(member, now, f"link lost: {reason}")

    def on_members_request(self, peer: bytes, now: float) -> list[Effect]:
        """Reply with a member list. A newcomer that asks again gets only possible donors and changed members.

        Full lists for a burst of newcomers would saturate the connection of the one member that they can all reach.
        """
        is_newcomer = peer in self.members and self.members[peer].status.phase == Phase.JOINING
        since = self._listed_at.get(peer, -math.inf) if is_newcomer else -math.inf
        self._listed_at[peer] = now
        return [Send(peer, self.sample(msg.MEMBERS_MAX - 1, since))]

    def on_ping(self, peer: bytes, message: msg.Ping, now: float) -> list[Effect]:
        effects = self.on_updates(peer, message.updates, now)
        return [*effects, Send(peer, msg.Ack(message.number, self._updates_for(peer) if message.updates else ()))]

    def on_ping_request(
        self, peer: bytes, message: msg.PingRequest, now: float, linked: Iterable[bytes]
    ) -> list[Effect]:
        effects = self.on_updates(peer, message.updates, now)
        if message.target in set(linked):
            effects += self._ping(message.target, now, on_behalf_of=(peer, message.number))
        return effects

    def on_ack(self, peer: bytes, message: msg.Ack, now: float) -> list[Effect]:
        self._probes.measure(peer, message.number, now)
        effects = self.on_updates(peer, message.updates, now)
        probe = self._probes.get(message.number)
        if probe is None or (peer != probe.target and peer not in (probe.helpers or ())):
            return effects  # this peer was not asked
        del self._probes[message.number]
        if probe.on_behalf_of is not None:
            asker, number = probe.on_behalf_of
            return [*effects, Send(asker, msg.Ack(number, self._updates_for(asker)))]
        return effects + self._on_contact(probe.target, now)

    def ban(self, key: bytes, now: float) -> list[Effect]:
        """The owner has banned `key`: it has left, whatever it and others say from now on. Its samples still count."""
        self.banned[key] = None
        member = self.members.get(key)
        if member is None:
            return []
        self._probes.forget(key)
        member.report = None  # discards its vote on ending the run
        return self._change_state(member, State.LEFT, now, "banned by the owner")

    def on_updates(self, peer: bytes, updates: Sequence[Update], now: float) -> list[Effect]:
        """Merge the records sent by `peer`. Its own record is trusted; those of other members are only hints."""
        effects: list[Effect] = []
        for update in map(self._reset_if_before_rollback, updates) if self.rolled_back else updates:
            if update.key == self.key:
                effects += self._refute(update, now)
            elif update.key in self.banned:
                if update.key not in self.members:
                    effects += self._add_member(replace(update, state=State.LEFT), now, first_hand=False)
            elif update.key not in self.members:
                effects += self._add_member(update, now, first_hand=update.key == peer)
            else:
                effects += self._merge(self.members[update.key], update, now, first_hand=update.key == peer)
        effects += self.late_refutations.correct(peer, updates)
        has_left = any(update.key == peer and update.state == State.LEFT for update in updates)
        return effects if has_left else effects + self._on_contact(peer, now)

    def _reset_if_before_rollback(self, update: Update) -> Update:
        """Return `update`, with a blank status if the member has not applied the owner's latest rollback yet.

        Such a member is treated as a newcomer: it neither exchanges nor serves its model, and its samples and clock do
        not count.
        """
        status = update.status
        if status.command >= self.rolled_back:
            return update
        return replace(update, status=Status(sequence=status.sequence, command=status.command))

    def leave(self, linked: Iterable[bytes]) -> list[Effect]:
        """Tell all linked peers that we leave; they tell the others."""
        self._has_left = True
        return [Send(peer, msg.News((self.own_update(),))) for peer in linked]

    def broadcast_updates(self, linked: Iterable[bytes]) -> list[Effect]:
        """Send our own record to all linked peers now instead of with the next probes."""
        return [effect for peer in linked for effect in self.on_link_up(peer)]

    def broadcast_status(self, linked: Collection[bytes]) -> list[Effect]:
        """Send our record to all neighbours now. Records of others are included unless the swarm is fully connected.

        It counts as fully connected if we are linked with every member, and at most one of them cannot be dialed.
        """
        if len(linked) < self.members.living or self.members.suspects:
            return self.broadcast_updates(linked)
        others = self.alive()
        if any(member.key not in linked for member in others) or sum(not member.address for member in others) > 1:
            return self.broadcast_updates(linked)
        return [Send(peer, msg.News((self.own_update(),))) for peer in linked]

    # -- Merging -------------------------------------------------------------------------------------

    def _refute(self, update: Update, now: float) -> list[Effect]:
        """Refute by raising our incarnation: others believe us suspect, dead or gone, or know a higher one of ours."""
        is_outdated = update.incarnation < self.incarnation
        is_accurate = update.state == State.ALIVE and update.incarnation == self.incarnation
        if self._has_left or is_outdated or is_accurate or now < self._refute_again_at:
            return []
        if update.incarnation > min(self.incarnation + INCARNATION_JUMP_MAX, REFUTED_MAX):
            return [self._incarnation_ignored_event(update)]
        self.incarnation = update.incarnation + 1
        self._refute_again_at = now + REFUTE_EVERY_S
        return [Emit("refuted", {"said": State(update.state).name.lower(), "incarnation": self.incarnation})]

    def _add_member(self, update: Update, now: float, first_hand: bool) -> list[Effect]:
        if update.state >= State.DEAD and not first_hand and len(self.members) - self.members.living >= GONE_KEPT:
            return []  # long gone: removed from our table already, and not yet from the peer's
        if len(self.members) >= MEMBERS_KNOWN_MAX:
            self._make_room(now, room_for=1)
        if len(self.members) >= MEMBERS_KNOWN_MAX:
            return [Emit("members_full", {"peer": update.key.hex()[:8]})]
        # Members that are dead or have left are added too: the swarm's clock counts their samples.
        identity = (update.key, update.address, update.incarnation)
        state = State(update.state)
        member = Member(*identity, state, update.status, now, is_first_hand=first_hand, since=now, cached_update=update)
        self.members[update.key] = member
        self.members.pending.set_remaining(member, self._retransmit_count())
        why = "said so itself" if first_hand else "reported"
        fields = {"peer": member.key.hex()[:8], "address": member.address, "why": why}
        return [Emit("member_" + member.state.name.lower(), fields)]

    def _merge(self, member: Member, update: Update, now: float, first_hand: bool) -> list[Effect]:
        newer = update.incarnation > member.incarnation
        if not first_hand and update.incarnation > member.incarnation + INCARNATION_JUMP_MAX:
            return [self._incarnation_ignored_event(update)]
        self.members.record_status(member, update, now, first_hand)
        if first_hand or newer:
            member.set_address(update.address)
        # A reported death is only a suspicion.
        state = State.SUSPECT if update.state == State.DEAD else STATES[update.state]
        if update.incarnation == member.incarnation:
            # The higher state wins, so a report of life never revives a dead member.
            if state <= member.state or (state == State.LEFT and not first_hand and member.state == State.DEAD):
                return []
            if state == State.SUSPECT and member.key in self._contact_at and now < member.cleared_at + SUSPICION_S:
                return []  # we told it of the suspicion when we heard from it; its refutation is on the way
        elif first_hand or newer:
            # A higher incarnation, or a lower one from the peer itself: our belief is false or of an earlier process.
            member.incarnation = update.incarnation
            self.members.pending.set_remaining(member, self._retransmit_count())
        else:
            return []
        return self._change_state(member, state, now, "said so itself" if first_hand else "reported")

    def _incarnation_ignored_event(self, update: Update) -> Emit:
        return Emit("incarnation_ignored", {"peer": update.key.hex()[:8], "incarnation": update.incarnation})

    def _on_contact(self, peer: bytes, now: float) -> list[Effect]:
        """`peer` was heard from: our own suspicion ends now, that of others once the peer has refuted it."""
        member = self.members.get(peer)
        if member is None or member.state == State.ALIVE:
            return []
        # The peer may not know that it was suspected. Told so, it refutes by raising its incarnation.
        notification = Send(peer, msg.News((member.update(),)))
        if member.state != State.SUSPECT:
            return [notification]  # only its own higher incarnation brings it back
        member.cleared_at = now
        return [notification, *self._change_state(member, State.ALIVE, now, "heard from it")]

    def _change_state(self, member: Member, state: State, now: float, why: str) -> list[Effect]:
        if member.state == state:
            return []
        self.members.set_state(member, state, now)
        self.members.pending.set_remaining(member, self._retransmit_count())
        if state == State.SUSPECT:
            self._next_probe_at = now  # probe it ourselves
        if state == State.DEAD:
            self._probes.forget(member.key)
        return [Emit("member_" + state.name.lower(), {"peer": member.key.hex()[:8], "why": why})]

    def _suspect(self, member: Member, now: float, why: str) -> list[Effect]:
        """Suspect a member on our own evidence.

        Neighbours are notified at once, so that their timeouts start together and the suspect can refute early.
        """
        self._has_new_suspicion = True
        return self._change_state(member, State.SUSPECT, now, why)

    def _extend_deadlines(self, late_s: float) -> None:
        """This process was stopped for `late_s`: allow probed peers and suspects that much longer."""
        self._probes.extend_deadlines(late_s)
        for suspect in self.members.suspects.values():
            suspect.since += late_s

    def _make_room(self, now: float, room_for: int = 0) -> None:
        for key in expired_keys(self.members.values(), now, room_for) if len(self.members) > GONE_KEPT else ():
            del self.members[key]

    def _suspect_silent_members(self, now: float) -> list[Effect]:
        timeout_s = self.silence_s
        silent = self.members.silent_since(now - timeout_s)
        for member in silent:
            member.heard_at = now  # one suspicion per silence
        why = f"no new status for {timeout_s:.0f} s"
        return [effect for member in silent for effect in self._suspect(member, now, why)]

    # -- Probing -------------------------------------------------------------------------------------

    def _probe_next(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Probe a suspect, else the peer silent for longest; then a second one, without updates, if silent for 1 s.

        Dead and unknown peers are probed too if there is a link: their answer is what brings them back.
        """
        candidates = [p for p in linked if self.members.state_of(p) != State.LEFT]
        busy = {probe.target for probe in self._probes.values()}
        free = [peer for peer in candidates if peer not in busy]
        self._rng.shuffle(free)
        suspects = [peer for peer in free if peer in self.members.suspects]
        last_contact_at = {peer: self._contact_at.get(peer, -math.inf) for peer in suspects or free}
        targets = heapq.nsmallest(2, last_contact_at, key=last_contact_at.__getitem__)
        if len(targets) == 2 and now - last_contact_at[targets[1]] < PROBE_INTERVAL_S:
            del targets[1]
        return [effect for index, peer in enumerate(targets) for effect in self._ping(peer, now, is_brief=index > 0)]

    def _ping(self, target: bytes, now: float, *, on_behalf_of: Asker = None, is_brief: bool = False) -> list[Effect]:
        if len(self._probes) >= PROBES_MAX:
            return [Emit("probe_skipped", {"peer": target.hex()[:8], "under_way": len(self._probes)})]
        self._contact_at[target] = now
        number = self._probes.begin(target, now, on_behalf_of, target in self.members)
        updates = () if is_brief else self._updates_for(target)
        return [Send(target, msg.Ping(number, updates))]

    def _on_probe_timeout(self, number: int, probe: Probe, now: float, linked: Iterable[bytes]) -> list[Effect]:
        if probe.on_behalf_of is not None or probe.helpers is not None:
            del self._probes[number]
            if probe.on_behalf_of is not None or self.members.state_of(probe.target) != State.ALIVE:
                return []
            return self._suspect(self.members[probe.target], now, "no answer, directly or through others")
        candidates = [peer for peer in linked if peer != probe.target and self.is_alive(peer)]
        probe.helpers = tuple(self._rng.sample(candidates, min(INDIRECT_PROBES, len(candidates))))
        probe.deadline = now + self._probes.timeout_s(probe.target)
        return [Send(peer, msg.PingRequest(number, probe.target, self._updates_for(peer))) for peer in probe.helpers]

    def _updates_for(self, peer: bytes) -> tuple[Update, ...]:
        """Return the records to attach to a message: our own, pending changes (least sent first), then other members'.

        The other members are drawn at random. In a fixed order, each neighbour would always get the same ones.
        """
        members = self.members
        selected = members.pending.least_sent(UPDATES_MAX - 1, exclude=peer)
        if len(selected) < STATUSES_PER_MESSAGE:
            selected += members.draw(
                self._rng, STATUSES_PER_MESSAGE - len(selected), exclude=(peer, *(m.key for m in selected))
            )
        recipient = members.get(peer)
        if recipient is not None and recipient.state != State.ALIVE:
            selected = [recipient, *selected[: UPDATES_MAX - 2]]
        for member in selected:
            if member.sends_left:
                members.pending.set_remaining(member, member.sends_left - 1)
        return (self.own_update(), *[member.update() for member in selected])

    def _answer_due_at(self, suspect: Member) -> float:
        return suspect.since + self._probes.timeout_s(suspect.key) - PROBE_TIMEOUT_S

    def _suspicion_s(self) -> float:
        return SUSPICION_S * max(1.0, math.log2(self.members.living + 1) / 3)

    def _retransmit_count(self) -> int:
        return RETRANSMIT_FACTOR * max(1, len(self.members)).bit_length()
