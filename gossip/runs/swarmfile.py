"""Writes and reads swarm.json: what a node needs to find its swarm again and be let in.

It holds the swarm's secret key. So only the file's owner may read it (mode 0600), and it never leaves the folder: it is
in no backup, no log and no message. It is written before an incarnation number is used, and whenever the known members
change. It is read by a node that starts again, and by clients that send the owner's commands.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from gossip.errors import SpecError
from gossip.platforms.files import read_file
from gossip.protocol.interface.messages import Command, SwarmKey
from gossip.protocol.run_state.swarm_keys import EARLIER_MAX, EarlierKey, SavedSwarmKeys
from gossip.util.atomic_files import write_atomically
from gossip.util.text import decode

NAME = "swarm.json"
FORMAT = 1
ENDPOINTS_MAX = 16  # members remembered; all are dialed at once, and one that still answers is enough


class Endpoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member to dial: its address (HOST:PORT, or several with commas, as in its Update) and public key in hex."""

    address: str
    key: str

    @property
    def key_bytes(self) -> bytes:
        return bytes.fromhex(self.key)


Door = Endpoint  # its name up to version 0.3.0


class KeyHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The swarm's past keys and the owner's commands, as known to this node. Each ban rotates the key."""

    began: int = 0  # sequence number of the ban that `swarm_key` came with; 0 for the swarm's first key
    signature: str = ""  # the owner's signature of `swarm_key`
    earlier: tuple[tuple[str, int], ...] = ()  # keys before it, each with the number of its ban, latest first
    commands: tuple[tuple[int, str, str, str], ...] = ()  # sequence number, name, value, signature in hex
    met: dict[str, float] = {}  # a member's public key -> when this node first met it, as Unix time

    @classmethod
    def of(cls, keys: SavedSwarmKeys) -> KeyHistory:
        return cls(
            began=keys.began,
            signature=keys.announcement.signature.hex() if keys.announcement is not None else "",
            earlier=tuple((earlier.key.hex(), earlier.began) for earlier in keys.earlier),
            commands=tuple(
                (command.sequence, command.name, command.value, command.signature.hex()) for command in keys.commands
            ),
            met={peer.hex(): met_at for peer, met_at in keys.met.items()},
        )


class SwarmFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of swarm.json. Keys and hashes are hex text."""

    format: int = FORMAT
    swarm_id: str  # 8 bytes; follows from the swarm's first key, and reveals nothing about it
    swarm_key: str  # 32 bytes, secret: it admits anybody who has it. The latest one: a ban changes it
    spec_hash: str  # 8 bytes
    key: str  # this node's own public key
    address: str = ""  # where others dial this node; "" before it has listened, or if it only dials out
    incarnation: int = 0  # the last one used; the next start takes a higher one
    seeds: tuple[Endpoint, ...] = ()  # the members that the ticket named
    history: KeyHistory = KeyHistory()  # since version 0.3.0
    members: tuple[Endpoint, ...] = ()  # those last known to be alive and dialable, ENDPOINTS_MAX at most

    @property
    def swarm_key_bytes(self) -> bytes:
        return bytes.fromhex(self.swarm_key)

    def kept_keys(self, unix_s: float = 0.0) -> SavedSwarmKeys:
        """Return the keys, for a node whose clock shows 0 at `unix_s`. Raises ValueError where they are malformed."""
        key, history = self.swarm_key_bytes, self.history
        signature = bytes.fromhex(history.signature)
        return SavedSwarmKeys(
            key=key,
            announcement=SwarmKey(history.began, key, signature) if history.began else None,
            earlier=tuple(EarlierKey(bytes.fromhex(earlier), began) for earlier, began in history.earlier),
            commands=tuple(
                Command(*command_fields[:3], bytes.fromhex(command_fields[3])) for command_fields in history.commands
            ),
            met={bytes.fromhex(peer): met_at for peer, met_at in history.met.items()},
            unix_s=unix_s,
        )

    def after_ban(self, ban: Command, key: SwarmKey) -> SwarmFile:
        """Return a copy that records a ban and the new swarm key that came with it."""
        history = msgspec.structs.replace(
            self.history,
            began=key.sequence,
            signature=key.signature.hex(),
            earlier=((self.swarm_key, self.history.began), *self.history.earlier)[:EARLIER_MAX],
            commands=(*self.history.commands, (ban.sequence, ban.name, ban.value, ban.signature.hex())),
        )
        return msgspec.structs.replace(self, swarm_key=key.key.hex(), history=history)

    def endpoints(self) -> tuple[Endpoint, ...]:
        """Return the peers to dial without duplicates: known members first, then the ticket's seeds."""
        by_key = {endpoint.key: endpoint for endpoint in (*self.seeds, *reversed(self.members))}
        return tuple(endpoint for endpoint in reversed(by_key.values()) if endpoint.key != self.key)


def read_swarm_file(folder: Path) -> SwarmFile | None:
    """Return the content of the folder's swarm.json; None where there is none. Raises SpecError, one sentence."""
    path = folder / NAME
    try:
        data = read_file(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise SpecError(f"{path}: cannot be read ({error.strerror}); give its owner read access") from error
    try:
        content = msgspec.json.decode(decode(data), type=SwarmFile)
        lengths = [
            len(bytes.fromhex(text)) for text in (content.swarm_id, content.swarm_key, content.spec_hash, content.key)
        ]
        key_lengths = [len(endpoint.key_bytes) for endpoint in (*content.seeds, *content.members)]
        content.kept_keys()
    except (ValueError, RecursionError) as error:
        raise SpecError(f"{path}: damaged ({error}); remove it, and the node joins with a ticket again") from error
    if content.format != FORMAT or lengths != [8, 32, 8, 32] or any(length != 32 for length in key_lengths):
        raise SpecError(f"{path}: not of this version of gossip; remove it, and the node joins with a ticket again")
    return content


def write_swarm_file(folder: Path, content: SwarmFile) -> None:
    """Write swarm.json atomically, readable by its owner only. Raises OSError."""
    write_atomically(folder / NAME, msgspec.json.format(msgspec.json.encode(content), indent=1), mode=0o600)
