"""Checks, in simulations and tests, what must hold for a node between any two inputs."""

from __future__ import annotations

from gossip.errors import InvariantError
from gossip.protocol.connections.room import LINKS_HARD_MAX
from gossip.protocol.exchanging.exchange import ANSWERING_MAX, LATE_MAX, OPEN_MAX
from gossip.protocol.members.membership import MEMBERS_KNOWN_MAX
from gossip.protocol.members.probes import PROBES_MAX
from gossip.protocol.newcomers.donating import JOINERS_MAX, SERVING_MAX
from gossip.protocol.node import Node
from gossip.protocol.run_state.commands import REGISTER_OF

RULES = (
    "a node is no member of its own table",
    "a node has no link to itself",
    "the member table is bounded",
    "links are bounded",
    "probes are bounded",
    "open exchanges are bounded",
    "late exchanges are bounded",
    "offers in work are bounded",
    "fragments in work are bounded",
    "the owner's registers are few",
    "joiners served at once are bounded",
    "progress is a share",
    "our own incarnation is ours",
)


def check(node: Node) -> None:
    """Raises InvariantError with the name of a broken rule. Changes nothing."""
    me = node.settings.key
    counts = node.exchanges.counts()
    holds = (
        me not in node.membership.members,
        me not in node.links.up,
        len(node.membership.members) <= MEMBERS_KNOWN_MAX,
        len(node.links.up) <= LINKS_HARD_MAX,
        node.membership.probes <= PROBES_MAX,
        counts.open <= OPEN_MAX,
        counts.late <= LATE_MAX + OPEN_MAX,
        counts.answering <= ANSWERING_MAX,
        node.donor.serving <= SERVING_MAX,
        node.commands.held <= len(REGISTER_OF) + len(node.membership.banned) + node.commands.rollbacks,
        len(node.donor.joiners) <= JOINERS_MAX,
        0.0 <= node.progress.fraction <= 1.0,
        node.membership.incarnation >= node.settings.incarnation,
    )
    if not all(holds):
        raise InvariantError(f"broken: {RULES[holds.index(False)]} (node {me.hex()[:8]}, {counts})")
