"""Stores the swarm owner's commands in last-writer-wins registers, and spreads them to every node.

Each command writes one register. There are registers for the run state, the learning rate and the run length, and a
separate register for each ban and each rollback. If two commands write the same register, the higher sequence number
wins, regardless of the order of arrival.

A node immediately forwards a new command to all connected peers. It also sends its stored commands to each peer that
connects, and again if the peer's gossiped status shows that the peer has missed a command. engine.py verifies
signatures when it parses messages, so every command that reaches this module is authentic.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from gossip.swarm.protocol.interface.events import Effect, Emit, Send
from gossip.swarm.protocol.interface.messages import KEY_BYTES, Command
from gossip.swarm.protocol.members.membership import Membership

BAN = "ban"
ROLLBACK = "rollback"  # the value of this command is the time to roll back to, in whole seconds of Unix time
REGISTER_OF = {
    "pause": "run", "resume": "run", "stop": "run", "set lr": "lr", "set samples": "samples", BAN: BAN,
    ROLLBACK: ROLLBACK,
}  # fmt: skip
UNIX_S_MAX = 10**11
SAMPLES_MAX = 10**15
LEARNING_RATE_MAX = 100.0
# Minimum time before commands are resent to a peer, which allows the peer's updated status to reach us.
RESEND_S = 2.0
# Burst size and rate of signature checks per peer. A check costs about 60 us. An honest peer sends only a few commands
# when it connects, so a higher rate indicates an attack. If the limit drops a genuine command, the command still
# arrives from other peers.
CHECKS_BURST = 16
CHECKS_PER_S = 2.0
_KEY = re.compile(f"[0-9a-f]{{{2 * KEY_BYTES}}}")
# Reasons for the end of a node's run, as shown to the user.
STOPPED = "stopped by the owner"
BANNED = "the owner has banned this node from the swarm"


def parse_command_value(name: str, value: str) -> float:
    """Validate a command, and return its numeric value, or 0 if it has none.

    Raises:
        ValueError: If the command is unknown or its value is invalid. The message is meant for the user.
    """
    match name:
        case "pause" | "resume" | "stop":
            if value:
                raise ValueError(f"{name} {value}: expected no value")
            return 0
        case "set lr":
            rate = _parse_number(value, float)
            if not 0 < rate <= LEARNING_RATE_MAX:  # also rejects NaN, which stands for unparsable text
                raise ValueError(f"lr={value}: expected a number above 0, at most {LEARNING_RATE_MAX:g}")
            return rate
        case "set samples":
            samples = _parse_number(value, int)
            if not 1 <= samples <= SAMPLES_MAX:
                raise ValueError(f"samples={value}: expected a whole number from 1 to {SAMPLES_MAX}")
            return int(samples)
        case "ban":
            if not _KEY.fullmatch(value):
                raise ValueError(f"ban {value}: expected a member's key, {2 * KEY_BYTES} hex digits")
            return 0
        case "rollback":
            unix_s = _parse_number(value, int)
            if not 0 <= unix_s <= UNIX_S_MAX:
                raise ValueError(f"rollback {value}: expected a point in time, as whole seconds of Unix time")
            return int(unix_s)
    raise ValueError(f"{name}: unknown command; expected {', '.join(REGISTER_OF)}")


def register_of(command: Command) -> str:
    """Return the register that a command writes; "" for a command of a later version."""
    register = REGISTER_OF.get(command.name, "")
    return f"{register} {command.value}" if register in (BAN, ROLLBACK) else register


def is_rolled_back(saved_at: float, saved_commands: Mapping[str, Sequence[Any]], commands: Iterable[Command]) -> bool:
    """Return whether a checkpoint was written in a part of the run that a rollback has undone.

    Args:
        saved_at: When the checkpoint was written, in Unix time.
        saved_commands: The commands in the checkpoint. A checkpoint written after a rollback contains that rollback.
        commands: The owner's current commands.
    """
    # A saved command is a list that starts with its sequence number (see `Commands.state_dict`).
    return any(
        saved_at > parse_command_value(ROLLBACK, command.value)
        for command in commands
        if command.name == ROLLBACK and saved_commands.get(register_of(command), (0,))[0] < command.sequence
    )


def _parse_number(text: str, kind: type[float] | type[int]) -> float:
    try:
        return kind(text)
    except ValueError:
        return math.nan


class Commands:
    """One node's copy of the registers."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._registers: dict[str, Command] = {}  # by register
        self._sent_at: dict[bytes, float] = {}  # when each connected peer was last sent the commands that it lacked

    # -- Queries ---------------------------------------------------------------------------------------

    @property
    def sequence(self) -> int:
        """The highest sequence number known; 0 before the first command."""
        return max(command.sequence for command in self._registers.values()) if self._registers else 0

    @property
    def is_paused(self) -> bool:
        return self._command_name_in("run") == "pause"

    @property
    def is_stopped(self) -> bool:
        return self._command_name_in("run") == "stop"

    @property
    def learning_rate(self) -> float | None:
        """The peak learning rate that the owner has set, or None if the experiment's value applies."""
        return self._command_value_in("lr")

    @property
    def samples(self) -> int | None:
        """The run length in samples that the owner has set, or None if the experiment's value applies."""
        value = self._command_value_in("samples")
        return None if value is None else int(value)

    def ban_of(self, peer: bytes) -> Command | None:
        """Return the command that bans `peer`, or None."""
        return self._registers.get(f"{BAN} {peer.hex()}") if peer in self._membership.banned else None

    @property
    def bans(self) -> list[Command]:
        return [command for command in self._registers.values() if command.name == BAN]

    @property
    def all(self) -> tuple[Command, ...]:
        return tuple(self._registers.values())

    def has_ban(self, sequence: int) -> bool:
        """Return whether we have the ban with this sequence number."""
        return any(ban.sequence == sequence for ban in self.bans)

    def first_ban_after(self, sequence: int) -> float:
        """Return the sequence number of the first ban after `sequence`, or infinity if there is no such ban."""
        return min((ban.sequence for ban in self.bans if ban.sequence > sequence), default=math.inf)

    # -- Inputs ----------------------------------------------------------------------------------------

    def is_new(self, command: Command) -> bool:
        """Return whether `command` would change anything. If not, its signature need not be checked."""
        return not self._ignore_reason(command)

    def on_command(self, peer: bytes, command: Command, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Store and forward a verified command, or log why it is ignored."""
        fields = {
            "sequence": command.sequence,
            "name": command.name,
            "value": command.value,
            "from": peer.hex()[:8],
        }
        if reason := self._ignore_reason(command):
            return [Emit("command_ignored", fields | {"why": reason})]
        others = [other for other in linked if other != peer]
        effects: list[Effect] = [Emit("command", fields), *(Send(other, command) for other in others)]
        return effects + self._store(command, now)

    def on_link_up(self, peer: bytes, now: float) -> list[Effect]:
        self._sent_at[peer] = now
        return self._send_commands_after(0, peer)

    def on_link_down(self, peer: bytes) -> None:
        self._sent_at.pop(peer, None)

    def on_contact(self, peer: bytes, now: float) -> list[Effect]:
        """After a message from `peer`, resend the commands with a higher sequence number than the peer reports."""
        member = self._membership.members.get(peer)
        if member is None or member.status.command >= self.sequence:
            return []
        if now < self._sent_at.get(peer, -math.inf) + RESEND_S:
            return []
        self._sent_at[peer] = now
        return self._send_commands_after(member.status.command, peer)

    # -- Checkpoints -----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the registers as plain JSON for a checkpoint."""
        return {
            register: [command.sequence, command.name, command.value, command.signature.hex()]
            for register, command in self._registers.items()
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Read `state` from a checkpoint. Raises ValueError or TypeError if it is malformed."""
        self.restore_commands(
            Command(sequence, name, value, bytes.fromhex(signature))
            for sequence, name, value, signature in state.values()
        )

    def restore_commands(self, commands: Iterable[Command]) -> None:
        """Restore commands that were saved before a restart."""
        for command in commands:
            if self.is_new(command):
                self._store(command, now=0.0)

    # -- Decisions -------------------------------------------------------------------------------------

    def _store(self, command: Command, now: float) -> list[Effect]:
        self._registers[register_of(command)] = command
        self._membership.set_status(command=self.sequence)
        if command.name == ROLLBACK:
            self._membership.rolled_back = max(self._membership.rolled_back, command.sequence)
        return self._membership.ban(bytes.fromhex(command.value), now) if command.name == BAN else []

    def _ignore_reason(self, command: Command) -> str:
        """Return why `command` is ignored, or "" if it takes effect."""
        try:
            parse_command_value(command.name, command.value)
        except ValueError as error:
            return str(error)
        current = self._registers.get(register_of(command))
        if current is None or _sort_key(command) > _sort_key(current):
            return ""
        return "known already" if command == current else f"older than command {current.sequence}, which holds"

    def _send_commands_after(self, sequence: int, peer: bytes) -> list[Effect]:
        """Send `peer` up to CHECKS_BURST commands with a sequence number above `sequence`, lowest first."""
        later = sorted((c for c in self._registers.values() if c.sequence > sequence), key=_sort_key)
        return [Send(peer, command) for command in later[:CHECKS_BURST]]

    def _command_name_in(self, register: str) -> str:
        return self._registers[register].name if register in self._registers else ""

    def _command_value_in(self, register: str) -> float | None:
        if register not in self._registers:
            return None
        return parse_command_value(self._registers[register].name, self._registers[register].value)


def _sort_key(command: Command) -> tuple[int, str, str]:
    """Order commands by sequence number.

    Ties occur if the owner issues commands from two terminals. They are broken in the same way on every node.
    """
    return command.sequence, command.name, command.value


class SignatureCheckLimiter:
    """A token bucket that limits each peer's signature checks to CHECKS_PER_S, with bursts of CHECKS_BURST."""

    def __init__(self) -> None:
        self._by_peer: dict[bytes, tuple[float, float]] = {}  # peer -> (remaining tokens, time of the last update)

    def take(self, peer: bytes, now: float) -> bool:
        """Take one token from the bucket of `peer`. Return False if the bucket is empty."""
        tokens, since = self._by_peer.get(peer, (CHECKS_BURST, now))
        tokens = min(CHECKS_BURST, tokens + (now - since) * CHECKS_PER_S)
        self._by_peer[peer] = (tokens - 1 if tokens >= 1 else tokens), now
        return tokens >= 1

    def forget(self, peer: bytes) -> None:
        self._by_peer.pop(peer, None)
