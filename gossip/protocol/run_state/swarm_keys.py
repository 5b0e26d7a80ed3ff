"""The swarm's secret key, which changes with every ban: who is given the new one, and who may still use an old one.

Whoever has the key can join and let others join. So the owner makes a new one with each ban, and signs it. It follows
the ban over every link, but only to members that this node had met before the ban: a node that appeared later may have
come with a ticket, or with the key, of the banned one. A member that was away knows only an old key. Whoever had met it
lets it in with that, and gives it the new one. Knows no permits: security.py makes and checks them with these keys.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from gossip.protocol.interface.bookkeeping import put_newest
from gossip.protocol.interface.events import Effect, Emit, Send
from gossip.protocol.interface.messages import KEY_BYTES, Command, SwarmKey
from gossip.protocol.members.membership import Membership
from gossip.protocol.run_state.commands import Commands

MET_MAX = 1_024  # members remembered; beyond that, the one met first is forgotten, and needs a new ticket after a ban
EARLIER_MAX = 16  # keys remembered: a member that was away during more bans needs a new ticket
# The owner's clock dates the ban, and ours the meeting. More would help somebody who comes right after the ban.
CLOCK_SKEW_S = 60.0
# Until links to unknown peers are closed. A peer that has the new key too sends it at once, which proves that it is a
# member; so do the owner's client, and members that joined with a new ticket.
PROOF_S = 3.0


@dataclass(frozen=True, slots=True)
class EarlierKey:
    """A key that the swarm has had."""

    key: bytes = field(repr=False)
    began: int  # sequence number of the ban that it came with; 0 for the swarm's first, or where we were not told

    def __post_init__(self) -> None:
        if len(self.key) != KEY_BYTES:
            raise ValueError(f"a key has {KEY_BYTES} bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class KeptKeys:
    """What a node knows of all this when it starts: from its run folder, or from the member that let it in."""

    key: bytes = field(default=b"", repr=False)  # the latest that it has
    told: SwarmKey | None = None  # the owner's message with that key, once it has come
    earlier: tuple[EarlierKey, ...] = ()  # latest first
    met: Mapping[bytes, float] = field(default_factory=dict)  # member -> when we first met it: Unix time
    commands: tuple[Command, ...] = ()  # the owner's: bans, by which the keys are judged, and all others
    unix_s: float = 0.0  # Unix time when this node's own clock shows 0

    @property
    def began(self) -> int:
        """Sequence number of the ban that the latest key came with; 0 for the first key."""
        return self.told.sequence if self.told is not None else 0


NO_KEYS = KeptKeys()


class SwarmKeys:
    """One node's copy of the keys."""

    def __init__(self, membership: Membership, commands: Commands, kept: KeptKeys) -> None:
        self._membership, self._commands, self._unix_s = membership, commands, kept.unix_s
        self.key = kept.key
        self.told = kept.told
        self.earlier = kept.earlier
        self.met = dict(kept.met)
        self._proven: dict[bytes, None] = {}  # linked peers that may have the latest key
        self._check_at = math.inf  # when links to others are closed

    @property
    def began(self) -> int:
        """Sequence number of the ban that the latest key came with; 0 for the first key."""
        return self.told.sequence if self.told is not None else 0

    def kept(self) -> KeptKeys:
        """What a restart needs. The owner's commands count there even without a checkpoint, or with an old one."""
        return KeptKeys(
            key=self.key, told=self.told, earlier=self.earlier, met=dict(self.met), commands=self._commands.all
        )

    def next_deadline(self) -> float:
        return self._check_at

    # -- Who may come in -------------------------------------------------------------------------------

    def may_use(self, peer: bytes, earlier: EarlierKey) -> bool:
        """Is `peer` a member that had this key, and was only away when it was replaced?

        A banned one is let in too: it is told of its ban, and its link is closed before it gets anything else.
        """
        is_known = self._was_met_before(peer, self._commands.first_ban_after(earlier.began))
        return is_known or peer in self._membership.banned

    def keys_for(self, peer: bytes) -> list[bytes]:
        """The keys to dial `peer` with, one after the other: it may have been away, and not know the latest."""
        return [self.key, *(earlier.key for earlier in self.earlier if self.may_use(peer, earlier))]

    def _was_met_before(self, peer: bytes, ban: float) -> bool:
        """ban: its sequence number, which is the owner's Unix time in milliseconds."""
        return self.met.get(peer, math.inf) <= ban / 1000 + CLOCK_SKEW_S

    # -- Inputs ----------------------------------------------------------------------------------------

    def on_heard(self, peer: bytes, now: float) -> None:
        """A message came from `peer`. It is met once it has said over its own link that it is a member."""
        if peer not in self.met and peer in self._membership.members:
            put_newest(self.met, peer, round(self._unix_s + now, 3), MET_MAX)

    def on_link_up(self, peer: bytes) -> list[Effect]:
        """`peer` was let in, or lets us in: it may have the latest key.

        Right after a change, that may still have been with the key before.
        """
        if self._check_at == math.inf or self.may_use(peer, self.earlier[0]):
            self._proven[peer] = None
        return self.tell(peer)

    def on_link_down(self, peer: bytes) -> None:
        self._proven.pop(peer, None)

    def tell(self, peer: bytes) -> list[Effect]:
        """Send `peer` the latest key, if it may have it. Call this after the bans were sent to it."""
        return [Send(peer, self.told)] if self.told is not None and peer in self._proven else []

    def is_news(self, message: SwarmKey) -> bool:
        """Is this key later than ours? If not, its signature need not be checked."""
        return message.sequence > self.began

    def on_key(self, peer: bytes, message: SwarmKey, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """A verified key: use it from now on, and pass it on to the members that we had met before the ban."""
        if message == self.told:
            self._proven[peer] = None
        if not self.is_news(message):
            return []
        fields = {"sequence": message.sequence, "from": peer.hex()[:8]}
        if not self._commands.has_ban(message.sequence):  # else we might give the key to the banned member
            return [Emit("key_ignored", fields | {"why": "its ban is not known here yet"})]
        before, self.told = EarlierKey(self.key, self.began), message
        if message.key == self.key:  # we have joined with it
            return []
        self.key, self.earlier = message.key, (before, *self.earlier)[:EARLIER_MAX]
        first_ban = self._commands.first_ban_after(before.began)
        others = [other for other in linked if other != peer and other not in self._membership.banned]
        known = [other for other in others if self._was_met_before(other, first_ban)]
        self._proven, self._check_at = dict.fromkeys([peer, *known]), now + PROOF_S
        return [Emit("key_changed", fields), *(Send(other, message) for other in known)]

    def on_tick(self, now: float, linked: Iterable[bytes]) -> list[bytes]:
        """The linked peers to hang up on: they were not met before the ban, and do not have the new key."""
        if now < self._check_at:
            return []
        self._check_at = math.inf
        return [peer for peer in linked if peer not in self._proven]
