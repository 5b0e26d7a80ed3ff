"""Building blocks for plots, as SVG strings: scales, ticks, lines and labels.

Labels may come from untrusted nodes, so they are escaped. A plot has its own background, so it looks the same on light
and dark pages.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from typing import NamedTuple

# Based on the palette of Okabe and Ito, which colour-blind readers can tell apart. Its yellow is left out, because it
# is hard to see on white.
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7b4fa3", "#6b7280")
BACKGROUND_COLOUR = "#fdfdfc"
TEXT_COLOUR = "#1f2933"
MUTED_COLOUR = "#66727f"
GRID_COLOUR = "#e4e7ea"
FONTS = "system-ui, -apple-system, Segoe UI, Helvetica, Arial, DejaVu Sans, sans-serif"


class Scale(NamedTuple):
    """One axis: data from `low` to `high`, drawn from pixel `start` to pixel `stop`."""

    low: float
    high: float
    start: float
    stop: float

    def __call__(self, value: float) -> float:
        return self.start + (value - self.low) / (self.high - self.low) * (self.stop - self.start)


def document(width: int, height: int, title: str, subtitle: str, body: Sequence[str]) -> str:
    """Return a complete SVG document with a background and a heading."""
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" '
        f'role="img" font-family="{FONTS}">'
    )
    background = f'<rect width="{width}" height="{height}" rx="10" fill="{BACKGROUND_COLOUR}"/>'
    heading = text(28, 40, title, size=20, weight=600), text(28, 63, subtitle, MUTED_COLOUR, size=13)
    return "\n".join([head, f"<title>{escape_text(title)}</title>", background, *heading, *body, "</svg>"]) + "\n"


def axes(x: Scale, y: Scale, x_ticks: Mapping[float, str], y_ticks: Mapping[float, str], x_name: str) -> Iterator[str]:
    """Draw the grid lines, the x axis and the ticks. `x_ticks` and `y_ticks` map values to labels."""
    for value, label in y_ticks.items():
        yield rule(x.start, y(value), x.stop, y(value), GRID_COLOUR)
        yield text(x.start - 10, y(value) + 4, label, MUTED_COLOUR, anchor="end")
    for value, label in x_ticks.items():
        yield rule(x(value), y.start, x(value), y.start + 5, MUTED_COLOUR)
        yield text(x(value), y.start + 20, label, MUTED_COLOUR, anchor="middle")
    yield rule(x.start, y.start, x.stop, y.start, MUTED_COLOUR)
    yield text(x.stop, y.start + 42, x_name, anchor="end", weight=600)


def ticks(low: float, high: float, tick_count: int) -> Iterable[float]:
    """Return about `tick_count` round values from low to high, spaced 1, 2 or 5 times a power of ten."""
    raw_step = (high - low) / tick_count
    power = 10.0 ** math.floor(math.log10(raw_step))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= raw_step * 0.999)
    first = math.ceil(low / step - 1e-9)
    last = math.floor(high / step + 1e-9)
    return [number * step for number in range(first, last + 1)]


def count(value: float) -> str:
    """Abbreviate a number, for example 1500000 as "1.5 M"."""
    for size, unit in ((1e12, " T"), (1e9, " G"), (1e6, " M"), (1e3, " k")):
        if value >= size:
            return f"{value / size:.4g}{unit}"
    return f"{value:.4g}"


def escape_text(text: str) -> str:
    """Escape text for XML and remove control characters, which SVG does not allow."""
    return escape("".join(character for character in text if character.isprintable()))


def text(
    x: float, y: float, text: str, colour: str = TEXT_COLOUR, size: int = 12, anchor: str = "start", weight: int = 400
) -> str:
    """Draw text, outlined in the background colour so that it is readable on top of a curve."""
    return (
        f'<text x="{x:.1f}" y="{y:.1f}" fill="{colour}" font-size="{size}" font-weight="{weight}" '
        f'text-anchor="{anchor}" xml:space="preserve" paint-order="stroke" '
        f'stroke="{BACKGROUND_COLOUR}" stroke-width="3">'
        f"{escape_text(text)}</text>"
    )


def rule(x1: float, y1: float, x2: float, y2: float, colour: str, dash: str = "") -> str:
    """Draw a straight line."""
    ends = f'x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"'
    return f'<line {ends} stroke="{colour}" stroke-width="1"{dashed(dash)}/>'


def polyline(pixels: Iterable[tuple[float, float]], colour: str, width: float, dash: str = "") -> str:
    points = " ".join(f"{x:.1f},{y:.1f}" for x, y in pixels)
    stroke = f'stroke="{colour}" stroke-width="{width}" stroke-linejoin="round" stroke-linecap="round"'
    return f'<polyline points="{points}" fill="none" {stroke}{dashed(dash)}/>'


def dashed(dash: str) -> str:
    """Return the SVG attribute for a dash pattern, or "" for a solid line."""
    return f' stroke-dasharray="{dash}"' if dash else ""
