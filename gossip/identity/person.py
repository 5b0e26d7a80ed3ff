"""The identity file of a person, and the keys of that person's nodes.

Every node needs a key of its own: two running ones with the same key push each other out of the swarm. So keys follow
from the identity, the swarm, and a number: 0 for the person's first node in that swarm, 1 for a second one beside it. A
lost disk takes the list of numbers with it, and the next node gets number 0, the lost key, again. Nobody can tell from
two keys that they belong to the same person.
"""

from __future__ import annotations

import contextlib
import errno
import hmac
import itertools
import os
import secrets
from pathlib import Path

import msgspec

from gossip.errors import SpecError, cause, writing_to
from gossip.identity.phrase import SECRET_BYTES, phrase_of
from gossip.observe import write_atomically
from gossip.platforms.files import open_descriptor
from gossip.platforms.folders import user_config
from gossip.platforms.locks import Lock
from gossip.protocol.interface.messages import NAME_CHARS_MAX, is_name

FORMAT = 1


class Person(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the identity file."""

    format: int = FORMAT
    secret: str  # SECRET_BYTES in hex
    name: str = ""  # that others are told

    @classmethod
    def new(cls) -> Person:
        return cls(secret=secrets.token_hex(SECRET_BYTES))

    @property
    def phrase(self) -> str:
        return phrase_of(bytes.fromhex(self.secret))

    def called(self, name: str) -> Person:
        """The same person with another name; "" for none. Raises SpecError."""
        name = name.strip()
        if not is_name(name):
            raise SpecError(f"{name!r:.80}: a name has at most {NAME_CHARS_MAX} characters, all of them visible")
        return msgspec.structs.replace(self, name=name)

    def node_secret(self, swarm: bytes, number: int) -> bytes:
        """The secret key of this person's node with that number in a swarm, 32 bytes. swarm: its id."""
        purpose = b"gossip node key 1\0" + swarm + number.to_bytes(4, "big")
        return hmac.digest(bytes.fromhex(self.secret), purpose, "sha256")

    def save(self) -> None:
        """Raises SpecError."""
        path = identity_file()
        with writing_to(path, "make room, or set XDG_CONFIG_HOME"):
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, msgspec.json.encode(self), mode=0o600)


def identity_file() -> Path:
    return user_config() / "identity.json"


def read_person() -> Person | None:
    """Who uses this machine; None without an identity. Raises SpecError."""
    path = identity_file()
    try:
        person = msgspec.json.decode(path.read_bytes(), type=Person)
        if person.format != FORMAT or len(bytes.fromhex(person.secret)) != SECRET_BYTES or not is_name(person.name):
            raise ValueError("not of this version of gossip")
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError) as error:
        raise SpecError(
            f"{path}: cannot be read ({cause(error)}); move it away, and run: gossip identity --restore"
        ) from error
    return person


def chosen_name(node_name: str = "") -> str:
    """The name that a node tells its peers: its person's, else its own unless that is the default. Raises SpecError."""
    person = read_person()
    return (person and person.name) or (node_name if node_name != "node" and is_name(node_name) else "")


class NodeNumber:
    """One of a person's nodes in a swarm. Its number is taken while the node runs, and while its run folder exists."""

    def __init__(self, person: Person, swarm: bytes) -> None:
        """Take the lowest free number. swarm: its id. Raises SpecError."""
        folder = identity_file().parent / "nodes"
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._path, self._lock, number = next(
                (path, lock, number)
                for number in itertools.count()
                if (lock := _free(path := folder / f"{swarm.hex()}-{number}"))
            )
        except OSError as error:
            advice = "make room, or make it writable"
            if error.errno == errno.EROFS:  # as in the sandbox of a unit that does not list this folder
                advice = "make it writable; for an installed volunteer, repeat gossip volunteer --install"
            raise SpecError(f"{folder}: cannot be written ({error.strerror}); {advice}") from error
        self.secret = person.node_secret(swarm, number)

    def keep_for(self, run: Path) -> None:
        """This folder keeps the key from now on."""
        with contextlib.suppress(OSError):  # a full disk: the next thing to be written there says so
            self._path.write_text(str(run.absolute()), encoding="utf-8", errors="surrogateescape")

    def release(self) -> None:
        self._lock.release()


def _free(path: Path) -> Lock | None:
    """The lock on a number's file, unless a node has that number. Raises OSError."""
    try:
        lock = Lock(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600))
    except BlockingIOError:
        return None
    run = path.read_text(encoding="utf-8", errors="surrogateescape")
    if run and (Path(run) / "node.key").exists():
        lock.release()
        return None
    return lock
