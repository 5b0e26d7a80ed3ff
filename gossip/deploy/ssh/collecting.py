"""Downloads the nodes' run folders (models, logs and checkpoints) from a host, skipping files already downloaded."""

import contextlib
import json
from functools import partial
from pathlib import Path
from typing import Any

from gossip.deploy.ssh.calls import Calls
from gossip.deploy.ssh.common_model import CommonModel
from gossip.deploy.ssh.connection import HostError, ProgressCallback, Read, Upload
from gossip.deploy.ssh.downloading import Download
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.program_results import ProgramResults
from gossip.deploy.ssh.remote.fetching import RESULT_FILES, RESUME_FILES, final_files
from gossip.deploy.ssh.remote.files import file_hash, file_size
from gossip.deploy.ssh.remote.folders import CHECKPOINT
from gossip.errors import GossipError
from gossip.node.observe import read_events


class Collection(Download):
    """A download of one host's run folders. Each node's files are written to `folder`/NODE/.

    `checkpoints` adds each node's newest checkpoint. `keys` adds the nodes' keys, and writes to `folder`/NODE/run/, so
    that the nodes can resume.
    """

    def __init__(
        self, folder: Path, nodes: list[str], on_progress: ProgressCallback, checkpoints: bool, keys: bool = False
    ) -> None:
        super().__init__(on_progress)
        self.folder, self.nodes, self.checkpoints, self.keys = folder, nodes, checkpoints, keys

    def local_files(self) -> dict[str, tuple[int, str]]:
        """Return {path: (size, SHA-256)} for the files already downloaded, including partial ones."""
        files = {}
        for node in self.nodes:
            run = self._run_folder(node)
            for path in sorted([*run.glob("*"), *run.glob("checkpoints/*")]):
                name = path.relative_to(run).as_posix().removesuffix(".part")
                # If both NAME and NAME.part exist, the newer NAME.part sorts later and replaces the entry.
                if self._is_wanted(name) and path.is_file():
                    files[f"{node}/{name}"] = (file_size(path), file_hash(path))
        return files

    def on_data(self, message: dict[str, Any], read: Read) -> None:
        """Receive a file; see `Download.receive`. Also raises HostError if the file was not requested."""
        if "file" not in message:
            return
        node, _, name = message["file"].partition("/")
        if node not in self.nodes or not self._is_wanted(name):  # a host must not choose which files are written here
            raise HostError("refused", f"it sends {message['file']!r}, which was not requested")
        self.receive(self._run_folder(node) / name, message, read)

    def _run_folder(self, node: str) -> Path:
        return self.folder / node / "run" if self.keys else self.folder / node

    def _is_wanted(self, name: str) -> bool:
        folder, _, file = name.partition("/")
        is_checkpoint = folder == "checkpoints" and CHECKPOINT.fullmatch(file) is not None
        return name in RESULT_FILES or (self.keys and name in RESUME_FILES) or (self.checkpoints and is_checkpoint)


def fetch(calls: Calls, host: Host, folder: Path, checkpoints: bool, keys: bool = False) -> Collection:
    """Download the new or changed files in a host's run folders. Raises HostError."""
    nodes = [node.name for node in calls.deployment.nodes_on(host)]
    collection = Collection(folder, nodes, partial(calls.table.set_progress, host.label), checkpoints, keys)
    request = {"have": collection.local_files(), "checkpoints": checkpoints, "keys": keys}
    calls.call(host, "collect", request, on_data=collection.on_data)
    return collection


def has_restarted(run: Path) -> bool:
    """Return whether the node of this downloaded run folder started again after it had written its model."""
    with contextlib.suppress(GossipError):
        lifecycle_events = [
            event["event"] for event in read_events(run / "events.jsonl") if event["event"] in ("started", "finished")
        ]
        return lifecycle_events[-1:] == ["started"]
    return False


def fetched_result(run: Path) -> dict[str, Any]:
    """Return the result that belongs to a fetched run's model, or {} if there is no model."""
    if not (run / "model.safetensors").is_file():
        return {}
    try:
        return dict(json.loads((run / "run.json").read_text(encoding="utf-8"))["result"])
    except OSError, ValueError, KeyError, TypeError:
        return {}


# -- Local copies of a rented machine's runs, from which its replacement resumes --------------------------------


def back_up_runs(calls: Calls, host: Host) -> None:
    """Back up a host's results, and all that its nodes need to resume on another machine. Raises HostError."""
    folder = calls.state.backups / host.label / "nodes"
    is_idle = not any(node["pid"] for node in calls.call(host, "status", {})["nodes"])
    calls.state.set_saved(host.label, False)  # so that the machine is asked, and not this copy
    if calls.deployment.program is not None:
        ProgramResults(calls, folder, is_backup=True).back_up(host)
    else:
        fetch(calls, host, folder, checkpoints=True, keys=True)
        for checkpoints in folder.glob("*/run/checkpoints"):
            for old_checkpoint in sorted(checkpoints.iterdir(), key=lambda path: path.stat().st_mtime)[:-1]:
                old_checkpoint.unlink()
    calls.state.set_saved(host.label, is_idle)


def backup_lines(calls: Calls) -> list[str]:
    """Say where the backups are, and name the final weights in them."""
    runs = {run.parent.name: run for run in sorted(calls.state.backups.glob("*/nodes/*/run"))}
    if not runs:
        return []
    common = CommonModel.in_folders(runs)
    owners = common.holders or list(runs)
    paths = next(filter(None, (final_files(runs[node]) for node in owners)), [])
    kind = "one member's own final weights" if common.missed and not common.holders else "the final weights"
    return [
        *(f"{kind}: {path}" for path in paths),
        f"the rented machines' files are saved in {calls.state.backups}; gossip deploy collect DIR copies them",
    ]


def restore(calls: Calls, host: Host) -> bool:
    """Upload the backup made by `back_up_runs` to the host. Return whether a backup existed. Raises HostError."""
    folder = calls.state.backups / host.label
    uploads = [Upload.of(path, folder) for path in sorted(folder.glob("nodes/**/*")) if path.is_file()]
    if uploads:
        calls.send(host, "store", uploads)
    return bool(uploads)
