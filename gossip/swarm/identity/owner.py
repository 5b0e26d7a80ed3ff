"""The swarm owner's Ed25519 key pair, which signs commands and entries in public directories of runs.

The experiment holds the public key. The holder of the private key can pause, resume and stop the run, and change its
learning rate and length, on all nodes and from anywhere. Every node checks the signature by itself. No node needs the
private key, so it can be kept offline. Callers choose the file paths and do the networking.
"""

import secrets
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from gossip.errors import NetworkError
from gossip.swarm.identity.key_files import create_secret, read_secret
from gossip.swarm.protocol.interface.messages import SIGNATURE_BYTES, Command, SwarmKey

_KEY_FILE_PREFIX = "gossip owner key 1: "
_COMMAND_PREFIX = b"gossip command 1\0"
# The two prefixes differ, so that an entry's signature can never be valid for a command.
_ENTRY_PREFIX = b"gossip directory entry 1\0"
_COMMAND_HEADER = struct.Struct("!8s8sQBB")  # spec hash, swarm id, sequence, lengths of name and value


@dataclass(frozen=True, slots=True)
class SwarmName:
    """The swarm that a command is for. The spec's hash is not enough: an owner may run one experiment twice."""

    spec_hash: bytes  # 8 bytes
    swarm_id: bytes  # 8 bytes


class OwnerKey:
    """The owner's private key."""

    def __init__(self, secret: bytes) -> None:
        """Create the key from its 32 secret bytes."""
        self.secret = secret
        self._key = Ed25519PrivateKey.from_private_bytes(secret)

    @classmethod
    def new(cls) -> OwnerKey:
        return cls(secrets.token_bytes(32))

    @property
    def public(self) -> str:
        """The public key for the spec's `owner`, as 64 hex digits."""
        return self._key.public_key().public_bytes_raw().hex()

    def save(self, path: Path) -> None:
        """Write the key to a new file that only its owner can read. Raises NetworkError."""
        try:
            create_secret(path, _KEY_FILE_PREFIX, self.secret)
        except FileExistsError as error:
            raise NetworkError(f"{path}: exists already; choose another name, a key is never overwritten") from error

    def command(self, swarm: SwarmName, sequence: int, name: str, value: str = "") -> Command:
        """Return a signed command for `swarm`. `sequence` is the command's sequence number."""
        return Command(sequence, name, value, self._key.sign(signed_bytes(swarm, sequence, name, value)))

    def swarm_key(self, swarm: SwarmName, sequence: int, key: bytes) -> SwarmKey:
        """Return a signed message with the new swarm key.

        The swarm key is a secret that all members share, and it is replaced after a member is banned. `sequence` is the
        sequence number of that ban command.
        """
        # The key is signed in the form of a command, so that nodes can verify it like any other command.
        unsigned = SwarmKey(sequence, key, bytes(SIGNATURE_BYTES)).as_command()
        return SwarmKey(sequence, key, self.command(swarm, sequence, unsigned.name, unsigned.value).signature)

    def sign_entry(self, content: bytes) -> bytes:
        """Return the signature of an entry in a directory of runs."""
        return self._key.sign(_ENTRY_PREFIX + content)


def load_owner_key(path: Path) -> OwnerKey:
    """Load an owner's key.

    Raises:
        NetworkError: If the file is unreadable, invalid, or not private.
    """
    return OwnerKey(read_secret(path, _KEY_FILE_PREFIX, "a gossip owner key file; gossip owner-key FILE makes one"))


def signed_bytes(swarm: SwarmName, sequence: int, name: str, value: str) -> bytes:
    """Return the bytes that are signed. Lengths come first, so that no two commands have the same bytes."""
    header = _COMMAND_HEADER.pack(swarm.spec_hash, swarm.swarm_id, sequence, len(name), len(value))
    return _COMMAND_PREFIX + header + name.encode("ascii") + value.encode("ascii")


def verifier(owner: str, swarm: SwarmName) -> Callable[[Command], bool]:
    """Return a function that checks whether the owner has signed a command for this swarm. A check takes about 60 us.

    Args:
        owner: The public key in the spec, as 64 hex digits. If it is "", no command is accepted.
        swarm: The swarm that commands must be addressed to.
    """
    if not owner:
        return lambda command: False
    key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(owner))

    def is_signed_by_owner(command: Command) -> bool:
        try:
            key.verify(command.signature, signed_bytes(swarm, command.sequence, command.name, command.value))
        except InvalidSignature:
            return False
        return True

    return is_signed_by_owner


def is_signed_entry(owner: str, content: bytes, signature: bytes) -> bool:
    """Return whether a directory entry was signed by `owner`, a public key in 64 hex digits."""
    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(owner)).verify(signature, _ENTRY_PREFIX + content)
    except InvalidSignature, ValueError:
        return False
    return True
