"""Decides on the user's machine how hosts install a project's dependencies. remote/dependencies.py carries that out.

pip installs whatever it can, because only pip obeys a host's mirror and sees the packages of a named Python. A package
for which the project names another index is left to the project's own tool, and so is never asked for elsewhere.
"""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from packaging.specifiers import InvalidSpecifier, SpecifierSet

from gossip.deploy.launchers import Unwrapped
from gossip.deploy.ssh.deployment import Options
from gossip.deploy.ssh.project import Project
from gossip.deploy.ssh.remote.dependencies import PYTHON
from gossip.deploy.ssh.requirement_lines import for_hosts, logical_lines, name_of, normalized, read_requirements
from gossip.deploy.ssh.wheels import DISTRIBUTION
from gossip.errors import SpecError
from gossip.platforms.process.processes import output_or_empty
from gossip.util.text import decode

REQUIREMENTS, PYPROJECT = "requirements.txt", "pyproject.toml"
CONDA_ADVICE = (
    f"make its environment on the hosts, name that with --python, and add a {REQUIREMENTS}, even an empty one"
)
# Lock files that gossip cannot install from, with what to do.
OTHER_LOCKS = {
    "pdm.lock": f"run pdm export -o {REQUIREMENTS}",
    "Pipfile.lock": f"run pipenv requirements --hash > {REQUIREMENTS}",
    "requirements.lock": f"write -r requirements.lock into {REQUIREMENTS}",
    "pixi.lock": CONDA_ADVICE,
    "conda-lock.yml": CONDA_ADVICE,
}
LISTS = ("uv.lock", "poetry.lock", "pylock.toml", *OTHER_LOCKS, REQUIREMENTS, "environment.yml", "Pipfile")
PATCHES_MAX = 30  # no minor version of Python has had more releases
UV_INDEXES = {"index-url", "extra-index-url", "find-links"}
UV_ORIGINS = {"index", "override-dependencies", *UV_INDEXES}
VERSIONED_BY_GIT = re.compile(rb"""(?i)[-_"']scm|hatch.vcs|versioneer|versioningit|(dynamic|git).versioning|\bpbr\b""")
INLINE_METADATA = re.compile(r"(?ms)^# /// script\s*$(.*?)^# ///\s*$")


class Dependencies(msgspec.Struct, kw_only=True):
    """What a host installs, in the order of the fields. Lines are those of a requirements file."""

    source: str = ""  # the file that says so
    python: str = ""  # such as "3.15", if the project has a say in that
    git_tag: str = ""  # for a project that takes its version from git
    pins: list[tuple[str, str, str]] = []  # exact versions, as (name, index or "" for the usual one, line)
    tool: list[str] = []  # a command of uv or Poetry; if there are pins, it runs only for those of other indexes
    names: list[str] = []  # what `tool` installs without a lock; a named Python that has them all can do without it
    lines: list[str] = []  # pip resolves these together with gossip's needs; their options also hold for the pins
    unresolved: list[str] = []  # folders and URLs whose dependencies are installed by now


class Planner:
    """Reads one project.

    Attributes:
        files_read: Further files whose change calls for another installation.
    """

    def __init__(self, project: Project, launch: Unwrapped, options: Options) -> None:
        self.files_read: set[str] = set()
        self._project, self._launch, self._options = project, launch, options
        self._table = self._toml(PYPROJECT)
        self._metadata = self._table.get("project", {})
        self._tools = self._table.get("tool", {})
        self._scripts = self._metadata.get("scripts") or self._tools.get("poetry", {}).get("scripts", {})

    def plan(self) -> Dependencies:
        """Return what the hosts install. Raises SpecError if they could not get what the project asks for."""
        found = self._from_script() or self._add_requirements(self._from_tool())
        found = found or self._from_requirements() or self._from_metadata()
        found.lines = [for_hosts(self._project, line) for line in found.lines]
        found.unresolved = [for_hosts(self._project, line) for line in found.unresolved]
        found.lines += [line for line in found.unresolved if name_of(line) == DISTRIBUTION]
        found.unresolved = [line for line in found.unresolved if name_of(line) != DISTRIBUTION]
        found.pins = [pin for pin in found.pins if pin[0] != DISTRIBUTION]
        if not self._may_lack_internet() and self._options.python == Options().python:
            for line in found.lines:
                _refuse_local_package(line, found.source)
        builds_itself = any(map(_is_project, found.lines + found.unresolved))
        if builds_itself or found.tool:
            found.git_tag = self._git_tag()
        if builds_itself or found.tool or ".lock" in found.source:
            found.python = self._python()
        return found

    def _from_script(self) -> Dependencies | None:
        """Use a script's inline metadata, as `uv run` would."""
        interpreter, script, *_ = *self._launch.command, ""
        if interpreter != "python" or script not in self._project.files or not script.endswith(".py"):
            return None
        if not (match := INLINE_METADATA.search((self._project.folder / script).read_text("utf-8", "replace"))):
            return None
        table = _parse_toml(script, re.sub(r"(?m)^# ?", "", match[1]))
        if "tool" in table and not self._options.wheelhouse:
            self.files_read.add(script)
            return Dependencies(source=script, tool=["uv", "pip", "install", "--requirement", script])
        return Dependencies(source=script, lines=table.get("dependencies", []))

    def _from_tool(self) -> Dependencies | None:
        """Use a lock file, or origins that only uv or Poetry knows."""
        has_requirements, is_offline = self._has(REQUIREMENTS), bool(self._options.wheelhouse)
        poetry = self._tools.get("poetry", {})
        declares = self._metadata.get("dependencies") or "dependencies" in (*self._metadata.get("dynamic", ()), *poetry)
        declares = declares or self._launch.uv_options
        if has_requirements and (is_offline or not (declares or self._has("pylock.toml"))):
            return None  # the wheels were downloaded for that file, or the lock is empty
        if self._has("uv.lock") and self._table:
            return self._from_uv_lock()
        if self._has("poetry.lock") and self._table:
            return self._from_poetry_lock()
        if self._has("pylock.toml"):
            self._project.require("pylock.toml")
            return Dependencies(source="pylock.toml", tool=["uv", "pip", "install", "--requirement", "pylock.toml"])
        if not has_requirements:
            for name in filter(self._has, OTHER_LOCKS):
                raise SpecError(f"gossip cannot install from {name}, and will not ignore it; {OTHER_LOCKS[name]}")
            if "source" in self._tools.get("pdm", {}):
                raise SpecError(f"{PYPROJECT} names indexes that only PDM reads; {OTHER_LOCKS['pdm.lock']}")
        if is_offline:
            return None
        if "source" in poetry or ("dependencies" in self._metadata and self._names_with_origins("poetry")):
            return Dependencies(source=PYPROJECT, tool=self._poetry_install())
        uv = self._uv_settings()
        others = {normalized(name): origin for name, origin in uv.get("sources", {}).items()}
        names_gossip = others.pop(DISTRIBUTION, None) is not None
        for origin in others.values():
            if isinstance(origin, dict) and "path" in origin:
                for_hosts(self._project, _as_path(origin["path"]))
        if self._table and (others or UV_ORIGINS & uv.keys()):
            tool = ["uv", "pip", "install", "--requirement", PYPROJECT, *self._launch.uv_options]
            tool += ["--no-sources-package", DISTRIBUTION] if names_gossip else []
            tool += ["."] if self._scripts else []
            names = [line for line in self._metadata.get("dependencies", ()) if name_of(line) != DISTRIBUTION]
            return Dependencies(source=PYPROJECT, tool=tool, names=[] if self._scripts else names)
        return None

    def _add_requirements(self, found: Dependencies | None) -> Dependencies | None:
        """Add what only requirements.txt lists, unless a name there may mean a package of some other index."""
        if found is None or self._has_general_index() or "source" in self._tools.get("poetry", {}):
            return found
        listed = self._from_requirements()
        if listed is None or listed.pins or any(re.match(r"-(?!e)", line) for line in listed.lines):
            return found
        known = {"", DISTRIBUTION, *self._names_with_origins("uv"), *self._names_with_origins("poetry")}
        known |= {name for name, _, _ in found.pins} | set(map(name_of, self._metadata.get("dependencies", ())))
        if not found.pins:
            lock = self._toml(found.source)
            known |= {normalized(package["name"]) for package in lock.get("package") or lock.get("packages", ())}
        if more := [line for line in listed.lines if name_of(line) not in known]:
            found.source, found.lines = f"{found.source} and {REQUIREMENTS}", more
        return found

    def _names_with_origins(self, tool: str) -> set[str]:
        """Return the packages, other than gossip, for which the table of uv or Poetry says where they come from."""
        origins = self._tools.get(tool, {}).get("sources" if tool == "uv" else "dependencies", {})
        is_origin = re.compile(r"'(git|path|url|index|source|workspace)':").search  # a table, or a list of tables
        return {normalized(name) for name, origin in origins.items() if is_origin(repr(origin))} - {DISTRIBUTION}

    def _from_uv_lock(self) -> Dependencies:
        packages = self._toml("uv.lock").get("package", [])
        options = self._launch.uv_options
        sync = ["uv", "sync", "--frozen", "--inexact", "--no-install-package", DISTRIBUTION, *options]
        uv = shutil.which("uv", path=os.pathsep.join([os.environ.get("PATH", ""), str(Path(sys.executable).parent)]))
        if uv is None and self._may_lack_internet():
            raise SpecError("uv.lock: for hosts without internet, this machine needs uv to read it; pip install uv")
        if uv is None or (self._needs_uv_to_build() and not self._may_lack_internet()):
            for source in (package["source"] for package in packages):
                for path in filter(None, map(source.get, ("directory", "editable", "path"))):
                    for_hosts(self._project, _as_path(path))
            return Dependencies(source="uv.lock", tool=sync)
        export = [uv, "export", "--locked", "--no-emit-package", DISTRIBUTION, "--color", "never", *options]
        export += [] if self._installs_itself() else ["--no-emit-project"]
        result = subprocess.run(export, cwd=self._project.folder, capture_output=True, check=False)
        if result.returncode:
            reason = re.sub(r"://\S*@", "://", " ".join(decode(result.stderr).split()))
            raise SpecError(f"uv.lock cannot be used ({reason}); run uv lock, and repeat this command")
        indexes = {(each["name"], each.get("version")): each["source"].get("registry", "") for each in packages}
        found = Dependencies(source="uv.lock", tool=sync)
        for line in logical_lines(decode(result.stdout)):
            if pin := re.match(r"([\w.-]+)==([^\s;]+)", line):
                found.pins.append((pin[1], indexes[pin[1], pin[2]], line))
            else:
                found.unresolved.append(line)
        return found

    def _needs_uv_to_build(self) -> bool:
        """Return whether the project has settings for builds, or origins of build tools, that pip would ignore."""
        build_tools = set(map(name_of, self._table.get("build-system", {}).get("requires", ())))
        has_settings = any(re.search(r"build(?!-backend)|config-settings", key) for key in self._uv_settings())
        return bool(has_settings or self._has_general_index() or build_tools & self._names_with_origins("uv"))

    def _has_general_index(self) -> bool:
        """Return whether uv looks for any package in an index of the project's choice."""
        uv = self._uv_settings()
        return any(not index.get("explicit") for index in uv.get("index", ())) or bool(uv.keys() & UV_INDEXES)

    def _uv_settings(self) -> dict[str, Any]:
        return self._tools.get("uv", {}) | self._toml("uv.toml")

    def _from_poetry_lock(self) -> Dependencies:
        """Read the lock if it is of Poetry 2, which lists each package's groups and markers, and has no origins."""
        packages = [each for each in self._toml("poetry.lock").get("package", []) if each["name"] != DISTRIBUTION]
        if any("groups" not in each or "source" in each for each in packages):
            if self._options.wheelhouse:
                raise SpecError(f"poetry.lock needs Poetry and its indexes; for --wheelhouse, export a {REQUIREMENTS}")
            return Dependencies(source="poetry.lock", tool=self._poetry_install())
        found = Dependencies(source="poetry.lock", unresolved=["."] if self._installs_itself() else [])
        for package in packages:
            if "main" in package["groups"] and not package.get("optional"):
                markers = package.get("markers", "")
                markers = markers.get("main", "") if isinstance(markers, dict) else markers
                hashes = "".join(f" --hash={file['hash']}" for file in package["files"])
                line = f"{package['name']}=={package['version']}{markers and f' ; {markers}'}{hashes}"
                found.pins.append((normalized(package["name"]), "", line))
        return found

    def _poetry_install(self) -> list[str]:
        return ["poetry", "install", "--no-interaction", *([] if self._installs_itself() else ["--no-root"])]

    def _from_requirements(self) -> Dependencies | None:
        if not self._has(REQUIREMENTS):
            return None
        lines = [
            for_hosts(self._project, line) for line in read_requirements(self._project, REQUIREMENTS, self.files_read)
        ]
        if self._launch.command[0] in self._scripts and not any(map(_is_project, lines)):
            lines.append(".")
        # With one hash, pip demands them for all that it installs in the same call.
        pins = [(name_of(line), "", line) for line in lines if "--hash" in line]
        others = [line for line in lines if "--hash" not in line and line != "--require-hashes"]
        return Dependencies(source=REQUIREMENTS, pins=pins, lines=others)

    def _from_metadata(self) -> Dependencies:
        """Install the project itself only for its dependencies or commands, since many are no package."""
        if "dependencies" in self._metadata:
            lines, words = list(self._metadata["dependencies"]), "=".join(self._launch.uv_options).split("=")
            for extra, more in self._metadata.get("optional-dependencies", {}).items():
                lines += more if extra in words or "--all-extras" in words else []
            return Dependencies(source=PYPROJECT, lines=lines, unresolved=["."] if self._scripts else [])
        if self._scripts or "build-system" in self._table or "dependencies" in self._metadata.get("dynamic", ()):
            return Dependencies(source=PYPROJECT, lines=["."])
        if re.search(rb"setuptools|distutils", self._bytes("setup.py")):
            return Dependencies(source="setup.py", lines=["."])
        return Dependencies()

    def _may_lack_internet(self) -> bool:
        return bool(self._options.wheelhouse) or self._options.system_site_packages

    def _installs_itself(self) -> bool:
        """Return whether a locked project is built. That downloads its build tools, so it may have to be avoided."""
        is_package = "build-system" in self._table and self._tools.get("poetry", {}).get("package-mode", True)
        if "poetry" in self._tools or self._has(
            "poetry.lock"
        ):  # its projects have a build system, but often no package
            return bool(is_package and self._scripts)
        return bool(self._scripts) or not self._may_lack_internet()

    def _git_tag(self) -> str:
        if not any(VERSIONED_BY_GIT.search(self._bytes(name)) for name in (PYPROJECT, "setup.py", "setup.cfg")):
            return ""
        describe = ["describe", "--tags", "--abbrev=0", "--match", "*[0-9]*"]
        return output_or_empty("git", "-C", str(self._project.folder), *describe).strip() or "v0.0.0"

    def _python(self) -> str:
        """Return the version that the project uses, or else the oldest that it and gossip allow. Raises SpecError."""
        required = str(self._metadata.get("requires-python", ""))
        used = re.findall(r"^3\.([0-9]+)", decode(self._bytes(".python-version"), "replace"))
        with suppress(InvalidSpecifier):
            allowed = SpecifierSet(required)
            for minor in (*map(int, used), *range(PYTHON[1], PYTHON[1] + 3)):
                if (3, minor) >= PYTHON and any(f"3.{minor}.{patch}" in allowed for patch in range(PATCHES_MAX)):
                    return f"3.{minor}"
        raise SpecError(
            f"{PYPROJECT}: requires-python = {required!r:.60}, but gossip needs 3.{PYTHON[1]} or newer; allow that"
        )

    def _has(self, name: str) -> bool:
        """Return whether the project has this file. One that git ignores does not count."""
        return name in self._project.files or self._project.withholds(name)

    def _bytes(self, name: str) -> bytes:
        path = self._project.folder / name
        return path.read_bytes() if path.is_file() else b""

    def _toml(self, name: str) -> dict[str, Any]:
        if not self._has(name):
            return {}
        self._project.require(name)
        return _parse_toml(name, decode(self._bytes(name), "replace"))


def _parse_toml(name: str, text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except ValueError as error:
        raise SpecError(f"{name}: cannot be read ({error})") from error


def _as_path(text: str) -> str:
    """Return a path in a form that pip cannot take for a name."""
    return text if text.startswith("/") else f"./{text}"


def _is_project(line: str) -> bool:
    return re.fullmatch(r"(-e )?'?\.(\[.*)?", line) is not None


def _refuse_local_package(line: str, source: str) -> None:
    """Raise SpecError if a line asks an index for a package that this machine has from a folder."""
    name = name_of(line)
    if name in ("", DISTRIBUTION) or "@" in line or "://" in line:
        return
    with suppress(importlib.metadata.PackageNotFoundError):
        if '"dir_info"' in (importlib.metadata.distribution(name).read_text("direct_url.json") or ""):
            raise SpecError(
                f"{source} names {name}, which you have installed from a folder; the hosts would get whatever an "
                "index has under that name. Write its path within the project, or its repository's URL"
            )
