"""Authenticates links: key pairs, permits, the hello (the first message on every link) and its reply, the welcome.

ZeroMQ's CURVE handshake proves which public key a peer has. The hello proves that this key may enter the swarm, by
means of a permit, which is an expiring credential. The hello carries the permit's id and expiry, and an HMAC made with
the permit's key. The permit's key is in turn an HMAC made with the swarm key, the secret that all members share. So any
member can verify a hello without asking other members.

A joining node takes its permit from a ticket. A member creates a new permit for each hello, so both are verified in the
same way. An expired ticket admits no new nodes, but nodes that joined with it stay members. The swarm key changes when
the owner bans a member (protocol/run_state/swarm_keys.py). A permit made with an earlier key admits only members that
were offline when the key changed.

Both ends also send a greeting, which states their version, name and update rule. The dialer puts its greeting into its
ZeroMQ routing id, which CURVE encrypts, and the listener adds its own to the welcome. Later versions may append fields
to the hello and to the greeting.

This module opens no sockets. These frames are parsed here and nowhere else.
"""

import hashlib
import hmac
import secrets
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import zmq
from zmq.utils import z85

from gossip.errors import NetworkError, PeerError
from gossip.swarm.identity.key_files import create_secret, read_secret
from gossip.swarm.net.tcp import checked_addresses
from gossip.swarm.net.wire import decode_greeting, encode_greeting
from gossip.swarm.protocol.interface.messages import Greeting
from gossip.swarm.protocol.run_state.swarm_keys import EarlierKey

KEY_BYTES = 32
NO_SPEC = bytes(8)  # sent in place of the hash of the spec (the experiment's settings), to request the spec
HELLO_BYTES_MAX = 256
REPLY_BYTES_MAX = 65_536 + 256  # the 256 bytes are for a greeting
PROTOCOL_VERSION = 3

# A permit that a member creates for itself is valid for ten minutes, so that the member is admitted even if its clock
# is that far behind. The verifier accepts a permit for one more minute, in case its own clock is ahead. A longer grace
# period would extend the life of a leaked ticket.
MEMBER_PERMIT_S = 600
CLOCK_SKEW_S = 60

# In every protocol version, each frame starts with the magic bytes and a version byte, so that a version mismatch can
# be detected and reported.
_MAGIC = b"gsip"
_PREFIX = struct.Struct("!4sB")
_OUR_PREFIX = _PREFIX.pack(_MAGIC, PROTOCOL_VERSION)
_HELLO = struct.Struct("!8sI32s8sB")  # permit id, expiry, mac, spec hash, length of the address
# The kinds of reply to a hello.
_KIND_REFUSAL = b"\x00"
_KIND_WELCOME = b"\x01"
_RANDOM_ID_BYTES = 8  # random bytes in a routing id, since a listener ignores a second connection with the same id

# Refusal codes for a permit made with a different key. The swarm key may have changed on either side.
OTHER_KEY_CODES = ("BAD_TICKET", "TICKET_REVOKED")
REFUSAL_CODES = ("BAD_VERSION", "BAD_HELLO", *OTHER_KEY_CODES, "TICKET_EXPIRED", "BAD_SPEC", "BAD_RULE", "NOT_READY")


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A node's identity: a CURVE key pair, 32 raw bytes each."""

    public: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def new(cls) -> KeyPair:
        return cls(*(z85.decode(key) for key in zmq.curve_keypair()))

    @classmethod
    def from_secret(cls, secret: bytes) -> KeyPair:
        return cls(z85.decode(zmq.curve_public(z85.encode(secret))), secret)

    def derive_secret(self, purpose: bytes) -> bytes:
        """Derive a 32-byte secret for `purpose`, which does not reveal the node's secret key."""
        return hmac.digest(self.secret, purpose, "sha256")


KEY_FILE_HEAD = "gossip secret key 1: "


def load_or_create_keys(path: Path) -> KeyPair:
    """Load the key pair in `path`, or create the file, readable only by its owner.

    Raises:
        NetworkError: If the file cannot be created or read, or is invalid.
    """
    keys = KeyPair.new()
    try:
        create_secret(path, KEY_FILE_HEAD, keys.secret)
    except FileExistsError:
        return load_keys(path)
    return keys


def load_keys(path: Path) -> KeyPair:
    """Load the key pair in `path`.

    Raises:
        NetworkError: If the file is unreadable, invalid or not private.
    """
    expected = "a gossip key file; delete it, and the node will create a new key pair"
    return KeyPair.from_secret(read_secret(path, KEY_FILE_HEAD, expected))


@dataclass(frozen=True, slots=True)
class Permit:
    """The right to enter a swarm until `expiry` (unix seconds)."""

    permit_id: bytes
    expiry: int
    key: bytes = field(repr=False)

    def is_made_with(self, swarm_key: bytes) -> bool:
        return hmac.compare_digest(self.key, permit_key(swarm_key, self.permit_id, self.expiry))


class Keyring(Protocol):
    """The swarm keys that a node knows. `SwarmKeys` implements this once the node's engine runs."""

    @property
    def key(self) -> bytes:
        """The current swarm key."""

    @property
    def began(self) -> int:
        """The sequence number of the ban that introduced the current key; 0 for the swarm's first key."""

    @property
    def earlier(self) -> tuple[EarlierKey, ...]: ...  # the swarm keys that bans have replaced
    def may_use(self, peer: bytes, earlier: EarlierKey) -> bool:
        """Return whether this earlier key still admits `peer`."""

    def keys_for(self, peer: bytes) -> list[bytes]:
        """Return the keys to try, in order, when dialing `peer`."""


@dataclass(frozen=True, slots=True)
class FixedKeys:
    """A constant keyring, for clients and for nodes without an engine yet. `spare` holds fallback keys to dial with."""

    key: bytes = field(repr=False)
    spare: tuple[bytes, ...] = field(default=(), repr=False)
    began: int = 0
    earlier: tuple[EarlierKey, ...] = ()

    def may_use(self, peer: bytes, earlier: EarlierKey) -> bool:
        return False

    def keys_for(self, peer: bytes) -> list[bytes]:
        return [self.key, *self.spare]


def permit_key(swarm_key: bytes, permit_id: bytes, expiry: int) -> bytes:
    return hmac.digest(swarm_key, permit_id + expiry.to_bytes(4, "big"), "sha256")


def mint_permit(swarm_key: bytes, *, valid_for_s: float, now: float) -> Permit:
    """Create a permit that expires `valid_for_s` after `now` (Unix time). Any holder of the swarm key can do so."""
    permit_id = secrets.token_bytes(8)
    expiry = min(int(now + valid_for_s), 2**32 - 1)
    return Permit(permit_id, expiry, permit_key(swarm_key, permit_id, expiry))


def spec_hash(canonical: bytes) -> bytes:
    """Return the first 8 bytes of the SHA-256 of a spec's canonical form, or NO_SPEC if it is empty."""
    return hashlib.sha256(canonical).digest()[:8] if canonical else NO_SPEC


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame on a link, from the side that dialed."""

    permit_id: bytes
    expiry: int
    mac: bytes
    spec_hash: bytes
    address: str  # where the sender listens; "" if it only dials out


def _mac(key: bytes, dialer: bytes, listener: bytes) -> bytes:
    return hmac.digest(key, dialer + listener, "sha256")


def make_hello(permit: Permit, own_key: bytes, peer: bytes, spec: bytes, address: str) -> bytes:
    """Encode a hello, which is valid only between these two public keys.

    Args:
        permit: Proves the right to enter the swarm.
        own_key: The dialer's public key.
        peer: The listener's public key.
        spec: The dialer's canonical experiment; empty to request the swarm's.
        address: Where the dialer listens, or "".
    """
    text = address.encode("ascii")
    mac = _mac(permit.key, own_key, peer)
    return _OUR_PREFIX + _HELLO.pack(permit.permit_id, permit.expiry, mac, spec_hash(spec), len(text)) + text


def parse_hello(frame: bytes) -> Hello:
    """Parse a hello, ignoring any bytes after the address. Raises PeerError (BAD_VERSION, BAD_HELLO)."""
    _check_prefix(frame, HELLO_BYTES_MAX, "BAD_HELLO")
    start = _PREFIX.size + _HELLO.size
    if len(frame) < start:
        raise PeerError("BAD_HELLO", f"{len(frame)} bytes, expected at least {start}")
    permit_id, expiry, mac, spec, length = _HELLO.unpack_from(frame, _PREFIX.size)
    if len(frame) < start + length:
        raise PeerError("BAD_HELLO", "the hello is truncated")
    try:
        address = checked_addresses(frame[start : start + length].decode("ascii")) if length else ""
    except (UnicodeDecodeError, NetworkError) as error:
        raise PeerError("BAD_HELLO", "the address is not HOST:PORT") from error
    return Hello(permit_id, expiry, mac, spec, address)


def make_routing_id(greeting: Greeting) -> bytes:
    """Return a unique routing id that carries `greeting`, for a dialing socket. ZeroMQ allows 255 bytes."""
    return _MAGIC + secrets.token_bytes(_RANDOM_ID_BYTES) + encode_greeting(greeting)


def parse_routing_id(routing_id: bytes) -> Greeting:
    """Return the greeting in a dialer's routing id. Raises PeerError (DECODE_FAILED) if it has no valid one."""
    if not routing_id.startswith(_MAGIC):
        raise PeerError("DECODE_FAILED", "the routing id holds no greeting")
    return decode_greeting(routing_id[len(_MAGIC) + _RANDOM_ID_BYTES :])


def _check_prefix(frame: bytes, bytes_max: int, code: str) -> None:
    if len(frame) < _PREFIX.size or len(frame) > bytes_max:
        raise PeerError(code, f"{len(frame)} bytes, expected {_PREFIX.size} to {bytes_max}")
    magic, version = _PREFIX.unpack_from(frame)
    if magic != _MAGIC:
        raise PeerError(code, "the first frame on a link must be a hello or its answer")
    if version != PROTOCOL_VERSION:
        # The dialer's user reads this, since only a refusal is understood by every version.
        older = "the joining node" if version < PROTOCOL_VERSION else "the swarm"
        raise PeerError(
            "BAD_VERSION",
            f"{older} has an older gossip (protocol version {min(version, PROTOCOL_VERSION)}, expected "
            f"{max(version, PROTOCOL_VERSION)}); upgrade it, so that all members use the same release",
        )


@dataclass(frozen=True, slots=True)
class Welcome:
    """The reply to an accepted hello.

    Attributes:
        seed: The public key of the member that admitted us.
        spec: The swarm's canonical spec, if the dialer had no spec or a spec without an owner. Otherwise it is empty.
    """

    seed: bytes
    swarm_key: bytes = field(repr=False)
    spec: bytes
    greeting: Greeting


@dataclass(frozen=True, slots=True)
class HelloRefusal:
    """The reply to a rejected hello: an error code, and a message for the dialer's user."""

    code: str
    reason: str


def rule_refusal(dialer: Greeting, listener: Greeting) -> HelloRefusal | None:
    """Return a refusal if two nodes use different update rules or codecs; None if they match, or one is a client."""
    if not (dialer.rule and listener.rule) or (dialer.rule, dialer.codec) == (listener.rule, listener.codec):
        return None
    return HelloRefusal(
        "BAD_RULE",
        f"the joining node has rule {dialer.rule!r} with codec {dialer.codec!r}, but the swarm has rule "
        f"{listener.rule!r} with codec {listener.codec!r}; ask its owner for that rule, and pass it to join(rule=...)",
    )


REVOKED_REASON = (
    "the swarm's owner has banned a member since this ticket was made, which revoked all earlier tickets; "
    "ask a member for a new one"
)


@dataclass(frozen=True, slots=True)
class VerifiedHello:
    """The result of verifying a valid hello."""

    peer: bytes
    address: str
    wants_spec: bool
    swarm_key: bytes = field(repr=False)  # the key that the permit was made with


@dataclass(frozen=True, slots=True)
class HelloVerifier:
    """Verifies the hellos sent to one node, with nothing but the swarm's keys and the node's own clock."""

    keys: Keyring
    own_public_key: bytes
    spec_hash: bytes
    wall_clock: Callable[[], float]
    # The hash of the swarm's spec without its owner, as in an experiment file. A peer that joins with such a file is
    # admitted, and is sent the spec with the owner.
    file_hash: bytes = NO_SPEC
    backbone: str = ""  # the experiment's pretrained backbone, named in BAD_SPEC refusals

    def verify(self, frame: bytes, peer: bytes) -> VerifiedHello | HelloRefusal:
        """Check a hello from `peer`, the public key that CURVE has authenticated for the link."""
        try:
            hello = parse_hello(frame)
        except PeerError as error:
            return HelloRefusal(error.code, str(error).removeprefix(f"{error.code}: "))
        swarm_key = self._matching_swarm_key(hello, peer)
        if isinstance(swarm_key, HelloRefusal):
            return swarm_key
        expired_for_s = self.wall_clock() - hello.expiry
        if expired_for_s > CLOCK_SKEW_S:
            return HelloRefusal(
                "TICKET_EXPIRED",
                f"it expired {expired_for_s:.0f} s ago by this member's clock; ask a member for a new ticket",
            )
        if hello.spec_hash not in (NO_SPEC, self.spec_hash, self.file_hash):
            backbone_note = f", whose backbone is {self.backbone}" if self.backbone else ""
            return HelloRefusal(
                "BAD_SPEC",
                f"experiment {hello.spec_hash.hex()} is not this swarm's {self.spec_hash.hex()}{backbone_note}; "
                "join without a spec and the swarm sends its own",
            )
        return VerifiedHello(peer, hello.address, hello.spec_hash != self.spec_hash, swarm_key)

    def _matching_swarm_key(self, hello: Hello, peer: bytes) -> bytes | HelloRefusal:
        """Return the swarm's key that the hello's permit was made with, if that admits `peer`."""

        def is_made_with(swarm_key: bytes) -> bool:
            key = permit_key(swarm_key, hello.permit_id, hello.expiry)
            return hmac.compare_digest(hello.mac, _mac(key, peer, self.own_public_key))

        if is_made_with(self.keys.key):
            return self.keys.key
        for earlier in self.keys.earlier:
            if is_made_with(earlier.key):
                return (
                    earlier.key if self.keys.may_use(peer, earlier) else HelloRefusal("TICKET_REVOKED", REVOKED_REASON)
                )
        # If this node joined after a ban, it lacks the earlier keys, and cannot tell a revoked ticket from a wrong one.
        ban_note = ", or from before its owner banned a member" if self.keys.began else ""
        return HelloRefusal(
            "BAD_TICKET", f"this ticket is not one of this swarm's{ban_note}; ask a member for a new one"
        )


def encode_welcome(swarm_key: bytes, spec: bytes, greeting: Greeting) -> bytes:
    encoded = encode_greeting(greeting)
    return _OUR_PREFIX + _KIND_WELCOME + bytes([len(encoded)]) + encoded + swarm_key + spec


def encode_refusal(refusal: HelloRefusal) -> bytes:
    return _OUR_PREFIX + _KIND_REFUSAL + f"{refusal.code} {refusal.reason}".encode()


def parse_reply(frame: bytes, peer: bytes) -> Welcome | HelloRefusal:
    """Parse the answer of `peer` to our hello. Raises PeerError.

    Refusals have the same format in every protocol version.
    """
    is_refusal = frame[:4] == _MAGIC and frame[5:6] == _KIND_REFUSAL and len(frame) <= REPLY_BYTES_MAX
    if is_refusal:
        return _parse_refusal(frame[6:])
    _check_prefix(frame, REPLY_BYTES_MAX, "BAD_WELCOME")
    kind = frame[_PREFIX.size : _PREFIX.size + 1]
    body = frame[_PREFIX.size + 1 :]
    start = 1 + body[0] if body else 0  # offset of the swarm key
    if kind != _KIND_WELCOME or len(body) < start + KEY_BYTES:
        raise PeerError("BAD_WELCOME", "neither a welcome nor a refusal")
    try:
        greeting = decode_greeting(body[1:start])
    except PeerError as error:
        raise PeerError("BAD_WELCOME", "its greeting cannot be read") from error
    return Welcome(peer, body[start : start + KEY_BYTES], body[start + KEY_BYTES :], greeting)


def _parse_refusal(text: bytes) -> HelloRefusal:
    """Parse and sanitise a refusal, which may be printed: keep known codes, printable characters, and 300 bytes."""
    code, _, reason = text[:300].decode("utf-8", errors="replace").partition(" ")
    printable = "".join(letter if letter.isprintable() else "?" for letter in reason)
    return HelloRefusal(code if code in REFUSAL_CODES else "REFUSED", printable or "no reason given")
