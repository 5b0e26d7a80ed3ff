"""Receives the nodes' run folders from a host. Files that are already here are not sent again.

A file gets its name only when it is complete; until then it is called NAME.part.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossip.deploy.ssh.calls import Calls
from gossip.deploy.ssh.connection import HostError, News, Upload
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.remote.fetching import KEPT, KEYS
from gossip.deploy.ssh.remote.folders import CHECKPOINT
from gossip.errors import GossipError, writing_to
from gossip.observe import read_events

COPY_BYTES = 1 << 18


class Collection:
    """Writes the files of one host's nodes to DIR/NODE/."""

    def __init__(
        self,
        folder: Path,
        nodes: list[str],
        on_news: Callable[[str], None],
        checkpoints: bool = False,
        keys: bool = False,
    ) -> None:
        """keys: also the nodes' own, to DIR/NODE/run/, from where they can go on."""
        self._folder, self._nodes, self._on_news, self._checkpoints = folder, nodes, on_news, checkpoints
        self._names, self._inside = (*KEPT, *(KEYS if keys else ())), "run/" if keys else ""
        self.bytes = self.files = 0

    def have(self) -> dict[str, tuple[int, str]]:
        """Path -> (bytes, SHA-256) of the files that are here already. For an interrupted copy: of its beginning."""
        found = {}
        patterns = (f"*/{self._inside}*", f"*/{self._inside}checkpoints/*")
        for path in sorted(path for pattern in patterns for path in self._folder.glob(pattern)):
            relative = (
                path.relative_to(self._folder).as_posix().removesuffix(".part").replace(f"/{self._inside}", "/", 1)
            )
            if self._is_ours(relative) and path.is_file():  # NAME.part is newer than NAME; it sorts after it, and wins
                content = path.read_bytes()
                found[relative] = (len(content), hashlib.sha256(content).hexdigest())
        return found

    def on_piece(self, message: dict[str, Any], read: Callable[[int], bytes]) -> None:
        """Receive a file, or the rest of one. message: announces it. read: returns the bytes that follow.

        Raises HostError, SpecError.
        """
        if "file" not in message:
            return
        relative = message["file"]
        if not self._is_ours(relative):  # a host must not choose which files are written here
            raise HostError("refused", f"it sends {relative!r}, which nobody asked for")
        node, _, name = relative.partition("/")
        path = self._folder / node / f"{self._inside}{name}"
        part = path.with_name(path.name + ".part")
        with writing_to(path, "make room or choose another folder"):
            self._receive(path, part, message, read)

    def _receive(self, path: Path, part: Path, message: dict[str, Any], read: Callable[[int], bytes]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        source = part if part.exists() else path
        begun = source.read_bytes()[: message["offset"]] if message["offset"] else b""
        digest, left = hashlib.sha256(begun), message["bytes"]
        with part.open("wb") as file:
            file.write(begun)
            while left:
                data = read(min(left, COPY_BYTES))
                if not data:
                    raise HostError(
                        "cut off", f"{message['file']} was cut off; run collect again to continue from there"
                    )
                file.write(data)
                digest.update(data)
                left -= len(data)
                self.bytes += len(data)
                self._on_news(f"fetching, {self.bytes / 1e6:.1f} MB")
        if digest.hexdigest() != message["sha256"]:
            part.unlink()
            raise HostError("damaged", f"{message['file']} is not what was sent; collect again")
        part.replace(path)
        self.files += 1

    def _is_ours(self, relative: str) -> bool:
        node, _, name = relative.partition("/")
        folder, _, file = name.partition("/")
        is_checkpoint = self._checkpoints and folder == "checkpoints" and CHECKPOINT.fullmatch(file) is not None
        return node in self._nodes and (name in self._names or is_checkpoint)


def has_gone_on(run: Path) -> bool:
    """Whether a fetched run's node started again after it had written its model."""
    with contextlib.suppress(GossipError):
        lives = [
            event["event"] for event in read_events(run / "events.jsonl") if event["event"] in ("started", "finished")
        ]
        return lives[-1:] == ["started"]
    return False


def accuracy_of(run: Path) -> float | None:
    """Accuracy of a fetched run's model on all held-out samples; None where there is no model."""
    return result_of(run).get("accuracy")


def result_of(run: Path) -> dict[str, Any]:
    """The result that belongs to a fetched run's model; {} where there is no model."""
    if not (run / "model.safetensors").is_file():
        return {}
    try:
        return dict(json.loads((run / "run.json").read_text(encoding="utf-8"))["result"])
    except (OSError, ValueError, KeyError, TypeError):
        return {}


# -- The run folders of a rented machine, here while it is gone, so that its nodes go on at the next ------------


def keep(calls: Calls, host: Host, folder: Path, news: News) -> None:
    """Fetch all that the host's nodes need to go on elsewhere, keys too, into folder/NODE/run/. Raises HostError."""
    nodes = [node.name for node in calls.deployment.nodes_on(host)]
    collection = Collection(folder, nodes, news, checkpoints=True, keys=True)
    have = collection.have()
    calls.call(host, news, "collect", have=have, checkpoints=True, keys=True, on_piece=collection.on_piece)
    for checkpoints in folder.glob("*/run/checkpoints"):
        for old in sorted(checkpoints.iterdir(), key=lambda path: path.stat().st_mtime)[:-1]:
            old.unlink()


def restore(calls: Calls, host: Host, folder: Path, news: News) -> bool:
    """Send what `keep` has fetched to the host. Returns whether there was anything. Raises HostError."""
    uploads = [Upload.of(path) for path in sorted(folder.rglob("*")) if path.is_file()]
    files = [[upload.path.relative_to(folder).as_posix(), *upload.header()[1:]] for upload in uploads]
    if uploads:
        calls.call(host, news, "restore", uploads, files=files)
    return bool(uploads)
