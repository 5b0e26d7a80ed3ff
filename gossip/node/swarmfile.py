"""Writes and reads swarm.json, which holds what a node needs to rejoin its swarm after a restart.

The file contains the swarm's secret key. So it has mode 0600, and is never included in backups, logs or messages. It is
written whenever the known members change, and before the node uses a new incarnation number (a counter that lets peers
recognise its newest state). Restarting nodes read the file, and so do clients that send the owner's commands.
"""

from pathlib import Path

import msgspec

from gossip.errors import SpecError
from gossip.platforms.files import read_file
from gossip.swarm.protocol.interface.messages import Command, SwarmKey
from gossip.swarm.protocol.run_state.swarm_keys import EARLIER_KEYS_MAX, EarlierKey, SavedSwarmKeys
from gossip.util.git_ignore import keep_out_of_git, write_secret_file
from gossip.util.text import decode

NAME = "swarm.json"
# The other files of a run that hold keys or a ticket. An earlier version may have written them, without a .gitignore.
OTHER_SECRET_FILES = ("node.key", "owner.key", "member.json", "node.log", "node.1.log")
FORMAT = 1
# The maximum number of members to store. A restarting node dials them all in parallel, and needs only one to answer.
ENDPOINTS_MAX = 16


class Endpoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member to dial: its address (HOST:PORT, or several with commas) and public key in hex."""

    address: str
    key: str

    @property
    def key_bytes(self) -> bytes:
        return bytes.fromhex(self.key)


class KeyHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The swarm's past keys and the owner's commands, as known to this node. Each ban rotates the key."""

    began: int = 0  # sequence number of the ban that introduced `SwarmFile.swarm_key`; 0 for the swarm's first key
    signature: str = ""  # the owner's signature of `swarm_key`
    earlier: tuple[tuple[str, int], ...] = ()  # (former key, sequence number of its ban), newest first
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
    swarm_id: str  # 8 bytes; derived from the swarm's first key without revealing that key
    swarm_key: str  # 32 bytes; the current secret key, which lets anybody join. Each ban replaces it
    spec_hash: str  # 8 bytes; the hash of the run's shared settings
    key: str  # this node's own public key
    address: str = ""  # where others dial this node; "" before it has listened, or if it only dials out
    incarnation: int = 0  # the last incarnation number used; the next start uses a higher number
    seeds: tuple[Endpoint, ...] = ()  # the members listed in the ticket that this node joined with
    history: KeyHistory = KeyHistory()  # since version 0.3.0
    members: tuple[Endpoint, ...] = ()  # up to ENDPOINTS_MAX members that were last known to be reachable

    @property
    def swarm_key_bytes(self) -> bytes:
        return bytes.fromhex(self.swarm_key)

    def decode_saved_keys(self, unix_s: float = 0.0) -> SavedSwarmKeys:
        """Decode the stored keys and commands. Raises ValueError if they are malformed.

        `unix_s` is the Unix time that corresponds to 0 on the node's own clock.
        """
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
            earlier=((self.swarm_key, self.history.began), *self.history.earlier)[:EARLIER_KEYS_MAX],
            commands=(*self.history.commands, (ban.sequence, ban.name, ban.value, ban.signature.hex())),
        )
        return msgspec.structs.replace(self, swarm_key=key.key.hex(), history=history)

    def endpoints(self) -> tuple[Endpoint, ...]:
        """Return the peers to dial without duplicates: known members first, then the ticket's seeds."""
        by_key = {endpoint.key: endpoint for endpoint in (*self.seeds, *reversed(self.members))}
        return tuple(endpoint for endpoint in reversed(by_key.values()) if endpoint.key != self.key)


def read_swarm_file(folder: Path) -> SwarmFile | None:
    """Return the content of the folder's swarm.json; None if it does not exist. Raises SpecError if it is invalid."""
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
        content.decode_saved_keys()
    except (ValueError, RecursionError) as error:
        raise SpecError(f"{path}: damaged ({error}); remove it, then join the swarm again with a ticket") from error
    if content.format != FORMAT or lengths != [8, 32, 8, 32] or any(length != 32 for length in key_lengths):
        raise SpecError(f"{path}: not of this version of gossip; remove it, then join the swarm again with a ticket")
    return content


def write_swarm_file(folder: Path, content: SwarmFile) -> None:
    """Write swarm.json atomically, readable by its owner only. Raises OSError."""
    keep_out_of_git(folder, *OTHER_SECRET_FILES)
    write_secret_file(folder / NAME, msgspec.json.format(msgspec.json.encode(content), indent=1))
