"""The table of all known members, with indices for frequent queries.

The indices give the live members, the *suspects* (members that may have crashed), the changes that still have to be
gossiped, and the members that have been silent for longest. Scanning the table for each query would take most of a
node's time in a swarm of a thousand members.

A member is *gone* if it is dead or has left.
"""

import random
from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice, takewhile

from gossip.swarm.protocol.interface.messages import Phase, State, Update
from gossip.swarm.protocol.members.member import Member, ReportedScores

ENDING_PHASES = (Phase.SETTLING, Phase.DONE)
# Gone members stay in the table for three reasons: their samples still count towards the run's progress, they may
# return, and peers that believe them alive must be corrected. To bound the table, a gone member is dropped after
# GONE_RETENTION_S, unless it is among the GONE_MEMBERS_KEPT most recently gone members.
GONE_MEMBERS_KEPT = 1_024
GONE_RETENTION_S = 3_600.0


class MemberTable(dict[bytes, Member]):
    """Members by key. Change a state with `set_state` and a status with `record_status`: they update the indices."""

    def __init__(self) -> None:
        super().__init__()
        self.pending = PendingChanges()
        self.suspects: dict[bytes, Member] = {}
        self.ending_members: dict[bytes, None] = {}  # members that want the run to end, or have ended it
        self.scores_by_member: dict[bytes, ReportedScores] = {}  # per-class scores of the members that report any
        self._living: OrderedDict[bytes, Member] = OrderedDict()  # oldest status first
        self._gone: dict[bytes, Member] = {}
        self._keys_by_liveness = {True: IndexedSet(), False: IndexedSet()}  # keys by is_alive, for `draw`

    def __setitem__(self, key: bytes, member: Member) -> None:
        if key in self:
            del self[key]
        super().__setitem__(key, member)
        self._index_status(member)
        self._add_to_indices(member)

    def __delitem__(self, key: bytes) -> None:
        self._remove_from_indices(self[key])
        self.pending.set_remaining(self[key], 0)
        self.ending_members.pop(key, None)
        self.scores_by_member.pop(key, None)
        super().__delitem__(key)

    # -- Changes -------------------------------------------------------------------------------------

    def record_status(self, member: Member, update: Update, now: float, first_hand: bool) -> None:
        """Record a status of `member`, received directly (`first_hand`) or through a peer, and update the indices."""
        if member.record_status(update, now, first_hand):
            self._index_status(member)
            if member.is_alive:
                self._living.move_to_end(member.key)

    def set_state(self, member: Member, state: State, now: float) -> None:
        """Set the state that `member` is believed to be in."""
        self._remove_from_indices(member)
        member.state = state
        member.since = now
        self._add_to_indices(member)

    def on_stall(self, seconds: float) -> None:
        """Exclude `seconds` of process suspension from the age of all statuses. Peers may have been suspended too."""
        for member in self.values():
            member.heard_at += seconds

    def _index_status(self, member: Member) -> None:
        if member.status.wants_end or member.status.phase in ENDING_PHASES:
            self.ending_members[member.key] = None
        elif self.ending_members:
            self.ending_members.pop(member.key, None)
        if member.status.scores:
            self.scores_by_member.setdefault(member.key, ReportedScores()).record_status(member.status)

    def _add_to_indices(self, member: Member) -> None:
        (self._living if member.is_alive else self._gone)[member.key] = member
        self._keys_by_liveness[member.is_alive].add(member.key)
        if member.state == State.SUSPECT:
            self.suspects[member.key] = member

    def _remove_from_indices(self, member: Member) -> None:
        del (self._living if member.is_alive else self._gone)[member.key]
        self._keys_by_liveness[member.is_alive].discard(member.key)
        self.suspects.pop(member.key, None)

    # -- Queries -------------------------------------------------------------------------------------

    @property
    def alive_count(self) -> int:
        """The number of living members, including suspects."""
        return len(self._living)

    def state_of(self, key: bytes) -> State | None:
        """Return the state of the member with this key, or None if there is no such member."""
        return self[key].state if key in self else None

    def alive(self) -> Iterable[Member]:
        """Return the living members, oldest status first."""
        return self._living.values()

    def silent_since(self, cutoff: float) -> list[Member]:
        """Return the members in state ALIVE without a new status since `cutoff`."""
        silent = takewhile(lambda member: member.heard_at < cutoff, self._living.values())
        return [member for member in silent if member.state == State.ALIVE]

    def gone(self) -> Iterable[Member]:
        """Return the members that are dead or have left."""
        return self._gone.values()

    def random_members(self, rng: random.Random, count: int) -> list[Member]:
        """Return a random sample of about `count` living members, or all members if there are at most `count`."""
        if len(self) <= count:
            return list(self.values())
        living = self._keys_by_liveness[True].keys
        return [self[key] for key in dict.fromkeys(rng.choices(living, k=count))] if living else []

    def draw(self, rng: random.Random, count: int, exclude: Iterable[bytes] = ()) -> list[Member]:
        """Return up to `count` random members other than `exclude`.

        Gone members make up at most half of the draws on average, although a long run has far more gone members than
        live members.
        """
        living = self._keys_by_liveness[True].keys
        gone = self._keys_by_liveness[False].keys
        pool_size = len(living) + min(len(living), len(gone))
        chosen = dict.fromkeys(exclude)
        excluded_count = len(chosen)
        if pool_size <= 2 * (excluded_count + count):
            candidates = [key for key in (*living, *rng.sample(gone, pool_size - len(living))) if key not in chosen]
            return [self[key] for key in rng.sample(candidates, min(count, len(candidates)))]
        while len(chosen) < excluded_count + count:
            keys = living if rng.random() * pool_size < len(living) else gone
            chosen[keys[int(rng.random() * len(keys))]] = None
        return [self[key] for key in islice(chosen, excluded_count, None)]


class IndexedSet:
    """A set of keys that supports random choice in constant time, through the unordered list `keys`."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self._index_by_key: dict[bytes, int] = {}

    def add(self, key: bytes) -> None:
        self._index_by_key[key] = len(self.keys)
        self.keys.append(key)

    def discard(self, key: bytes) -> None:
        """Remove `key` in constant time, by moving the last key of the list into its place."""
        index = self._index_by_key.pop(key)
        last = self.keys.pop()
        if last != key:
            self.keys[index] = last
            self._index_by_key[last] = index


class PendingChanges:
    """Tracks the members whose latest change must still be gossiped, and how many more times."""

    def __init__(self) -> None:
        self._by_sends_left: dict[int, dict[bytes, Member]] = {}

    def set_remaining(self, member: Member, times: int) -> None:
        """Send the last change of `member` this many more times."""
        if member.sends_left:
            bucket = self._by_sends_left[member.sends_left]
            del bucket[member.key]
            if not bucket:
                del self._by_sends_left[member.sends_left]
        member.sends_left = times
        if times:
            self._by_sends_left.setdefault(times, {})[member.key] = member

    def least_sent(self, count: int, exclude: bytes) -> list[Member]:
        """Return up to `count` members other than `exclude`, starting with the least often gossiped changes."""
        selected: list[Member] = []
        for times in sorted(self._by_sends_left, reverse=True) if self._by_sends_left else ():
            for member in self._by_sends_left[times].values():
                if member.key != exclude:
                    selected.append(member)
                    if len(selected) == count:
                        return selected
        return selected


def expired_keys(members: Iterable[Member], now: float, room_for: int = 0) -> list[bytes]:
    """Return the keys of the dead and departed members that can be dropped from the table.

    These are the members beyond the newest GONE_MEMBERS_KEPT that have been gone for longer than GONE_RETENTION_S.

    Args:
        members: All members in the table.
        now: The current time in seconds.
        room_for: The minimum number of keys to return. The oldest gone members are included early if necessary.
    """
    gone = sorted((member for member in members if not member.is_alive), key=lambda member: (-member.since, member.key))
    old = [member.key for member in gone[GONE_MEMBERS_KEPT:] if now - member.since > GONE_RETENTION_S]
    return old if len(old) >= room_for else [member.key for member in gone[-room_for:]]
