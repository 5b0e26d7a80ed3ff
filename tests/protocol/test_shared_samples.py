"""Tests of how parcels (serialised sets of shared samples) spread to all members."""

from __future__ import annotations

from gossip.protocol.chunks.shared_samples import ALL_BYTES_MAX, PATIENCE_S, SharedSamples, digest_of
from gossip.protocol.interface.events import Effect, Send, SendPayload, TakeShared
from gossip.protocol.interface.messages import PIECE_BYTES, SHARED_BYTES_MAX, SHARED_MAX, SharedList, SharedRequest

A, B, C = (letter * 32 for letter in (b"a", b"b", b"c"))
PARCEL = bytes(range(250)) * 400  # four pieces


class Line:
    """Members A, B and C in a row: A and C have no link. Delivers at once."""

    def __init__(self) -> None:
        self.nodes = {A: SharedSamples([PARCEL], 0), B: SharedSamples((), 0), C: SharedSamples((), 0)}
        self.links = {A: [B], B: [A, C], C: [B]}
        self.taken: dict[bytes, list[bytes]] = {A: [], B: [], C: []}

    def play(self, sender: bytes, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, TakeShared):
                self.taken[sender].append(effect.parcel)
            elif isinstance(effect, SendPayload):
                node, linked = self.nodes[effect.peer], self.links[effect.peer]
                self.play(effect.peer, node.on_piece(sender, effect.header.number, effect.body, 0.0, linked))
            elif isinstance(effect, Send) and isinstance(effect.message, SharedList):
                self.play(effect.peer, self.nodes[effect.peer].on_list(sender, effect.message, 0.0))
            elif isinstance(effect, Send) and isinstance(effect.message, SharedRequest):
                self.play(effect.peer, self.nodes[effect.peer].on_request(sender, effect.message, False))


def test_a_parcel_reaches_members_without_a_link_to_its_owner() -> None:
    """B forwards the parcel from A to C, and each receives it once."""
    line = Line()
    for node, linked in line.links.items():
        for peer in linked:
            line.play(node, line.nodes[node].on_link_up(peer))
    assert line.taken == {A: [], B: [PARCEL], C: [PARCEL]}


def test_a_busy_member_is_asked_again() -> None:
    """Exchanges have priority, so a member with a busy connection does not answer."""
    node, owner = SharedSamples((), 0), SharedSamples([PARCEL], 0)
    (asked,) = node.on_list(A, SharedList(((digest_of(PARCEL), len(PARCEL)),)), 0.0)
    assert isinstance(asked, Send) and isinstance(asked.message, SharedRequest)
    assert owner.on_request(B, asked.message, is_busy=True) == []
    assert node.on_tick(PATIENCE_S / 2) == []
    assert node.next_deadline() == PATIENCE_S
    assert node.on_tick(PATIENCE_S) == [asked]


def test_another_source_goes_on_where_one_is_gone() -> None:
    """A disconnects, and B sends data that does not match the announced digest."""
    node, listed = SharedSamples((), 0), SharedList(((digest_of(PARCEL), 10),))
    node.on_list(A, listed, 0.0)
    node.on_list(B, listed, 0.0)
    assert node.on_link_down(A, 1.0) == [Send(B, SharedRequest(digest_of(PARCEL), 0))]
    refused = node.on_piece(B, 0, digest_of(PARCEL) + b"0123456789", 2.0, [B])
    assert not any(isinstance(effect, TakeShared | Send) for effect in refused)


def test_memory_is_bounded_whatever_is_promised() -> None:
    """A member may list any number of parcels."""
    node = SharedSamples((), 0)
    for number in range(20):
        node.on_list(A, SharedList(((bytes([number]) * 16, SHARED_BYTES_MAX),)), 0.0)
    asked = [node.on_tick((number + 1) * PATIENCE_S) for number in range(20)]
    digests = {effect.message.digest for (effect,) in asked if isinstance(effect.message, SharedRequest)}
    assert len(digests) * SHARED_BYTES_MAX <= ALL_BYTES_MAX
    assert len(PARCEL) > 3 * PIECE_BYTES


def test_listing_parcels_again_with_larger_sizes_does_not_lift_the_bound() -> None:
    node, digests = SharedSamples((), 0), [bytes([number]) * 16 for number in range(20)]
    for size in (1, SHARED_BYTES_MAX):
        node.on_list(A, SharedList(tuple((digest, size) for digest in digests)), 0.0)
    assert sum(node._sizes.values()) <= ALL_BYTES_MAX


def test_more_parcels_than_one_list_holds_are_told_in_several() -> None:
    """Parcels stay when their owners leave. A list that is too long raises, which would end the node."""
    parcels = [b"%d" % number for number in range(SHARED_MAX + 1)]
    lists = [effect.message for effect in SharedSamples(parcels, 0).on_link_up(B)]
    assert [digest for each in lists for digest, _ in each.parcels] == list(map(digest_of, parcels))


def test_a_parcel_that_is_larger_than_listed_is_refused() -> None:
    """The bound counts listed sizes, so parcels listed as one byte each could fill the memory."""
    node, parcel = SharedSamples((), 0), PARCEL[:PIECE_BYTES]
    node.on_list(A, SharedList(((digest_of(parcel), 1),)), 0.0)
    assert TakeShared(parcel) not in node.on_piece(A, 0, digest_of(parcel) + parcel, 0.0, [A])
    assert node.on_link_up(B) == []
