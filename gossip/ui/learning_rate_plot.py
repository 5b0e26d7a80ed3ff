"""Plots a learning-rate range test as SVG: the loss against a rate that grew until training diverged."""

import math
from collections.abc import Iterator, Sequence

from gossip.util import svg as draw

WIDTH, HEIGHT = 760, 470
LEFT, RIGHT, TOP, BOTTOM = 68, WIDTH - 28, 112, HEIGHT - 68
LABEL_WIDTH = 120  # pixels reserved for a marker's label
LOSS_COLOUR = draw.COLOURS[0]
SUGGESTED_COLOUR = draw.COLOURS[2]
DIVERGED_COLOUR = draw.COLOURS[1]


def rate_picture(
    rates: Sequence[float],
    losses: Sequence[float],
    smoothed: Sequence[float],
    title: str,
    subtitle: str = "",
    *,
    suggested: float | None = None,
    diverged_at: float | None = None,
) -> str:
    """Return the plot as an SVG document. Losses that are non-finite or too high for the panel are omitted.

    Args:
        rates: The learning rates, positive and increasing.
        losses: The loss at each rate, drawn as dots.
        smoothed: The smoothed loss at each rate, drawn as a line.
        title: The heading.
        subtitle: The line below the heading.
        suggested: The suggested rate to mark, if any.
        diverged_at: The rate at which training diverged, if any.
    """
    x = draw.Scale(math.log10(rates[0]), math.log10(max(rates[-1], 1.01 * rates[0])), LEFT, RIGHT)
    finite = [loss for loss in smoothed if math.isfinite(loss)]
    y = draw.Scale(0.0, 1.5 * max(smoothed[0], min(finite, default=1.0), 1e-9), BOTTOM, TOP)
    powers = range(math.ceil(x.low - 1e-9), math.floor(x.high + 1e-9) + 1)
    y_ticks = {value: f"{value:g}" for value in draw.ticks(y.low, y.high, 5)}

    def pixels(values: Sequence[float]) -> Iterator[tuple[float, float]]:
        for rate, loss in zip(rates, values, strict=True):
            if 0 <= loss <= y.high:  # leaves out nan, too
                yield x(math.log10(rate)), y(loss)

    body = [
        *draw.axes(x, y, {power: f"{10.0**power:g}" for power in powers}, y_ticks, "learning rate"),
        draw.text(LEFT, TOP - 20, "training loss", weight=600),
        *(
            f'<circle cx="{cx:.1f}" cy="{cy:.1f}" r="1.6" fill="{LOSS_COLOUR}" opacity="0.3"/>'
            for cx, cy in pixels(losses)
        ),
        draw.polyline(pixels(smoothed), LOSS_COLOUR, 2),
        *_mark(x, suggested, "suggested", SUGGESTED_COLOUR, "", "end"),
        *_mark(x, diverged_at, "diverges", DIVERGED_COLOUR, "6 4", "start"),
    ]
    return draw.document(WIDTH, HEIGHT, title, subtitle, body)


def _mark(x: draw.Scale, rate: float | None, label: str, colour: str, dash: str, anchor: str) -> Iterator[str]:
    """Draw a vertical line at a learning rate, with a label above the panel.

    The anchor "end" puts the label left of the line, and "start" right of it. Near an edge, the side with room is used.
    """
    if rate is not None:
        position = min(max(x(math.log10(rate)), x.start), x.stop)
        if position > RIGHT - LABEL_WIDTH:
            anchor = "end"
        elif position < LEFT + LABEL_WIDTH:
            anchor = "start"
        yield draw.rule(position, TOP, position, BOTTOM, colour, dash)
        yield draw.text(position, TOP - 6, f"{label} {rate:.2g}", colour, anchor=anchor, weight=600)
