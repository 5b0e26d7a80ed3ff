"""Stores a user's identity, and derives the keys of that user's nodes from it.

Every node needs its own key, because two running nodes with the same key evict each other from the swarm. So a key is
derived from the identity, the swarm, and a number: 0 for the user's first node in that swarm, 1 for the second. If the
disk is lost and the identity restored, numbering restarts at 0, so the first node gets the same key as before. Nobody
can tell from two keys that they belong to the same user.
"""

import contextlib
import errno
import hmac
import itertools
import os
import secrets
from pathlib import Path

import msgspec

from gossip.errors import SpecError, cause, writing_to
from gossip.platforms.files import open_descriptor
from gossip.platforms.folders import user_config
from gossip.platforms.locks import Lock
from gossip.swarm.identity.phrase import SECRET_BYTES, encode_phrase
from gossip.swarm.protocol.interface.messages import NAME_CHARS_MAX, is_name
from gossip.util.git_ignore import write_secret_file

FORMAT = 1


class Person(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the identity file."""

    format: int = FORMAT
    secret: str  # SECRET_BYTES random bytes, as hex digits
    name: str = ""  # the display name that other members see

    @classmethod
    def new(cls) -> Person:
        return cls(secret=secrets.token_hex(SECRET_BYTES))

    @property
    def phrase(self) -> str:
        """The twelve-word recovery phrase that encodes the secret."""
        return encode_phrase(bytes.fromhex(self.secret))

    def with_display_name(self, name: str) -> Person:
        """Return a copy with a new display name, or with none for "".

        Raises:
            SpecError: If the name is invalid.
        """
        name = name.strip()
        if not is_name(name):
            raise SpecError(f"{name!r:.80}: a name has at most {NAME_CHARS_MAX} characters, all of them visible")
        return msgspec.structs.replace(self, name=name)

    def node_secret(self, swarm: bytes, number: int) -> bytes:
        """Derive the 32-byte secret key of this user's node `number` in the swarm with the id `swarm`."""
        purpose = b"gossip node key 1\0" + swarm + number.to_bytes(4, "big")
        return hmac.digest(bytes.fromhex(self.secret), purpose, "sha256")

    def save(self) -> None:
        """Write the identity file, readable only by its owner.

        Raises:
            SpecError: If it cannot be written.
        """
        path = identity_file()
        with writing_to(path, "make room, or set XDG_CONFIG_HOME"):
            path.parent.mkdir(parents=True, exist_ok=True)
            write_secret_file(path, msgspec.json.encode(self))


def identity_file() -> Path:
    return user_config() / "identity.json"


def read_person() -> Person | None:
    """Load this user's identity, or return None if there is none.

    Raises:
        SpecError: If the file is unreadable.
    """
    path = identity_file()
    try:
        person = msgspec.json.decode(path.read_bytes(), type=Person)
        if person.format != FORMAT or len(bytes.fromhex(person.secret)) != SECRET_BYTES or not is_name(person.name):
            raise ValueError("unsupported format")
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError) as error:
        raise SpecError(
            f"{path}: cannot be read ({cause(error)}); move it away, and run: gossip identity --restore"
        ) from error
    return person


def chosen_name(node_name: str = "") -> str:
    """Return the display name to send to peers.

    This is the user's name if one is set. Otherwise it is `node_name`, or "" if that is the default name or invalid.

    Raises:
        SpecError: If the identity file is unreadable.
    """
    person = read_person()
    if person and person.name:
        return person.name
    return node_name if node_name != "node" and is_name(node_name) else ""


class NodeNumber:
    """Reserves the number from which one node's key is derived. `secret` is that node's secret key.

    The reservation lasts while the node runs, or while its run folder exists.
    """

    def __init__(self, person: Person, swarm: bytes) -> None:
        """Reserve the lowest free number in the swarm with this id. Raises SpecError if that cannot be recorded."""
        folder = identity_file().parent / "nodes"
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for number in itertools.count():
                self._path = folder / f"{swarm.hex()}-{number}"
                lock = _try_reserve(self._path)
                if lock:
                    self._lock = lock
                    break
        except OSError as error:
            advice = "make room, or make it writable"
            if error.errno == errno.EROFS:  # as in the sandbox of a systemd unit that does not list this folder
                advice = "make it writable; for an installed volunteer, repeat gossip volunteer --install"
            raise SpecError(f"{folder}: cannot be written ({error.strerror}); {advice}") from error
        self.secret = person.node_secret(swarm, number)

    def keep_for(self, run: Path) -> None:
        """Keep the number reserved for as long as the folder `run` holds a node key."""
        with contextlib.suppress(OSError):  # a full disk is reported by the next write
            self._path.write_text(str(run.absolute()), encoding="utf-8", errors="surrogateescape")

    def release(self) -> None:
        self._lock.release()


def _try_reserve(path: Path) -> Lock | None:
    """Lock a number's file and return the lock, or None if a node uses that number. Raises OSError."""
    try:
        lock = Lock(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600))
    except BlockingIOError:
        return None
    run_folder = path.read_text(encoding="utf-8", errors="surrogateescape")  # written by `NodeNumber.keep_for`
    if run_folder and (Path(run_folder) / "node.key").exists():
        lock.release()
        return None
    return lock
