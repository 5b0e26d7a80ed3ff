"""Publishes a run's settings and current progress in directories."""

import ipaddress
import statistics
import time
from collections.abc import Callable, Iterable
from functools import cached_property
from pathlib import Path
from typing import Any

from gossip.apps.directory.client import contacts, is_url, parse_directory_folder, send
from gossip.apps.directory.contacts import CONTACTS_MAX, Contact
from gossip.apps.directory.entry import (
    DESCRIPTION_MAX,
    POINTS_MAX,
    RATE_MAX,
    TITLE_MAX,
    TOMBSTONE_EXPIRY,
    DataFile,
    Entry,
    directory_entry_id,
    read_entry,
    signed_entry_json,
)
from gossip.builtin.runs.folder import read_experiment
from gossip.deploy.doctor import backbone_to_run, memory_needed
from gossip.errors import GossipError, NetworkError, SpecError, cause
from gossip.node.find_swarm import mint_run_ticket, swarm_of_run
from gossip.node.folder import RunFolder
from gossip.node.history import NodeHistory
from gossip.node.owner_client import connect_client, find_owner_key
from gossip.node.status import live_status_report
from gossip.swarm.protocol.interface.messages import Status, Update
from gossip.swarm.protocol.interface.routes import parse_meeting_point
from gossip.ui.streams import printable
from gossip.util.atomic_files import write_atomically
from gossip.util.strict_json import parse_json

BASE_DISK_BYTES = 300e6  # disk space for a node's event log and a small model, excluding data
# Bytes of disk space per model parameter: three checkpoints, each with three float32 vectors (the weights, the momentum
# and a reference copy).
DISK_BYTES_PER_PARAMETER = 36


class Publisher:
    """Creates, refreshes and removes the directory entry of one run."""

    def __init__(self, run: RunFolder, key_file: Path | None, title: str, description: str) -> None:
        """Load the owner's key from `key_file`, or from the run's folder if that is None.

        Raises:
            GossipError: If the key is not the owner's, or the run needs a custom training program.
        """
        self._run = run
        if run.description().is_program:
            raise SpecError(f"{run.path}: its members train in programs of their own, so strangers could not join it")
        self._experiment = read_experiment(run)
        self._key = find_owner_key(swarm_of_run(run), key_file)
        if self._experiment.owner != self._key.public:
            raise SpecError(
                f"this key is not the owner's key of that run; its spec names the owner {self._experiment.owner}"
            )
        self._title = _checked_text("title", " ".join(title.split()), 1, TITLE_MAX)
        self._description = _checked_text("description", description.strip(), 0, DESCRIPTION_MAX)

    def publish(self, destinations: Iterable[str], valid_s: float) -> Entry:
        """Publish a current entry, valid for `valid_s` seconds, to each folder or URL in `destinations`.

        Raises:
            GossipError: If a destination fails. The other destinations still receive the entry.
        """
        return self._publish(*_query_members(self._run), destinations, valid_s)

    def refresh(self, destinations: Iterable[str], valid_s: float) -> Entry:
        """Publish again, or withdraw the entry for as long as no member answers. Raises GossipError in that case."""
        try:
            swarm, live_members = _query_members(self._run)
        except NetworkError as error:
            self.remove(destinations)
            raise NetworkError(f"{error}; the entry is withdrawn until a member answers") from error
        return self._publish(swarm, live_members, destinations, valid_s)

    def _publish(
        self, swarm: dict[str, Any], live_members: list[Update], destinations: Iterable[str], valid_s: float
    ) -> Entry:
        now = time.time()
        seeds = [(member.address, member.key) for member in live_members if member.address]
        accuracies = [member.status.accuracy for member in live_members if member.status.accuracy >= 0]
        return self._sign_and_send(
            destinations,
            parse_json(self._experiment.canonical()),
            description=self._description,
            ticket=mint_run_ticket(self._run, seeds, valid_s, now).text(),
            members=len(live_members),
            until=None if swarm["ends_in_s"] is None else round(now + swarm["ends_in_s"]),
            expires=int(now + valid_s),
            accuracy=round(sum(accuracies) / len(accuracies), 4) if accuracies else None,
            curve=published_accuracy_curve(self._run),
            **median_speed_fields(member.status for member in live_members),
            **self._static_fields,
        )

    def remove(self, destinations: Iterable[str]) -> Entry:
        """Replace the entry with a tombstone. This works even if no member is running. Raises GossipError."""
        empty = {"description": "", "ticket": "NONE", "memory_bytes": 0, "disk_bytes": 0, "members": 0, "until": None}
        return self._sign_and_send(destinations, {}, expires=TOMBSTONE_EXPIRY, **empty)

    def _sign_and_send(self, destinations: Iterable[str], experiment: dict[str, Any], **fields: Any) -> Entry:
        """Build an `Entry` from `fields`, sign it, and deliver it to all destinations."""
        swarm = swarm_of_run(self._run).swarm_id.hex()
        now = time.time()
        unsigned = Entry(id="", title=self._title, swarm=swarm, made=round(now, 3), **fields)
        text = signed_entry_json(unsigned, experiment, self._key)
        entry = read_entry(parse_json(text), now)

        def deliver(destination: str) -> None:
            if is_url(destination):
                send(destination, text)
            else:
                write_atomically(parse_directory_folder(destination) / f"{entry.id}.json", text)

        _try_all(destinations, deliver)
        return entry

    @cached_property
    def _static_fields(self) -> dict[str, Any]:
        """The entry's constant fields: model size, data set and resource requirements."""
        from gossip.builtin.training.building import build_experiment_model

        experiment = self._experiment
        recipe, parameters = experiment.recipe, build_experiment_model(experiment).dim
        memory = memory_needed(experiment)
        disk = sum(file.bytes for file in recipe.files) or recipe.pixel_bytes
        if backbone := backbone_to_run(experiment):
            disk += backbone.bytes
        # With chunked data, a member loads only what fits, so the full training set need not fit in memory.
        if recipe.is_chunked:  # a sample takes its image's bytes, plus 1 for its label
            memory -= recipe.train_samples * (recipe.image_bytes + 1)
        files = (
            DataFile(url=next(iter(file.urls), ""), file_name=file.name, dataset_name=recipe.name, size=file.bytes)
            for file in recipe.files
        )
        return {
            "memory_bytes": int(memory),
            "disk_bytes": int(BASE_DISK_BYTES + disk + DISK_BYTES_PER_PARAMETER * parameters),
            "needs_own_data": recipe.is_own,
            "parameters": parameters,
            "samples": recipe.train_samples,
            "classes": len(recipe.classes),
            "dataset": tuple(files),
        }


def report_members(run: RunFolder, destinations: Iterable[str]) -> str:
    """Send the members' current addresses to directory servers, and return the run's id. Any member may do this.

    Raises:
        GossipError: If the report fails. The message names the servers that failed.
    """
    member_contacts = [Contact(member.address, member.key.hex()) for member in _query_members(run)[1] if member.address]
    run_id = directory_entry_id(run.description().owner, swarm_of_run(run).swarm_id.hex())
    _try_all(destinations, lambda destination: contacts(destination, run_id, report=member_contacts[:CONTACTS_MAX]))
    return run_id


def _query_members(run: RunFolder) -> tuple[dict[str, Any], list[Update]]:
    """Return the run's overall statistics and its live members. Raises GossipError if the run cannot be joined."""
    location = swarm_of_run(run)
    if location.permit is None:
        raise SpecError(f"{run.path}: no node has begun to train there yet, so nobody could join")
    with connect_client(location) as client:
        client.refresh()
        swarm = live_status_report(client, {})["swarm"]
        live_members = [record.update for record in client.alive_members()]
    if not any(member.address for member in live_members):
        raise NetworkError(f"{run.path}: no member accepts connections, so nobody could join; see --listen")
    return swarm, live_members


def _try_all(destinations: Iterable[str], action: Callable[[str], object]) -> None:
    """Call `action` for every destination, then raise one NetworkError if any call failed."""
    failures, successes = [], []
    for destination in destinations:
        try:
            action(destination)
            successes.append(f"succeeded for {destination.partition('?')[0]}")
        except GossipError as error:
            failures.append(str(error))
        except OSError as error:
            failures.append(f"{destination}: cannot be written ({cause(error)}); choose another folder")
    if failures:
        raise NetworkError("; ".join(failures + successes))


def median_speed_fields(members: Iterable[Status]) -> dict[str, Any]:
    """Return the entry's fields for median training speed and upload rate, to two significant digits."""
    training_members = [status for status in members if status.samples and status.samples_per_s > 0]
    rates = {
        "samples_per_s": [status.samples_per_s for status in training_members],
        # A single member has no exchange traffic, so its upload rate is meaningless.
        "upload_bytes_per_s": [
            status.bytes_sent / status.samples * status.samples_per_s
            for status in training_members
            if len(training_members) > 1
        ],
    }
    return {name: min(RATE_MAX, float(f"{statistics.median(values):.2g}")) for name, values in rates.items() if values}


def is_local(address: str) -> bool:
    """Return True if HOST:PORT is certainly unreachable from the internet."""
    host = (parse_meeting_point(address) or address).rpartition(":")[0].strip("[]")
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:
        return "." not in host or host.endswith(".local")


def _checked_text(name: str, value: str, min_chars: int, max_chars: int) -> str:
    if not min_chars <= len(value) <= max_chars:
        raise SpecError(f"--{name}: {len(value):,} characters, expected {min_chars} to {max_chars:,}")
    return printable(value)


def published_accuracy_curve(run: RunFolder) -> tuple[tuple[float, float], ...]:
    """Return the longest of the nodes' (seconds, accuracy) curves, downsampled to at most POINTS_MAX points."""
    try:
        nodes = run.history().own_nodes
    except GossipError:  # the curve is optional
        return ()
    points = max(map(_points, nodes), key=len, default=[])
    stride = max(1, -(-len(points) // (POINTS_MAX - 1)))  # rounds up, and leaves room to append the last point
    return tuple(points[::stride] + (points[-1:] if (len(points) - 1) % stride else []))


def _points(node: NodeHistory) -> list[tuple[float, float]]:
    started_at = node.joined_at or node.began_at
    # A node with differential privacy measures its final accuracy on its real, private samples. Final accuracies are
    # therefore never published.
    points = [point for point in node.points if "accuracy" in point and point.get("event") != "finished"]
    values = [(point["t"], point["accuracy"]) for point in points]
    return [(round(max(0.0, timestamp - started_at)), round(accuracy, 4)) for timestamp, accuracy in values]
