"""Tests of the warning about two processes that use the same key."""

from gossip.swarm.protocol.connections.duplicate_keys import REPLACEMENT_WINDOW_S, WARNING_INTERVAL_S, DuplicateKeys
from gossip.swarm.protocol.interface.events import Emit

A, B = b"a" * 32, b"b" * 32


def test_duplicate_key_is_reported_once_per_interval() -> None:
    """Two processes with the same key replace each other's connection about once a second."""
    detector = DuplicateKeys()
    effects = [detector.on_replaced(A, float(second)) for second in range(20)]
    assert effects[:2] == [[], []] and isinstance(effects[2][0], Emit) and effects[2][0].name == "same_key_elsewhere"
    assert not any(effects[3:])
    assert any(detector.on_replaced(A, WARNING_INTERVAL_S + second) for second in range(10))


def test_restarts_are_not_reported_as_duplicate_keys() -> None:
    """Covers many nodes that restart once each, and one node that restarts every half hour."""
    detector = DuplicateKeys()
    assert not any(detector.on_replaced(bytes([n]) * 32, now=1.0) for n in range(50))
    assert not any(detector.on_replaced(B, 30 * REPLACEMENT_WINDOW_S * n) for n in range(50))
