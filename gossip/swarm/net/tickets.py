"""Creates and parses the tickets with which a node joins a swarm.

A ticket holds a permit (an expiring credential derived from the swarm's secret key) and the seeds (the members to dial
first). It is written in base32, which survives email, chat and dictation, with a checksum that detects damage.
"""

import base64
import binascii
import hashlib
import hmac
import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field

from gossip.errors import NetworkError
from gossip.swarm.net.security import KEY_BYTES, Permit, mint_permit
from gossip.swarm.net.tcp import checked_addresses

VALID_FOR_S = 24 * 3600.0
SEEDS_MAX = 8
TEXT_CHARS_MAX = 4_096

_VERSION = 1
# The version of tickets whose swarm key was replaced by a ban, so that the swarm's id cannot be derived from the key.
_VERSION_AFTER_BAN = 2
_HEAD = struct.Struct("!B8s8s32sIB")  # version, swarm id, ticket id, ticket key, expiry, number of seeds
_CHECKSUM_BYTES = 4
# Text that people copy along with a ticket, and that is removed before parsing: the command before the ticket, options
# after it, the "valid until" line of `gossip ticket`, and "=20" (a space in quoted-printable email).
_SURROUNDING_TEXT = re.compile(r"\A.*\bjoin(=3D|\b)|\s--[a-z].*|\bvalid until\b.*|=20", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Ticket:
    """Admits its holder to one swarm until `expiry`: keep it like a password."""

    swarm_id: bytes
    ticket_id: bytes
    ticket_key: bytes = field(repr=False)
    expiry: int
    seeds: tuple[tuple[str, bytes], ...]  # (comma-separated HOST:PORT addresses, public key) of each member to dial
    has_later_key: bool = False  # whether a ban had replaced the swarm's first key when this ticket was made

    @property
    def permit(self) -> Permit:
        return Permit(self.ticket_id, self.expiry, self.ticket_key)

    def text(self) -> str:
        version = _VERSION_AFTER_BAN if self.has_later_key else _VERSION
        head = _HEAD.pack(version, self.swarm_id, self.ticket_id, self.ticket_key, self.expiry, len(self.seeds))
        seeds = b"".join(bytes([len(address)]) + address.encode() + key for address, key in self.seeds)
        return base64.b32encode(_with_checksum(head + seeds)).decode().rstrip("=")


def mint(
    swarm_key: bytes,
    seeds: Sequence[tuple[str, bytes]],
    valid_for_s: float = VALID_FOR_S,
    *,
    now: float,
    swarm: bytes = b"",
) -> Ticket:
    """Create a ticket.

    Args:
        swarm_key: The current swarm key.
        seeds: (address, public key) of 1 to 8 members to dial.
        valid_for_s: The ticket's lifetime in seconds.
        now: The current Unix time.
        swarm: The swarm's id; b"" to derive it from `swarm_key`, which must then be the swarm's first key.

    Raises:
        NetworkError: If an address or the number of seeds is invalid.
    """
    if not 1 <= len(seeds) <= SEEDS_MAX:
        raise NetworkError(f"a ticket names 1 to {SEEDS_MAX} members to contact, not {len(seeds)}")
    permit = mint_permit(swarm_key, valid_for_s=valid_for_s, now=now)
    valid_seeds = tuple((checked_addresses(address), key) for address, key in seeds)
    derived_id = swarm_id(swarm_key)
    return Ticket(
        swarm or derived_id, permit.permit_id, permit.key, permit.expiry, valid_seeds, swarm not in (b"", derived_id)
    )


def swarm_id(swarm_key: bytes) -> bytes:
    """Derive a swarm's public 8-byte id from its first key. The id stays the same when a ban replaces the key."""
    return hmac.digest(swarm_key, b"gossip swarm id", "sha256")[:8]


def parse_ticket(text: str) -> Ticket:
    """Parse a ticket, ignoring the text that is often copied along with it.

    Raises:
        NetworkError: If the ticket is invalid. The message never quotes the ticket, which is a secret.
    """
    if len(text) > TEXT_CHARS_MAX:
        raise NetworkError(f"this ticket is {len(text)} characters long, expected at most {TEXT_CHARS_MAX}")
    stripped_text = _SURROUNDING_TEXT.sub("", text.replace("\0", ""))  # piped UTF-16 text contains NULs
    letters = re.sub("[^A-Za-z0-9]", "", stripped_text).upper()  # without line breaks, quotation marks and `> `
    try:
        raw = base64.b32decode(letters + "=" * (-len(letters) % 8))
    except binascii.Error, ValueError:
        raw = b""
    body = raw[:-_CHECKSUM_BYTES]
    if len(body) < _HEAD.size:  # a few ordinary words are valid base32, too
        raise NetworkError("this is not a ticket; expected the long word that `gossip ticket RUN` prints on a member")
    if _with_checksum(body) != raw:
        raise NetworkError(
            "this ticket has a typo or a missing piece (its checksum is wrong); copy the whole ticket again"
        )
    version, swarm, ticket_id, ticket_key, expiry, count = _HEAD.unpack_from(body)
    if version not in (_VERSION, _VERSION_AFTER_BAN):
        raise NetworkError(
            f"this ticket is of version {version}, expected {_VERSION_AFTER_BAN} at most; use the release that made it"
        )
    seeds = _parse_seeds(body[_HEAD.size :], count)
    return Ticket(swarm, ticket_id, ticket_key, expiry, seeds, has_later_key=version == _VERSION_AFTER_BAN)


def _parse_seeds(rest: bytes, count: int) -> tuple[tuple[str, bytes], ...]:
    if not 1 <= count <= SEEDS_MAX:
        raise NetworkError(f"this ticket names {count} members to contact, expected 1 to {SEEDS_MAX}")
    seeds = []
    for _ in range(count):
        length = rest[0] if rest else 0
        address = rest[1 : 1 + length]
        key = rest[1 + length : 1 + length + KEY_BYTES]
        rest = rest[1 + length + KEY_BYTES :]
        if len(key) != KEY_BYTES:
            raise NetworkError("this ticket ends in the middle of a member's address; copy the whole ticket again")
        seeds.append((checked_addresses(address.decode("ascii", errors="replace")), key))
    if rest:
        raise NetworkError("this ticket has unexpected data at its end; ask for a new one")
    return tuple(seeds)


def _with_checksum(body: bytes) -> bytes:
    return body + hashlib.sha256(body).digest()[:_CHECKSUM_BYTES]
