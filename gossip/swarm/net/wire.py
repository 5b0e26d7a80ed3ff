"""Encodes and decodes control messages and payload headers: the one place where they are parsed.

A control message is one msgpack frame `[version, kind, field, ...]`. A payload is a packed header and a body, which
codec/ decodes. Nothing here allocates more than the frame's own size times a small constant, because msgpack is given
limits before it runs: without them, a 10 MB frame of empty arrays costs 751 MB.

For forward compatibility, unknown trailing fields are ignored, and an unknown kind of message is decoded as `Unknown`
or `PayloadKind.UNKNOWN`. So messages can grow without a new version:

- Append a field to its dataclass, with a default that means "unknown". It is sent only if it differs from the default.
  A node that does not know a field of `Status` drops it when it forwards the status. Nested tuples, enums and the
  bodies of payloads cannot be extended.
- Add a kind of control message to `Message` and `_KINDS`, and handle it in `Node._on_message`. If the sender must know
  whether the receiver acts on it, append a field to `Greeting`.

For any other change, raise `VERSION` and `PROTOCOL_VERSION` (security.py), so that older nodes are told to upgrade.

An `Update` is a member's membership record, not a model update. The ledger is the node's traffic counter.
"""

import dataclasses
import struct
from collections.abc import Sequence
from typing import Any

import msgpack
import msgspec

from gossip.errors import PeerError
from gossip.swarm.protocol.interface import messages
from gossip.swarm.protocol.interface.messages import (
    CONTROL_BYTES_MAX,
    HEADER_BYTES_MAX,
    VERSION,
    Greeting,
    Header,
    Message,
    PayloadKind,
)

# A message type's number on the wire is its index in this tuple, so new types must be appended.
_KINDS: tuple[type[Message], ...] = (
    messages.Ping,
    messages.PingRequest,
    messages.Ack,
    messages.News,
    messages.MembersRequest,
    messages.Members,
    messages.FragmentRequest,
    messages.Refusal,
    messages.Parting,
    messages.Command,
    messages.DialBackRequest,
    messages.DialBack,
    messages.Holdings,
    messages.PieceRequest,
    messages.SharedList,
    messages.SharedRequest,
    messages.WorkRequest,
    messages.SwarmKey,
    messages.ThanksRequest,
    messages.Thanks,
    messages.GreetingsRequest,
    messages.Greetings,
    messages.NeighboursRequest,
    messages.Neighbours,
    messages.IntroductionRequest,
    messages.Introduction,
    messages.MeanState,
    messages.SliceRequest,
    messages.ProgressOffer,
    messages.ProgressAnswer,
)
_TRAFFIC_KIND_BY_MESSAGE: dict[type, str] = {
    **dict.fromkeys((messages.FragmentRequest, messages.WorkRequest), "state"),
    **dict.fromkeys((messages.Holdings, messages.PieceRequest, messages.SharedList, messages.SharedRequest), "data"),
    **dict.fromkeys((messages.MeanState, messages.SliceRequest), "mean"),
}
_TRAFFIC_KIND_BY_PAYLOAD: dict[int, str] = {
    PayloadKind.FRAGMENT: "state",
    PayloadKind.WORK: "state",
    PayloadKind.PIECE: "data",
    PayloadKind.SHARED: "data",
    PayloadKind.SLICE: "mean",
}
_NUMBER_BY_KIND = {kind: number for number, kind in enumerate(_KINDS)}
_FIELDS = {
    kind: {field.name: field.default for field in dataclasses.fields(kind) if field.init}
    for kind in (*_KINDS, messages.Update, messages.Status, Greeting)
}
# The number of leading fields that are always sent, for each type. Further fields are omitted if they have their
# default values.
_REQUIRED_FIELD_COUNTS = {
    kind: len(defaults) if "updates" in defaults else sum(value is dataclasses.MISSING for value in defaults.values())
    for kind, defaults in _FIELDS.items()
} | {messages.Status: 15, Greeting: 2}
_DEFAULTS = {kind: tuple(defaults.values()) for kind, defaults in _FIELDS.items()}
_PAYLOAD_KINDS = frozenset(PayloadKind) - {PayloadKind.UNKNOWN}
_UNKNOWN_HEADER = Header(PayloadKind.UNKNOWN, 0, 2**32 - 1, 0)  # no request has the id 2**32 - 1
_DECODE_ERRORS = (ValueError, TypeError, LookupError, RecursionError, msgspec.ValidationError, msgpack.UnpackException)
_PACKER = msgpack.Packer()
_HEADER = struct.Struct("<BB8sIIQII")  # version, kind, spec hash, incarnation, number, step, sent_at, lag
_PROGRESS = struct.Struct("<d")  # follows in the header of a fragment


def encode_message(message: Message) -> bytes:
    """Encode `message` as one control frame. Its size limits were checked when it was constructed."""
    values: list[Any] = [VERSION, _NUMBER_BY_KIND[type(message)], *_values(message)]
    updates = getattr(message, "updates", None)
    if not updates:
        return msgpack.packb(values)
    parts = [_PACKER.pack_array_header(len(values))]
    for value in values:
        if value is updates:
            parts += [
                _PACKER.pack_array_header(len(updates)),
                *[update.packed or _pack_update(update) for update in updates],
            ]
        else:
            parts.append(_PACKER.pack(value))
    return b"".join(parts)


def decode_message(frame: bytes) -> Message:
    """Decode a control frame. A kind of message from a later version becomes `Unknown`.

    Raises:
        PeerError: BAD_VERSION, TOO_LARGE or DECODE_FAILED.
    """
    if len(frame) > CONTROL_BYTES_MAX:
        raise PeerError("TOO_LARGE", f"control frame of {len(frame)} bytes, at most {CONTROL_BYTES_MAX}")
    try:
        values = msgpack.unpackb(
            frame,
            max_array_len=max(messages.MEMBERS_MAX, 32),
            max_map_len=0,
            max_str_len=messages.ADDRESS_CHARS_MAX * 4,
            max_bin_len=messages.CHUNKS_MAX // 8,
            max_ext_len=0,
        )
        version, number, *fields = values
        if version != VERSION:
            raise PeerError("BAD_VERSION", f"wire version {version!r:.20}, this node speaks {VERSION}")
        if type(number) is not int or number < 0:
            raise ValueError(f"{number!r:.20} is not a kind of message")
        return _build(_KINDS[number], fields) if number < len(_KINDS) else messages.Unknown()
    except PeerError:
        raise
    except _DECODE_ERRORS as error:
        raise PeerError("DECODE_FAILED", f"control frame: {error!s:.200}") from error


def encode_header(header: Header, spec_hash: bytes) -> bytes:
    common = _HEADER.pack(
        VERSION, header.kind, spec_hash, header.incarnation, header.number, header.step, header.sent_at, header.lag
    )
    return common + _PROGRESS.pack(header.progress) if header.kind == PayloadKind.FRAGMENT else common


def decode_header(frame: bytes, spec_hash: bytes) -> Header:
    """Decode a payload's header. A kind of payload from a later version becomes UNKNOWN.

    Raises:
        PeerError: BAD_VERSION, DECODE_FAILED, or BAD_SPEC if the payload's experiment does not have `spec_hash`.
    """
    if not _HEADER.size <= len(frame) <= HEADER_BYTES_MAX:
        raise PeerError(
            "DECODE_FAILED", f"payload header of {len(frame)} bytes, expected {_HEADER.size} to {HEADER_BYTES_MAX}"
        )
    version, kind, peer_hash, incarnation, number, step, sent_at, lag = _HEADER.unpack_from(frame)
    if version != VERSION:
        raise PeerError("BAD_VERSION", f"wire version {version!r:.20}, this node speaks {VERSION}")
    if kind not in _PAYLOAD_KINDS:
        return _UNKNOWN_HEADER
    if peer_hash != spec_hash:
        raise PeerError("BAD_SPEC", f"payload of experiment {peer_hash.hex()}, this node runs {spec_hash.hex()}")
    try:
        progress = _PROGRESS.unpack_from(frame, _HEADER.size)[0] if kind == PayloadKind.FRAGMENT else 0.0
        return Header(PayloadKind(kind), incarnation, number, step, sent_at, lag, progress)
    except (ValueError, struct.error) as error:
        raise PeerError("DECODE_FAILED", f"payload header: {error}") from error


def encode_greeting(greeting: Greeting) -> bytes:
    """Encode a greeting in at most 230 bytes."""
    return msgpack.packb(_values(greeting))


def decode_greeting(data: bytes) -> Greeting:
    """Decode a greeting. Raises PeerError (DECODE_FAILED) if it is invalid."""
    try:
        return msgspec.convert(_fields_by_name(Greeting, _require_list(msgpack.unpackb(data))), Greeting, strict=True)
    except _DECODE_ERRORS as error:
        raise PeerError("DECODE_FAILED", f"greeting: {error!s:.200}") from error


def kind_of_message(message: Message) -> str:
    """Return the kind of traffic under which the ledger counts `message`."""
    if isinstance(message, messages.Refusal):
        return kind_of_payload(message.kind)
    return _TRAFFIC_KIND_BY_MESSAGE.get(type(message), "membership")


def kind_of_payload(kind: int) -> str:
    return _TRAFFIC_KIND_BY_PAYLOAD.get(kind, "exchange")


def _pack_update(update: messages.Update) -> bytes:
    """Encode a member update as msgpack, and cache the bytes in it, since most updates are sent many times."""
    status = _values(update.status)
    data: bytes = msgpack.packb([status if value is update.status else value for value in _values(update)])
    object.__setattr__(update, "packed", data)  # the dataclass is frozen; its value does not change
    return data


def _values(item: Any) -> list[Any]:
    """Return a dataclass's field values in order, without trailing optional fields that have their defaults."""
    kind = type(item)
    values = [getattr(item, name) for name in _FIELDS[kind]]
    defaults = _DEFAULTS[kind]
    while len(values) > _REQUIRED_FIELD_COUNTS[kind] and values[-1] == defaults[len(values) - 1]:
        values.pop()
    return values


def _build(kind: type[Message], values: Sequence[Any]) -> Message:
    """Build a message from its field values, with msgspec checking every type."""
    fields = _fields_by_name(kind, values)
    if kind is messages.Refusal and type(fields["kind"]) is int and fields["kind"] not in _PAYLOAD_KINDS:
        return messages.Unknown()
    if "updates" in fields:
        fields["updates"] = [_update_fields(update) for update in _require_list(fields["updates"])]
    return msgspec.convert(fields, kind, builtin_types=(bytes,), strict=True)


def _update_fields(values: Any) -> dict[str, Any]:
    fields = _fields_by_name(messages.Update, _require_list(values))
    fields["status"] = _fields_by_name(messages.Status, _require_list(fields["status"]))
    return fields


def _fields_by_name(kind: type, values: Sequence[Any]) -> dict[str, Any]:
    """Return the values by the names of their fields. Values after the last known field are dropped."""
    if len(values) < _REQUIRED_FIELD_COUNTS[kind]:
        raise ValueError(f"{kind.__name__} has {len(values)} fields, expected at least {_REQUIRED_FIELD_COUNTS[kind]}")
    return dict(zip(_FIELDS[kind], values, strict=False))


def _require_list(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise TypeError(f"expected a list, got {type(value).__name__}")
    return value


def kind_of_frames(frames: Sequence[bytes]) -> str:
    """Return the kind of traffic under which the ledger counts received frames, from their kind byte alone.

    Unknown kinds count as membership, since their bytes have to be counted too.
    """
    # A payload's header begins with (version, kind). A control frame begins with (msgpack array header, version, kind),
    # one byte each. In a Refusal, the next byte is the kind of the refused payload.
    first = frames[0]
    if len(frames) == 2:
        return kind_of_payload(first[1]) if len(first) > 1 else "exchange"
    kind = _KINDS[first[2]] if len(first) > 2 and first[2] < len(_KINDS) else messages.Unknown
    if kind is messages.Refusal and len(first) > 3:
        return kind_of_payload(first[3])
    return _TRAFFIC_KIND_BY_MESSAGE.get(kind, "membership")
