"""An entry of a directory: what its owner says of a run, signed, as one JSON object.

All of it but `signature` is signed, so a copy is as good as the original, wherever it lies. Keys of later versions are
kept, and checked with the others.
"""

from __future__ import annotations

import hashlib
import json
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from gossip.errors import PeerError
from gossip.identity.owner import OwnerKey, is_signed_entry

ENTRY_BYTES_MAX = 128 << 10  # the experiment alone may have 48 kB
TITLE_MAX, DESCRIPTION_MAX = 120, 2_000  # characters
VALID_MAX_S = 31 * 86_400.0
CLOCKS_DIFFER_S = 3_600.0  # between two machines, at most
RATE_MAX = 1e12
REMOVED = 0.0  # `expires` of the entry with which an owner takes back all earlier ones
POINTS_MAX = 60  # of the curve, which is a small picture

# How an entry groups what a member needs: {"needs": {"memory": ..., ...}}.
NEEDS = {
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
    """A file of the data set. url: "" where only the members have it."""

    url: Annotated[str, Meta(max_length=512)]
    file_name: Annotated[str, Meta(max_length=256)]
    dataset_name: Annotated[str, Meta(max_length=64)]
    size: Count  # bytes


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """A run that others may join with `ticket`. Times are Unix times.

    Title and description are anybody's text: show them as text, never as markup.
    """

    id: Id  # follows from the owner's key and the swarm, so nobody can take another one's place
    title: Annotated[str, Meta(min_length=1, max_length=TITLE_MAX, pattern=rf"^{_NO_CONTROL}+\Z")]
    description: Annotated[str, Meta(max_length=DESCRIPTION_MAX, pattern=rf"^({_NO_CONTROL}|[\n\t])*\Z")]
    ticket: Annotated[str, Meta(max_length=4_096, pattern=r"^[A-Z2-7]+\Z")]  # for gossip node --join
    memory_bytes: Count  # that a member needs
    disk_bytes: Count
    members: Count  # that take part now
    until: Time | None  # when the run will end; None where nobody can tell yet
    samples_per_s: Rate = 0.0  # to keep up with the median member; slower ones help, too. 0 where it is not known
    upload_bytes_per_s: Rate = 0.0  # likewise
    needs_own_data: bool = False  # members bring data of their own, so not everybody can help
    owner: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""  # public key; the swarm's spec has the same one
    swarm: Annotated[str, Meta(pattern=r"^([0-9a-f]{16})?\Z")] = ""  # its id
    made: Time = 0.0
    expires: Time = 0.0  # so does the ticket
    accuracy: Share | None = None  # on held-out samples
    curve: Annotated[tuple[tuple[Time, Share], ...], Meta(max_length=POINTS_MAX)] = ()  # (seconds trained, accuracy)
    parameters: Count = 0  # of the model
    samples: Count = 0  # in the training data
    classes: Count = 0
    dataset: Annotated[tuple[DataFile, ...], Meta(max_length=64)] = ()
    experiment_sha256: str = ""  # not written: `read_entry` computes it


def id_of(owner: str, swarm: str) -> str:
    """32 hex digits. owner: the public key in hex. swarm: the swarm's id in hex."""
    return hashlib.sha256(f"gossip directory {owner} {swarm}".encode()).hexdigest()[:32]


def signed(entry: Entry, experiment: dict[str, Any], key: OwnerKey) -> bytes:
    """The entry as JSON with its owner's signature; id and owner follow from the key.

    experiment: as the swarm shares it. `configuration`, relative to the directory's address, leads to it.
    """
    said = msgspec.to_builtins(entry) | {"id": id_of(key.public, entry.swarm), "owner": key.public}
    del said["experiment_sha256"]
    said["needs"] = {name: said.pop(field) for name, field in NEEDS.items()}
    said |= {"configuration": f"configuration/{said['id']}.json", "experiment": experiment}
    return as_json(said | {"signature": key.sign_entry(as_json(said)).hex()})


def read_entry(said: dict[str, Any], now: float) -> Entry:
    """The entry in a JSON object; it may have expired. now: the wall clock.

    Raises PeerError, whose code says what is wrong: unreadable, forged or changed.
    """
    try:
        content = as_json({name: value for name, value in said.items() if name != "signature"})
        if len(content) > ENTRY_BYTES_MAX:
            raise ValueError(f"{len(content):,} bytes, expected {ENTRY_BYTES_MAX:,} at most")
        needs = {field: said["needs"][name] for name, field in NEEDS.items()}
        sha256 = sha256_of(said["experiment"]) if said["experiment"] else ""
        entry = msgspec.convert(said | needs | {"experiment_sha256": sha256}, Entry)
        signature = bytes.fromhex(said["signature"])
    except KeyError as error:
        raise PeerError("unreadable", f"{error} is missing; expected what gossip publish writes") from error
    except (ValueError, TypeError, RecursionError) as error:
        raise PeerError("unreadable", f"{error}; expected what gossip publish writes") from error
    if entry.id != id_of(entry.owner, entry.swarm):
        raise PeerError("forged", "its id belongs to another owner's run")
    if not is_signed_entry(entry.owner, content, signature):
        raise PeerError("changed", "its owner has not signed it as it is now")
    if entry.expires > now + VALID_MAX_S + CLOCKS_DIFFER_S:
        raise PeerError("unreadable", "it would be valid for more than a month; is a clock wrong?")
    return entry


def sha256_of(experiment: dict[str, Any]) -> str:
    """In hex. experiment: as the swarm shares it."""
    return hashlib.sha256(as_json(experiment)).hexdigest()


def refuse_expired(entry: Entry, now: float) -> None:
    """Raises PeerError, with the code old."""
    if REMOVED < entry.expires <= now:
        raise PeerError("old", "its owner has not refreshed it in time, with gossip publish")


def as_json(said: dict[str, Any]) -> bytes:
    """The one way in which an entry is written, so that its signature can be checked."""
    return json.dumps(said, sort_keys=True, separators=(",", ":")).encode()
