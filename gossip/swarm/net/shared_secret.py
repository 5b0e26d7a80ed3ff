"""Lets all machines of a swarm use one shared secret instead of tickets: `gossip node --secret FILE`.

In containers and batch jobs, nobody is there to copy the first node's ticket to the other nodes. Instead, the swarm
key, the owner's key and the first node's key pair are all derived from the secret, so every node knows the first node's
public key in advance. If the first node loses its disk, it recreates the same swarm, and the other nodes reconnect to
it.
"""

import contextlib
import hmac
import secrets
from pathlib import Path

from gossip.errors import NetworkError
from gossip.swarm.identity.key_files import KEY_FILE_BYTES_MAX, create_secret
from gossip.swarm.identity.owner import OwnerKey
from gossip.swarm.net.addresses import normalise_addresses
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tcp import checked_addresses
from gossip.swarm.net.tickets import Ticket, mint, swarm_id
from gossip.util.text import decode

SECRET_CHARS_MIN = 32  # minimum length of the secret, since anyone who can reach a node can try to guess it
# How long a node keeps dialing the first node. It is long because all nodes start at the same time, and the first node
# may have to download its data.
FIRST_NODE_TIMEOUT_S = 300.0


class SharedSecret:
    """The keys derived from a shared secret. Anybody who has it can start the swarm, join it, and act as its owner.

    Each run name gives another swarm and owner. The first node's key stays the same, so that a node with the wrong name
    gets through the handshake, and can be told.
    """

    def __init__(self, text: str, run_name: str = "") -> None:
        self._text = text.encode()
        self._of_run = f" of {run_name}" if run_name else ""
        self.swarm_key = self._derive(f"swarm key{self._of_run}")
        self.first_node = KeyPair.from_secret(self._derive("first node"))

    @property
    def swarm_id(self) -> bytes:
        return swarm_id(self.swarm_key)

    def owner_key(self) -> OwnerKey:
        return OwnerKey(self._derive(f"owner key{self._of_run}"))

    def ticket(self, address: str, *, now: float) -> Ticket:
        """Return a ticket for joining through the first node at HOST:PORT.

        Raises:
            NetworkError: If `address` is invalid.
        """
        addresses = checked_addresses(normalise_addresses(address))
        return mint(self.swarm_key, [(addresses, self.first_node.public)], now=now)

    def _derive(self, purpose: str) -> bytes:
        return hmac.digest(self._text, f"gossip {purpose} 1".encode(), "sha256")


def read_shared_secret(path: Path, *, may_create: bool, run_name: str = "") -> SharedSecret:
    """Read the shared secret from a file.

    The file's permissions are not checked, since whoever mounts a secret into a container chooses its mode.

    Args:
        path: The file.
        may_create: Whether to create a missing file with a random secret, as the first node does.
        run_name: The run whose keys to derive, if the secret serves several.

    Raises:
        NetworkError: If the file cannot be created or read, or the secret is too short.
    """
    if may_create:
        with contextlib.suppress(FileExistsError):
            create_secret(path, "", secrets.token_bytes(32))
    try:
        text = decode(path.read_bytes()[:KEY_FILE_BYTES_MAX]).strip()
    except OSError as error:
        raise NetworkError(f"{path}: cannot read the secret ({error.strerror}); all nodes need this file") from error
    except ValueError:
        text = ""
    if len(text) < SECRET_CHARS_MIN:
        raise NetworkError(
            f"{path}: expected {SECRET_CHARS_MIN} characters of text or more, as `openssl rand -hex 32` prints"
        )
    return SharedSecret(text, run_name)
