"""Plots each node's accuracy against samples trained and bytes sent, as SVG.

The functions return strings, do no I/O and need no plotting package. Node names may come from untrusted peers, so they
are escaped. The plot has its own background, so it looks the same on light and dark pages.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from gossip.util import svg as draw
from gossip.util.svg import PANEL_HEIGHT, PANEL_LEFTS, PANEL_TOP, PANEL_WIDTH, WIDTH
from gossip.util.units import format_bytes


@dataclass(frozen=True, slots=True)
class Curve:
    """One node's accuracy curve.

    Attributes:
        points: Tuples of (samples trained by all nodes, bytes sent by this node, accuracy from 0 to 1).
        joined: Whether the node joined mid-run.
        end: "finished", "killed" or "left". Any other value draws no end marker.
    """

    name: str
    points: Sequence[tuple[int, int, float]]
    joined: bool = False
    end: str = "finished"


# SVG dash patterns. Each time the colours run out and are reused, the next pattern is taken.
DASHES = ("", "6 3", "2 3")
LEGEND_ENTRIES_MAX = 24
# The number of points in each curve that `summary_curves` returns.
SUMMARY_POINTS = 60
# Longer curves are downsampled to this many points, which is about a panel's width in pixels.
POINTS_MAX = 400
# The legend text of each kind of marker.
MARKS = {"joined": "joined mid-run", "killed": "killed", "left": "left the swarm", "finished": "finished"}


def accuracy_picture(
    history: Sequence[Curve],
    title: str,
    subtitle: str = "",
    target: float | None = None,
    alone: float | None = None,
    counts_steps: bool = False,
) -> str:
    """Return an SVG document with the two accuracy panels side by side.

    Args:
        history: One curve per node, possibly empty. Points with NaN or out-of-range accuracy are skipped.
        title: The heading.
        subtitle: The line below the heading.
        target: The target accuracy, drawn as a dashed line.
        alone: The accuracy of a node that trains alone, drawn as a dotted line.
        counts_steps: Whether the points count steps instead of samples, as in users' training loops.
    """
    curves = [_Series(curve, number) for number, curve in enumerate(history)]
    points = [point for series in curves for point in series.points]
    references = [level for level in (target, alone) if level is not None]
    accuracy_low = _accuracy_axis_start(min([accuracy for _, _, accuracy in points] + references, default=0.0))
    legend, height = _legend(curves)
    body: list[str] = []
    axes: tuple[tuple[int, str, Callable[[float], str]], ...] = (
        (0, f"{'steps made' if counts_steps else 'samples trained'} by the whole swarm", draw.count),
        (1, "bytes sent by the node itself", format_bytes),
    )
    for (column, label, format_tick), left in zip(axes, PANEL_LEFTS, strict=True):
        high = max([point[column] for point in points], default=0) or 1
        x = draw.Scale(0, high * 1.03, left, left + PANEL_WIDTH)
        y = draw.Scale(accuracy_low, 1.0, PANEL_TOP + PANEL_HEIGHT, PANEL_TOP)
        x_ticks = {value: format_tick(value) for value in draw.ticks(x.low, x.high, 5)}
        y_ticks = {value: f"{100 * value:.0f} %" for value in draw.ticks(y.low, y.high, 5)}
        body += draw.axes(x, y, x_ticks, y_ticks, label)
        body.append(draw.text(left, PANEL_TOP - 14, "test accuracy", weight=600))
        for series in curves:
            body += series.line(x, y, column)
        body += _reference_line(x, y, target, "target", "7 4", x.stop - 4)
        # Put this label further left, so that the labels do not overlap if the two lines are close.
        body += _reference_line(x, y, alone, "alone", "2 4", x.stop - 110)
        for series in curves:  # after all lines, so that marks lie on top
            body += series.marks(x, y, column)
        if not points:
            body.append(
                draw.text(
                    (x.start + x.stop) / 2, PANEL_TOP + 150, "nothing measured yet", draw.MUTED_COLOUR, anchor="middle"
                )
            )
    return draw.document(WIDTH, height, title, subtitle, [*body, *legend])


def summary_curves(curves: Sequence[Curve]) -> list[Curve]:
    """Summarise many curves as three: the best, the median and the worst node at each moment.

    Every curve must have points.
    """
    # A point is (samples, bytes sent, accuracy). All three curves use the nodes' median number of bytes sent.
    last = max(curve.points[-1][0] for curve in curves)
    levels: dict[str, list[tuple[int, int, float]]] = {"the best": [], "the median": [], "the worst": []}
    sent = 0
    for samples in (last * number // SUMMARY_POINTS for number in range(1, SUMMARY_POINTS + 1)):
        latest_points = [[point for point in curve.points if point[0] <= samples][-1:] for curve in curves]
        ranked_points = sorted((point for (point,) in filter(None, latest_points)), key=lambda point: -point[2])
        for points, rank in zip(levels.values(), (0, len(ranked_points) // 2, -1), strict=True):
            if ranked_points:
                sent = max(sent, sorted(point[1] for point in ranked_points)[len(ranked_points) // 2])
                points.append((samples, sent, ranked_points[rank][2]))
    return [Curve(f"{name} of {len(curves)}", points) for name, points in levels.items()]


class _Series:
    """A curve with its colour and dash pattern.

    A point is (samples, bytes sent, accuracy). `column` selects the x value: 0 for samples, and 1 for bytes sent.
    """

    def __init__(self, curve: Curve, number: int) -> None:
        cycle, colour = divmod(number, len(draw.COLOURS))
        self.curve = curve
        self.colour = draw.COLOURS[colour]
        self.dash = DASHES[cycle % len(DASHES)]
        self.points = [point for point in curve.points if 0 <= point[2] <= 1]  # leaves out nan, too

    def line(self, x: draw.Scale, y: draw.Scale, column: int) -> Iterator[str]:
        if len(self.points) > 1:
            downsampled_points = self.points[:: math.ceil(len(self.points) / POINTS_MAX)]
            if downsampled_points[-1] is not self.points[-1]:
                downsampled_points.append(self.points[-1])
            yield draw.polyline(
                [(x(point[column]), y(point[2])) for point in downsampled_points], self.colour, 1.8, self.dash
            )

    def marks(self, x: draw.Scale, y: draw.Scale, column: int) -> Iterator[str]:
        if self.points and self.curve.end in MARKS:
            yield draw.mark(self.curve.end, x(self.points[-1][column]), y(self.points[-1][2]), self.colour)
        if self.points and self.curve.joined:
            yield draw.mark("joined", x(self.points[0][column]), y(self.points[0][2]), self.colour)


def _reference_line(
    x: draw.Scale, y: draw.Scale, value: float | None, name: str, dash: str, label_end: float
) -> Iterator[str]:
    """Draw a horizontal reference line. Its label goes below its right end, clear of the curves."""
    if value is not None:
        yield draw.rule(x.start, y(value), x.stop, y(value), draw.MUTED_COLOUR, dash)
        yield draw.text(label_end, y(value) + 15, f"{name} {_format_percent(value)}", draw.MUTED_COLOUR, anchor="end")


def _legend(curves: Sequence[_Series]) -> tuple[list[str], int]:
    """Return the legend's SVG elements and the picture's height. It lists the nodes, then the markers in use."""
    entries = []
    for series in curves[:LEGEND_ENTRIES_MAX]:
        last = f"  {_format_percent(series.points[-1][2])}" if series.points else ""
        entries.append((draw.swatch(series.colour, series.dash), draw.short_name(series.curve.name) + last))
    if len(curves) > LEGEND_ENTRIES_MAX:
        entries.append(("", f"and {len(curves) - LEGEND_ENTRIES_MAX} more"))
    used_marks = {series.curve.end for series in curves} | {"joined" for series in curves if series.curve.joined}
    marks = [(draw.mark(kind, 11, -4, draw.MUTED_COLOUR), text) for kind, text in MARKS.items() if kind in used_marks]
    return draw.legend(entries, marks)


# -- Numbers -------------------------------------------------------------------------------------------------


def _accuracy_axis_start(lowest: float) -> float:
    """Return the start of the accuracy axis: `lowest` rounded down to a tenth, and at most 0.5."""
    return min(max(math.floor(lowest * 10) / 10, 0.0), 0.5)


def _format_percent(value: float) -> str:
    return f"{100 * value:.1f} %"
