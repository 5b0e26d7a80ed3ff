"""Encoded control messages that keep the message object, so that a simulation need not parse them.

Parsing is most of what a message costs. A simulated node takes the very object that its peer has encoded. The bytes are
the same and are counted the same, and tests/net/test_wire.py shows that parsing them gives an equal message. Frames
changed on the way are plain bytes, and are parsed.
"""

from __future__ import annotations

from gossip.net import wire
from gossip.protocol.interface.messages import Message


class Frame(bytes):
    """An encoded message that also holds the original message object."""

    message: Message


def encode(message: Message) -> Frame:
    frame = Frame(wire.encode_message(message))
    frame.message = message
    return frame


def decode(frame: bytes) -> Message:
    """Return the message in `frame`, parsing it only if necessary. Raises PeerError if it is malformed."""
    return frame.message if isinstance(frame, Frame) else wire.decode_message(frame)
