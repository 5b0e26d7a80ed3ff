"""Explains how to extend messages, and translates them for nodes of version 0.3.0 and older.

When a connection opens, each node sends a `Greeting` with its version and its features (net/security.py). Since version
0.4.0, a node ignores fields, message kinds and features that it does not know. Older nodes send no greeting, and reject
any message with an unknown field or kind.

To add a field, append it to its dataclass in messages.py, with a default that means "unknown". The field is sent only
if it differs from the default. The engine removes it for older peers by calling `to_legacy_message`, and code that
bypasses the engine must call that function itself. A node that does not know a field of `Status` drops the field when
it forwards the status. Use numbers, strings, bytes and tuples, within the limits in net/wire.py. Nested tuples, enums
and the bodies of payloads cannot be extended: add a field or a message kind instead.

To add a kind of control message, add its dataclass to `Message`, append it to `_KINDS` in net/wire.py, and handle it in
`Node._on_message`. For a kind of payload, use `PayloadKind` and `Node._on_payload`. Send it only to peers that announce
a feature for it, because older nodes log it as an error.

To add a feature, give it the next number in `Feature`. Every node then announces it, in the simulator too.
`node.greetings.supports(peer, feature)` tells whether a peer has announced the feature.

Raise `VERSION` only for a change that earlier nodes must refuse. Nodes with different values cannot train together.
"""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any, TypeVar

from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.messages import Message, Status, Update

T = TypeVar("T")

# How many fields each message class had in version 0.3.0. These numbers never change.
FIELDS_OF_0_3: dict[type, int] = {
    msg.Ping: 2, msg.PingRequest: 3, msg.Ack: 2, msg.News: 1, msg.MembersRequest: 0, msg.Members: 1,
    msg.FragmentRequest: 1, msg.Refusal: 4, msg.Parting: 0, msg.Command: 4, msg.DialBackRequest: 1, msg.DialBack: 2,
    msg.Holdings: 2, msg.PieceRequest: 3, msg.SharedList: 1, msg.SharedRequest: 2, msg.WorkRequest: 2, msg.SwarmKey: 3,
    msg.ThanksRequest: 0, msg.Thanks: 4, Update: 5, Status: 18,
}  # fmt: skip
# The fields that were added since, with their defaults.
_ADDED_FIELDS: dict[type, dict[str, Any]] = {
    kind: {field.name: field.default for field in [field for field in fields(kind) if field.init][count:]}
    for kind, count in FIELDS_OF_0_3.items()
}
# Version 0.3.0 has no `Status.has_second_moments`. In swarms of user-written training loops, it signals the same thing
# by setting `Status.speed` to this value.
_SPEED_FOR_SECOND_MOMENTS = 1


def to_legacy_message(message: Message) -> Message:
    """Convert `message` for a node of version 0.3.0, by removing the fields that were added since."""
    updates: tuple[Update, ...] = getattr(message, "updates", ())
    return _reset_added_fields(_with_updates(message, [_to_legacy_update(update) for update in updates]))


def from_legacy_loop_message(message: Message) -> Message:
    """Convert a message from a node of version 0.3.0, in a swarm whose members run their own training loops."""
    updates: tuple[Update, ...] = getattr(message, "updates", ())
    return _with_updates(message, [_from_legacy_loop_update(update) for update in updates])


def _to_legacy_update(update: Update) -> Update:
    status = update.status
    if status.has_second_moments:
        status = replace(status, speed=_SPEED_FOR_SECOND_MOMENTS)
    status = _reset_added_fields(status)
    return _reset_added_fields(update if status is update.status else replace(update, status=status))


def _from_legacy_loop_update(update: Update) -> Update:
    if update.status.speed != _SPEED_FOR_SECOND_MOMENTS:
        return update
    return replace(update, status=replace(update.status, speed=0, has_second_moments=True))


def _with_updates(message: Any, updates: list[Update]) -> Any:
    return replace(message, updates=tuple(updates)) if updates else message


def _reset_added_fields(item: T) -> T:
    fields_to_reset = {
        name: default for name, default in _ADDED_FIELDS.get(type(item), {}).items() if getattr(item, name) != default
    }
    return replace(item, **fields_to_reset) if fields_to_reset else item  # type: ignore[type-var]
