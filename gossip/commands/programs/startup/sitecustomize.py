"""Calls gossip's adapters whenever the program has imported a training library, and runs any other sitecustomize.

Every Python process below `gossip run` imports this file, also one of another version or without gossip. So it imports
gossip only once that is needed.
"""

from __future__ import annotations

import importlib
import os
import sys

TRACKERS = ("wandb", "clearml", "comet_ml", "neptune", "neptune_scale", "mlflow", "aim", "sacred", "swanlab")
# Each module that is adapted, with its function in gossip/commands/programs/adapters.py.
ADAPTERS = {
    "torch.autograd": "watch_backward",
    "transformers.trainer": "adapt_transformers",
    "lightning.pytorch.trainer.trainer": "adapt_lightning",
    "pytorch_lightning.trainer.trainer": "adapt_lightning",
    "keras": "adapt_keras",
    "tf_keras": "adapt_keras",
    "accelerate.accelerator": "adapt_accelerate",
    "ultralytics.engine.trainer": "adapt_ultralytics",
    **dict.fromkeys(TRACKERS, "hide_ticket"),
}

TYPE_CHECKING = False  # importing `typing` would slow the start of every process
if TYPE_CHECKING:
    from collections.abc import Callable, Container
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any


class AdaptingFinder:
    """Finds modules through the other finders, and calls `on_import` with each one in `names` once it has run."""

    def __init__(self, names: Container[str], on_import: Callable[[ModuleType], None]) -> None:
        self._names, self._on_import = names, on_import

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in self._names:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                spec.loader = spec.loader and AdaptingLoader(spec.loader, self._on_import)  # type: ignore[assignment]
                return spec
        return None


class AdaptingLoader:
    """Runs a module with its own loader, and then its adapter."""

    def __init__(self, loader: Any, on_import: Callable[[ModuleType], None]) -> None:
        self._loader, self._on_import = loader, on_import

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._on_import(module)


def adapt(module: ModuleType) -> None:
    if module.__name__ not in ADAPTERS:
        return
    try:
        adapters = importlib.import_module("gossip.commands.programs.adapters")
        importlib.import_module("gossip.commands.programs.not_joining")  # an older gossip would fail the join check
        importlib.import_module("msgspec")  # gossip may be on the path without its dependencies
    except (ImportError, SyntaxError, NameError) as error:  # before 3.14, Python evaluates annotations at once
        if module.__name__ in TRACKERS:
            return
        ADAPTERS.clear()
        join_check = sys.modules["gossip_join_check"]
        text = f"{sys.executable} cannot join a swarm ({error}); install this version of gossip in its environment"
        if join_check.is_main_process():
            join_check.report(text)
            raise SystemExit(join_check.FAILED) from None
        sys.stderr.write(f"gossip: {text}\n")
    else:
        getattr(adapters, ADAPTERS[module.__name__])(module)


def check_joining() -> None:
    join_check = importlib.import_module("gossip_join_check")  # while this folder is on the path
    if os.environ.get(join_check.PID_VARIABLE) == str(os.getpid()):
        join_check.watch_exits(os.environ.get(join_check.PENDING_VARIABLE, ""))


def keep_files_private() -> None:
    """Install the view of platforms/file_view.py. That is loaded by its path, since this Python may lack gossip."""
    from importlib.util import module_from_spec, spec_from_file_location

    package = __file__.rsplit(os.sep, 4)[0]
    spec: Any = spec_from_file_location("gossip.platforms.file_view", f"{package}/platforms/file_view.py")
    spec.loader.exec_module(file_view := sys.modules.setdefault(spec.name, module_from_spec(spec)))
    sys.meta_path.insert(0, AdaptingFinder(file_view.HOOKS, file_view.install().hook))


def keep_own_gpu() -> None:
    import contextlib

    with contextlib.suppress(ImportError, SyntaxError):  # a Python without gossip
        importlib.import_module("gossip.deploy.supervisor.own_gpu").keep()


def shorten_errors() -> None:
    """End the program with one line for an error of gossip's, whose traceback would not help."""
    show_traceback = sys.excepthook

    def show(kind: Any, error: BaseException, trace: Any) -> None:
        if isinstance(error, getattr(sys.modules.get("gossip.errors"), "GossipError", ())):
            sys.stderr.write(f"gossip: {error}\n")
        else:
            show_traceback(kind, error, trace)

    sys.excepthook = show


def run_other_sitecustomize() -> None:
    """Import the module that this one hides, such as Debian's or a coverage tool's, and take this one off the path."""
    folder = __file__.rpartition(os.sep)[0]
    sys.path[:] = [entry for entry in sys.path if entry != folder]
    this = sys.modules.pop("sitecustomize")
    try:
        importlib.import_module("sitecustomize")
    except ModuleNotFoundError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this)


if __name__ == "sitecustomize":
    if os.environ.get("GOSSIP_FILE_VIEW"):
        keep_files_private()
    if os.environ.get("GOSSIP_MEMBER_GPU"):
        keep_own_gpu()
    if os.environ.get("GOSSIP_RUN"):
        sys.meta_path.insert(0, AdaptingFinder(ADAPTERS, adapt))
        os.environ["GOSSIP_STARTED_IN"] = f"{os.getpid()}:{os.getcwd()}"  # noqa: PTH109
        shorten_errors()
        check_joining()
    run_other_sitecustomize()
