"""Plots the loss of one run or several against time and against bytes, as SVG. It needs no plotting package."""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from gossip.node.folder import RunFolder
from gossip.node.record import Record, unique_names
from gossip.node.swarm_curves import TOGETHER_S, Floats, SwarmCurves
from gossip.util import svg as draw
from gossip.util.units import format_bytes

PICTURE_NAME = "loss.svg"
MEMBERS_NAMED_MAX = 8  # more members are drawn in grey, and only this many of them
LOG_AXIS_RATIO = 30  # the axis is logarithmic if the losses span this factor
HELD_OUT_DOTS_MAX = 24
MARK_TEXTS = {
    "finished": "held-out loss", "joined": "a member joined", "left": "a member left", "killed": "a member crashed",
    "invalid": "NaN or infinite loss",
}  # fmt: skip
MEMBER_MARKS = ("joined", "left", "killed")
FAINT_COLOUR = "#c3c9d0"
LAST_SHARE = 0.1  # of a curve, averaged for its last training loss, since each point is of a single batch
LOSS_MAX = 1e300  # a peer may claim any loss, and the axis must not overflow


class _Line(NamedTuple):
    """A curve. `x` has the seconds and the bytes of each point, and `marks` (kind, seconds, bytes, loss)."""

    name: str
    colour: str
    width: float
    x: tuple[Floats, Floats]
    losses: Floats  # NaN where there is none
    marks: Sequence[tuple[str, float, float, float]] = ()


def save_loss_picture(run: RunFolder) -> None:
    """Write the run's picture into its folder, if that is possible. `gossip log` draws it again, and shows errors."""
    with contextlib.suppress(Exception):  # a run that has ended well must not fail for its picture
        run.write(PICTURE_NAME, loss_picture([Record.open(run.path)]).encode())


def loss_picture(records: Sequence[Record]) -> str:
    """Return an SVG document with a line for each run. A single run also has thin lines for its members.

    Raises:
        GossipError: If a run's log cannot be read.
    """
    if len(records) > 1:
        names = unique_names(records)
        lines = [_mean_line(records[i].curves, name, _colour(i), with_members=False) for i, name in enumerate(names)]
        title, subtitle = f"{len(records)} runs", "Each line is the mean of a run's members."
    else:
        curves, count = records[0].curves, len(records[0].curves.nodes)
        name = f"mean of {count} members" if count > 1 else "training loss"
        lines = [*(_member_lines(curves) if count > 1 else ()), _mean_line(curves, name, draw.TEXT_COLOUR, True)]
        title, subtitle = records[0].name, summary_line(records[0])
    y, y_ticks, position = _loss_axis(lines)
    longest_s = max(float(line.x[0].max(initial=0.0)) for line in lines)
    unit_s, unit = (3600, "hours") if longest_s > 3 * 3600 else (60, "minutes") if longest_s > 180 else (1, "seconds")
    axes: tuple[tuple[str, int, Callable[[float], str]], ...] = (
        (f"{unit} of training", unit_s, draw.count),
        ("bytes sent by all members", 1, format_bytes),
    )
    body: list[str] = []
    for column, ((label, divisor, format_tick), left) in enumerate(zip(axes, draw.PANEL_LEFTS, strict=True)):
        high = max(float(line.x[column].max(initial=0.0)) for line in lines) or 1.0
        x = draw.Scale(0, 1.03 * high, left, left + draw.PANEL_WIDTH)
        x_ticks = {value * divisor: format_tick(value) for value in draw.ticks(0, x.high / divisor, 5)}
        body += [*draw.axes(x, y, x_ticks, y_ticks, label), draw.text(left, draw.PANEL_TOP - 14, "loss", weight=600)]
        for line in lines:
            pixels = [(x(at), position(loss)) for at, loss in zip(line.x[column], line.losses, strict=True)]
            body += (draw.polyline(part, line.colour, line.width) for part in _finite_parts(pixels))
        for line in lines:  # after all lines, so that marks lie on top
            for kind, *at, loss in line.marks:
                if kind in MEMBER_MARKS:  # above the panel, where they hide no curve
                    body.append(draw.mark(kind, x(at[column]), y.stop - 2, draw.MUTED_COLOUR))
                else:
                    height = position(loss) if math.isfinite(loss) else y.stop + 14
                    body.append(draw.mark(kind, x(at[column]), height, line.colour))
        if not y_ticks:
            body.append(draw.text(x(x.high / 2), y(0.5), "no loss was recorded", draw.MUTED_COLOUR, anchor="middle"))
    entries = [(draw.swatch(line.colour), draw.short_name(line.name)) for line in lines if line.name]
    kinds = {mark[0] for line in lines for mark in line.marks}
    marks = [(draw.mark(kind, 11, -4, draw.MUTED_COLOUR), text) for kind, text in MARK_TEXTS.items() if kind in kinds]
    legend, height = draw.legend(entries, marks)
    return draw.document(draw.WIDTH, height, title, subtitle, [*body, *legend])


def summary_line(record: Record) -> str:
    """Return a run's members, time, traffic and last losses in one line."""
    curves = record.curves
    end = np.array([curves.seconds_at(record.history.last)])
    count = len(curves.nodes)
    parts = [
        f"{count} member{'' if count == 1 else 's'}",
        f"{end[0]:,.0f} s" if end[0] < 7200 else f"{end[0] / 3600:,.1f} h",
        f"{format_bytes(curves.total('bytes_sent', end)[0])} sent",
    ]
    for metric, label, share in (("loss", "loss", LAST_SHARE), ("held_out_loss", "held-out loss", 0.0)):
        times = curves.times(metric)
        last = curves.mean(metric, times[-max(1, int(share * len(times))) :])
        if losses := [loss for loss in last if loss is not None]:
            parts.append(f"{label} {sum(losses) / len(losses):.4g}")
    return ", ".join(parts)


def _colour(number: int) -> str:
    return draw.COLOURS[number % len(draw.COLOURS)]


def _member_lines(curves: SwarmCurves) -> Iterator[_Line]:
    is_named = len(curves.nodes) <= MEMBERS_NAMED_MAX
    for number, (node, (seconds, losses)) in enumerate(zip(curves.nodes, curves.series("loss"), strict=True)):
        if number < MEMBERS_NAMED_MAX:
            name, colour = (node.name, _colour(number)) if is_named else ("", FAINT_COLOUR)
            yield _Line(name, colour, 1.0, (seconds, curves.total("bytes_sent", seconds)), losses)


def _mean_line(curves: SwarmCurves, name: str, colour: str, with_members: bool) -> _Line:
    """Return the members' mean loss, with marks for its held-out loss and, `with_members`, for joins and departures."""
    seconds = curves.times("loss")
    losses = np.array(curves.mean("loss", seconds), np.float64)
    evaluated = curves.times("held_out_loss")
    # Of evaluations that are too close to tell apart, the last has most members' values.
    slots = (HELD_OUT_DOTS_MAX * evaluated / (evaluated.max(initial=0.0) or 1.0)).astype(int)
    evaluated = evaluated[np.diff(slots, append=-1) != 0]
    held_out = zip(evaluated, curves.mean("held_out_loss", evaluated), strict=True)
    marks = [("finished", at, loss) for at, loss in held_out if loss is not None and math.isfinite(loss)]
    for times, values in curves.series("loss"):
        marks += [("invalid", at, math.nan) for at in times[np.isnan(values)][:1]]
    if with_members and seconds.size:
        marks += [(kind, at, math.nan) for kind, at in _joins_and_departures(curves, seconds[0], seconds[-1])]
    sent = curves.total("bytes_sent", np.array([at for _, at, _ in marks]))
    placed = [(kind, at, float(total), loss) for (kind, at, loss), total in zip(marks, sent, strict=True)]
    seconds, losses = np.append(seconds, evaluated[-1:]), np.append(losses, [math.nan] * len(evaluated[-1:]))
    return _Line(name, colour, 2.2, (seconds, curves.total("bytes_sent", seconds)), losses, placed)


def _joins_and_departures(curves: SwarmCurves, start_s: float, end_s: float) -> Iterator[tuple[str, float]]:
    """Yield (kind of mark, seconds), except for the members that begin and end together."""
    margin_s = max(TOGETHER_S, 0.02 * (end_s - start_s))
    for node in curves.nodes:
        if node.joined_at is not None and (joined_s := float(curves.seconds_at(node.joined_at))) > start_s + margin_s:
            yield "joined", joined_s
        if start_s < (left_s := curves.departure_s(node)) < end_s - TOGETHER_S:
            yield "left" if node.end == "left" else "killed", left_s


def _loss_axis(lines: Sequence[_Line]) -> tuple[draw.Scale, dict[float, str], Callable[[float], float]]:
    """Return the axis, its ticks, and the function from a loss to its pixel. Without any loss, there are no ticks."""
    values = np.concatenate([[*line.losses, *(mark[3] for mark in line.marks)] for line in lines])
    values = values[np.isfinite(values)].clip(-LOSS_MAX, LOSS_MAX)
    pixels = draw.PANEL_TOP + draw.PANEL_HEIGHT, draw.PANEL_TOP
    if not values.size:
        return draw.Scale(0.0, 1.0, *pixels), {}, float
    low, high = float(values.min()), float(values.max())
    if 0 < LOG_AXIS_RATIO * low < high:
        y = draw.Scale(math.log10(low) - 0.05, math.log10(high) + 0.05, *pixels)
        span = y.high - y.low
        powers = draw.ticks(y.low, y.high, 5) if span > 5 else range(math.floor(y.low), math.ceil(y.high))
        levels = [factor * 10.0**power for power in powers for factor in ((1, 3) if span < 3 else (1,))]
        ticks = {math.log10(level): f"{level:.3g}" for level in levels if y.low <= math.log10(level) <= y.high}
        return y, ticks, lambda loss: y(math.log10(min(loss, high)))
    margin = max(0.05 * (high - low), 1e-3 * abs(high)) or 1.0
    y = draw.Scale(max(0.0, low - margin) if low >= 0 else low - margin, high + margin, *pixels)
    ticks = {value: f"{value:.5g}" for value in draw.ticks(y.low, y.high, 5)}
    return y, ticks, lambda loss: y(float(np.clip(loss, low, high)))


def _finite_parts(pixels: Sequence[tuple[float, float]]) -> Iterator[Sequence[tuple[float, float]]]:
    """Split a line where it has no value. A single point becomes a line of no length, which shows as a dot."""
    part: list[tuple[float, float]] = []
    for pixel in (*pixels, (0.0, math.nan)):
        if math.isfinite(pixel[1]):
            part.append(pixel)
        elif part:
            yield [*part, part[-1]]
            part = []
