"""Runs a program so that it sees the user's files, and whatever it writes stays its own.

platforms/file_view.py has the mechanism. This module makes a view, and keeps or discards what was written to it.
"""

import itertools
import os
import shutil
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import gossip
from gossip.errors import SpecError, cause
from gossip.platforms import IS_WINDOWS, file_view

# Shells and unknown native code pass no hook. So the top of the project is copied in advance, within these limits.
ENTRIES_MAX, FILE_BYTES_MAX, COPIED_BYTES_MAX = 2000, 1 << 20, 32 << 20
DEVICES = ("/dev", "/proc", "/sys")
# Caches are made for several processes, and a model should be downloaded once. Most are hidden in the home folder.
CACHE_VARIABLES = (
    "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR", "HF_HOME",
    "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TRANSFORMERS_CACHE", "TORCH_HOME", "TORCH_EXTENSIONS_DIR", "KERAS_HOME",
    "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "NUMBA_CACHE_DIR", "UV_CACHE_DIR", "YOLO_CONFIG_DIR", "GOSSIP_DATA",
)  # fmt: skip
TRACKERS_OFF = {
    "WANDB_MODE": "disabled", "SWANLAB_MODE": "disabled", "NEPTUNE_MODE": "debug", "COMET_START_ONLINE": "0",
    "COMET_MODE": "offline", "CLEARML_OFFLINE_MODE": "1",
}  # fmt: skip


class PrivateFiles:
    """A view of the files for one program, in a temporary folder that `close` deletes.

    Start the program under `gossip run`, in the folder `cwd` and with `variables` added to its environment.

    Args:
        command: The program's words. It sees the folders that they name as they are now.
        shared: Folders to which the program really writes, such as its run folder. Caches are shared anyway.

    Raises:
        SpecError: If the view cannot be made.
    """

    def __init__(self, command: Sequence[str] = (), shared: Iterable[Path] = ()) -> None:
        if IS_WINDOWS:
            raise SpecError("a program's files cannot be kept apart on Windows; give this command in WSL")
        project = Path.cwd()
        try:
            self._folder = Path(tempfile.mkdtemp(prefix="gossip-", dir=_temporary_disk())).resolve()
            prefixes = _shared_prefixes(shared, project)
            self._view = file_view.View(str(self._folder), prefixes)
            (self._folder / "tmp").mkdir()
            self._view.mirror("/", self._view.root)
            self.cwd = Path(self._view.locate(str(project), file_view.FOLDER))
            self._copy_top(self.cwd)
            for word in command:
                if (path := word.rpartition("=")[2]).startswith(("/", "../")):
                    with suppress(OSError, ValueError):
                        self._view.locate(str(project / path), file_view.ENTRY)
            (self._folder / "ready").touch()
        except OSError as error:
            raise SpecError(f"no temporary files can be made ({cause(error)}); set TMPDIR to a folder") from error
        self.variables = TRACKERS_OFF | {
            file_view.VIEW_VARIABLE: "\n".join([str(self._folder), *prefixes]),
            "TMPDIR": str(self._folder / "tmp"),
            "PWD": str(self.cwd),
        }
        if not os.environ.get("MLFLOW_TRACKING_URI", "file:").startswith("file:"):
            self.variables["MLFLOW_TRACKING_URI"] = f"sqlite:///{self._folder}/tmp/mlflow.db"

    def written(self) -> list[Path]:
        """Return the real paths of the files that the program has written."""
        return [Path(self._view.outside(str(path))) for path in self._written()]

    def keep(self) -> None:
        """Move the files that the program has written to their real paths. Raises OSError."""
        for path in list(self._written()):
            real = Path(self._view.outside(str(path)))
            real.parent.mkdir(parents=True, exist_ok=True)
            draft = real.with_name(f".gossip-{real.name}")
            if path.is_symlink():
                draft.symlink_to(self._view.outside(str(path.readlink())))
            else:
                shutil.move(path, draft)
            draft.replace(real)

    def real_paths(self, text: str) -> str:
        """Return the program's output with the paths that it would have had without the view."""
        return text.replace(self._view.root, "")

    def close(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)

    def __enter__(self) -> PrivateFiles:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _written(self) -> Iterator[Path]:
        ready_at = (self._folder / "ready").stat().st_ctime_ns
        for folder, folders, files in os.walk(self._view.root):
            for path in (Path(folder, name) for name in folders + files if name != file_view.UNLISTED):
                if path.is_symlink():
                    is_new = not Path(self._view.outside(str(path))).is_symlink()
                    if is_new and not self._view.is_original(str(path.readlink())):
                        yield path
                elif path.is_file() and path.stat().st_ctime_ns > ready_at and path.parent.name != "__pycache__":
                    yield path

    def _copy_top(self, project: Path) -> None:
        """Make the project's folders and small files the view's own, breadth first."""
        folders, entries_left, bytes_left = deque([project]), ENTRIES_MAX, COPIED_BYTES_MAX
        while folders:
            for place in sorted(folders.popleft().iterdir()):
                original = str(place.readlink()) if place.is_symlink() else ""
                if not self._view.is_original(original) or self._view.is_shared(original) or place.name[0] == ".":
                    continue
                with suppress(OSError):  # the program cannot read it either
                    if place.is_file() and (size := place.stat().st_size) <= min(FILE_BYTES_MAX, bytes_left):
                        bytes_left -= max(size, COPIED_BYTES_MAX // ENTRIES_MAX)
                        self._view.make_own(str(place))
                    elif place.is_dir() and not (place / "pyvenv.cfg").exists() and place != self._holder():
                        with os.scandir(place) as entries:
                            count = len(list(itertools.islice(entries, entries_left + 1)))
                        if count <= entries_left:
                            entries_left -= count
                            self._view.make_own(str(place))
                            folders.append(place)

    def _holder(self) -> Path:
        """Return where the view shows its own folder, which happens if TMPDIR is in the project."""
        return Path(self._view.root + str(self._folder))


def _temporary_disk() -> str | None:
    """Return a folder with room for checkpoints. /tmp is often in memory."""
    return "/var/tmp" if not os.environ.get("TMPDIR") and os.access("/var/tmp", os.W_OK) else None


def _shared_prefixes(shared: Iterable[Path], project: Path) -> tuple[str, ...]:
    caches = [Path(os.environ[name]) for name in CACHE_VARIABLES if os.environ.get(name)]
    folders = [*map(Path, DEVICES), *caches, Path.home() / "Library", Path(gossip.__file__).parent, *shared]
    prefixes = {f"{form}/" for folder in folders for form in (folder.absolute(), folder.resolve())}
    prefixes |= {f"{Path.home()}/.", f"{Path.home().resolve()}/."}
    return tuple(sorted(prefix for prefix in prefixes if not f"{project}/".startswith(prefix)))
