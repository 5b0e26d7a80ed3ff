"""Writes and reads a run's folder, runs/NAME/.

It holds spec.toml, run.json (commit, machine, versions, the settings shared by all nodes, the result), events.jsonl,
model.safetensors and accuracy.svg.

spec.toml holds the run's settings (the experiment). The fields of run.json are called notes.
"""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossip import __version__
from gossip.data.recipes import find_recipe
from gossip.errors import SpecError, cause, writing_to
from gossip.history import COMPLETED, RunHistory
from gossip.observe import EventFile, strict_json, unreadable_log_error
from gossip.platforms.files import open_descriptor, portable_name, read_file
from gossip.platforms.locks import Lock
from gossip.runs.checkpoint import Checkpoints
from gossip.spec import Experiment, from_canonical, recipe_to_toml
from gossip.util.atomic_files import is_temporary, write_atomically
from gossip.util.text import parse_json

if TYPE_CHECKING:
    import numpy as np

    from gossip.models.calibration import Calibration
    from gossip.models.layers import Layer
    from gossip.models.model import Model

# Packages whose versions are recorded in run.json.
PACKAGES = ("pyzmq", "numpy", "numba", "msgpack", "lz4", "pillow", "msgspec", "safetensors", "cryptography")


@dataclass(frozen=True, slots=True)
class RunFolder:
    """One run's folder."""

    path: Path

    @classmethod
    def create(
        cls,
        experiment: Experiment,
        wanted: Path | None = None,
        under: Path = Path("runs"),
        data_dir: str = "",
        name: str = "",
    ) -> RunFolder:
        """Create a run folder, and record the experiment and the environment in it.

        Args:
            experiment: The experiment to run.
            wanted: The folder to use. Default: the first unused name among NAME, NAME-2, ... in `under`.
            under: The parent of the default folder.
            data_dir: Overrides the experiment's data folder, which is recorded for later evaluation.
            name: Overrides the experiment's name as NAME.

        Raises:
            SpecError: If the folder cannot be created, or already holds a run.
        """
        name = name or experiment.name
        try:
            run = cls(wanted or _create_unique_folder(under, name))
            run.path.mkdir(parents=True, exist_ok=True)
            if (run.path / "run.json").exists():
                raise SpecError(f"{run.path}: holds a run already; choose another --run-dir or remove it")
        except OSError as error:
            path = wanted or under / name
            raise SpecError(f"{path}: cannot make the run's folder ({cause(error)}); choose another") from error
        run.write_spec(experiment)
        data_dir = experiment.on_this_machine(data_dir=data_dir).node.data_folder
        run.note(spec=parse_json(experiment.canonical()), data_dir=data_dir, **_environment())
        return run

    @classmethod
    def open(cls, path: str | Path) -> RunFolder:
        """Return an existing run, by its folder or its name under runs/. Raises SpecError."""
        for candidate in (Path(path), Path("runs") / path):
            try:
                if (candidate / "run.json").is_file():
                    return cls(candidate)
            except PermissionError as error:
                raise SpecError(
                    f"{candidate}: cannot be read ({cause(error)}); does it belong to another user?"
                ) from error
            except OSError:  # the name is too long
                continue
        raise SpecError(f"{str(path)[:200]}: no run there; expected a folder with run.json, such as runs/NAME")

    @property
    def events(self) -> Path:
        return self.path / "events.jsonl"

    def open_events(self) -> EventFile:
        """Open events.jsonl for appending. Raises SpecError."""
        with writing_to(self.events, "choose another folder"):
            return EventFile(self.events)

    def history(self, only_present: bool = False) -> RunHistory:
        """Read the event log into a `RunHistory`. Raises GossipError.

        If `only_present` is true, a long log is read only in part: enough to find each node's current state.
        """
        history = RunHistory(self.events, only_present)
        try:
            history.update()
        except OSError as error:
            raise unreadable_log_error(self.events, error) from error
        return history

    @property
    def name(self) -> str:
        """The run's name. It is the folder's name, or RUN for a node's subfolder RUN/nodes/NODE."""
        return self.path.parents[1].name if self.path.parent.name == "nodes" else self.path.name

    def with_nodes(self) -> list[Path]:
        """Return this folder, followed by the subfolders of the local nodes in nodes/."""
        return [self.path, *sorted(self.path.glob("nodes/*/"))]

    @property
    def checkpoints(self) -> Checkpoints:
        return Checkpoints(self.path / "checkpoints")

    @property
    def node_key(self) -> Path:
        """The file with the node's CURVE secret key. It does not exist if --key names a different file."""
        return self.path / "node.key"

    @property
    def is_finished(self) -> bool:
        """Whether the node of this folder has reached the end of the run. Raises SpecError."""
        result = self.notes().get("result")
        return isinstance(result, dict) and result.get("outcome") in COMPLETED

    @property
    def owner_key(self) -> Path:
        """The secret key that signs commands such as pause, stop and ban.

        Only the run that founded the swarm has this file.
        """
        return self.path / "owner.key"

    @property
    def model(self) -> Path:
        return self.path / "model.safetensors"

    @property
    def picture(self) -> Path:
        """The plot of the run's accuracy."""
        return self.path / "accuracy.svg"

    def experiment(self) -> Experiment:
        """Return the experiment that the nodes ran, from run.json. Raises SpecError."""
        try:
            canonical = json.dumps(self.notes()["spec"], sort_keys=True, separators=(",", ":")).encode()
        except (KeyError, TypeError) as error:
            if "job" in self.notes():
                raise SpecError(
                    f"{self.path}: belongs to a queue job, which has no gossip experiment or model"
                ) from error
            raise SpecError(
                f"{self.path}/run.json: contains no experiment settings; was it written by gossip?"
            ) from error
        return from_canonical(canonical)

    def notes(self) -> dict[str, Any]:
        """Return the content of run.json. Raises SpecError."""
        try:
            return parse_json(read_file(self.path / "run.json").decode())
        except (OSError, ValueError) as error:
            raise SpecError(f"{self.path}/run.json: cannot be read ({cause(error)})") from error

    def clear_if_half_made(self) -> None:
        """Delete the first files of a run whose process was killed before anything happened in it.

        Call it with the run's lock held. Raises SpecError.
        """
        has_started = any((self.path / name).exists() for name in ("events.jsonl", "swarm.json", "checkpoints"))
        if (self.path / "run.json").exists() and not has_started and "result" not in self.notes():
            for name in ("run.json", "spec.toml", "recipe.toml", "owner.key", "init.safetensors"):
                (self.path / name).unlink(missing_ok=True)

    def sweep(self) -> None:
        """Delete temporary files of processes that were killed while they wrote. Call it with the run's lock held."""
        for path in self.path.iterdir():
            if is_temporary(path):
                path.unlink(missing_ok=True)

    def note(self, **facts: Any) -> None:
        """Add or update fields of run.json."""
        existing = self.notes() if (self.path / "run.json").exists() else {}
        self._write("run.json", strict_json(existing | facts, indent=1).encode())

    def save_picture(self, svg: str) -> None:
        self._write(self.picture.name, svg.encode())

    def save_model(
        self, model: Model, x: np.ndarray, experiment: Experiment, calibration: Calibration | None = None
    ) -> None:
        """Write model.safetensors. x: the parameters, float32, at least model.dim long."""
        from gossip.models import portable
        from gossip.models.calibration import UNCALIBRATED
        from gossip.runs.table_columns import local_column_formats, local_table_columns
        from gossip.spec.private_data import read_guarantee

        recipe = experiment.recipe
        columns, label = local_table_columns(recipe, experiment.node.data_dir)
        inputs = columns, label, recipe.dtype, recipe.backbone or "", recipe.backbone_sha256 or ""
        formats = local_column_formats(recipe, experiment.node.data_dir)
        guarantee = read_guarantee(recipe, experiment.node.data_dir)
        privacy = guarantee.for_model() if guarantee else None
        data = portable.pack(
            model.layers,
            recipe.classes,
            recipe.mean,
            recipe.std,
            x,
            experiment.canonical(),
            *inputs,
            formats,
            privacy,
            calibration or UNCALIBRATED,
        )
        self._write(self.model.name, data)

    def load_model(self, model: Model) -> np.ndarray:
        """Load the saved parameters as float32[model.dim]. Raises SpecError if the file is missing or does not fit."""
        return load_parameters(self.model, model)

    def write_spec(self, experiment: Experiment) -> None:
        """Write spec.toml, and recipe.toml beside it unless the recipe is built into gossip.

        A node that joined has no other copy of a custom recipe, because it received the recipe from the swarm.
        """
        name = experiment.recipe.name
        try:
            is_built_in = not name.endswith(".toml") and find_recipe(name) == experiment.recipe
        except SpecError:
            is_built_in = False
        if not is_built_in:
            self._write("recipe.toml", _encode_utf8(recipe_to_toml(experiment.recipe)))
        init = self._copy_initial_model(experiment) if experiment.model.init else ""
        self._write("spec.toml", _encode_utf8(experiment.to_toml(name if is_built_in else "recipe.toml", init)))

    def _copy_initial_model(self, experiment: Experiment) -> str:
        """Copy the initial model into the folder, once, so that the run can be resumed without the original file.

        Returns the copy's name.
        """
        name = "init.safetensors"
        if not (self.path / name).exists():
            try:
                data = Path(experiment.model.init).read_bytes()
            except OSError as error:
                raise SpecError(
                    f"{experiment.model.init}: cannot be read ({cause(error)}); restore this file"
                ) from error
            self._write(name, data)
        return name

    def _write(self, name: str, data: bytes) -> None:
        """Write a file atomically. Raises SpecError, such as for a full disk or a missing folder."""
        with writing_to(self.path / name, "make room or choose another folder"):
            write_atomically(self.path / name, data)


class RunLock(Lock):
    """Allows one process per run folder. The kernel releases the lock when the process ends, however it ends."""

    NAME = "lock"

    @classmethod
    def take(cls, folder: Path) -> RunLock:
        """Lock the folder. Raises BlockingIOError if another process holds the lock, and OSError on other failures."""
        return cls(open_descriptor(folder / cls.NAME, os.O_RDWR | os.O_CREAT, 0o666))


def _create_unique_folder(under: Path, name: str) -> Path:
    """Create a new folder, `name` or `name`-2, -3, ... Safe against processes that start at the same time.

    Raises OSError.
    """
    name = portable_name(name)
    path = under / name
    number = 1
    while True:
        try:
            path.mkdir(parents=True)
            return path
        except FileExistsError:
            number += 1
            path = under / f"{name}-{number}"


def _encode_utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise SpecError("the experiment has text that is not valid Unicode, and cannot be saved as a file") from error


def load_parameters(path: Path, model: Model) -> np.ndarray:
    """Return the parameters in a model file, float32[model.dim].

    Raises SpecError if the file is invalid or has a different architecture than `model`.
    """
    from gossip.models import portable

    saved_model = portable.read(path)
    texts, expected = ([layer.text for layer in layers] for layers in (saved_model.layers, model.layers))
    if texts != expected or saved_model.shape != model.layers[0].input:
        raise SpecError(
            f"{path}: another architecture: it holds {_describe_layers(saved_model.layers)}, "
            f"expected {_describe_layers(model.layers)}"
        )
    return saved_model.x


def _describe_layers(layers: Sequence[Layer]) -> str:
    """Return an architecture as text: its layers, and the size of its images."""
    height, width, channels = layers[0].input
    return f"{', '.join(layer.text for layer in layers)} on {height}x{width}x{channels}"


def _environment() -> dict[str, Any]:
    """Return the commit, machine and versions, for reproducing the run."""
    versions = {name: importlib.metadata.version(name) for name in PACKAGES}
    machine = {"system": platform.platform(), "processor": platform.machine(), "python": platform.python_version()}
    return {"gossip": __version__, "commit": _commit(), "machine": machine, "versions": versions}


def _commit() -> str | None:
    """Return the current git commit, or None if gossip is not running from a git checkout."""
    command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=5, check=True).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return None
