"""Tracks which members are alive, using the SWIM failure detector (Das, Gupta, Motivala 2002).

Nodes send *probes* (pings) over their open links, and attach membership records (`Update`) to them. A record holds a
member's liveness state and its status.

A record that a peer sends about itself is *first-hand*, and is trusted. A record about another member is only a hint: a
member that is reported dead merely becomes a *suspect*. Either our own probe confirms the death, or the suspect
*refutes* the report by raising its *incarnation*, a version number that only the member itself may raise.

Methods do no I/O. They return *effects*, such as messages to send, which the caller executes.
"""

import heapq
import math
import random
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from typing import Any

from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.messages import UPDATES_MAX, Phase, State, Status, Update
from gossip.swarm.protocol.members.late_refutations import LateRefutations
from gossip.swarm.protocol.members.member import Member, is_alive_with_model, is_leaf
from gossip.swarm.protocol.members.member_table import GONE_MEMBERS_KEPT, MemberTable, expired_keys
from gossip.swarm.protocol.members.probes import (
    INDIRECT_PROBES,
    PROBE_INTERVAL_S,
    PROBE_TIMEOUT_S,
    PROBES_MAX,
    Probe,
    ProbeRequester,
    Probes,
)

__all__ = ["Member", "Membership", "is_alive_with_model"]

# Time until a suspect is declared dead, in a swarm of up to 8 members. It grows with log(members), because a refutation
# needs more hops in a larger swarm.
# A crash that breaks a connection is detected after this time. A node that just falls silent is detected within 5 s,
# because the peers that have been silent for longest are probed first, and a suspicion is broadcast immediately.
# A node that freezes for 2 s is suspected after 1.2 s at the earliest, so it has 1.4 s to refute when it wakes up. With
# a lower value, such a node is occasionally declared dead.
SUSPICION_S = 2.2
# If a tick is late by more than this, our process was suspended, and the peers' deadlines are extended by the delay.
TICK_DELAY_MAX_S = 0.3
# A member that has no links is never probed. To detect its death, any member is suspected after SILENT_S +
# SILENT_S_PER_MEMBER x members seconds without a new status. Normally, each member's status arrives about every
# members/6 seconds, with a long tail (with 64 nodes: 10 s on average, 44 s at worst).
SILENT_S = 15.0
SILENT_S_PER_MEMBER = 4.0
INCARNATION_JUMP_MAX = 1_000  # reports that raise a known incarnation by more are errors or malice, and are ignored
INCARNATION_MAX = 2**32 - 1  # the largest incarnation that the wire format allows
# Refutations may raise our incarnation up to this value. Higher values are reserved for restarts, so that false reports
# cannot use them up.
REFUTATION_INCARNATION_MAX = INCARNATION_MAX - 2**20
REFUTE_EVERY_S = 0.1  # shortest time between refutations: peers ignore an incarnation that rises too fast
MEMBERS_KNOWN_MAX = 4_096
STATES = tuple(State)
# Random members' records are added to a message until it has this many. With 64 nodes, this costs each node 0.9 kB/s.
STATUSES_PER_MESSAGE = 3
# Status sequence numbers start at the incarnation times this value, so that they exceed all numbers from before a
# restart.
STATUSES_PER_INCARNATION = 2**28
RETRANSMIT_FACTOR = 3  # each change is gossiped RETRANSMIT_FACTOR x log2(members) times


class Membership:
    """The member table, and the probes that keep it up to date."""

    def __init__(self, key: bytes, address: str, rng: random.Random, incarnation: int = 0) -> None:
        self.key = key
        self.address = address
        self.incarnation = min(incarnation, INCARNATION_MAX)
        self._status = Status(sequence=self.incarnation * STATUSES_PER_INCARNATION)
        self._status_fields = asdict(self._status)
        self._pending_status_changes: dict[str, Any] = {}
        self._cached_update: Update | None = None
        self.members = MemberTable()
        self.banned: dict[bytes, None] = {}  # keys that the owner has banned, possibly including our own key
        self.rolled_back = 0  # sequence number of the owner's latest command to go back to an earlier state
        self.cut_off_from = 0  # number of members that became unreachable when our last link closed (isolation.py)
        self.is_link_full = False  # the link or its cap limits the exchanges, so that probes take bytes from them
        self.late_refutations = LateRefutations(self.members, rng)
        self._rng = rng
        self._has_left = False
        self._probes = Probes()
        self._contact_at: dict[bytes, float] = {}  # linked peer -> when it last sent something, or was probed
        self._member_list_sent_at: dict[bytes, float] = {}  # linked peer -> when it last got a member list
        self._next_probe_at = 0.0
        self._has_new_suspicion = False  # a new suspicion must be announced at the next tick
        self._refute_again_at = -math.inf

    # -- Queries -------------------------------------------------------------------------------------

    @property
    def probes(self) -> int:
        """The number of probes in flight, including probes that we send on behalf of peers."""
        return len(self._probes)

    @property
    def silence_s(self) -> float:
        """Time without a new status after which a member is suspected."""
        return SILENT_S + SILENT_S_PER_MEMBER * min(len(self.members), 2 * self.members.alive_count)

    @property
    def reachable_count(self) -> int:
        """The number of other living members, or 0 while this node is cut off from all of them."""
        return 0 if self.cut_off_from else self.members.alive_count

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
        """Our own status. It is built lazily, since most changes are overwritten before they are sent."""
        if self._pending_status_changes:
            self._status_fields |= self._pending_status_changes
            self._status_fields["sequence"] += 1
            self._status = Status(**self._status_fields)
            self._pending_status_changes.clear()
        return self._status

    def set_status(self, **changes: Any) -> None:
        """Change fields of our own status; it is sent with the next probes."""
        self._pending_status_changes.update(changes)

    def set_cut_off(self, members: int) -> None:
        """Record how many members this node has lost contact with. Pass 0 once it has a link again."""
        self.cut_off_from = members
        self.set_status(cut_off_from=members)

    def set_address(self, address: str) -> None:
        """Change our own address ("" if nobody can dial us).

        The incarnation is raised, because members accept a forwarded address only with a higher incarnation.
        """
        self.address = address
        self.incarnation = min(self.incarnation + 1, INCARNATION_MAX)

    def sample(self, count: int, since: float = -math.inf) -> msg.Members:
        """Build a member list: our own record, then the records of up to `count` other members, live members first.

        Args:
            count: The maximum number of other members.
            since: Members without a model are left out unless their state has changed since this time.
        """
        status = self.status
        has_large_statuses = bool(
            status.scores or status.unfrozen or status.frozen_sketch or status.buffer_sketch or status.scales
        )
        has_large_statuses = has_large_statuses or any(
            member.status.ignores or member.status.metrics for member in self.members.values()
        )
        count = min(count, msg.MEMBERS_WITH_SCORES_MAX - 1) if has_large_statuses else count
        if any(member.status.streams or member.status.held_out for member in self.members.values()):
            count = min(count, msg.MEMBERS_WITH_DATA_MAX - 1)
        relevant = (member for member in self.members.values() if member.since >= since or is_alive_with_model(member))
        others = sorted(relevant, key=lambda member: (member.state, member.key))
        living = [member for member in others if member.is_alive]
        if len(living) > count:
            others = self._rng.sample(living, count)
        return msg.Members((self.own_update(), *(member.update() for member in others[:count])))

    def next_deadline(self) -> float:
        suspects = self.members.suspects.values()
        first_suspect_expires_at = (
            min(map(self._suspicion_timeout_start, suspects)) + self._suspicion_s() if suspects else math.inf
        )
        return min(first_suspect_expires_at, self._next_probe_at, self._probes.next_deadline())

    # -- Inputs --------------------------------------------------------------------------------------

    def on_tick(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        effects: list[Effect] = []
        if now - self._next_probe_at > TICK_DELAY_MAX_S:
            self._extend_deadlines(now - self._next_probe_at)
        for number, probe in self._probes.overdue(now):
            effects += self._on_probe_timeout(number, probe, now, linked)
        for member in list(self.members.suspects.values()):
            if self._suspicion_timeout_start(member) + self._suspicion_s() <= now:
                effects += self._change_state(
                    member, State.DEAD, now, "no answer, and no other member has heard from it"
                )
        if now >= self._next_probe_at:
            effects += self._suspect_silent_members(now)
            for leaf, reason in self.late_refutations.take_overdue_leaves(now):
                effects += self._suspect(leaf, now, reason)
            effects += self.late_refutations.request_refutations(now, linked)
            # Add jitter: probes of different nodes detect a crash sooner if they are spread out in time.
            self._next_probe_at = now + PROBE_INTERVAL_S * self._rng.uniform(0.8, 1.0)
            effects += self._probe_next(now, linked)
            effects += self._probe_for_status(now, linked)
            self._drop_expired_members(now)
        if self._has_new_suspicion:
            self._has_new_suspicion = False
            effects += self.broadcast_updates(linked)
        return effects

    def on_heard(self, peer: bytes, now: float) -> list[Effect]:
        """Record that a message arrived from `peer`, and stop suspecting that peer."""
        self._contact_at[peer] = now
        self._probes.on_heard(peer)
        self.late_refutations.on_heard(peer)
        return self._on_contact(peer, now) if peer in self.members.suspects else []

    def on_link_up(self, peer: bytes) -> list[Effect]:
        """Send our own record to a newly linked peer. The peer becomes a member only when it sends us its record."""
        return [Send(peer, msg.News(self._updates_for(peer)))]

    def on_link_closed(self, peer: bytes) -> None:
        """Cancel the probes of `peer`. Without a link, a missing answer does not indicate a crash."""
        self._contact_at.pop(peer, None)
        self._member_list_sent_at.pop(peer, None)
        self._probes.forget(peer)

    def on_link_broken(self, peer: bytes, now: float, reason: str) -> list[Effect]:
        """Suspect `peer`, because its connection closed without notice, which is the earliest sign of a crash."""
        member = self.members.get(peer)
        if member is None or member.state != State.ALIVE:
            return []
        if is_leaf(member.address, member.status):
            self.late_refutations.on_leaf_lost(peer, now, f"link lost: {reason}")
            return []
        return self._suspect(member, now, f"link lost: {reason}")

    def on_members_request(self, peer: bytes, now: float) -> list[Effect]:
        """Reply with a member list.

        If a joining node asks again, it gets only the members that have a model or whose state has changed. When many
        nodes join through one member, repeated full lists would saturate that member's connection.
        """
        is_newcomer = peer in self.members and self.members[peer].status.phase == Phase.JOINING
        since = self._member_list_sent_at.get(peer, -math.inf) if is_newcomer else -math.inf
        self._member_list_sent_at[peer] = now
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
        """Mark a banned member as LEFT, regardless of later reports."""
        self.banned[key] = None
        member = self.members.get(key)
        if member is None:
            return []
        self._probes.forget(key)
        member.report = None  # discards its vote on ending the run
        return self._change_state(member, State.LEFT, now, "banned by the owner")

    def on_updates(self, peer: bytes, updates: Sequence[Update], now: float) -> list[Effect]:
        """Merge the records sent by `peer`. Only the record about `peer` itself is trusted."""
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
        effects += self.late_refutations.send_missed_refutations(peer, updates)
        has_left = any(update.key == peer and update.state == State.LEFT for update in updates)
        return effects if has_left else effects + self._on_contact(peer, now)

    def _reset_if_before_rollback(self, update: Update) -> Update:
        """Return `update`, with a blank status if the member has not applied the owner's latest rollback yet.

        Such a member is treated like a joining node: we do not average with it or download its model, and we ignore its
        sample counts and run time.
        """
        status = update.status
        if status.command >= self.rolled_back:
            return update
        return replace(update, status=Status(sequence=status.sequence, command=status.command))

    def leave(self, linked: Iterable[bytes]) -> list[Effect]:
        """Tell all linked peers that we are leaving. They gossip this to the rest of the swarm."""
        self._has_left = True
        return [Send(peer, msg.News((self.own_update(),))) for peer in linked]

    def broadcast_updates(self, linked: Iterable[bytes]) -> list[Effect]:
        """Send our own record to all linked peers now instead of with the next probes."""
        return [effect for peer in linked for effect in self.on_link_up(peer)]

    # -- Merging -------------------------------------------------------------------------------------

    def _refute(self, update: Update, now: float) -> list[Effect]:
        """Raise our incarnation if a record about this node says that it is not alive, or has a higher incarnation."""
        is_outdated = update.incarnation < self.incarnation
        is_accurate = update.state == State.ALIVE and update.incarnation == self.incarnation
        if self._has_left or is_outdated or is_accurate or now < self._refute_again_at:
            return []
        if update.incarnation > min(self.incarnation + INCARNATION_JUMP_MAX, REFUTATION_INCARNATION_MAX):
            return [self._incarnation_ignored_event(update)]
        self.incarnation = update.incarnation + 1
        self._refute_again_at = now + REFUTE_EVERY_S
        # "said" is the state that the refuted record claimed for this node.
        return [Emit("refuted", {"said": State(update.state).name.lower(), "incarnation": self.incarnation})]

    def _add_member(self, update: Update, now: float, first_hand: bool) -> list[Effect]:
        if (
            update.state >= State.DEAD
            and not first_hand
            and len(self.members) - self.members.alive_count >= GONE_MEMBERS_KEPT
        ):
            return []  # we probably dropped this long-gone member already, so do not add it again
        if len(self.members) >= MEMBERS_KNOWN_MAX:
            self._drop_expired_members(now, room_for=1)
        if len(self.members) >= MEMBERS_KNOWN_MAX:
            return [Emit("members_full", {"peer": update.key.hex()[:8]})]
        # Members that are dead or have left are added too, because they may have voted to end the run.
        identity = (update.key, update.address, update.incarnation)
        state = State(update.state)
        member = Member(*identity, state, update.status, now, is_first_hand=first_hand, since=now, cached_update=update)
        self.members[update.key] = member
        self.members.pending.set_remaining(member, self._retransmit_count())
        reason = "said so itself" if first_hand else "reported"
        fields = {"peer": member.key.hex()[:8], "address": member.address, "why": reason}
        return [Emit("member_" + member.state.name.lower(), fields)]

    def _merge(self, member: Member, update: Update, now: float, first_hand: bool) -> list[Effect]:
        has_newer_incarnation = update.incarnation > member.incarnation
        if not first_hand and update.incarnation > member.incarnation + INCARNATION_JUMP_MAX:
            return [self._incarnation_ignored_event(update)]
        was_joining = member.status.phase == Phase.JOINING
        self.members.record_status(member, update, now, first_hand)
        if was_joining and is_alive_with_model(member):  # the progress is too slow until all know how many they are
            self.members.pending.set_remaining(member, self._retransmit_count())
        if first_hand or has_newer_incarnation:
            member.set_address(update.address)
        # A reported death is only a suspicion.
        state = State.SUSPECT if update.state == State.DEAD else STATES[update.state]
        if update.incarnation == member.incarnation:
            # At the same incarnation, the later state in ALIVE, SUSPECT, DEAD, LEFT wins. A stale ALIVE record
            # therefore cannot revive a dead member.
            if state <= member.state or (state == State.LEFT and not first_hand and member.state == State.DEAD):
                return []
            if state == State.SUSPECT and member.key in self._contact_at and now < member.cleared_at + SUSPICION_S:
                return []  # we have just told the member of the suspicion, so its refutation is on the way
        elif first_hand or has_newer_incarnation:
            # Accept a higher incarnation from any peer. Accept a lower incarnation from the member itself, because our
            # stored value must then be forged or belong to an earlier process.
            member.incarnation = update.incarnation
            self.members.pending.set_remaining(member, self._retransmit_count())
        else:
            return []
        return self._change_state(member, state, now, "said so itself" if first_hand else "reported")

    def _incarnation_ignored_event(self, update: Update) -> Emit:
        return Emit("incarnation_ignored", {"peer": update.key.hex()[:8], "incarnation": update.incarnation})

    def _on_contact(self, peer: bytes, now: float) -> list[Effect]:
        """Stop suspecting `peer`, which has just answered. Other nodes keep suspecting it until it refutes."""
        member = self.members.get(peer)
        if member is None or member.state == State.ALIVE:
            return []
        # The peer may not know that it was suspected. Send it our record of it, so that it can refute.
        notification = Send(peer, msg.News((member.update(),)))
        if member.state != State.SUSPECT:
            return [notification]  # a dead or departed member is revived only by raising its incarnation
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

    def _suspect(self, member: Member, now: float, reason: str) -> list[Effect]:
        """Suspect a member on our own evidence.

        Neighbours are notified immediately, so that their timeouts start together and the suspect can refute early.
        """
        self._has_new_suspicion = True
        return self._change_state(member, State.SUSPECT, now, reason)

    def _extend_deadlines(self, late_s: float) -> None:
        """Give probed peers and suspects `late_s` more time, because this process was suspended for that long."""
        self._probes.extend_deadlines(late_s)
        for suspect in self.members.suspects.values():
            suspect.since += late_s

    def _drop_expired_members(self, now: float, room_for: int = 0) -> None:
        for key in expired_keys(self.members.values(), now, room_for) if len(self.members) > GONE_MEMBERS_KEPT else ():
            del self.members[key]

    def _suspect_silent_members(self, now: float) -> list[Effect]:
        timeout_s = self.silence_s
        silent = self.members.silent_since(now - timeout_s)
        for member in silent:
            member.heard_at = now  # restart the timer, so that the same silence does not cause another suspicion
        reason = f"no new status for {timeout_s:.0f} s"
        return [effect for member in silent for effect in self._suspect(member, now, reason)]

    # -- Probing -------------------------------------------------------------------------------------

    def _probe_next(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Probe a suspect or, if there is none, the peer that has been silent for longest.

        The next such peer also gets a probe, without attached records, if it has been silent for PROBE_INTERVAL_S.
        Linked peers that are dead or unknown are probed too, because an answer restores their membership.
        """
        candidates = [p for p in linked if self.members.state_of(p) != State.LEFT]
        probed_peers = {probe.target for probe in self._probes.values()}
        unprobed_peers = [peer for peer in candidates if peer not in probed_peers]
        self._rng.shuffle(unprobed_peers)
        suspects = [peer for peer in unprobed_peers if peer in self.members.suspects]
        last_contact_at = {peer: self._contact_at.get(peer, -math.inf) for peer in suspects or unprobed_peers}
        targets = heapq.nsmallest(2, last_contact_at, key=last_contact_at.__getitem__)
        if len(targets) == 2 and now - last_contact_at[targets[1]] < PROBE_INTERVAL_S:
            del targets[1]
        return [
            effect for index, peer in enumerate(targets) for effect in self._ping(peer, now, omits_records=index > 0)
        ]

    def _probe_for_status(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Probe the peer with the oldest status, if every member could have been probed in turn since it came.

        A peer that exchanges with us is never silent, and a full link does not forward its status.
        """
        due_at = now - PROBE_INTERVAL_S * (self.members.alive_count + 1)
        peers = set(linked) - {probe.target for probe in self._probes.values()}
        overdue = [member.key for member in self.members.silent_since(due_at) if member.key in peers]
        return self._ping(overdue[0], now) if overdue else []

    def _ping(
        self, target: bytes, now: float, *, on_behalf_of: ProbeRequester = None, omits_records: bool = False
    ) -> list[Effect]:
        if len(self._probes) >= PROBES_MAX:
            return [Emit("probe_skipped", {"peer": target.hex()[:8], "under_way": len(self._probes)})]
        self._contact_at[target] = now
        number = self._probes.begin(target, now, on_behalf_of, target in self.members)
        updates = () if omits_records else self._updates_for(target)
        return [Send(target, msg.Ping(number, updates))]

    def _on_probe_timeout(self, number: int, probe: Probe, now: float, linked: Iterable[bytes]) -> list[Effect]:
        # A target that we have heard is alive. Its answer waits on a full link, which indirect probes would fill more.
        if probe.on_behalf_of is not None or probe.has_heard_target:
            del self._probes[number]
            return []
        if probe.helpers is not None:
            del self._probes[number]
            if self.members.state_of(probe.target) != State.ALIVE:
                return []
            return self._suspect(self.members[probe.target], now, "no answer, directly or through others")
        candidates = [peer for peer in linked if peer != probe.target and self.is_alive(peer)]
        probe.helpers = tuple(self._rng.sample(candidates, min(INDIRECT_PROBES, len(candidates))))
        probe.deadline = now + self._probes.timeout_s(probe.target)
        return [Send(peer, msg.PingRequest(number, probe.target, self._updates_for(peer))) for peer in probe.helpers]

    def _updates_for(self, peer: bytes) -> tuple[Update, ...]:
        """Return the records to attach to a message: our own record, pending changes, and some random members.

        The least often sent changes come first. The remaining members are random because, with a fixed rotation, each
        peer would always hear about the same members. A full link carries none to a peer that is linked to every
        member, and so hears from each itself: with 8 members on 38 kbit/s, they would take half of the link.
        """
        members = self.members
        selected = members.pending.least_sent(UPDATES_MAX - 1, exclude=peer)
        recipient = members.get(peer)
        hears_all = recipient is not None and recipient.status.links >= members.alive_count
        if len(selected) < STATUSES_PER_MESSAGE and not (hears_all and self.is_link_full):
            selected += members.draw(
                self._rng, STATUSES_PER_MESSAGE - len(selected), exclude=(peer, *(m.key for m in selected))
            )
        if recipient is not None and recipient.state != State.ALIVE:
            selected = [recipient, *selected[: UPDATES_MAX - 2]]
        for member in selected:
            if member.sends_left:
                members.pending.set_remaining(member, member.sends_left - 1)
        return (self.own_update(), *[member.update() for member in selected])

    def _suspicion_timeout_start(self, suspect: Member) -> float:
        """Return when the suspicion timeout starts: later than the suspicion itself if probes of `suspect` are slow."""
        return suspect.since + self._probes.timeout_s(suspect.key) - PROBE_TIMEOUT_S

    def _suspicion_s(self) -> float:
        return SUSPICION_S * max(1.0, math.log2(self.members.alive_count + 1) / 3)

    def _retransmit_count(self) -> int:
        return RETRANSMIT_FACTOR * max(1, len(self.members)).bit_length()
