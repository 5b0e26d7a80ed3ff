"""Runs the notebooks and saves them, outputs included, beside their sources. `make notebooks` calls this.

    python analysis/notebooks/build.py [NAME...]

A source is a Python file in jupytext's percent format: read it, edit it, run it as it is. With GOSSIP_NOTEBOOKS=small
the notebooks simulate small swarms, to test that everything runs. The notebooks in the repository are of full size.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

HERE = Path(__file__).parent
SOURCES = sorted(HERE.glob("[0-9]*.py"))
CELL_TIMEOUT_S = 1200
KERNEL = {"name": "python3", "display_name": "Python 3", "language": "python"}


def build(source: Path, folder: Path = HERE) -> Path:
    """Run a notebook from its first cell to its last. Returns the .ipynb. Raises nbclient's CellExecutionError."""
    import jupytext
    import nbformat
    from nbclient import NotebookClient

    notebook = jupytext.read(source, fmt="py:percent")
    notebook.metadata = {"kernelspec": KERNEL}
    for number, cell in enumerate(notebook.cells):
        cell["id"] = f"{source.stem[:2]}-{number}"  # fixed, since random ones would differ in every build
    client = NotebookClient(
        notebook,
        timeout=CELL_TIMEOUT_S,
        resources={"metadata": {"path": str(HERE)}},
        record_timing=False,
        coalesce_streams=True,
        extra_arguments=["--IPKernelApp.log_level=ERROR"],
    )
    client.execute()
    target = folder / f"{source.stem}.ipynb"
    nbformat.write(notebook, target)
    return target


def main() -> None:
    try:
        import ipykernel  # noqa: F401
        import jupytext  # noqa: F401
        import nbclient  # noqa: F401
    except ModuleNotFoundError as error:
        sys.exit(f"notebooks need {error.name}, which is not installed: pip install 'gossip-sgd[analysis]'")
    selected_names = sys.argv[1:]
    for source in SOURCES:
        if not selected_names or source.stem in selected_names or source.name in selected_names:
            start_time = time.monotonic()
            print(f"{build(source)}: {time.monotonic() - start_time:.0f} s", flush=True)


if __name__ == "__main__":
    main()
