"""Creates and saves the scripts' plots. matplotlib is imported only when a plot is drawn."""

from __future__ import annotations

from argparse import ArgumentTypeError
from pathlib import Path
from typing import TYPE_CHECKING

from gossip.errors import MissingExtraError
from harness.cli import Option

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


def sheet(columns: int = 1, rows: int = 1, *, width: float = 9.0, height: float = 3.4) -> tuple[Figure, list[Axes]]:
    """An empty picture of width x height inches, and its panels row by row. "C0", "C1" ... are its colours.

    Raises MissingExtraError where matplotlib is not installed.
    """
    try:
        from matplotlib import style
        from matplotlib.figure import Figure
    except ModuleNotFoundError as error:
        raise MissingExtraError(
            "pictures need matplotlib, which is not installed: pip install 'gossip-sgd[analysis]'"
        ) from error
    style.use("gossip.plots")
    figure = Figure(figsize=(width, height))
    return figure, list(figure.subplots(rows, columns, squeeze=False).flat)


def picture_file(text: str) -> Path:
    """The value of --out: a file name that says which kind of picture. Raises ArgumentTypeError."""
    if Path(text).suffix not in (".png", ".svg", ".pdf"):
        raise ArgumentTypeError(f"{text!r}: expected the name of a .png, .svg or .pdf")
    return Path(text)


def save(figure: Figure, path: Path) -> None:
    """As PNG, SVG or PDF, by the file's name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=150)
    print(path)


OUT = Option(text="draw it: a .png, .svg or .pdf", type=picture_file)
