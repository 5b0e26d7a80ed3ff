"""Checks that a node's state is consistent and bounded. Simulations and tests call this between two events."""

from gossip.errors import InvariantError
from gossip.swarm.protocol.connections.room import LINKS_HARD_MAX
from gossip.swarm.protocol.exchanging.exchange import LATE_MAX
from gossip.swarm.protocol.members.membership import MEMBERS_KNOWN_MAX
from gossip.swarm.protocol.members.probes import PROBES_MAX
from gossip.swarm.protocol.newcomers.donating import JOINERS_MAX, SERVING_DIFFERENCES_MAX
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.run_state.commands import REGISTER_OF, ROLLBACK


def check(node: Node) -> None:
    """Check all invariants of `node` without changing it.

    Raises:
        InvariantError: With the description of the first invariant that is violated.
    """
    own_key = node.settings.key
    counts = node.exchanges.counts()
    commands = node.commands.all
    # A node stores one owner command for each setting (REGISTER_OF), each ban and each rollback.
    max_stored_commands = (
        len(REGISTER_OF) + len(node.membership.banned) + sum(command.name == ROLLBACK for command in commands)
    )
    invariants = {
        "a node is not in its own member table": own_key not in node.membership.members,
        "a node has no link to itself": own_key not in node.links.up,
        "the member table is bounded": len(node.membership.members) <= MEMBERS_KNOWN_MAX,
        "links are bounded": len(node.links.up) <= LINKS_HARD_MAX,
        "probes are bounded": node.membership.probes <= PROBES_MAX,
        "open exchanges are bounded": counts.open <= node.exchanges.open_max,
        "late exchanges are bounded": counts.late <= LATE_MAX + node.exchanges.open_max,
        "offers being answered are bounded": counts.answering <= node.exchanges.answering_max,
        "fragments being served are bounded": len(node.donor.serving) <= SERVING_DIFFERENCES_MAX,
        "stored owner commands are bounded": len(commands) <= max_stored_commands,
        "joiners served at once are bounded": len(node.donor.joiners) <= JOINERS_MAX,
        "progress is between 0 and 1": 0.0 <= node.progress.fraction <= 1.0,
        "the incarnation never falls below its initial value": node.membership.incarnation >= node.settings.incarnation,
    }
    if not all(invariants.values()):
        broken = next(description for description, holds in invariants.items() if not holds)
        raise InvariantError(f"broken: {broken} (node {own_key.hex()[:8]}, {counts})")
