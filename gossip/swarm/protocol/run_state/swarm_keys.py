"""Rotates the swarm's secret key after a ban: distributes the new key, and decides who may still use an old key.

Anybody with the key can join, and can create *tickets* that let other nodes join. The owner therefore creates and signs
a new key with each ban. A node forwards the new key only to members that it had *met* (received a message from) before
the ban, because a later arrival may have been invited by the banned member.

A member that was offline during the ban knows only an old key. Any node that had met this member before the ban accepts
the old key, and sends the member the new key. The handshake that uses these keys is in net/security.py.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from gossip.swarm.protocol.interface.bookkeeping import put_newest
from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.messages import KEY_BYTES, Command, SwarmKey
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.commands import Commands

# Maximum number of members whose first contact is remembered. The oldest entry is dropped first, and a forgotten member
# needs a new ticket after a ban.
MET_MEMBERS_MAX = 1_024
EARLIER_KEYS_MAX = 16  # maximum number of old keys that are kept. A member that has missed more bans needs a new ticket
# Tolerated difference between the owner's clock, which timestamps the ban, and this node's clock, which timestamps the
# first contact with a member. A larger value would admit nodes that join shortly after the ban.
CLOCK_SKEW_S = 60.0
# After a key change, peers that we had not met before the ban are disconnected after this time, unless they prove that
# they have the new key by sending it to us. Legitimate peers do so immediately, including the owner's command-line
# client and members that joined with a new ticket.
KEY_PROOF_TIMEOUT_S = 3.0


@dataclass(frozen=True, slots=True)
class EarlierKey:
    """A former key of the swarm."""

    key: bytes = field(repr=False)
    began: int  # sequence number of the ban that introduced this key; 0 for the first key, or if unknown

    def __post_init__(self) -> None:
        if len(self.key) != KEY_BYTES:
            raise ValueError(f"a key has {KEY_BYTES} bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedSwarmKeys:
    """The key state with which a node starts, read from its run folder or received from the member that admitted it."""

    key: bytes = field(default=b"", repr=False)  # the current key
    announcement: SwarmKey | None = None  # the owner's signed announcement of that key, once received
    earlier: tuple[EarlierKey, ...] = ()  # the swarm's former keys, newest first
    met: Mapping[bytes, float] = field(default_factory=dict)  # member -> Unix time of our first contact
    commands: tuple[Command, ...] = ()  # all of the owner's commands, including the bans that replaced keys
    unix_s: float = 0.0  # the Unix time at which this node's monotonic clock was 0

    @property
    def began(self) -> int:
        """Sequence number of the ban that introduced the current key; 0 for the first key."""
        return self.announcement.sequence if self.announcement is not None else 0


NO_KEYS = SavedSwarmKeys()


class SwarmKeys:
    """Holds one node's current and former swarm keys, and decides which peers may use or receive them."""

    def __init__(self, membership: Membership, commands: Commands, saved: SavedSwarmKeys) -> None:
        self._membership = membership
        self._commands = commands
        self._unix_s = saved.unix_s
        self.key = saved.key
        self.announcement = saved.announcement
        self.earlier = saved.earlier
        self.met = dict(saved.met)
        self._authorised_peers: dict[bytes, None] = {}  # connected peers that are allowed to have the latest key
        self._key_proof_deadline = math.inf  # when to disconnect the peers that are not in `_authorised_peers`

    @property
    def began(self) -> int:
        """Sequence number of the ban that introduced the current key; 0 for the first key."""
        return self.announcement.sequence if self.announcement is not None else 0

    def saved_keys(self) -> SavedSwarmKeys:
        """Return the state to save for a restart. It includes the owner's commands, which a checkpoint may lack."""
        return SavedSwarmKeys(
            key=self.key,
            announcement=self.announcement,
            earlier=self.earlier,
            met=dict(self.met),
            commands=self._commands.all,
        )

    def next_deadline(self) -> float:
        return self._key_proof_deadline

    # -- Admission -------------------------------------------------------------------------------------

    def may_use(self, peer: bytes, earlier: EarlierKey) -> bool:
        """Return whether `peer` may connect with an old key, because it was a member before that key was replaced.

        A banned member is admitted too: it is notified of its ban, and disconnected before it gets anything else.
        """
        was_member = self._was_met_before(peer, self._commands.first_ban_after(earlier.began))
        return was_member or peer in self._membership.banned

    def keys_for(self, peer: bytes) -> list[bytes]:
        """Return the keys to try in turn when dialing `peer`, which may have missed the latest key change."""
        return [self.key, *(earlier.key for earlier in self.earlier if self.may_use(peer, earlier))]

    def _was_met_before(self, peer: bytes, ban_sequence: float) -> bool:
        """Return whether we met `peer` before a ban. A ban's sequence number is its Unix time in milliseconds."""
        return self.met.get(peer, math.inf) <= ban_sequence / 1000 + CLOCK_SKEW_S

    # -- Inputs ----------------------------------------------------------------------------------------

    def on_heard(self, peer: bytes, now: float) -> None:
        """Record when we first received a message from `peer` while it was a member."""
        if peer not in self.met and peer in self._membership.members:
            put_newest(self.met, peer, round(self._unix_s + now, 3), MET_MEMBERS_MAX)

    def on_link_up(self, peer: bytes) -> list[Effect]:
        """Send the latest key to a newly admitted peer.

        Right after a key change, the peer may have been admitted with the previous key. In that case, the peer gets the
        new key only if it was a member before the ban.
        """
        if self._key_proof_deadline == math.inf or self.may_use(peer, self.earlier[0]):
            self._authorised_peers[peer] = None
        return self.send_key(peer)

    def on_link_down(self, peer: bytes) -> None:
        self._authorised_peers.pop(peer, None)

    def send_key(self, peer: bytes) -> list[Effect]:
        """Send the latest key to `peer` if the peer is authorised. The caller must send the bans first."""
        return (
            [Send(peer, self.announcement)] if self.announcement is not None and peer in self._authorised_peers else []
        )

    def is_new(self, message: SwarmKey) -> bool:
        """Return whether this key is newer than our current key. If not, its signature need not be checked."""
        return message.sequence > self.began

    def on_key(self, peer: bytes, message: SwarmKey, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Adopt a verified key, and forward it to the members that we had met before the ban."""
        if message == self.announcement:
            self._authorised_peers[peer] = None
        if not self.is_new(message):
            return []
        fields = {"sequence": message.sequence, "from": peer.hex()[:8]}
        # Without the ban, we might forward the key to the banned member.
        if not self._commands.has_ban(message.sequence):
            return [Emit("key_ignored", fields | {"why": "its ban is not known here yet"})]
        previous_key = EarlierKey(self.key, self.began)
        self.announcement = message
        if message.key == self.key:  # we already have this key, because we joined after the ban
            return []
        self.key = message.key
        self.earlier = (previous_key, *self.earlier)[:EARLIER_KEYS_MAX]
        first_ban = self._commands.first_ban_after(previous_key.began)
        others = [other for other in linked if other != peer and other not in self._membership.banned]
        trusted_peers = [other for other in others if self._was_met_before(other, first_ban)]
        self._authorised_peers = dict.fromkeys([peer, *trusted_peers])
        self._key_proof_deadline = now + KEY_PROOF_TIMEOUT_S
        return [Emit("key_changed", fields), *(Send(other, message) for other in trusted_peers)]

    def on_tick(self, now: float, linked: Iterable[bytes]) -> list[bytes]:
        """Return the peers to disconnect, because we had not met them before the ban and they lack the new key."""
        if now < self._key_proof_deadline:
            return []
        self._key_proof_deadline = math.inf
        return [peer for peer in linked if peer not in self._authorised_peers]
