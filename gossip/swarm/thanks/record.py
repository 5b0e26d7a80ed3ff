"""Writes and reads thanks.json, which holds a node's report on its peers' work and the reports that they sent it.

Each member signs its report with an Ed25519 key derived from its node's key. A report arrives over an authenticated
connection, so the receiving node knows which member the signing key belongs to. The signature covers the report, the
run and the member. A report (`Thanks`) therefore cannot be changed later, or be reused for another run or member.
The peers that a report credits are called its helpers. `node.vouching` collects the reports while a node runs.
"""

import contextlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from gossip.errors import SpecError, cause
from gossip.platforms.files import read_file
from gossip.swarm.identity.owner import SwarmName
from gossip.swarm.protocol.interface.messages import CONTRIBUTORS_MAX, Thanks
from gossip.swarm.protocol.node import Node
from gossip.util.atomic_files import write_atomically

NAME = "thanks.json"
FORMAT = 1
SIGNING_KEY_LABEL = b"gossip thanks key 1"  # the label with which the signing key is derived from the node's key
# The shortest and the longest interval between two writes. In between, the interval is a quarter of the elapsed time. A
# node that is killed loses at most one interval of its observations, and the other members' reports still cover that
# time.
WRITE_INTERVAL_S_MIN = 5.0
WRITE_INTERVAL_S_MAX = 300.0


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The content of thanks.json. Keys and signatures are base64 text there."""

    format: int = FORMAT
    key: bytes  # the node's own public key
    spec_hash: bytes
    swarm_id: bytes
    # The reports, as (author's key, report) pairs. The node's own report comes first. The file format fixes this name.
    words: tuple[tuple[bytes, Thanks], ...]

    def verified_reports(self) -> dict[bytes, Thanks]:
        """Return the reports with valid signatures, by member."""
        swarm = SwarmName(self.spec_hash, self.swarm_id)
        return {member: report for member, report in self.words if has_valid_signature(report, member, swarm)}


class Signer:
    """Signs one node's reports for one swarm."""

    def __init__(self, secret: bytes, member: bytes, swarm: SwarmName) -> None:
        """Create a signer.

        Args:
            secret: 32 bytes derived from the node's secret key with SIGNING_KEY_LABEL.
            member: The node's public key.
            swarm: The swarm that the signatures are valid for.
        """
        self.member = member
        self.swarm = swarm
        self._key = Ed25519PrivateKey.from_private_bytes(secret)

    def sign(self, report: Thanks) -> Thanks:
        signature = self._key.sign(_signed_bytes(report, self.member, self.swarm))
        return replace(report, signer=self._key.public_key().public_bytes_raw(), signature=signature)


def has_valid_signature(report: Thanks, member: bytes, swarm: SwarmName) -> bool:
    """Return whether the report's signature is valid for this member and swarm."""
    try:
        Ed25519PublicKey.from_public_bytes(report.signer).verify(report.signature, _signed_bytes(report, member, swarm))
    except InvalidSignature, ValueError:
        return False
    return True


def _signed_bytes(report: Thanks, member: bytes, swarm: SwarmName) -> bytes:
    return b"gossip thanks 1\0" + msgspec.json.encode(
        (swarm.spec_hash, swarm.swarm_id, member, report.name, report.helpers)
    )


class RecordWriter:
    """Keeps thanks.json up to date while a node runs."""

    def __init__(self, folder: Path, signer: Signer, now: float) -> None:
        self._path = folder / NAME
        self._signer = signer
        self._started_at = now
        self._write_at = now + WRITE_INTERVAL_S_MIN
        self._restored_reports: dict[bytes, Thanks] = {}  # reports received before this node restarted
        with contextlib.suppress(SpecError):  # a damaged file is replaced
            if previous_record := read_record(self._path):
                self._restored_reports = previous_record.verified_reports()

    def job_if_due(self, node: Node, now: float) -> Callable[[], None] | None:
        """Return a job that writes the file, or None if no write is due. Any thread may run the job."""
        if now < self._write_at:
            return None
        self._write_at = now + min(WRITE_INTERVAL_S_MAX, max(WRITE_INTERVAL_S_MIN, (now - self._started_at) / 4))
        return self.job(node)

    def job(self, node: Node) -> Callable[[], None]:
        """Take a snapshot of the reports, and return a job that writes it."""
        own_report = node.vouching.thanks()
        peer_reports = self._restored_reports | node.vouching.peer_records
        peer_reports.pop(self._signer.member, None)
        latest_reports = list(peer_reports.items())[-CONTRIBUTORS_MAX:]
        return lambda: self._write(own_report, latest_reports)

    def _write(self, own_report: Thanks, peer_reports: list[tuple[bytes, Thanks]]) -> None:
        signer = self._signer
        reports = ((signer.member, signer.sign(own_report)), *peer_reports)
        record = Record(
            key=signer.member, spec_hash=signer.swarm.spec_hash, swarm_id=signer.swarm.swarm_id, words=reports
        )
        with contextlib.suppress(OSError):  # a full disk is reported by the next checkpoint
            write_atomically(self._path, msgspec.json.encode(record))


def read_record(path: Path) -> Record | None:
    """Read a thanks.json, or return None if it does not exist.

    Raises:
        SpecError: If it is unreadable.
    """
    try:
        record = msgspec.json.decode(read_file(path), type=Record)
        if record.format != FORMAT:
            raise ValueError("unsupported format")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise SpecError(f"{path}: cannot be read ({cause(error)}); remove it, and its node writes a new one") from error
    return record
