"""Keeps the files in which gossip stores keys out of git, by a .gitignore beside them.

A folder of gossip's own ignores itself, as those of venv and pytest do. In a folder of the user's, only the secret
files are listed, after whatever the user has listed.
"""

import contextlib
import os
import re
from pathlib import Path

from gossip.util.atomic_files import write_atomically

HEADING = b"# Written by gossip, which keeps secret keys here."
# What a run's or a deployment's folder may hold before it gets its first key.
FIRST_FILES = {"lock", "run.json", "spec.toml", "recipe.toml", "init.safetensors"}


def write_secret_file(path: Path, data: bytes, pattern: str = "") -> None:
    """Write a file atomically, so that neither other users nor git get it.

    Args:
        path: The file.
        data: Its new content.
        pattern: A pattern of .gitignore to use in place of the file's name, if there may be many such files.

    Raises:
        OSError: If the file cannot be written.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    pattern = pattern or literal(path.name)
    keep_out_of_git(path.parent, pattern, f".{pattern}.*")  # a crash may leave the temporary file
    write_atomically(path, data, mode=0o600)


def literal(name: str) -> str:
    """Return the pattern of .gitignore that matches this file name."""
    return re.sub(r"[\\*?\[ ]", r"\\\g<0>", name)


def keep_out_of_git(folder: Path, *patterns: str) -> None:
    """Have git ignore these files of a folder, or all if the folder is gossip's. Call it before they are written.

    A folder that cannot be written is left alone: writing the secret will fail too, with a better message.
    """
    path = folder / ".gitignore"
    with contextlib.suppress(OSError):
        content = path.read_bytes() if path.exists() else b""
        lines = content.splitlines()
        if b"*" in lines:
            return
        wanted = [b"*"] if not content and _belongs_to_gossip(folder) else [b"/" + os.fsencode(p) for p in patterns]
        if missing := [line for line in wanted if line not in lines]:
            separator = [b""] if content and not content.endswith(b"\n") else []
            heading = [] if HEADING in lines else [HEADING]
            with path.open("ab") as file:
                file.write(b"\n".join([*separator, *heading, *missing, b""]))


def _belongs_to_gossip(folder: Path) -> bool:
    """Return whether this is the folder of a run or a deployment, and not one that the user works in."""
    folder = folder.resolve()
    names = {path.name for path in folder.iterdir()}
    if ".git" in names or Path.cwd().is_relative_to(folder):
        return False
    is_new = names <= FIRST_FILES and not names.isdisjoint({"lock", "run.json"})
    is_earlier_run = folder.parent.name == "runs" and "swarm.json" in names  # of a version that wrote no .gitignore
    return is_new or is_earlier_run or folder.parent.name == ".gossip-deploy"
