"""Chooses the files of a user's project that go to the hosts. Knows neither hosts nor connections.

git itself decides what is ignored, also outside a repository. The folder is searched level by level, so that ignored
folders are never entered, and a huge one is refused before it has been read.
"""

import itertools
import os
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gossip.deploy.ssh.credentials import holds_credentials
from gossip.deploy.ssh.program import Program
from gossip.errors import SpecError
from gossip.ui.formats import format_count
from gossip.util.units import format_bytes

BYTES_MAX = 1_000_000_000
FILES_MAX = 20_000
ENTRIES_MAX = 200_000  # of one level of folders, before ignored files are left out
COLLECTED_MARKER = ".gossip-results"  # in a folder that `collect` has filled
# Folders with one of these are environments, fetched results and gossip's run folders.
FOLDER_MARKERS = ("pyvenv.cfg", "conda-meta", COLLECTED_MARKER, "swarm.json")
CREDENTIALS = "credentials"  # a reason to leave a file out
NAMES_SHOWN = 6


@dataclass(slots=True)
class Project:
    """The files to send with their sizes, and what stays at home by reason. Paths are relative, with slashes."""

    folder: Path
    files: dict[str, int] = field(default_factory=dict)
    left_out: dict[str, list[str]] = field(default_factory=dict)
    bytes: int = 0
    sent_credentials: list[str] = field(default_factory=list)  # files that the user has named

    def add(self, path: Path) -> None:
        """Add a file. Raises SpecError if the project becomes too large."""
        name = path.relative_to(self.folder).as_posix()
        if name not in self.files:
            self.files[name] = path.stat().st_size
            self.bytes += self.files[name]
        if self.bytes > BYTES_MAX or len(self.files) > FILES_MAX:
            largest = self._parts(by_size=self.bytes > BYTES_MAX)[0][0]
            raise _too_large(self.folder, largest)

    def leave_out(self, path: Path, reason: str) -> None:
        names, name = self.left_out.setdefault(reason, []), path.relative_to(self.folder).as_posix()
        if reason != CREDENTIALS or name not in names:  # an included folder is searched a second time
            names.append(name)

    def withholds(self, name: str) -> bool:
        """Return whether a file stays here because it holds a credential."""
        return name in self.left_out.get(CREDENTIALS, ())

    def require(self, name: str) -> None:
        """Raise SpecError unless this file or folder, which the installation needs, is sent."""
        if self.withholds(name):
            raise SpecError(
                f"{name} holds a credential, and the hosts need this file; pass the credential with --env, or send it "
                f"with --include {name}"
            )
        if name != "." and not any(file == name or file.startswith(f"{name}/") for file in self.files):
            is_here = not name.startswith("..") and (self.folder / name).exists()
            remedy = f"pass --include {name}" if is_here else f"it must be a path below {self.folder}"
            raise SpecError(f"the hosts need {name} to install the dependencies, but would not get it; {remedy}")

    def summary(self) -> Iterator[str]:
        """Yield lines that say what is sent, and what is not."""
        parts = [f"{name} {format_bytes(size)}" for name, size in self._parts()]
        yield f"sending {format_count(len(self.files), 'file')}, {format_bytes(self.bytes)}: {_listed(parts)}"
        for reason, names in self.left_out.items():
            yield f"not sent ({reason}): {', '.join(names) if reason == CREDENTIALS else _listed(names)}"
        if self.left_out:
            yield "--include PATH sends one of these"
        if self.sent_credentials:
            yield f"sent with their credentials, because you have named them: {', '.join(self.sent_credentials)}"

    def _parts(self, by_size: bool = True) -> list[tuple[str, int]]:
        """Return the top-level files and folders with their bytes or numbers of files, largest first."""
        parts = Counter[str]()
        for name, size in self.files.items():
            parts["".join(name.partition("/")[:2])] += size if by_size else 1
        return parts.most_common()


def find_project(program: Program, excluded: Collection[Path] = ()) -> Project:
    """List the project's files.

    Args:
        program: Its `included` paths are sent in any case, and so are the files that its command names. Credentials
            in an included folder stay here.
        excluded: Absolute paths of folders to leave out, such as the deployment's own state.

    Raises:
        SpecError: If the project is too large or cannot be read, or an included path is not in it.
    """
    project = Project(Path(program.folder))
    try:
        _add_tree(project, project.folder, excluded)
        for name in program.included:
            path = Path(os.path.normpath(project.folder / name))
            if not (path.is_relative_to(project.folder) and path.exists()):
                raise SpecError(f"--include {name}: expected a file or folder below {project.folder}")
            for file in filter(Path.is_file, itertools.chain([path], path.rglob("*"))):
                if file == path or not holds_credentials(file):
                    project.add(file)
                else:
                    project.leave_out(file, CREDENTIALS)
        for word in program.command:
            path = Path(os.path.normpath(project.folder / (word.partition("=")[2] or word)))
            if path.is_relative_to(project.folder) and os.path.isfile(path):  # noqa: PTH113, as a word may be too long
                if path.stat().st_size > BYTES_MAX:
                    raise SpecError(
                        f"the command names {word}, which is too large to send; copy it to the hosts, and name it "
                        "with its path there"
                    )
                project.add(path)
    except OSError as error:
        raise SpecError(f"{error.filename}: cannot be read ({error.strerror}); add it to .gitignore") from error
    sent = {parent.as_posix() for name in project.files for parent in (Path(name), *Path(name).parents)}
    project.sent_credentials = [name for name in project.left_out.get(CREDENTIALS, ()) if name in sent]
    kept = {reason: [name for name in names if name not in sent] for reason, names in project.left_out.items()}
    project.left_out = {reason: names for reason, names in kept.items() if names}
    return project


def _add_tree(project: Project, root: Path, excluded: Collection[Path]) -> None:
    level = [root]
    while level:
        entries: list[Path] = []
        for folder in level:
            with os.scandir(folder) as scan:
                entries += sorted(Path(entry) for entry in itertools.islice(scan, ENTRIES_MAX + 1 - len(entries)))
            if len(entries) > ENTRIES_MAX:
                raise _too_large(project.folder, str(folder))
        ignored, level = _ignored_by_git(root, entries), []
        for path in entries:
            if path.name in ("__pycache__", ".git") or path in excluded:
                continue
            if reason := "ignored by git" if path in ignored else _reason_to_keep(path, project.folder):
                project.leave_out(path, reason)
            elif (path / ".git").exists():  # a submodule has rules of its own
                _add_tree(project, path, excluded)
            elif path.is_dir():
                level.append(path)
            elif path.is_file():
                project.add(path)


def _reason_to_keep(path: Path, folder: Path) -> str:
    """Return why a path stays on this machine, or "" if it is sent."""
    if path.name.startswith("."):
        return "hidden"
    if path.is_symlink():
        target = Path(os.path.realpath(path))
        if not (target.is_file() and target.is_relative_to(folder.resolve())):
            return "links"
        return _reason_to_keep(target, folder)
    if path.is_dir():
        return "environments and results" if any((path / name).exists() for name in FOLDER_MARKERS) else ""
    return CREDENTIALS if path.is_file() and holds_credentials(path) else ""


def _ignored_by_git(root: Path, paths: Sequence[Path]) -> set[Path]:
    """Return those of the paths below `root` that git ignores. Raises SpecError if that cannot be found out."""
    if shutil.which("git") is None:
        if any(path.name == ".gitignore" for path in paths):
            raise SpecError(f"{root} has a .gitignore, which only git can read; install git")
        return set()

    def git(*arguments: str, names: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["git", *arguments], cwd=root, input=names, capture_output=True, check=False)

    names = b"".join(b"./" + os.fsencode(path.relative_to(root)) + b"\0" for path in paths)
    # Status 1 means that the folder is in a repository, and is not itself ignored there.
    is_in_repository = (root / ".git").exists() or git("check-ignore", "--quiet", ".").returncode == 1
    result = git("check-ignore", "-z", "--stdin", names=names) if is_in_repository else None
    if result is None or result.returncode > 1:
        with tempfile.TemporaryDirectory() as empty:
            git("init", "--quiet", "--bare", empty)
            result = git(f"--git-dir={empty}", "--work-tree=.", "check-ignore", "-z", "--stdin", names=names)
    if result.returncode > 1:
        raise SpecError(f"git cannot tell which files in {root} are ignored: {os.fsdecode(result.stderr).strip()}")
    return {root / os.fsdecode(name) for name in result.stdout.split(b"\0") if name}


def _too_large(folder: Path, largest: str) -> SpecError:
    return SpecError(
        f"{folder} has more than {format_bytes(BYTES_MAX)} or {FILES_MAX:,} files to send, above all in {largest}. Run "
        "this in your project's folder, and list data and models in .gitignore. Let the program download them, or put "
        "them on the hosts"
    )


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(names[:NAMES_SHOWN]) + more
