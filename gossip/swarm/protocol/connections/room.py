"""Limits the number of a node's links, and chooses which links to close.

A peer with very few links *depends* on its link to us. Such a peer is typically behind a NAT router that randomises
ports, so it can connect only to the few publicly reachable members. Links to dependent peers do not count towards
LINKS_MAX, only towards LINKS_HARD_MAX.
"""

from collections.abc import Collection, Iterable, Mapping

from gossip.swarm.protocol.members.member import LINKS_FEW, Member, is_alive_with_model

LINKS_WANTED = 8  # a node opens new links until it has this many
LINKS_MAX = 16  # maximum number of links to peers that do not depend on us
LINKS_HARD_MAX = 128  # maximum number of links in total


def depends_on_us(member: Member | None) -> bool:
    """Return whether a connected peer has so few links that it needs its link to us.

    `member` is None if the peer has not joined yet. Such a peer depends on us too, because it knows only the few
    addresses that it was started with.
    """
    return member is None or member.status.links <= LINKS_FEW


def closable_links(
    opened_at: Mapping[bytes, float], members: Mapping[bytes, Member], protected: Collection[bytes]
) -> list[bytes]:
    """Return the neighbours that do not depend on us, in the order in which to close their links.

    Args:
        opened_at: When the link to each neighbour opened.
        members: The member table.
        protected: Peers whose links must stay open.
    """
    return _in_closing_order(
        (p for p in opened_at if p not in protected and not depends_on_us(members.get(p))), opened_at, members
    )


def surplus_links(
    opened_at: Mapping[bytes, float], members: Mapping[bytes, Member], protected: Collection[bytes]
) -> list[bytes]:
    """Return the neighbours to disconnect to respect LINKS_MAX and LINKS_HARD_MAX. Arguments as in `closable_links`."""
    if len(opened_at) <= LINKS_MAX:
        return []
    excess = sum(not depends_on_us(members.get(peer)) for peer in opened_at) - LINKS_MAX
    to_close = closable_links(opened_at, members, protected)[: max(0, excess)]
    if to_close or len(opened_at) <= LINKS_HARD_MAX:
        return to_close
    dependent = (peer for peer in opened_at if peer not in protected and depends_on_us(members.get(peer)))
    # Keep LINKS_WANTED links to well-connected peers, because the dependent peers reach the rest of the swarm through
    # these links.
    has_enough_well_connected_peers = excess + LINKS_MAX > LINKS_WANTED
    candidates = closable_links(opened_at, members, protected) if has_enough_well_connected_peers else []
    return (candidates or _in_closing_order(dependent, opened_at, members))[:1]


def _in_closing_order(
    peers: Iterable[bytes], opened_at: Mapping[bytes, float], members: Mapping[bytes, Member]
) -> list[bytes]:
    """Sort peers for disconnection: peers without a trained model first, and within each group the oldest link first.

    If many nodes join at the same time, this order keeps them from displacing the links that training needs. It also
    keeps them from displacing each other before any of them has downloaded the model.
    """
    return sorted(
        peers, key=lambda peer: (peer in members and is_alive_with_model(members[peer]), opened_at[peer], peer)
    )
