"""A directory entry: a JSON object that describes a run, signed by the run's owner.

The signature covers every other field, so an entry can be mirrored anywhere. Unknown fields from later versions are
preserved and verified too.
"""

import hashlib
import json
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from gossip.errors import PeerError
from gossip.swarm.identity.owner import OwnerKey, is_signed_entry

ENTRY_BYTES_MAX = 128 << 10  # the embedded experiment settings alone can take 48 kB
TITLE_MAX, DESCRIPTION_MAX = 120, 2_000  # characters
VALID_MAX_S = 31 * 86_400.0  # the longest lifetime of an entry
CLOCK_SKEW_MAX_S = 3_600.0  # the largest tolerated difference between two machines' clocks
RATE_MAX = 1e12
TOMBSTONE_EXPIRY = 0.0  # an entry with this `expires` withdraws the run's earlier entries
POINTS_MAX = 60  # enough for a thumbnail of the accuracy curve

# Maps the keys of the JSON object "needs", a member's requirements, to the fields of Entry.
NEEDS_KEY_TO_FIELD = {
    "memory": "memory_bytes",
    "disk": "disk_bytes",
    "speed": "samples_per_s",
    "upload": "upload_bytes_per_s",
    "own_data": "needs_own_data",
}

_NO_CONTROL = r"[^\x00-\x1f\x7f-\x9f]"
Id = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
Count = Annotated[int, Meta(ge=0, le=1 << 62)]
Share = Annotated[float, Meta(ge=0, le=1)]
Rate = Annotated[float, Meta(ge=0, le=RATE_MAX)]
Time = Annotated[float, Meta(ge=0, le=1e11)]


class DataFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file of the data set. `url` is "" if the file is only available from members."""

    url: Annotated[str, Meta(max_length=512)]
    file_name: Annotated[str, Meta(max_length=256)]
    dataset_name: Annotated[str, Meta(max_length=64)]
    size: Count  # bytes


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """A run that others may join with `ticket`. Times are Unix times.

    Title and description are untrusted: show them as text, never as markup.
    """

    id: Id  # derived from the owner's key and the swarm, so nobody can overwrite another owner's entry
    title: Annotated[str, Meta(min_length=1, max_length=TITLE_MAX, pattern=rf"^{_NO_CONTROL}+\Z")]
    description: Annotated[str, Meta(max_length=DESCRIPTION_MAX, pattern=rf"^({_NO_CONTROL}|[\n\t])*\Z")]
    ticket: Annotated[str, Meta(max_length=4_096, pattern=r"^[A-Z2-7]+\Z")]  # for gossip node --join
    memory_bytes: Count  # the memory that each member needs
    disk_bytes: Count
    members: Count  # the number of currently active members
    until: Time | None  # the estimated end of the run, or None if unknown
    samples_per_s: Rate = 0.0  # the median member's speed, or 0 if unknown; slower members help too
    upload_bytes_per_s: Rate = 0.0  # the median member's upload rate, or 0 if unknown
    needs_own_data: bool = False  # members bring data of their own, so not everybody can help
    # The owner's public key, which also appears in the run's experiment settings.
    owner: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    swarm: Annotated[str, Meta(pattern=r"^([0-9a-f]{16})?\Z")] = ""  # the swarm's id
    made: Time = 0.0  # when the entry was created
    expires: Time = 0.0  # the ticket expires at the same time
    accuracy: Share | None = None  # on held-out samples
    curve: Annotated[tuple[tuple[Time, Share], ...], Meta(max_length=POINTS_MAX)] = ()  # (seconds trained, accuracy)
    parameters: Count = 0  # the number of model parameters
    samples: Count = 0  # the number of training samples
    classes: Count = 0
    dataset: Annotated[tuple[DataFile, ...], Meta(max_length=64)] = ()
    experiment_sha256: str = ""  # not serialised: `read_entry` computes it


def directory_entry_id(owner: str, swarm: str) -> str:
    """Return an entry's id, 32 hex digits, from the owner's public key and the swarm's id, both in hex."""
    return hashlib.sha256(f"gossip directory {owner} {swarm}".encode()).hexdigest()[:32]


def signed_entry_json(entry: Entry, experiment: dict[str, Any], key: OwnerKey) -> bytes:
    """Sign an entry and return it as JSON.

    Args:
        entry: The entry. Its id and owner are replaced by those derived from `key`.
        experiment: The run's settings, in the canonical form that members send to each other. They are embedded in the
            entry, and the "configuration" field links to them relative to the directory's URL.
        key: The owner's signing key.
    """
    document = msgspec.to_builtins(entry) | {"id": directory_entry_id(key.public, entry.swarm), "owner": key.public}
    del document["experiment_sha256"]
    document["needs"] = {name: document.pop(field) for name, field in NEEDS_KEY_TO_FIELD.items()}
    document |= {"configuration": f"configuration/{document['id']}.json", "experiment": experiment}
    return as_json(document | {"signature": key.sign_entry(as_json(document)).hex()})


def read_entry(document: dict[str, Any], now: float) -> Entry:
    """Parse an entry and verify its signature, without checking whether it has expired.

    Args:
        document: The decoded JSON object.
        now: The Unix time.

    Raises:
        PeerError: With the code "unreadable", "forged" or "changed".
    """
    try:
        content = as_json({name: value for name, value in document.items() if name != "signature"})
        if len(content) > ENTRY_BYTES_MAX:
            raise ValueError(f"{len(content):,} bytes, expected {ENTRY_BYTES_MAX:,} at most")
        needs = {field: document["needs"][name] for name, field in NEEDS_KEY_TO_FIELD.items()}
        sha256 = experiment_digest(document["experiment"]) if document["experiment"] else ""
        entry = msgspec.convert(document | needs | {"experiment_sha256": sha256}, Entry)
        signature = bytes.fromhex(document["signature"])
    except KeyError as error:
        raise PeerError("unreadable", f"{error} is missing; expected what gossip publish writes") from error
    except (ValueError, TypeError, RecursionError) as error:
        raise PeerError("unreadable", f"{error}; expected what gossip publish writes") from error
    if entry.id != directory_entry_id(entry.owner, entry.swarm):
        raise PeerError("forged", "its id belongs to another owner's run")
    if not is_signed_entry(entry.owner, content, signature):
        raise PeerError("changed", "it was modified after its owner signed it")
    if entry.expires > now + VALID_MAX_S + CLOCK_SKEW_MAX_S:
        raise PeerError("unreadable", "it would be valid for more than a month; is a clock wrong?")
    return entry


def experiment_digest(experiment: dict[str, Any]) -> str:
    """Return the hex SHA-256 of a run's settings, given in the canonical form that members send to each other."""
    return hashlib.sha256(as_json(experiment)).hexdigest()


def refuse_expired(entry: Entry, now: float) -> None:
    """Raise PeerError with the code "old" if the entry has expired."""
    if TOMBSTONE_EXPIRY < entry.expires <= now:
        raise PeerError("old", "its owner has not refreshed it in time by running gossip publish")


def as_json(document: dict[str, Any]) -> bytes:
    """Serialise to canonical JSON, so that signer and verifier see the same bytes."""
    return json.dumps(document, sort_keys=True, separators=(",", ":")).encode()
