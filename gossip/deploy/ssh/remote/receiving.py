"""Receives files from the machine that deploys: wheels, features, and run folders of machines that were given back."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

from gossip.deploy.ssh.remote.folders import Home
from gossip.process.errors import MachineError


def receive(folder: Path, files: list) -> None:
    """Receive files from standard input, one after the other. files: [path in the folder, bytes, sha256] of each."""
    for name, size, sha256 in files:
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        part, left, digest = path.with_name(path.name + ".part"), size, hashlib.sha256()
        with part.open("wb") as file:
            while left:
                data = sys.stdin.buffer.read(min(left, 1 << 18))
                if not data:
                    raise MachineError("cut off", f"the copy of {name} was cut off; run the command again")
                file.write(data)
                digest.update(data)
                left -= len(data)
        if digest.hexdigest() != sha256:
            raise MachineError("damaged", f"the copy of {name} is not what was sent; run it again")
        part.replace(path)


def receive_features(home: Home, request: dict) -> dict:
    """Receive the prepared data set that the nodes train on."""
    with home.alone():
        receive(home.features, request["files"])
    return {}


def restore(home: Home, request: dict) -> dict:
    """Receive the run folders of nodes that ran on an earlier machine, so that they go on here."""
    with home.alone():
        receive(home.nodes, request["files"])
    return {}
