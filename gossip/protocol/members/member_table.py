"""The member table, with indices for frequent queries.

The number of living members, the suspects, the changes still to be sent and the members silent for longest are found
without a scan of the table. In a swarm of a thousand such scans would take most of a node's time.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice, takewhile

from gossip.protocol.interface.messages import Phase, State, Update
from gossip.protocol.members.member import Member, ToldScores

ENDING = (Phase.SETTLING, Phase.DONE)
# Dead and departed members are kept because their samples still count, they may come back, and a peer that believes
# them alive has to be corrected. To bound the table, all but the newest GONE_KEPT are dropped after KEPT_S.
GONE_KEPT = 1_024
KEPT_S = 3_600.0


class MemberTable(dict[bytes, Member]):
    """Members by key. Change a state with `set_state` and a status with `hear`: they update the indices."""

    def __init__(self) -> None:
        super().__init__()
        self.pending = PendingChanges()
        self.suspects: dict[bytes, Member] = {}
        self.enders: dict[bytes, None] = {}  # members that want the run to end, or have ended it
        self.scorers: dict[bytes, ToldScores] = {}  # per-class scores of the members that report any
        self.changed: dict[bytes, None] = {}  # added, updated or removed since the swarm's clock last read this
        self._living: OrderedDict[bytes, Member] = OrderedDict()  # oldest status first
        self._gone: dict[bytes, Member] = {}
        self._drawable = {True: IndexedSet(), False: IndexedSet()}  # keys by is_alive, for `draw`

    def __setitem__(self, key: bytes, member: Member) -> None:
        if key in self:
            del self[key]
        super().__setitem__(key, member)
        self._mark_changed(member)
        self._add_to_indices(member)

    def __delitem__(self, key: bytes) -> None:
        self._remove_from_indices(self[key])
        self.pending.set_remaining(self[key], 0)
        self.enders.pop(key, None)
        self.scorers.pop(key, None)
        self.changed[key] = None
        super().__delitem__(key)

    # -- Changes -------------------------------------------------------------------------------------

    def hear(self, member: Member, update: Update, now: float, first_hand: bool) -> None:
        """Record a status of `member`, received directly (`first_hand`) or through others, and update the indices."""
        if member.hear(update, now, first_hand):
            self._mark_changed(member)
            if member.is_alive:
                self._living.move_to_end(member.key)

    def set_state(self, member: Member, state: State, now: float) -> None:
        """Set the state that `member` is believed to be in."""
        self._remove_from_indices(member)
        member.state, member.since = state, now
        self._add_to_indices(member)
        self.changed[member.key] = None

    def on_stall(self, seconds: float) -> None:
        """Exclude a pause of this process from the age of all statuses, since the others may have been paused too."""
        for member in self.values():
            member.heard_at += seconds

    def _mark_changed(self, member: Member) -> None:
        self.changed[member.key] = None
        if member.status.wants_end or member.status.phase in ENDING:
            self.enders[member.key] = None
        elif self.enders:
            self.enders.pop(member.key, None)
        if member.status.scores:
            self.scorers.setdefault(member.key, ToldScores()).hear(member.status)

    def _add_to_indices(self, member: Member) -> None:
        (self._living if member.is_alive else self._gone)[member.key] = member
        self._drawable[member.is_alive].add(member.key)
        if member.state == State.SUSPECT:
            self.suspects[member.key] = member

    def _remove_from_indices(self, member: Member) -> None:
        del (self._living if member.is_alive else self._gone)[member.key]
        self._drawable[member.is_alive].discard(member.key)
        self.suspects.pop(member.key, None)

    # -- Queries -------------------------------------------------------------------------------------

    @property
    def living(self) -> int:
        """The number of living members, including suspects."""
        return len(self._living)

    def state_of(self, key: bytes) -> State | None:
        """Return the state of the member with this key, or None if there is no such member."""
        return self[key].state if key in self else None

    def alive(self) -> Iterable[Member]:
        """Return the living members, oldest status first."""
        return self._living.values()

    def silent_since(self, moment: float) -> list[Member]:
        """Return the members in state ALIVE without a new status since `moment`."""
        silent = takewhile(lambda member: member.heard_at < moment, self._living.values())
        return [member for member in silent if member.state == State.ALIVE]

    def gone(self) -> Iterable[Member]:
        """Return the members that are dead or have left."""
        return self._gone.values()

    def panel(self, rng: random.Random, count: int) -> list[Member]:
        """Return a random sample of about `count` living members, or all members if there are at most `count`."""
        if len(self) <= count:
            return list(self.values())
        living = self._drawable[True].keys
        return [self[key] for key in dict.fromkeys(rng.choices(living, k=count))] if living else []

    def draw(self, rng: random.Random, count: int, but: Iterable[bytes] = ()) -> list[Member]:
        """Return up to `count` random members other than `but`.

        Gone members are drawn no more often than living ones, although an old swarm has far more of them.
        """
        living, gone = self._drawable[True].keys, self._drawable[False].keys
        among = len(living) + min(len(living), len(gone))
        found = dict.fromkeys(but)
        excluded = len(found)
        if among <= 2 * (excluded + count):
            able = [key for key in (*living, *rng.sample(gone, among - len(living))) if key not in found]
            return [self[key] for key in rng.sample(able, min(count, len(able)))]
        while len(found) < excluded + count:
            keys = living if rng.random() * among < len(living) else gone
            found[keys[int(rng.random() * len(keys))]] = None
        return [self[key] for key in islice(found, excluded, None)]


class IndexedSet:
    """A set of keys from which one can be drawn in constant time: `keys` is a list of them in any order."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self._places: dict[bytes, int] = {}

    def add(self, key: bytes) -> None:
        self._places[key] = len(self.keys)
        self.keys.append(key)

    def discard(self, key: bytes) -> None:
        """Remove `key`; the last one takes its place, so nothing else moves."""
        place = self._places.pop(key)
        last = self.keys.pop()
        if last != key:
            self.keys[place] = last
            self._places[last] = place


class PendingChanges:
    """Members whose last change is still to be sent to others, and how many more times."""

    def __init__(self) -> None:
        self._by_times: dict[int, dict[bytes, Member]] = {}

    def set_remaining(self, member: Member, times: int) -> None:
        """Send the last change of `member` this many more times."""
        if member.sends_left:
            bucket = self._by_times[member.sends_left]
            del bucket[member.key]
            if not bucket:
                del self._by_times[member.sends_left]
        member.sends_left = times
        if times:
            self._by_times.setdefault(times, {})[member.key] = member

    def least_told(self, count: int, but: bytes) -> list[Member]:
        """Return up to `count` members other than `but`, those whose change has been sent least often first."""
        found: list[Member] = []
        for times in sorted(self._by_times, reverse=True) if self._by_times else ():
            for member in self._by_times[times].values():
                if member.key != but:
                    found.append(member)
                    if len(found) == count:
                        return found
        return found


def forgettable(members: Iterable[Member], now: float, room_for: int = 0) -> list[bytes]:
    """Return the keys of the dead and departed members that can be dropped from the table.

    These are the members beyond the newest GONE_KEPT that have been gone for longer than KEPT_S.

    Args:
        members: All members in the table.
        now: The current time in seconds.
        room_for: Return at least this many if possible, by including the oldest entries that have not expired.
    """
    gone = sorted((member for member in members if not member.is_alive), key=lambda member: (-member.since, member.key))
    old = [member.key for member in gone[GONE_KEPT:] if now - member.since > KEPT_S]
    return old if len(old) >= room_for else [member.key for member in gone[-room_for:]]
