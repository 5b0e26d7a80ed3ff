"""Building blocks for plots, as SVG strings: scales, ticks, lines and labels.

Labels may come from untrusted nodes, so they are escaped. A plot has its own background, so it looks the same on light
and dark pages.
"""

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

# The layout of a picture with two panels side by side, and a legend below them. In pixels.
WIDTH = 1080
PANEL_WIDTH = 444
PANEL_HEIGHT = 300
PANEL_TOP = 112
PANEL_LEFTS = (68, 596)
LEGEND_TOP = PANEL_TOP + PANEL_HEIGHT + 72
LEGEND_LINE = 22
CHARACTER_WIDTH = 6.9  # a generous estimate at font size 12; fonts are not measured
MARK_OUTLINES = {
    "joined": "M 0 -6.5 L 6 4.5 L -6 4.5 Z",
    "killed": "M -5 -5 L 5 5 M -5 5 L 5 -5",
    "left": "M -4.5 -4.5 H 4.5 V 4.5 H -4.5 Z",
    "finished": "M -3.5 0 A 3.5 3.5 0 1 1 3.5 0 A 3.5 3.5 0 1 1 -3.5 0 Z",
    "invalid": "M 0 -7 V 2 M 0 6.5 V 7",
}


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


def mark(kind: str, x: float, y: float, colour: str) -> str:
    """Draw a marker, outlined in the background colour so that it stands out from the lines."""
    outline = MARK_OUTLINES[kind]
    transform = f'transform="translate({x:.1f} {y:.1f})"'
    if kind in ("killed", "invalid"):
        strokes = ((BACKGROUND_COLOUR, 6), (colour, 2.6))
        return "".join(
            f'<path d="{outline}" {transform} fill="none" stroke="{stroke}" stroke-width="{width}" '
            'stroke-linecap="round"/>'
            for stroke, width in strokes
        )
    return f'<path d="{outline}" {transform} fill="{colour}" stroke="{BACKGROUND_COLOUR}" stroke-width="1.6"/>'


def swatch(colour: str, dash: str = "") -> str:
    """Draw a line's sample for `legend`."""
    return f'<path d="M 0 -4 H 22" stroke="{colour}" stroke-width="3"{dashed(dash)}/>'


def short_name(name: str) -> str:
    return name if len(name) <= 24 else name[:23] + "\u2026"


def legend(*groups: Sequence[tuple[str, str]]) -> tuple[list[str], int]:
    """Lay out groups of (swatch or mark, label) below the panels. Return the elements, and the picture's height."""
    parts: list[str] = []
    lines = 0
    for group in groups:
        width = 52 + max((len(label) for _, label in group), default=0) * CHARACTER_WIDTH
        columns = max(1, int((WIDTH - PANEL_LEFTS[0]) // width))
        for number, (sample, label) in enumerate(group):
            left = PANEL_LEFTS[0] + number % columns * width
            top = LEGEND_TOP + (lines + number // columns) * LEGEND_LINE
            parts.append(f'<g transform="translate({left:.1f} {top})">{sample}{text(30, 0, label)}</g>')
        lines += math.ceil(len(group) / columns)
    return parts, LEGEND_TOP + lines * LEGEND_LINE + 6


def dashed(dash: str) -> str:
    """Return the SVG attribute for a dash pattern, or "" for a solid line."""
    return f' stroke-dasharray="{dash}"' if dash else ""
