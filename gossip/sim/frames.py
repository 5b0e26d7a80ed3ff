"""Encoded control messages that keep the message object, so that a simulation need not parse them.

Parsing takes most of the CPU time that a simulated message costs. So the receiver reuses the message object that the
sender has encoded. The bytes are still produced and counted as traffic, and tests/swarm/net/test_wire.py checks that
parsing them gives an equal message. A frame that was modified in transit is a plain `bytes` object, and is parsed
normally.
"""

from gossip.swarm.net import wire
from gossip.swarm.protocol.interface.messages import Message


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
