"""Writes a final model to its run folder, and names a plain loop's files that hold earlier models."""

import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from gossip.errors import cause
from gossip.platforms.files import replace_file

MODEL_SUFFIXES = (".pt", ".pth", ".pth.tar", ".ckpt", ".safetensors", ".npz", ".msgpack", ".eqx")
SEARCHED_ENTRIES_MAX = 20_000  # of the current folder and those below it, which may hold a whole dataset
NAMED_FILES_MAX = 3


class FinalFile:
    """The file at `path`, which `save` writes to a path that it is given. Create this when training begins."""

    def __init__(self, path: Path, save: Callable[[Path], None]) -> None:
        self.names_earlier_files = False
        self.path = path
        self._save = save
        self._began_at = time.time()
        self._earlier_files: dict[Path, float] = {}  # with their times of modification, newest first
        self._problem: str | None = None  # "" once the file is written

    def write(self) -> None:
        """Write the file once the final model is loaded. Only the first call counts."""
        if self._problem is not None:
            return
        self._earlier_files = _model_files_since(self._began_at) if self.names_earlier_files else {}
        self._problem = self._write(self.path)

    @property
    def is_written(self) -> bool:
        return self._problem == ""

    def write_before_departure(self) -> str:
        """Keep the current model beside the final one, in the same format. Return a line for the user."""
        path = self.path.with_name(self.path.name.replace("final", "before-departure"))
        return self._write(path) or f"a member with other data has gone; the last model that knew them is in {path}"

    def _write(self, path: Path) -> str:
        """Return what went wrong, if anything."""
        temporary = path.with_name(f"unfinished-{path.name}")
        try:
            self._save(temporary)
            replace_file(temporary, path)
        except Exception as error:  # whatever it is, the program must still get to its own save
            with suppress(OSError):
                temporary.unlink()
            return f"{path} cannot be written ({cause(error)})"
        return ""

    def notice(self, model: str = "the final model") -> str:
        """Say where the model of this name is, and which files do not hold it; "" before `write`."""
        if self._problem is None:
            return ""
        problem = f"{self._problem}, so save the model after the loop"
        where = f"{model} is saved in {self.path}" if self.is_written else problem
        names = [str(path) for path, at in self._earlier_files.items() if _modified_at(path) == at]
        names.sort(key=lambda name: "best" not in name)  # the likeliest to be taken for the result
        if not names:
            return where
        more = f" and {len(names) - NAMED_FILES_MAX} more" if len(names) > NAMED_FILES_MAX else ""
        return f"{where}. Saved earlier, and so not that model: {', '.join(names[:NAMED_FILES_MAX])}{more}"


def _model_files_since(since: float) -> dict[Path, float]:
    """Search the current folder, breadth first, for model files that were written since a time."""
    found, folders, entries_left = {}, deque([Path()]), SEARCHED_ENTRIES_MAX
    while folders and entries_left:
        with suppress(OSError), os.scandir(folders.popleft()) as entries:
            for _, entry in zip(range(entries_left), entries, strict=False):
                entries_left -= 1
                if entry.is_dir(follow_symlinks=False) and not entry.name.startswith("."):
                    folders.append(Path(entry.path))
                elif entry.name.endswith(MODEL_SUFFIXES) and not (Path(entry.path).parent / "swarm.json").exists():
                    found[Path(entry.path)] = _modified_at(Path(entry.path))
    return {path: at for path, at in sorted(found.items(), key=lambda item: -item[1]) if at >= since}


def _modified_at(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0
