"""Downloads the files that the members' programs have written. Equal files travel once, and are linked here."""

import os
import re
import shutil
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

from gossip.deploy.ssh.calls import Calls, Outcome
from gossip.deploy.ssh.common_model import CommonModel
from gossip.deploy.ssh.connection import HostError, Read
from gossip.deploy.ssh.downloading import Download
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.remote.files import file_hash, file_size
from gossip.deploy.ssh.results_folder import claim
from gossip.errors import writing_to
from gossip.ui.formats import format_count
from gossip.util.name_lists import join_first_names
from gossip.util.units import format_bytes

RUN_FOLDER = "gossip-run"  # beside a member's fetched files: its events, and its final model
NAMES_SHOWN = 5
NO_FINAL_WEIGHTS = (
    "there are no final weights yet: these files hold only what the program has saved itself, and down --purge would "
    "delete the swarm's model. To end a running swarm now and get its model, run gossip deploy stop, and collect again"
)
TENSOR_ENTRY = re.compile(r".*/data/[0-9]+|.*\.npy")


@dataclass(slots=True)
class ProgramResults:
    """One download. A file's name is its path on the host: the node, "work" or "run", and the rest.

    A backup keeps these names, and has what a member needs to resume. Otherwise "work" is left out.
    """

    calls: Calls
    folder: Path
    is_backup: bool = False
    listed: dict[str, tuple[int, str]] = field(default_factory=dict)  # each file's size and SHA-256
    _present: dict[str, Path] = field(default_factory=dict)  # a complete local file for each hash
    _done: set[str] = field(default_factory=set)
    _moved_to: Path | None = None  # where another run's files have gone, which the folder held
    _last_folder: Path | None = None  # that of the last download, whose files need not travel again

    def fetch(self, hosts: list[Host]) -> Outcome:
        """Fetch from all these hosts. The answer of each is its `Download`."""
        self._moved_to = claim(self.folder, self.calls.deployment)
        with suppress(OSError):
            self._last_folder = Path(os.fsdecode(self.calls.state.last_collected.read_bytes()))
        with suppress(OSError):
            self.calls.state.last_collected.write_bytes(os.fsencode(self.folder.absolute()))
        listings = self.calls.on_hosts(hosts, self._list)
        downloads = {label: self._new_download(label) for label in listings.answers}
        outcome = Outcome(downloads, listings.failures)
        for is_first_round in True, False:  # the second is for files whose equal has changed, or could not be fetched
            wanted: dict[str, list[str]] = {}
            hashes = set()
            for host in (host for host in hosts if host.label in outcome.answers):
                for name in self._missing(listings.answers[host.label]):
                    if not (is_first_round and self.listed[name][1] in hashes):
                        wanted.setdefault(host.label, []).append(name)
                    hashes.add(self.listed[name][1])
            fetch = partial(self._fetch, wanted=wanted, downloads=downloads)
            for label, error in self.calls.on_hosts([h for h in hosts if h.label in wanted], fetch).failures.items():
                outcome.failures[label] = error
                del outcome.answers[label]
        return outcome

    def back_up(self, host: Host) -> None:
        """Fetch from one host, and delete the local copies of files that it no longer has. Raises HostError."""
        names = self._list(host)
        download = self._new_download(host.label)
        self._fetch(host, {host.label: self._missing(names)}, {host.label: download})
        for path in set(filter(Path.is_file, self.folder.rglob("*"))) - set(map(self._path, names)) if names else ():
            path.unlink()

    def summary(self) -> Iterator[str]:
        """Yield lines that say who has the common model, and name the final weights and the largest other files."""
        members = sorted({name.partition("/")[0] for name in self._done}, key=lambda node: int(node[1:]))
        common = CommonModel.in_folders({node: self.folder / node / RUN_FOLDER for node in members})
        if self._moved_to is not None:
            yield f"{self.folder} held the results of another run, which are now in {self._moved_to}"
        yield from common.lines(self.folder)
        compared = common.holders or members
        versions = self._versions(compared)
        if members and not versions:
            yield "the program has written no file in its folder yet"
        is_equal = {name: len(of) == len(compared) and len({*of.values()}) == 1 for name, of in versions.items()}
        final = [name for name in versions if name.startswith(f"{RUN_FOLDER}/final.")]
        if members and not final:
            yield NO_FINAL_WEIGHTS
        is_common = bool(common.holders)
        ranked = sorted(
            (name for name in versions if name not in final),
            key=lambda name: (not is_equal[name], -max(versions[name].values())[0]),
        )
        everyone = "both members" if len(compared) == 2 else f"all {len(compared)} members"
        everyone += " with that model" if compared != members else ""
        for name in *final, *ranked[:NAMES_SHOWN]:
            node, (size, _) = next(iter(versions[name].items()))
            notes = [format_bytes(size), *(["the final weights"] if name in final else [])]
            if len(compared) > 1 and is_equal[name]:
                notes.append(f"the same on {everyone}")
            elif len(compared) > 1 and len(versions[name]) < len(compared):
                notes.append(f"only on {join_first_names(list(versions[name]), NAMES_SHOWN)}")
            elif len(compared) > 1 and all(self._holds_final_weights(node, name) for node in compared) and is_common:
                notes.append(f"the final weights on {everyone}, beside state of their own")
            elif len(compared) > 1:
                notes.append("each member's own version")
            yield f"{self.folder / node / name}  {', '.join(notes)}"
        if len(ranked) > NAMES_SHOWN:
            yield f"and {format_count(len(ranked) - NAMES_SHOWN, 'more file')}, in a folder for each member"

    def _holds_final_weights(self, node: str, name: str) -> bool:
        """Return whether a member's file has each tensor of its final weights, as a checkpoint with more in it has."""
        final = set().union(*map(_tensor_checksums, (self.folder / node / RUN_FOLDER).glob("final.*")))
        return bool(final) and final <= _tensor_checksums(self.folder / node / name)

    def _versions(self, members: list[str]) -> dict[str, dict[str, tuple[int, str]]]:
        """Return the size and hash of these members' own files and final weights, by path and member."""
        versions: dict[str, dict[str, tuple[int, str]]] = {}
        for name in sorted(self._done):
            node, part, rest = name.split("/", 2)
            if node in members and (part == "work" or rest.startswith("final.")):
                versions.setdefault(rest if part == "work" else f"{RUN_FOLDER}/{rest}", {})[node] = self.listed[name]
        return versions

    def _new_download(self, label: str) -> Download:
        return Download(partial(self.calls.table.set_progress, label), suffix=".gossip-part")  # unlike a program's own

    def _list(self, host: Host) -> list[str]:
        nodes, names = {node.name for node in self.calls.deployment.nodes_on(host)}, []

        def on_data(message: dict[str, Any], read: Read) -> None:
            parts = PurePosixPath(name := message["listed"]).parts
            # A host must not choose where files are written here.
            if len(parts) < 2 or parts[0] not in nodes or ".." in parts or "/".join(parts) != name:
                raise HostError("refused", f"it lists {name!r}, which is not in a member's folder")
            if self.is_backup or (len(parts) > 2 and parts[1] in ("work", "run")):
                self.listed[name] = message["bytes"], message["sha256"]
                names.append(name)

        self.calls.call(host, "list results", {"keys": self.is_backup}, on_data=on_data)
        for name in names:
            if self._is_copy(path := self._path(name), name):
                self._on_complete(name)
            elif self._last_folder and self._is_copy(copy := self._last_folder / path.relative_to(self.folder), name):
                self._present.setdefault(self.listed[name][1], copy)
        return names

    def _is_copy(self, path: Path, name: str) -> bool:
        size, sha256 = self.listed[name]
        return path.is_file() and file_size(path) == size and file_hash(path) == sha256

    def _missing(self, names: list[str]) -> list[str]:
        """Link the files whose equal is here already, and return the names of the others."""
        for name in names:
            if name not in self._done and (source := self._present.get(self.listed[name][1])):
                with writing_to(path := self._path(name), "make room or choose another folder"):
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.unlink(missing_ok=True)
                    try:
                        os.link(source, path)
                    except OSError:  # a file system without hard links
                        shutil.copyfile(source, path)
                self._done.add(name)
        return [name for name in names if name not in self._done]

    def _fetch(self, host: Host, wanted: dict[str, list[str]], downloads: dict[str, Download]) -> None:
        have = {name: downloads[host.label].local_copy(self._path(name)) for name in wanted[host.label]}

        def on_data(message: dict[str, Any], read: Read) -> None:
            if (name := message["file"]) not in have:
                raise HostError("refused", f"it sends {name!r}, which was not requested")
            downloads[host.label].receive(self._path(name), message, read)
            self.listed[name] = message["offset"] + message["bytes"], message["sha256"]
            self._on_complete(name)

        self.calls.call(host, "send results", {"have": have}, on_data=on_data)

    def _on_complete(self, name: str) -> None:
        self._done.add(name)
        self._present[self.listed[name][1]] = self._path(name)

    def _path(self, name: str) -> Path:
        if self.is_backup:
            return self.folder / name
        node, part, rest = name.split("/", 2)
        return self.folder / node / (RUN_FOLDER if part == "run" else "") / rest


def _tensor_checksums(path: Path) -> set[tuple[int, int]]:
    """Return the CRC-32 and size of each tensor in a file of `torch.save` or `numpy.savez`, without loading it."""
    try:
        with zipfile.ZipFile(path) as archive:
            entries = archive.infolist()
    except OSError, ValueError, NotImplementedError, zipfile.BadZipFile:
        return set()
    return {(entry.CRC, entry.file_size) for entry in entries if TENSOR_ENTRY.fullmatch(entry.filename)}
