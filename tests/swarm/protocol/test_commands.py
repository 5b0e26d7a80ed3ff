"""Tests of the owner's commands: the last writer wins on every node, whatever order commands arrive in.

Each command writes one *register*, such as the run state or the learning rate. The highest sequence number wins.
"""

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.messages import Command, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.commands import (
    CHECKS_BURST,
    CHECKS_PER_S,
    REGISTER_OF,
    RESEND_S,
    Commands,
    SignatureCheckLimiter,
    parse_command_value,
)

A, B, C = b"a" * 32, b"b" * 32, b"c" * 32


def make_commands() -> tuple[Commands, Membership]:
    membership = Membership(b"m" * 32, "m:1", random.Random(1))
    return Commands(membership), membership


def command(sequence: int, name: str, value: str = "") -> Command:
    return Command(sequence, name, value, bytes(64))


def sent_commands(effects: list[Effect]) -> list[tuple[bytes, int]]:
    return [(e.peer, e.message.sequence) for e in effects if isinstance(e, Send) and isinstance(e.message, Command)]


def event_names(effects: list[Effect]) -> list[str]:
    return [effect.name for effect in effects if isinstance(effect, Emit)]


def test_new_command_is_stored_logged_and_forwarded_to_other_peers() -> None:
    commands, membership = make_commands()
    effects = commands.on_command(A, command(sequence=3, name="pause"), now=0.0, linked=(A, B, C))
    assert sent_commands(effects) == [(B, 3), (C, 3)]
    assert event_names(effects) == ["command"]
    assert commands.is_paused
    assert membership.status.command == 3, "our status publishes the latest command"


def test_replayed_command_is_ignored() -> None:
    """A duplicate or outdated command is logged, but neither applied nor forwarded."""
    commands, _ = make_commands()
    commands.on_command(A, command(sequence=3, name="pause"), now=0.0, linked=(A, B))
    commands.on_command(A, command(sequence=4, name="resume"), now=0.0, linked=(A, B))
    for old in (command(sequence=4, name="resume"), command(sequence=3, name="pause"), command(2, "stop")):
        assert not commands.is_new(old)
        effects = commands.on_command(B, old, now=1.0, linked=(A, B))
        assert event_names(effects) == ["command_ignored"] and not sent_commands(effects)
    assert not commands.is_paused and not commands.is_stopped


def test_invalid_command_is_ignored_and_logged() -> None:
    """An old client must not be able to break a run, even with the owner's signature."""
    commands, _ = make_commands()
    for name, value in (("set lr", "-1"), ("set lr", "nan"), ("set samples", "1.5"), ("dance", ""), ("pause", "5")):
        assert event_names(commands.on_command(A, command(9, name, value), 0.0, (A, B))) == ["command_ignored"]
    assert commands.sequence == 0


@pytest.mark.parametrize(
    ("name", "value"), [("set lr", "0"), ("set lr", "101"), ("set lr", "inf"), ("set lr", ""), ("set samples", "0"),
                        ("set samples", str(10**16)), ("set samples", "many"), ("stop", "now")],
)  # fmt: skip
def test_checked_value_rejects_invalid_values(name: str, value: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        parse_command_value(name, value)


random_commands = st.builds(
    command,
    st.integers(1, 5),
    st.sampled_from(["pause", "resume", "stop", "set lr"]),
).map(lambda c: command(c.sequence, c.name, "0.5") if c.name == "set lr" else c)


@pytest.mark.slow
@given(st.lists(random_commands, max_size=5))
def test_registers_do_not_depend_on_arrival_order(issued_commands: list[Command]) -> None:
    """Commands reach different nodes in different orders."""
    final_states = []
    for order in itertools.permutations(issued_commands):
        commands, _ = make_commands()
        for next_command in order:
            commands.on_command(A, next_command, now=0.0, linked=())
        final_states.append(dict(sorted(commands.state_dict().items())))
        assert len(commands.all) <= len(REGISTER_OF)
    assert all(state == final_states[0] for state in final_states)


def test_new_link_gets_all_commands_in_sequence_order() -> None:
    commands, _ = make_commands()
    commands.on_command(A, command(sequence=5, name="set lr", value="0.5"), now=0.0, linked=())
    commands.on_command(A, command(sequence=2, name="pause"), now=0.0, linked=())
    assert sent_commands(commands.on_link_up(B, 0.0)) == [(B, 2), (B, 5)]


def test_missing_commands_are_resent_at_limited_rate() -> None:
    """A peer's report of its latest command may be out of date, so resending immediately would often be wasted."""
    commands, membership = make_commands()
    commands.on_command(A, command(sequence=2, name="pause"), now=0.0, linked=())
    commands.on_command(A, command(sequence=5, name="set lr", value="0.5"), now=0.0, linked=())
    membership.on_updates(B, (Update(B, "b:1", incarnation=0, state=0, status=Status(1, command=2)),), now=0.0)
    assert sent_commands(commands.on_contact(B, now=10.0)) == [(B, 5)]
    assert not sent_commands(commands.on_contact(B, 10.0 + RESEND_S - 0.1))
    assert sent_commands(commands.on_contact(B, 10.0 + RESEND_S)) == [(B, 5)]
    membership.on_updates(B, (Update(B, "b:1", incarnation=0, state=0, status=Status(2, command=5)),), now=12.0)
    assert not sent_commands(commands.on_contact(B, now=20.0))


def test_registers_survive_a_restart() -> None:
    before, _ = make_commands()
    before.on_command(A, command(sequence=2, name="pause"), now=0.0, linked=())
    before.on_command(A, command(sequence=5, name="set lr", value="0.5"), now=0.0, linked=())
    after, membership = make_commands()
    after.restore(before.state_dict())
    assert after.is_paused and after.learning_rate == 0.5 and membership.status.command == 5
    assert after.state_dict() == before.state_dict()


def test_signature_checks_are_rate_limited_per_peer() -> None:
    """After a burst of 16 checks, a peer gets 2 checks per second, which cost 0.1 ms of CPU time."""
    checks = SignatureCheckLimiter()
    assert sum(checks.take(A, now=0.0) for _ in range(1000)) == CHECKS_BURST
    assert checks.take(B, now=0.0)
    assert sum(checks.take(A, now=10.0) for _ in range(1000)) == min(CHECKS_BURST, 10 * CHECKS_PER_S)
    assert sum(checks.take(A, now=11.0) for _ in range(1000)) == CHECKS_PER_S
