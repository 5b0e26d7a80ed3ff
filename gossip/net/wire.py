"""Encodes and decodes control messages and payload headers: the one place where they are parsed.

A control message is one msgpack frame `[version, kind, field, ...]`. A payload is a packed header and a body, which
codec/ decodes. Nothing here allocates more than the frame's own size times a small constant, because msgpack is given
limits before it runs: without them, a 10 MB frame of empty arrays costs 751 MB.
"""

from __future__ import annotations

import dataclasses
import struct
from collections.abc import Sequence
from typing import Any

import msgpack
import msgspec

from gossip.errors import PeerError
from gossip.protocol.interface import messages
from gossip.protocol.interface.messages import CONTROL_BYTES_MAX, VERSION, Header, Message, PayloadKind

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
)
_ABOUT_DATA = (messages.Holdings, messages.PieceRequest, messages.SharedList, messages.SharedRequest)
_NUMBER_OF = {kind: number for number, kind in enumerate(_KINDS)}
_FIELDS = {
    kind: tuple(f.name for f in dataclasses.fields(kind) if f.init)
    for kind in (*_KINDS, messages.Update, messages.Status)
}
_LAST_FIELDS = (0, (), False)  # of a status, which are left out where they say nothing
_PACKER = msgpack.Packer()
_HEADER = struct.Struct("<BB8sIIQII")


def encode_message(message: Message) -> bytes:
    """`message` as one control frame. Its limits were checked when it was made."""
    values = [VERSION, _NUMBER_OF[type(message)], *_values(message)]
    updates = getattr(message, "updates", None)
    if updates is None:
        return msgpack.packb(values)
    values[-1] = ()  # `updates` is the last field of every message; packed empty, it is one byte, which is replaced
    parts = [update.packed or _packed(update) for update in updates]
    return b"".join([msgpack.packb(values)[:-1], _PACKER.pack_array_header(len(parts)), *parts])


def decode_message(frame: bytes) -> Message:
    """The message in a control frame. Raises PeerError (BAD_VERSION, TOO_LARGE, DECODE_FAILED)."""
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
        return _build(_KINDS[_index(number)], fields)
    except PeerError:
        raise
    except (ValueError, TypeError, LookupError, RecursionError, msgspec.ValidationError) as error:
        raise PeerError("DECODE_FAILED", f"control frame: {error!s:.200}") from error
    except msgpack.exceptions.UnpackException as error:
        raise PeerError("DECODE_FAILED", f"control frame: {error!s:.200}") from error


def encode_header(header: Header, spec_hash: bytes) -> bytes:
    return _HEADER.pack(
        VERSION, header.kind, spec_hash, header.incarnation, header.number, header.step, header.sent_at, header.lag
    )


def decode_header(frame: bytes, spec_hash: bytes) -> Header:
    """A payload's header. Raises PeerError (BAD_VERSION, BAD_SPEC, DECODE_FAILED)."""
    if len(frame) != _HEADER.size:
        raise PeerError("DECODE_FAILED", f"payload header of {len(frame)} bytes, expected {_HEADER.size}")
    version, kind, peer_hash, incarnation, number, step, sent_at, lag = _HEADER.unpack(frame)
    if version != VERSION:
        raise PeerError("BAD_VERSION", f"wire version {version!r:.20}, this node speaks {VERSION}")
    if peer_hash != spec_hash:
        raise PeerError("BAD_SPEC", f"payload of experiment {peer_hash.hex()}, this node runs {spec_hash.hex()}")
    try:
        return Header(PayloadKind(kind), incarnation, number, step, sent_at, lag)
    except ValueError as error:
        raise PeerError("DECODE_FAILED", f"payload header: {error}") from error


def kind_of_message(message: Message) -> str:
    """The kind of traffic under which the ledger counts `message`."""
    if isinstance(message, messages.FragmentRequest | messages.WorkRequest):
        return "state"
    if isinstance(message, messages.Refusal):
        return kind_of_payload(message.kind)
    return "data" if isinstance(message, _ABOUT_DATA) else "membership"


def kind_of_payload(kind: int) -> str:
    kinds = {
        PayloadKind.FRAGMENT: "state",
        PayloadKind.WORK: "state",
        PayloadKind.PIECE: "data",
        PayloadKind.SHARED: "data",
    }
    return kinds.get(PayloadKind(kind), "exchange")


_PAYLOADS = {bytes([kind]): kind_of_payload(kind) for kind in PayloadKind}


def _packed(update: messages.Update) -> bytes:
    """One update as msgpack, kept in the update itself: most are sent many times."""
    *others, status = _values(update)
    values = _values(status)
    if not (status.scores or status.has_last_scores):  # the last fields are left out where they say nothing
        values = values[: -2 if status.speed else -3]
    data: bytes = msgpack.packb([*others, values])
    object.__setattr__(update, "packed", data)  # the dataclass is frozen; its value does not change
    return data


def _values(item: Any) -> list[Any]:
    return [getattr(item, name) for name in _FIELDS[type(item)]]


def _index(number: Any) -> int:
    if type(number) is not int or not 0 <= number < len(_KINDS):
        raise ValueError(f"unknown message kind {number!r:.20}")
    return number


def _build(kind: type[Message], values: Sequence[Any]) -> Message:
    """Fields in their order -> the dataclass, with msgspec checking every type."""
    named = _named(kind, values)
    if "updates" in named:
        named["updates"] = [_update(update) for update in _list(named["updates"])]
    return msgspec.convert(named, kind, builtin_types=(bytes,), strict=True)


def _update(values: Any) -> dict[str, Any]:
    named = _named(messages.Update, _list(values))
    status = _list(named["status"])
    missing = len(_FIELDS[messages.Status]) - len(status)
    named["status"] = _named(messages.Status, [*status, *_LAST_FIELDS[-missing:]] if 0 < missing < 4 else status)
    return named


def _named(kind: type, values: Sequence[Any]) -> dict[str, Any]:
    names = _FIELDS[kind]
    if len(values) != len(names):
        raise ValueError(f"{kind.__name__} has {len(values)} fields, expected {len(names)}")
    return dict(zip(names, values, strict=True))


def _list(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise TypeError(f"expected a list, got {type(value).__name__}")
    return value


def kind_of_frames(frames: Sequence[bytes]) -> str:
    """The kind of traffic under which the ledger counts received frames: from their kind byte, without parsing.

    Unknown kinds count as membership, since their bytes have to be counted too.
    """
    if len(frames) == 2:
        return _PAYLOADS.get(frames[0][1:2], "exchange")
    number = frames[0][2] if len(frames[0]) > 2 else 0
    if number in (_NUMBER_OF[messages.FragmentRequest], _NUMBER_OF[messages.WorkRequest]):
        return "state"
    if number in map(_NUMBER_OF.get, _ABOUT_DATA):
        return "data"
    if number == _NUMBER_OF[messages.Refusal] and len(frames[0]) > 3:
        return _PAYLOADS.get(frames[0][3:4], "exchange")
    return "membership"
