"""Options and prompts of `gossip node DATA`, for swarms whose members train on their own data."""

import contextlib
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.options import checked_by, flag, fraction, option, text_option
from gossip.commands.output import progress, progress_lines, say
from gossip.errors import GossipError
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.builtin.privacy.gaussian import Budget
    from gossip.builtin.spec import Experiment
    from gossip.builtin.spec.members_data import Own
    from gossip.data.sources.schema import ReadOptions


def _validate_class_names(text: str) -> str:
    if not all(name.strip() for name in text.split(",")):
        raise click.BadParameter(f"{text!r}: expected names with commas between, such as cat,dog,fox")
    return text


def _split_class_mapping(pair: str) -> tuple[str, str]:
    """Split a value of --as, YOURS=THEIRS, into the local label and the swarm's class.

    An "=" within a comparison operator is not a separator, so "<=50K=low" maps "<=50K" to "low".
    """
    match = re.fullmatch(r"(.*?[^<>!=])=(.*)", pair, re.DOTALL)
    local_label, swarm_class = match.groups() if match else pair.rpartition("=")[::2]
    return local_label.strip(), swarm_class.strip()


def _validate_class_mappings(pairs: tuple[str, ...]) -> tuple[str, ...]:
    for pair in pairs:
        if "=" not in pair or not _split_class_mapping(pair)[0]:
            raise click.BadParameter(f"{pair!r}: expected YOURS=THEIRS, such as --as kitten=cat")
    return pairs


classes = text_option(
    "--classes NAME,...",
    "With DATA that starts a swarm: classes that other members will add.  [default: only those in DATA]",
    read=_validate_class_names,
)
time = text_option(
    "--time DURATION",
    "With DATA that starts a swarm: how long it trains.  [default: until it stops improving, 2 to 10 min]",
)
epsilon = option(
    "--epsilon E",
    "With DATA: differential privacy for each photo or row, such as 8; smaller is more private.  [default: none]",
    type=float,
)
delta = option("--delta D", "With --epsilon: its delta.  [default: 1e-6]", type=float)
total_epsilon = option(
    "--total-epsilon E",
    "With --epsilon: allow another release of data that were released before, if the combined privacy loss of all "
    "releases stays within this epsilon.",
    type=float,
)
without_epsilon = flag("--without-epsilon", "With DATA that had --epsilon in an earlier run: train without privacy.")
same_as = option(
    "--as YOURS=THEIRS",
    'With --join and DATA: map one of your classes to a class of the swarm; "YOURS=" leaves your class out.',
    name="same_as",
    multiple=True,
    read=_validate_class_mappings,
)
share = text_option(
    "--share PERCENT",
    'With DATA: percentage of your samples to send to all members, such as "1%". With a backbone, their features '
    "are sent, which can reveal what a photo shows.  [default: none]",
    read=checked_by(fraction),
)


def privacy(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of differential privacy to a command."""
    return epsilon(delta(total_epsilon(without_epsilon(command))))


def parse_class_names(classes: str) -> tuple[str, ...]:
    """Split the value of --classes into names."""
    return tuple(name.strip() for name in classes.split(",") if name.strip())


def experiment_for_new_swarm(
    data: Path,
    classes: str,
    time: str,
    label_column: str,
    backbone: str = "",
    budget: Budget | None = None,
    read_options: ReadOptions | None = None,
    *,
    without_epsilon: bool = False,
) -> Experiment:
    """Create the experiment of a new swarm from DATA and its command-line options. Raises GossipError."""
    from gossip.builtin.spec.members_data import Own, begin_with
    from gossip.data.sources.schema import INFER

    with progress() as report:
        member_data = Own(
            data=data,
            label=label_column,
            report=report,
            backbone=backbone,
            say=say,
            budget=budget,
            without_epsilon=without_epsilon,
            read_options=read_options or INFER,
        )
        return begin_with(member_data, parse_class_names(classes), time)


def refuse_data_that_had_epsilon(data: Path, label_column: str, read_options: ReadOptions) -> None:
    """Raise DataError if the data had --epsilon in an earlier run."""
    from gossip.builtin.spec.members_data import Own, refuse_forgotten_epsilon
    from gossip.builtin.spec.own_data import is_prepared

    if not is_prepared(data):
        refuse_forgotten_epsilon(Own(data=data, label=label_column, read_options=read_options))


def release_synthetic_data(
    data: Path, label_column: str, backbone: str, budget: Budget, read_options: ReadOptions
) -> Path:
    """Generate differentially private synthetic samples from the data, and return their folder. Raises GossipError."""
    from gossip.builtin.spec.members_data import Own, prepare_founder_data
    from gossip.builtin.spec.private_data import read_guarantee
    from gossip.data.sources.account import load_file_summary

    with progress() as report:
        prepared = prepare_founder_data(
            Own(
                data=data,
                label=label_column,
                report=report,
                backbone=backbone,
                say=say,
                budget=budget,
                read_options=read_options,
            )
        )
    guarantee = read_guarantee(prepared.recipe, prepared.folder)
    assert guarantee is not None
    say(*load_file_summary(guarantee.prepared.folder).lines(guarantee.prepared.warning_lines), *guarantee.lines())
    return prepared.folder


def data_for_joining(
    data: Path, same_as: Sequence[str], label_column: str, backbone: str, read_options: ReadOptions, *, may_ask: bool
) -> Own:
    """Return an `Own`, which holds the path of a joining member's local data and the options for reading them.

    `same_as` holds the values of --as. `may_ask` allows prompts about ambiguous classes, at a terminal.
    """
    from gossip.builtin.spec.members_data import Own

    class_by_label = dict(map(_split_class_mapping, same_as))
    ask = _ask_for_class if may_ask and sys.stdin.isatty() else None
    return Own(
        data=data,
        label=label_column,
        answers=class_by_label,
        ask=ask,
        report=progress_lines(),
        backbone=backbone,
        say=say,
        read_options=read_options,
    )


def find_unfinished_run(data: Path) -> Path | None:
    """Return the newest unfinished run in runs/ that was started with this data path, even if the data have changed."""
    from gossip.node.folder import RunFolder

    data_path = str(data.expanduser().resolve())
    for run_file in sorted(Path("runs").glob("*/run.json"), key=lambda path: -path.stat().st_mtime):
        run = RunFolder(run_file.parent)
        with contextlib.suppress(GossipError, KeyError, TypeError):
            # "brought" is the node's data path. Only the node that started the swarm has the owner's key.
            if run.notes()["node"]["brought"] == data_path and run.owner_key.exists() and not run.is_finished:
                return run.path
    return None


def _ask_for_class(label: str, suggestion: str, classes: Sequence[str]) -> str:
    """Ask the user which of the swarm's classes a label means. Return "" for none."""
    from gossip.data.class_names import same_class

    class_list = ", ".join(map(printable, classes[:20]))
    click.echo(f"the swarm's classes are {class_list}{' ...' if len(classes) > 20 else ''}")
    # Numeric labels get no default answer, because class 1 may mean the opposite in another member's data.
    is_numeric = label.isdecimal()
    no_class_answer = "no class" if "-" in classes else "-"
    while True:
        question = f"which of them is your {printable(label)}? ({no_class_answer} for none)"
        default = None if is_numeric else printable(suggestion) or no_class_answer
        answer = str(click.prompt(question, default=default)).strip()
        if answer == no_class_answer:
            return ""
        class_name = suggestion if suggestion and answer == printable(suggestion) else same_class(answer, classes)
        if class_name:
            return class_name
        click.echo(f"{answer}: the swarm has no such class")
