"""Tests of how parcels (serialised sets of shared samples) spread to all members."""

from gossip.swarm.protocol.chunks.shared_samples import (
    REQUEST_TIMEOUT_S,
    TOTAL_PARCEL_BYTES_MAX,
    SharedSamples,
    parcel_digest,
)
from gossip.swarm.protocol.interface.events import AddSharedSamples, Effect, Send, SendPayload
from gossip.swarm.protocol.interface.messages import (
    PIECE_BYTES,
    SHARED_BYTES_MAX,
    SHARING_MEMBERS_MAX,
    SharedList,
    SharedRequest,
)

A, B, C = (letter * 32 for letter in (b"a", b"b", b"c"))
PARCEL = bytes(range(250)) * 400  # large enough to need four messages


class Chain:
    """Three members connected as A - B - C, with instant message delivery. Only A has a parcel at first."""

    def __init__(self) -> None:
        self.nodes = {A: SharedSamples([PARCEL], incarnation=0), B: SharedSamples((), 0), C: SharedSamples((), 0)}
        self.links = {A: [B], B: [A, C], C: [B]}
        self.received: dict[bytes, list[bytes]] = {A: [], B: [], C: []}

    def deliver(self, sender: bytes, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, AddSharedSamples):
                self.received[sender].append(effect.parcel)
            elif isinstance(effect, SendPayload):
                node = self.nodes[effect.peer]
                linked = self.links[effect.peer]
                self.deliver(effect.peer, node.on_data(sender, effect.header.number, effect.body, 0.0, linked))
            elif isinstance(effect, Send) and isinstance(effect.message, SharedList):
                self.deliver(effect.peer, self.nodes[effect.peer].on_list(sender, effect.message, now=0.0))
            elif isinstance(effect, Send) and isinstance(effect.message, SharedRequest):
                self.deliver(effect.peer, self.nodes[effect.peer].on_request(sender, effect.message, False))


def test_a_parcel_reaches_members_without_a_link_to_its_owner() -> None:
    """B forwards the parcel from A to C, and each receives it once."""
    chain = Chain()
    for node, linked in chain.links.items():
        for peer in linked:
            chain.deliver(node, chain.nodes[node].on_link_up(peer))
    assert chain.received == {A: [], B: [PARCEL], C: [PARCEL]}


def test_request_to_busy_member_is_repeated() -> None:
    """Model averaging has priority, so a member with a busy connection does not answer requests for parcels."""
    node = SharedSamples((), incarnation=0)
    owner = SharedSamples([PARCEL], incarnation=0)
    (request,) = node.on_list(A, SharedList(((parcel_digest(PARCEL), len(PARCEL)),)), now=0.0)
    assert isinstance(request, Send) and isinstance(request.message, SharedRequest)
    assert owner.on_request(B, request.message, is_busy=True) == []
    assert node.on_tick(REQUEST_TIMEOUT_S / 2) == []
    assert node.next_deadline() == REQUEST_TIMEOUT_S
    assert node.on_tick(REQUEST_TIMEOUT_S) == [request]


def test_download_switches_source_and_rejects_wrong_digest() -> None:
    """A disconnects, and B sends data that does not match the announced digest."""
    node = SharedSamples((), incarnation=0)
    announcement = SharedList(((parcel_digest(PARCEL), 10),))
    node.on_list(A, announcement, now=0.0)
    node.on_list(B, announcement, now=0.0)
    assert node.on_link_down(A, now=1.0) == [Send(B, SharedRequest(parcel_digest(PARCEL), offset=0))]
    effects = node.on_data(B, offset=0, body=parcel_digest(PARCEL) + b"0123456789", now=2.0, linked=[B])
    assert not any(isinstance(effect, AddSharedSamples | Send) for effect in effects)


def test_memory_is_bounded_despite_many_announced_parcels() -> None:
    """A member may list any number of parcels."""
    node = SharedSamples((), incarnation=0)
    for number in range(20):
        node.on_list(A, SharedList(((bytes([number]) * 16, SHARED_BYTES_MAX),)), now=0.0)
    requests = [node.on_tick((number + 1) * REQUEST_TIMEOUT_S) for number in range(20)]
    digests = {effect.message.digest for (effect,) in requests if isinstance(effect.message, SharedRequest)}
    assert len(digests) * SHARED_BYTES_MAX <= TOTAL_PARCEL_BYTES_MAX
    assert len(PARCEL) > 3 * PIECE_BYTES


def test_reannouncing_parcels_with_larger_sizes_does_not_bypass_memory_limit() -> None:
    node = SharedSamples((), incarnation=0)
    digests = [bytes([number]) * 16 for number in range(20)]
    for size in (1, SHARED_BYTES_MAX):
        node.on_list(A, SharedList(tuple((digest, size) for digest in digests)), now=0.0)
    assert sum(node._sizes.values()) <= TOTAL_PARCEL_BYTES_MAX


def test_long_parcel_list_is_split_into_several_messages() -> None:
    """Parcels outlive their owners, so their number can exceed one message's limit, which must not crash the node."""
    parcels = [b"%d" % number for number in range(SHARING_MEMBERS_MAX + 1)]
    lists = [effect.message for effect in SharedSamples(parcels, incarnation=0).on_link_up(B)]
    assert [digest for message in lists for digest, _ in message.parcels] == list(map(parcel_digest, parcels))


def test_a_parcel_that_is_larger_than_listed_is_refused() -> None:
    """The memory limit uses the announced sizes, so a peer could bypass it by announcing one byte per parcel."""
    node = SharedSamples((), incarnation=0)
    parcel = PARCEL[:PIECE_BYTES]
    node.on_list(A, SharedList(((parcel_digest(parcel), 1),)), now=0.0)
    assert AddSharedSamples(parcel) not in node.on_data(
        A, offset=0, body=parcel_digest(parcel) + parcel, now=0.0, linked=[A]
    )
    assert node.on_link_up(B) == []
