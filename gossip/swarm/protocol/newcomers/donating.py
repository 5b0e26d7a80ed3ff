"""The serving side of a model download: serves a few newcomers, and refers further newcomers to other donors.

A donor keeps training while it serves.

A refusal lists other members that have the model, starting with the least recently suggested. A node that has just
finished its own download has never been suggested, so it comes first. When many nodes join together, each new member
thus serves the next newcomers, and the model spreads along a tree.
"""

import math
import random
from collections import Counter

from gossip.swarm.protocol.interface.events import Effect, Emit, ReadFragment, Send, SendPayload
from gossip.swarm.protocol.interface.messages import (
    ATTACHMENT_PIECES_MAX,
    COUNT_MAX,
    FragmentRequest,
    Header,
    PayloadKind,
    Refusal,
    Update,
    fingerprint_index,
)
from gossip.swarm.protocol.members.membership import Membership, is_alive_with_model

JOINERS_MAX = 4  # maximum number of newcomers that are served concurrently; each occupies a *slot*
# Maximum number of fragments being prepared for one newcomer (this matches joining.PENDING_REQUESTS_MAX), and for all
# newcomers. A fragment has at most 522 kB, so these limits bound the memory to 6 MB.
SERVING_PER_JOINER_MAX = 3
SERVING_MAX = JOINERS_MAX * SERVING_PER_JOINER_MAX
# Replaces SERVING_PER_JOINER_MAX if fragments are sent as differences from the initial weights. Such fragments may be
# as small as 9 kB.
PENDING_DIFFERENCES_MAX = 16
SERVING_DIFFERENCES_MAX = JOINERS_MAX * PENDING_DIFFERENCES_MAX  # replaces SERVING_MAX for such fragments
SLOT_IDLE_S = 5.0  # a newcomer loses its slot after this long without a request, or as soon as it starts training
SUGGESTED_DONORS_MAX = 4  # maximum number of other donors that a refusal suggests


class Donor:
    """Serves this node's model to newcomers, and remembers which other donors it has suggested to them."""

    def __init__(self, fragments: int, incarnation: int, membership: Membership, rng: random.Random) -> None:
        self._fragments = fragments
        self._incarnation = incarnation
        self._membership = membership
        self._rng = rng
        self.serving: list[tuple[bytes, int]] = []  # (newcomer, fragment index) of the fragments being prepared
        self._asked_at: dict[bytes, float] = {}  # newcomer -> time of its last request; each entry is a slot
        self._last_suggestion_by_member: dict[bytes, int] = {}  # sequence number of the last refusal that suggested it
        self._refusals = 0
        self._refused_for_upload_cap_at = -math.inf  # when we last refused because the cap was used up

    @property
    def joiners(self) -> list[bytes]:
        """Newcomers that have a slot."""
        return list(self._asked_at)

    def on_request(
        self, peer: bytes, request: FragmentRequest, is_ready: bool, now: float, in_debt: bool = False
    ) -> list[Effect]:
        """Start encoding the requested fragment, or refuse the request.

        Args:
            peer: The newcomer.
            request: The requested fragment.
            is_ready: Whether this node has a model to serve.
            now: The current time in seconds.
            in_debt: Whether our upload cap is used up. The newcomer is then referred to other donors.
        """
        index = request.index
        start = request.start  # if not empty, the newcomer accepts a difference from its initial weights
        is_reserved = 0 <= index - fingerprint_index(self._fragments) <= 1 + ATTACHMENT_PIECES_MAX
        if not is_ready or (index >= self._fragments and not is_reserved):
            return [self._refuse(peer, index, "NO_SUCH_FRAGMENT" if is_ready else "NOT_READY")]
        self._release_idle_slots(now)
        has_slot = peer in self._asked_at or len(self._asked_at) < JOINERS_MAX
        per_peer_limit = PENDING_DIFFERENCES_MAX if start else SERVING_PER_JOINER_MAX
        total_limit = SERVING_DIFFERENCES_MAX if start else SERVING_MAX
        if (
            in_debt
            or not has_slot
            or self._pending_by_peer()[peer] >= per_peer_limit
            or len(self.serving) >= total_limit
        ):
            self._refused_for_upload_cap_at = now if in_debt else self._refused_for_upload_cap_at
            event = Emit("joiner_refused", {"peer": peer.hex()[:8], "index": index, "serving": len(self._asked_at)})
            return [event, self._refuse(peer, index, "BUSY")]
        self._asked_at[peer] = now
        self.serving.append((peer, index))
        return [ReadFragment(peer, index, start)]

    def has_waiting_newcomer(self, now: float) -> bool:
        """Return whether a newcomer was recently refused because of the upload cap, and will ask again."""
        return now - self._refused_for_upload_cap_at < SLOT_IDLE_S

    def on_ready(self, peer: bytes, index: int, body: bytes | None, step: int, progress: float = 0.0) -> list[Effect]:
        self.serving.remove((peer, index))
        if body is None:
            return [self._refuse(peer, index, "NOT_FINITE")]
        header = Header(PayloadKind.FRAGMENT, self._incarnation, index, step, progress=min(progress, COUNT_MAX))
        return [
            SendPayload(peer, header, body),
            Emit("fragment_given", {"peer": peer.hex()[:8], "index": index}),
        ]

    def on_link_down(self, peer: bytes) -> None:
        self._asked_at.pop(peer, None)

    def suggest_other_donors(self, peer: bytes) -> list[Effect]:
        """Suggest other donors to a peer that connects while we have too many connections, and may be dropped soon."""
        return [self._refuse(peer, 0, "BUSY")]

    # -- Decisions -----------------------------------------------------------------------------------

    def _refuse(self, peer: bytes, index: int, code: str) -> Send:
        return Send(peer, Refusal(PayloadKind.FRAGMENT, index, code, self._alternative_donors(peer)))

    def _alternative_donors(self, peer: bytes) -> tuple[Update, ...]:
        """Return other dialable members that have the model, least recently suggested first, with random ties.

        Without the rotation, all newcomers would be sent to the same donor.
        """
        candidates = [
            m for m in self._membership.members.values() if is_alive_with_model(m) and m.address and m.key != peer
        ]
        self._rng.shuffle(candidates)
        chosen = sorted(candidates, key=lambda member: self._last_suggestion_by_member.get(member.key, 0))[
            :SUGGESTED_DONORS_MAX
        ]
        self._refusals += 1
        self._last_suggestion_by_member.update((member.key, self._refusals) for member in chosen)
        return tuple(member.update() for member in chosen)

    def _pending_by_peer(self) -> Counter[bytes]:
        return Counter(peer for peer, _ in self.serving)

    def _release_idle_slots(self, now: float) -> None:
        members = self._membership.members
        pending = self._pending_by_peer()
        for peer, asked_at in list(self._asked_at.items()):
            has_state = peer in members and is_alive_with_model(members[peer])
            if not pending[peer] and (has_state or now - asked_at > SLOT_IDLE_S):
                del self._asked_at[peer]
