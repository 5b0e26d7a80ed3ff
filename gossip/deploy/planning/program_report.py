"""Builds and formats what `gossip plan -- COMMAND` prints: a program's run on 2 to 32 machines, for several links."""

import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Any

from gossip.deploy.planning.outlook import hides_gradients, outlooks
from gossip.deploy.planning.prices import Prices, format_price, price_note
from gossip.deploy.planning.program_run import Link, predict
from gossip.deploy.planning.speedup import MARGINAL_GAIN_MIN, NODES_MAX, nodes_that_pay
from gossip.deploy.planning.verdict import mbits
from gossip.loop.look import Look
from gossip.loop.model import limits
from gossip.platforms.limits import available_cores
from gossip.rule.gain import worth_for_length
from gossip.sim.conditions import PRESETS
from gossip.util.units import duration, format_bytes

MEMBER_COUNTS = (2, 4, 8, 16, 32)
TYPICAL_LINKS = tuple(
    Link(name, PRESETS[preset].upload_bytes_per_s, 2 * PRESETS[preset].delay_s)
    for name, preset in (("one room or zone", "lan"), ("far-apart servers", "wan"), ("homes", "home"))
)
WIDTH = 80


def plan_program(
    look: Look, links: Sequence[Link] = TYPICAL_LINKS, more_counts: Iterable[int] = (), prices: Prices | None = None
) -> dict[str, Any]:
    """Return the data that `gossip plan --json -- COMMAND` prints, for MEMBER_COUNTS and `more_counts` machines.

    All "seconds" run from the first step to the final model. A price includes the program's start.
    """
    assumed = outlooks(look, available_cores())
    likely = assumed[0]

    def row(members: int, link: Link) -> dict[str, Any]:
        runs = [predict(look, outlook, members, link) for outlook in assumed]
        seconds = runs[0].seconds
        return {
            "members": members,
            "seconds": seconds,
            "seconds_range": [min(run.seconds for run in runs), max(run.seconds for run in runs)],
            "speed_up": alone_s / seconds,
            "bytes_sent": round(runs[0].bytes_sent),
            "price": prices and prices.of_run(members, look.start_s + seconds),
        }

    def table(link: Link) -> dict[str, Any]:
        return asdict(link) | {
            "by_members": [row(members, link) for members in sorted({*MEMBER_COUNTS, *more_counts} - {1})],
            "members_that_pay": nodes_that_pay(lambda members: alone_s / predict(look, likely, members, link).seconds),
        }

    alone_s = predict(look, likely, 1, links[0]).seconds
    value_bytes = limits.STREAMED_BYTES + limits.OUTER_MOMENTUM_BYTES if look.is_streamed else limits.COPIED_BYTES
    return {
        "parameters": look.values,
        "steps": look.total_steps,
        "progress": look.progress,
        "measured": {
            "steps": look.steps,
            "step_s": likely.step_s,
            "start_s": look.start_s,
            "gradient_pairs": len(look.cosines),
        },
        "memory": {
            "measured": look.memory_bytes,
            "exchanges": round(value_bytes * look.values),
            "gpu": look.gpu_bytes or None,
        },
        "alone": row(1, links[0]),
        "links": list(map(table, links)),
        "caveat": _caveat(look),
        "prices": prices and asdict(prices),
    }


def _caveat(look: Look) -> str:
    """Return what keeps the program from gaining as usual, or the look from telling; "" if nothing does."""
    most = worth_for_length(look.total_steps)
    if not look.can_skip_steps:
        return "This loop makes all of its steps on every machine. Let it count epochs or steps; see docs/torch.md."
    if not look.scales_rate:
        return 'With scaling="none", the members divide the steps, and end with a worse model than one machine.'
    if most <= 1:
        return f"A run of {look.total_steps:,} steps is not shortened, since its model would be worse."
    if hides_gradients(look):
        return "gossip cannot measure this loop's gradients, so it counts further members for nothing."
    if not look.cosines:
        return "The look was too short to measure what a step is worth, so this assumes a typical program."
    return f"A run of {look.total_steps:,} steps is shortened {most:.1f} times at most." if most < 8 else ""


def program_lines(plan: dict[str, Any]) -> list[str]:
    """Format the result of `plan_program` as lines of at most 80 columns."""
    measured, memory, alone = plan["measured"], plan["memory"], plan["alone"]
    step_s = measured["step_s"]
    step = f"{step_s:,.1f} s" if step_s >= 1 else f"{1e3 * step_s:.3g} ms"
    resumed = f", from {plan['progress']:.0%} on" if plan["progress"] else ""
    gpu = [f"         {format_bytes(memory['gpu'])} on its GPU"] if memory["gpu"] else []
    price = "" if alone["price"] is None else f", for {format_price(alone['price'])}"
    notes = (
        plan["caveat"],
        price_note(plan["prices"]) if plan["prices"] else "",
        f"This rests on {measured['steps']:,} steps, {_percent(measured['steps'] / plan['steps'])} of the run. The "
        "range allows for steps that are later worth more or less, and --seconds looks for longer. It is for machines "
        "like this one with the same data, and leaves out evaluations that the look did not reach.",
    )
    return [
        f"program  {plan['steps']:,} steps of {step}{resumed}; {plan['parameters']:,} values are exchanged",
        f"alone    {duration(alone['seconds'])}{price}, after {duration(measured['start_s'])} to start",
        f"memory   {format_bytes(memory['measured'])} on each machine, and up to "
        f"{format_bytes(memory['exchanges'])} for exchanges",
        *gpu,
        *(line for link in plan["links"] for line in _link_lines(link)),
        *(line for note in filter(None, notes) for line in ("", *textwrap.wrap(note, WIDTH))),
    ]


def _link_lines(link: dict[str, Any]) -> list[str]:
    rows = [
        [
            str(row["members"]),
            duration(row["seconds"]),
            " to ".join(dict.fromkeys(map(duration, row["seconds_range"]))),
            f"{row['speed_up']:.1f}",
            format_bytes(row["bytes_sent"]),
            *([] if row["price"] is None else [format_price(row["price"])]),
        ]
        for row in link["by_members"]
    ]
    rows.insert(0, ["machines", "time", "range", "speed-up", "each sends", "price"][: len(rows[0])])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    count = link["members_that_pay"]
    limit = f"beyond {count} machines, one more" if count > 1 else "a second machine"
    return [
        "",
        f"{link['name']}: {mbits(link['bytes_per_s'])} mbit/s up, {1e3 * link['round_trip_s']:g} ms round trip",
        *("  ".join(map(str.rjust, row, widths, strict=False)) for row in rows),
        *([f"{limit} adds less than {MARGINAL_GAIN_MIN:g} to the speed-up"] if count < NODES_MAX else []),
    ]


def _percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else "under 1%"
