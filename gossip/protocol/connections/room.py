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


def closable(up: Mapping[bytes, float], members: Mapping[bytes, Member], spared: Collection[bytes]) -> list[bytes]:
    """Return the neighbours that do not depend on us, in the order in which to close their links.

    Args:
        opened_at: When the link to each neighbour opened.
        members: The member table.
        protected: Peers whose links must stay open.
    """
    return _best_first((p for p in up if p not in spared and not depends_on_us(members.get(p))), up, members)


def surplus(up: Mapping[bytes, float], members: Mapping[bytes, Member], spared: Collection[bytes]) -> list[bytes]:
    """Return the neighbours to disconnect to respect LINKS_MAX and LINKS_HARD_MAX. Arguments as in `closable`."""
    if len(up) <= LINKS_MAX:
        return []
    too_many = sum(not depends_on_us(members.get(peer)) for peer in up) - LINKS_MAX
    closed = closable(up, members, spared)[: max(0, too_many)]
    if closed or len(up) <= LINKS_HARD_MAX:
        return closed
    dependent = (peer for peer in up if peer not in spared and depends_on_us(members.get(peer)))
    # Links to well-connected peers join the dependent ones to the swarm, so LINKS_WANTED of them stay.
    has_enough = too_many + LINKS_MAX > LINKS_WANTED
    candidates = closable(up, members, spared) if has_enough else []
    return (candidates or _best_first(dependent, up, members))[:1]


def _best_first(peers: Iterable[bytes], up: Mapping[bytes, float], members: Mapping[bytes, Member]) -> list[bytes]:
    """Sort peers for disconnection: those without a trained model first, then the oldest links.

    A burst of newcomers would otherwise push out links that training needs, and each other before any is served.
    """
    return sorted(peers, key=lambda peer: (peer in members and is_trained(members[peer]), up[peer], peer))
