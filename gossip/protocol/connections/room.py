"""Limits the number of a node's links, and chooses which links to close.

A peer with very few links depends on ours: behind a NAT router with random ports, it can link only to the few members
that can be dialed. Such links are kept in addition to LINKS_MAX, up to LINKS_HARD_MAX in total.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from gossip.protocol.members.member import LINKS_FEW, Member, is_trained

LINKS_WANTED = 8
LINKS_MAX = 16  # excluding links that peers depend on
LINKS_HARD_MAX = 128  # including links that peers depend on


def depends_on_us(member: Member | None) -> bool:
    """Return whether a neighbour has so few links that it needs ours.

    `member` is None for a peer that has not joined yet, and knows only the nodes named in its ticket.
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
    # Links to well-connected peers join the dependent ones to the swarm, so LINKS_WANTED of them stay.
    has_enough = excess + LINKS_MAX > LINKS_WANTED
    candidates = closable_links(opened_at, members, protected) if has_enough else []
    return (candidates or _in_closing_order(dependent, opened_at, members))[:1]


def _in_closing_order(
    peers: Iterable[bytes], opened_at: Mapping[bytes, float], members: Mapping[bytes, Member]
) -> list[bytes]:
    """Sort peers for disconnection: those without a trained model first, then the oldest links.

    A burst of newcomers would otherwise push out links that training needs, and each other before any is served.
    """
    return sorted(peers, key=lambda peer: (peer in members and is_trained(members[peer]), opened_at[peer], peer))
