"""Merges the histories that several members of one swarm have logged.

Each member's log has the whole swarm, but only for as long as that member took part, and it has findings and links
only of that member.
"""

import copy
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from operator import attrgetter, itemgetter

from gossip.node.history import Event, NodeHistory, RunHistory
from gossip.node.naming import UNNAMED


def merged(histories: Sequence[RunHistory], labels: Sequence[str] = ()) -> RunHistory:
    """Return a history that has each member once, from the first log that it has written itself, or else from reports.

    The histories are not modified. `labels` has a name for each history's own member, in case that has none: up to
    version 0.8.0, all deployed programs had one name.
    """
    if len(histories) == 1:
        return histories[0]
    accounts: dict[str, list[NodeHistory]] = defaultdict(list)  # by the member's key
    moments: dict[int, list[Event]] = defaultdict(list)  # by the id of a member's account
    for history in histories:
        for node in history.nodes.values():
            accounts[node.key or node.name].append(node)
        for moment in history.moments:
            moments[id(history.nodes.get(moment["node"]))].append(moment)
    swarm = copy.copy(histories[0])
    swarm.nodes, swarm.moments = {}, []
    swarm.first = min((history.first for history in histories if history.first), default=0.0)
    swarm.last = max(history.last for history in histories)
    label_of = {id(node): label for log, label in zip(histories, labels, strict=False) for node in log.own_nodes}
    for nodes in sorted(accounts.values(), key=lambda nodes: all(node.is_reported for node in nodes)):
        best = max(nodes, key=lambda node: node.heard_at if node.is_reported else math.inf)
        name = (best.name == UNNAMED and label_of.get(id(best))) or best.name.removesuffix(f" ({best.key})")
        node = replace(_completed(best, nodes), name=swarm.free_name(name, best.key))
        swarm.nodes[node.name] = node
        swarm.moments += [moment | {"node": node.name} for moment in moments[id(best)]]
        if node.end != best.end:
            swarm.moments.append({"t": node.ended_at, "node": node.name, "event": node.end})
    swarm.moments.sort(key=itemgetter("t"))
    return swarm


def _completed(best: NodeHistory, accounts: Iterable[NodeHistory]) -> NodeHistory:
    """Add what other logs know of a member: its earlier curves, and a crash, which its own log cannot have."""
    for other in sorted(accounts, key=attrgetter("began_at"), reverse=True):
        if best.is_reported:
            best = replace(
                best, statuses=_preceded(best.statuses, other.statuses), points=_preceded(best.points, other.points)
            )
        elif other.end == "killed" and not best.end and (other.ended_at or 0.0) > best.heard_at:
            best = replace(best, end=other.end, ended_at=other.ended_at, links=set(), relayed=set())
    return best


def _preceded(events: list[Event], others: list[Event]) -> list[Event]:
    return [*(event for event in others if not events or event["t"] < events[0]["t"]), *events]
