"""Tests of the warning about two processes that use the same key."""

from __future__ import annotations

from gossip.protocol.connections.duplicate_keys import TELL_AGAIN_S, WITHIN_S, DuplicateKeys
from gossip.protocol.interface.events import Emit

A, B = b"a" * 32, b"b" * 32


def test_two_processes_on_one_key_are_told_of() -> None:
    """Two processes with one key replace each other's link about every second."""
    twins = DuplicateKeys()
    effects = [twins.on_replaced(A, float(second)) for second in range(20)]
    assert effects[:2] == [[], []] and isinstance(effects[2][0], Emit) and effects[2][0].name == "same_key_elsewhere"
    assert not any(effects[3:])
    assert any(twins.on_replaced(A, TELL_AGAIN_S + second) for second in range(10))


def test_a_restart_is_no_twin() -> None:
    """Covers many nodes that restart once each, and one node that restarts every half hour."""
    twins = DuplicateKeys()
    assert not any(twins.on_replaced(bytes([n]) * 32, 1.0) for n in range(50))
    assert not any(twins.on_replaced(B, 30 * WITHIN_S * n) for n in range(50))
