"""Encoded control messages that keep the message object, so that a simulation need not parse them.

Parsing is most of what a message costs. A simulated node takes the very object that its peer has encoded. The bytes are
the same and are counted the same, and tests/net/test_wire.py shows that parsing them gives an equal message. Frames
changed on the way are plain bytes, and are parsed.
"""

from __future__ import annotations

from gossip.net import wire
from gossip.protocol.interface.messages import Message


class Frame(bytes):
    """The bytes that `wire.encode_message` makes of `message`."""

    message: Message


def encode(message: Message) -> Frame:
    frame = Frame(wire.encode_message(message))
    frame.message = message
    return frame


def decode(frame: bytes) -> Message:
    """Raises PeerError, as `wire.decode_message` does."""
    return frame.message if isinstance(frame, Frame) else wire.decode_message(frame)
