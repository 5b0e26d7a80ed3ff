"""Converts members' statuses to plain dicts, with the keys that `gossip status --json` uses."""

from typing import Any

from gossip.swarm.protocol.interface.messages import Phase, State, Status
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.reporting import loss_fields


def member_records(node: Node) -> list[dict[str, Any]]:
    """Return a record for this member, then one for each peer in key order, including departed and dead peers."""
    local_record = _record(node.settings.key, "alive", node.membership.status) | {"is_self": True}
    peers = sorted(node.membership.members.values(), key=lambda member: member.key)
    records = [local_record, *(_record(peer.key, State(peer.state).name.lower(), peer.status) for peer in peers)]
    swarm = {"speed_up": round(node.progress.speed.speed_up, 2) or None}  # over the fastest member alone
    return [record | swarm for record in records]


def _record(key: bytes, state: str, status: Status) -> dict[str, Any]:
    return {
        "key": key.hex(),
        "is_self": False,
        "state": state,
        "phase": Phase(status.phase).name.lower(),
        "step": status.step,
        "steps_per_s": round(status.samples_per_s, 4),
        "worth": status.worth,  # what one of its steps adds to the run's progress, from 0 to 1
        **loss_fields(status),
        "accuracy": status.accuracy if status.accuracy >= 0 else None,
        "bytes_sent": status.bytes_sent,
        "bytes_received": status.bytes_received,
        "ignores": status.ignored_names,  # the peers that this member treats as outliers
        "is_ignored": status.is_ignored,  # whether its peers treat this member as an outlier
    }
