"""Packs and unpacks the files that earlier releases of gossip wrote, for backward-compatibility tests.

`stored/COMMIT.zip` holds the files that the release wrote, and `stored/COMMIT.json` holds the values that the release
read from them (see `readers.py`). `python -m tests.released.make` creates both files. The cryptographic keys in them
were generated for these tests, and protect nothing else.
"""

import contextlib
import json
import lzma
import os
import re
import shutil
import socket
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

# The git commit of each release, oldest first.
RELEASES = ("57cecc6", "8b88276", "b820ec1", "b17fee4", "a4f7bdc", "6f590ca9", "dfcc36a8", "6c86a28d", "f66b3e0c")
CHECKOUT = Path(__file__).resolve().parents[2]
STORED = Path(__file__).parent / "stored"
ANY_PORT = "tcp://127.0.0.1:0"
# In text files, these placeholders replace the folder and the ports that were used when the files were created.
FOLDER, PORT = "@FOLDER@", "@PORT@"
# Matches a loopback address with a port, also inside an IPv6 address or a rendezvous server's host name.
LOCAL_ADDRESS = r"(127\.0\.0\.1[\]a-z.]*):\d{5}"
TEXT_SUFFIXES = (".json", ".jsonl", ".toml", ".member", ".txt", ".log")
LARGE_BYTES = 1_000_000  # a larger file is stored as NAME.xz, and only a test that needs it calls `expand`


def recorded_answers(release: str) -> dict[str, Any]:
    """Return the values that a release read from its own files, by query (see `readers.py`)."""
    return json.loads((STORED / f"{release}.json").read_text(encoding="utf-8"))


def contents(release: str) -> dict[str, bytes]:
    with zipfile.ZipFile(STORED / f"{release}.zip") as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def with_placeholders(text: str, folder: Path) -> str:
    return re.sub(LOCAL_ADDRESS, rf"\1:{PORT}", text.replace(str(folder), FOLDER))


def pack(folder: Path, release: str) -> None:
    with zipfile.ZipFile(STORED / f"{release}.zip", "w") as archive:
        for path in sorted(filter(Path.is_file, folder.rglob("*"))):
            name = path.relative_to(folder).as_posix()
            content = path.read_bytes()
            if path.suffix in TEXT_SUFFIXES:
                content = with_placeholders(content.decode(), folder).encode()
            elif len(content) > LARGE_BYTES:
                name = f"{name}.xz"
                content = lzma.compress(content)
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)


def expand(folder: Path) -> None:
    """Decompress the large files below an unpacked folder."""
    for path in list(folder.rglob("*.xz")):
        with lzma.open(path) as packed, path.with_suffix("").open("wb") as file:
            shutil.copyfileobj(packed, file)
        path.unlink()


@contextlib.contextmanager
def working_in(folder: Path) -> Iterator[None]:
    """Make `folder` the working directory, and redirect gossip's cache, configuration and state into it."""
    paths = {
        "GOSSIP_CACHE": "cache",
        "GOSSIP_DATA": "data",
        "GOSSIP_QUEUE": "queue.sqlite",
        "GOSSIP_DEPLOY_STATE": "deployments",
        "XDG_CONFIG_HOME": "config",
        "XDG_STATE_HOME": "state",
    }
    variables = {variable: str(folder / name) for variable, name in paths.items()}
    # `gossip volunteer` asks the desktop whether the user is idle. Hide the desktop, so that it cannot affect tests.
    variables |= {f"DBUS_{bus}_BUS_ADDRESS": f"unix:path={folder}/none" for bus in ("SYSTEM", "SESSION")}
    with contextlib.chdir(folder), patch.dict(os.environ, variables, DISPLAY="", WAYLAND_DISPLAY=""):
        yield


@contextlib.contextmanager
def unpacked(release: str, folder: Path) -> Iterator[None]:
    """Work in a copy of a release's files. Stored addresses lead to a reserved port that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = str(reserved.getsockname()[1])
        for name, content in contents(release).items():
            path = folder / name
            if path.suffix in TEXT_SUFFIXES:
                content = content.decode().replace(FOLDER, str(folder)).replace(PORT, port).encode()
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            path.chmod(0o600)  # gossip refuses keys that others can read
            # Records of spent privacy budget are sorted by modification time and then by name, so equal times fix the
            # order.
            if path.suffix == ".release":
                os.utime(path, (1e9, 1e9))
        with working_in(folder):
            yield
