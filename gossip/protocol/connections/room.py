"""How many links a node keeps, and which one it closes to make room.

A peer with hardly another link depends on ours: behind a router with random ports it can link only to the few members
that can be dialed. Such links are kept in addition to LINKS_MAX, up to LINKS_HARD_MAX in all.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from gossip.protocol.members.member import LINKS_FEW, Member, is_trained

LINKS_WANTED = 8
LINKS_MAX = 16  # without those that peers depend on
LINKS_HARD_MAX = 128  # with them


def depends_on_us(member: Member | None) -> bool:
    """Has a linked peer hardly another link? None: it is no member yet, and knows only those that its ticket names."""
    return member is None or member.status.links <= LINKS_FEW


def closable(up: Mapping[bytes, float], members: Mapping[bytes, Member], spared: Collection[bytes]) -> list[bytes]:
    """The links that no peer depends on, in the order in which to close them. up: when each opened."""
    return _best_first((p for p in up if p not in spared and not depends_on_us(members.get(p))), up, members)


def surplus(up: Mapping[bytes, float], members: Mapping[bytes, Member], spared: Collection[bytes]) -> list[bytes]:
    """The links to close so that both limits hold."""
    if len(up) <= LINKS_MAX:
        return []
    too_many = sum(not depends_on_us(members.get(peer)) for peer in up) - LINKS_MAX
    closed = closable(up, members, spared)[: max(0, too_many)]
    if closed or len(up) <= LINKS_HARD_MAX:
        return closed
    dependent = (peer for peer in up if peer not in spared and depends_on_us(members.get(peer)))
    # Links to well-connected peers join the dependent ones to the swarm, so LINKS_WANTED of them stay.
    has_enough = too_many + LINKS_MAX > LINKS_WANTED
    return ((has_enough and closable(up, members, spared)) or _best_first(dependent, up, members))[:1]


def _best_first(peers: Iterable[bytes], up: Mapping[bytes, float], members: Mapping[bytes, Member]) -> list[bytes]:
    """First come peers without a trained model, then the oldest links.

    A burst of newcomers would otherwise push out links that training needs, and each other before any is served.
    """
    return sorted(peers, key=lambda peer: (peer in members and is_trained(members[peer]), up[peer], peer))
