"""Options and prompts of `gossip node DATA`, for swarms whose members train on their own data."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.options import checked_by, fraction, option, text_option
from gossip.commands.output import progress, progress_lines, say
from gossip.errors import GossipError
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.data.sources.schema import ReadOptions
    from gossip.privacy.gaussian import Budget
    from gossip.spec import Experiment
    from gossip.spec.members_data import Own


def _names(text: str) -> str:
    if not all(name.strip() for name in text.split(",")):
        raise click.BadParameter(f"{text!r}: expected names with commas between, such as cat,dog,fox")
    return text


def _sides(pair: str) -> tuple[str, str]:
    """Split a value of --as, YOURS=THEIRS. The = of a comparison is part of the name, as in <=50K=low."""
    found = re.fullmatch(r"(.*?[^<>!=])=(.*)", pair, re.DOTALL)
    own, theirs = found.groups() if found else pair.rpartition("=")[::2]
    return own.strip(), theirs.strip()


def _pairs(pairs: tuple[str, ...]) -> tuple[str, ...]:
    for pair in pairs:
        if "=" not in pair or not _sides(pair)[0]:
            raise click.BadParameter(f"{pair!r}: expected YOURS=THEIRS, such as --as kitten=cat")
    return pairs


classes = text_option(
    "--classes NAME,...",
    "With DATA that begins a swarm: classes that others will bring.  [default: only those in DATA]",
    read=_names,
)
time = text_option(
    "--time DURATION",
    "With DATA that begins a swarm: how long it trains.  [default: until it stops improving, 2 to 10 min]",
)
epsilon = option(
    "--epsilon E",
    "With DATA: differential privacy for each photo or row, such as 8; smaller is more private.  [default: none]",
    type=float,
)
delta = option("--delta D", "With --epsilon: its delta.  [default: 1e-6]", type=float)
total_epsilon = option(
    "--total-epsilon E",
    "With --epsilon: make a new release of data that were released before, if all together stay within this epsilon.",
    type=float,
)
same_as = option(
    "--as YOURS=THEIRS",
    'With --join and DATA: which of the swarm\'s classes one of yours is; "YOURS=" leaves it out.',
    name="same_as",
    multiple=True,
    read=_pairs,
)
share = text_option(
    "--share PERCENT",
    'With DATA: part of your samples that goes to all members, such as "1%". With a backbone, their features '
    "go, which can reveal what a photo shows.  [default: none]",
    read=checked_by(fraction),
)


def privacy(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of differential privacy to a command."""
    return epsilon(delta(total_epsilon(command)))


def names_in(classes: str) -> tuple[str, ...]:
    """Split the value of --classes into names."""
    return tuple(name.strip() for name in classes.split(",") if name.strip())


def begin(
    data: Path,
    classes: str,
    time: str,
    column: str,
    wish: str = "",
    budget: Budget | None = None,
    reading: ReadOptions | None = None,
) -> Experiment:
    """Create the experiment of a new swarm from DATA and its command-line options. Raises GossipError."""
    from gossip.data.sources.schema import INFER
    from gossip.spec.members_data import Own, begin_with

    with progress() as report:
        own = Own(
            data=data, label=column, report=report, backbone=wish, say=say, budget=budget, reading=reading or INFER
        )
        return begin_with(own, names_in(classes), time)


def synthetic(data: Path, column: str, wish: str, budget: Budget, reading: ReadOptions) -> Path:
    """Release the data for `gossip train`, and return the folder of their synthetic samples. Raises GossipError."""
    from gossip.data.sources.account import account_in
    from gossip.spec.members_data import Own, first_data
    from gossip.spec.private_data import guarantee_of

    with progress() as report:
        prepared = first_data(
            Own(data=data, label=column, report=report, backbone=wish, say=say, budget=budget, reading=reading)
        )
    guarantee = guarantee_of(prepared.recipe, prepared.folder)
    assert guarantee is not None
    say(*account_in(guarantee.prepared.folder).lines(guarantee.prepared.odd), *guarantee.lines())
    return prepared.folder


def bring(data: Path, same_as: Sequence[str], column: str, wish: str, reading: ReadOptions, *, may_ask: bool) -> Own:
    """Describe the data of a joining member. `may_ask` allows prompts about ambiguous classes, at a terminal."""
    from gossip.spec.members_data import Own

    answers = dict(map(_sides, same_as))
    ask = _ask if may_ask and sys.stdin.isatty() else None
    return Own(
        data=data,
        label=column,
        answers=answers,
        ask=ask,
        report=progress_lines(),
        backbone=wish,
        say=say,
        reading=reading,
    )


def earlier(data: Path) -> Path | None:
    """Return the newest unfinished run in runs/ that was founded with this data path, even if the data have changed."""
    from gossip.runs import RunFolder

    brought = str(data.expanduser().resolve())
    for notes in sorted(Path("runs").glob("*/run.json"), key=lambda path: -path.stat().st_mtime):
        run = RunFolder(notes.parent)
        with contextlib.suppress(GossipError, KeyError, TypeError):
            if run.notes()["node"]["brought"] == brought and run.owner_key.exists() and not run.is_finished:
                return run.path
    return None


def _ask(label: str, near: str, classes: Sequence[str]) -> str:
    """Ask the user which of the swarm's classes a label means. Return "" for none."""
    from gossip.data.class_names import same_class

    shown = ", ".join(map(printable, classes[:20]))
    click.echo(f"the swarm's classes are {shown}{' ...' if len(classes) > 20 else ''}")
    are_codes = label.isdecimal()  # no default then, since 1 may mean the opposite in another member's data
    none = "no class" if "-" in classes else "-"
    while True:
        question = f"which of them is your {printable(label)}? ({none} for none)"
        default = None if are_codes else printable(near) or none
        answer = str(click.prompt(question, default=default)).strip()
        if answer == none:
            return ""
        found = near if near and answer == printable(near) else same_class(answer, classes)
        if found:
            return found
        click.echo(f"{answer}: the swarm has no such class")
