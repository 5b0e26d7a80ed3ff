"""Runs the notebooks and saves them, outputs included, beside their sources. `make notebooks` calls this.

    python analysis/notebooks/build.py [NAME ...]           run all notebooks, or those whose names begin like this
    python analysis/notebooks/build.py --text [NAME ...]    only copy changed prose, and keep the stored outputs

A source is a Python file in jupytext's percent format, which also runs as a script in this folder. With
GOSSIP_NOTEBOOKS=small the notebooks simulate small swarms, to test that everything runs. The notebooks in the
repository are of full size. After running one, check that its prose still agrees with its outputs.
"""

import os
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from notebooks.stored import FOLDER, SOURCES, VERSION_KEY

import gossip
from gossip.errors import DataError, MissingExtraError
from harness.cli import Argument, ArgumentParser, Option, run_script

if TYPE_CHECKING:
    from nbformat import NotebookNode

CELL_TIMEOUT_S = 1200
KERNEL = {"name": "python3", "display_name": "Python 3", "language": "python"}


def read_source(source: Path) -> NotebookNode:
    """Convert a source to a notebook without outputs."""
    import jupytext

    notebook = jupytext.read(source, fmt="py:percent")
    notebook.metadata = {"kernelspec": KERNEL}
    for number, cell in enumerate(notebook.cells):
        cell["id"] = f"{source.stem[:2]}-{number}"  # fixed, since random ones would differ in every build
    return notebook


def build(source: Path, folder: Path = FOLDER) -> Path:
    """Run a notebook from its first cell to its last. Returns the .ipynb. Raises nbclient's CellExecutionError."""
    import nbformat
    from nbclient import NotebookClient

    notebook = read_source(source)
    if os.environ.get("GOSSIP_NOTEBOOKS") != "small":  # small runs get no version, so they always count as stale
        notebook.metadata[VERSION_KEY] = gossip.__version__
    client = NotebookClient(
        notebook,
        timeout=CELL_TIMEOUT_S,
        resources={"metadata": {"path": str(FOLDER)}},
        record_timing=False,
        coalesce_streams=True,
        extra_arguments=["--IPKernelApp.log_level=ERROR"],
    )
    with tempfile.TemporaryDirectory() as sockets:
        if os.name == "posix":  # Jupyter picks TCP ports before the kernel binds them, so another process can take one
            manager = client.create_kernel_manager()
            manager.transport, manager.ip = "ipc", f"{sockets}/kernel"
        client.execute()
    target = folder / f"{source.stem}.ipynb"
    nbformat.write(notebook, target)
    return target


def update_text(source: Path) -> Path:
    """Copy a source's prose into its .ipynb, and return that file. Raises DataError if a code cell has changed."""
    import nbformat

    target = source.with_suffix(".ipynb")
    stored = nbformat.read(target, nbformat.NO_CONVERT)
    notebook = read_source(source)
    stored_cells = [cell for cell in stored.cells if cell.cell_type == "code"]
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    if [cell.source for cell in cells] != [cell.source for cell in stored_cells]:
        raise DataError(f"{source.name}: a code cell has changed; run the notebook again, without --text")
    for cell, stored_cell in zip(cells, stored_cells, strict=True):
        cell.update(outputs=stored_cell.outputs, execution_count=stored_cell.execution_count)
    notebook.metadata = stored.metadata
    nbformat.write(notebook, target)
    return target


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        names=Argument([], "a notebook's file, or the beginning of its name, such as 01", nargs="*", metavar="NAME"),
        text=Option(False, "only copy changed prose, and keep the stored outputs"),
    )
    options = parser.parse_args()
    prefixes = tuple(Path(name).stem for name in options.names)
    for prefix in prefixes:
        if not any(source.stem.startswith(prefix) for source in SOURCES):
            parser.error(f"{prefix!r}: expected one of {', '.join(source.stem for source in SOURCES)}")
    for name in ("ipykernel", "jupytext", "nbclient"):
        if find_spec(name) is None:
            raise MissingExtraError(
                f"notebooks need {name}, which is not installed: pip install 'gossip-sgd[analysis]'"
            )
    for source in SOURCES:
        if not prefixes or source.stem.startswith(prefixes):
            start_time = time.monotonic()
            target = update_text(source) if options.text else build(source)
            print(f"{target}: {time.monotonic() - start_time:.0f} s", flush=True)


if __name__ == "__main__":
    run_script(main)
