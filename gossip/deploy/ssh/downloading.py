"""Receives files from a host. Each is written as NAME.part, which a later download continues, and then renamed."""

import contextlib
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip.deploy.ssh.connection import HostError, ProgressCallback, Read
from gossip.deploy.ssh.remote.files import file_hash, file_size, read_buffers
from gossip.errors import writing_to
from gossip.util.units import format_bytes


@dataclass
class Download:
    """Counts what has come from one host."""

    on_progress: ProgressCallback
    bytes: int = 0
    files: int = 0  # that were received completely
    suffix: str = ".part"

    def local_copy(self, path: Path) -> tuple[int, str]:
        """Return the size and SHA-256 of what has been downloaded of a file, or (0, "")."""
        source = part if (part := path.with_name(path.name + self.suffix)).is_file() else path
        return (file_size(source), file_hash(source)) if source.is_file() else (0, "")

    def receive(self, path: Path, message: dict[str, Any], read: Read) -> None:
        """Receive a file, or the rest of a partly downloaded one.

        Args:
            path: Where it is written.
            message: The host's header, with the file's name, offset, size and hash.
            read: Reads the bytes that follow the header.

        Raises:
            HostError: If the file is truncated or corrupt.
            SpecError: If it cannot be written.
        """
        part = path.with_name(path.name + self.suffix)
        with writing_to(path, "make room or choose another folder"):
            path.parent.mkdir(parents=True, exist_ok=True)
            if message["offset"] and not part.exists():
                shutil.copyfile(path, part)
            with part.open("ab") as file, contextlib.suppress(TimeoutError):
                file.truncate(message["offset"])  # the host skips these bytes, which an earlier download has fetched
                for data in read_buffers(read, message["bytes"]):
                    self.bytes += file.write(data)
                    self.on_progress(f"fetching, {format_bytes(self.bytes)}")
            if file_size(part) < message["offset"] + message["bytes"]:
                raise HostError(
                    "cut off", f"{message['file']} was cut off; run `gossip deploy collect` again to resume"
                )
            if file_hash(part) != message["sha256"]:
                part.unlink()
                raise HostError("damaged", f"{message['file']} is not what was sent; run `gossip deploy collect` again")
            part.replace(path)
        self.files += 1
