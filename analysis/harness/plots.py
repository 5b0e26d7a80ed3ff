"""Creates and saves the scripts' plots. matplotlib is imported only when a plot is drawn."""

from argparse import ArgumentTypeError
from pathlib import Path
from typing import TYPE_CHECKING

from gossip.errors import MissingExtraError
from harness.cli import Option

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


def new_figure(
    columns: int = 1, rows: int = 1, *, width: float = 9.0, height: float = 3.4
) -> tuple[Figure, list[Axes]]:
    """Create an empty figure of `width` x `height` inches in gossip's plot style.

    Returns:
        The figure, and its axes row by row.

    Raises:
        MissingExtraError: If matplotlib is not installed.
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


def parse_plot_path(text: str) -> Path:
    """Parse the value of --out. Raises ArgumentTypeError unless it names a PNG, SVG or PDF file."""
    if Path(text).suffix not in (".png", ".svg", ".pdf"):
        raise ArgumentTypeError(f"{text!r}: expected the name of a .png, .svg or .pdf")
    return Path(text)


def save_figure(figure: Figure, path: Path) -> None:
    """Save the figure in the format that the file's suffix names, and print the path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=150)
    print(path)


PLOT_OPTION = Option(text="save a plot to this .png, .svg or .pdf file", type=parse_plot_path)
