"""Rewrites a project's requirements for another machine, where this one's paths do not exist and gossip is installed.

Lines are in the format of pip's requirements files. Whatever needs no change is left for pip to judge.
"""

import os
import re
import shlex
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

from gossip.deploy.ssh.project import Project
from gossip.deploy.ssh.wheels import DISTRIBUTION
from gossip.errors import SpecError
from gossip.util.text import decode

FILE_OPTION = re.compile(r"(-[rcf]|--requirement|--constraint|--find-links)[\s=]*(\S.*)")
EDITABLE = re.compile(r"(-e|--editable)[\s=]*")
NAME = re.compile(r"([A-Za-z0-9][\w.-]*)\s*(\[[^]]*\])?\s*(?=$|[<>=!~;@(]|--)")
# Its groups are the path or file: URL, the extras, and the markers or hashes.
LOCAL = re.compile(
    r"(?:[\w.-]+\s*(?:\[[^]]*\])?\s*@\s*)?((?:file:|[./]|[\w-]+/)[^[;#]*?)(\[[^]]*\])?(?:#\S*)?(\s*;.*|\s+--.*)?"
)
FROZEN_GOSSIP = re.compile(r"(?m)^# Editable .*\(gossip[-_]sgd==.*\n(#.*\n)*-e .*")  # the clone may be gone
CONDA_BUILD = re.compile(r"/(croot|conda-bld|feedstock_root|tmp/build)/")


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def logical_lines(text: str) -> list[str]:
    """Join continued lines, and drop comments and empty lines."""
    joined = re.sub(r"\\\r?\n", " ", re.sub(r"(?m)(^|[ \t])#.*", "", text))
    return [line.strip() for line in joined.splitlines() if line.strip()]


def name_of(line: str) -> str:
    """Return the normalized name of a line's package, or "" if the line does not tell."""
    match = re.search(r"[#&]egg=([\w.-]+)", line) or NAME.match(line)
    return normalized(match[1]) if match else ""


def read_requirements(project: Project, name: str, read: set[str]) -> Iterator[str]:
    """Yield the lines of a file and of those that it includes, and add the files' names to `read`.

    Raises:
        SpecError: If a file is not sent to the hosts.
    """
    if name in read:
        return
    read.add(name)
    project.require(name)
    text = FROZEN_GOSSIP.sub(DISTRIBUTION, decode((project.folder / name).read_bytes(), "replace"))
    for line in logical_lines(text):
        option = FILE_OPTION.fullmatch(line)
        if option is None or "://" in option[2] or option[2].startswith(("/", "~", "$")):
            yield line
            continue
        other = Path(os.path.normpath(Path(name).parent / option[2].strip("\"'"))).as_posix()
        if option[1] in ("-r", "--requirement"):
            yield from read_requirements(project, other, read)
        elif option[1] in ("-c", "--constraint"):
            yield f"--constraint {shlex.quote(other)}"
            list(read_requirements(project, other, read))
        else:
            yield f"--find-links {shlex.quote(other)}" if (project.folder / other).exists() else line


def for_hosts(project: Project, line: str) -> str:
    """Return a line as the hosts need it. gossip keeps only its name and extras, and local paths become relative.

    Raises:
        SpecError: If the line names something that the hosts cannot have.
    """
    editable = "-e " if EDITABLE.match(line) else ""
    target = EDITABLE.sub("", line, count=1) if editable else line
    name, local = name_of(target), LOCAL.fullmatch(target)
    extras = match[0] if (match := re.search(r"\[[\w, -]*\]", target)) else ""
    path = Path(os.path.normpath(project.folder / _path_of(local[1]))) if local else None
    if DISTRIBUTION in (name, path and _package_in(path)):
        return DISTRIBUTION + extras
    if name == "gossip" and "://" not in line:
        raise SpecError(f"the project requires gossip, which is an unrelated package; write {DISTRIBUTION}")
    if name and name == _package_in(project.folder) and (editable or not local):
        return f"{editable}.{extras}"  # pip freeze names the project itself by its origin, or by its version
    if local is None or path is None:
        return line
    for folder in (project.folder, project.folder.resolve()):
        if path.is_relative_to(folder):
            relative = path.relative_to(folder).as_posix()
            project.require(relative)
            place = "." if relative == "." else f"./{relative}"
            return (f"-e {shlex.quote(place + extras)}" if editable else place + extras) + (local[3] or "")
    if CONDA_BUILD.search(local[1]):
        raise SpecError(
            f"the requirement {line} names a folder in which conda has built it; write the requirements with "
            "pip list --format=freeze"
        )
    if not Path(_path_of(local[1])).is_absolute():  # the hosts may share an absolute one
        raise SpecError(
            f"the requirement {line} is outside {project.folder}, so the hosts do not get it; move it or its wheel "
            "into that folder, or name its repository"
        )
    return line


def _path_of(place: str) -> str:
    return url2pathname(urlsplit(place).path) if place.startswith("file:") else place


def _package_in(path: Path) -> str:
    """Return the normalized name of a wheel or of a folder's package, or ""."""
    if path.suffix == ".whl":
        return normalized(path.name.partition("-")[0])
    with suppress(OSError, ValueError, KeyError):
        return normalized(tomllib.loads(decode((path / "pyproject.toml").read_bytes()))["project"]["name"])
    with suppress(OSError):
        if match := re.search(rb"""\bsetup\([^()]*?\bname\s*=\s*["']([\w.-]+)""", (path / "setup.py").read_bytes()):
            return normalized(match[1].decode())
    return ""
