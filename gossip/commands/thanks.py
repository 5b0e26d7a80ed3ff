"""`gossip thanks` lists the members who have contributed to a run."""

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.options import FILE, as_json, option
from gossip.commands.output import print_json
from gossip.errors import SpecError, writing_to

if TYPE_CHECKING:
    from gossip.node.folder import RunFolder
    from gossip.swarm.thanks.weighting import Contributor

# Names that are safe in Markdown. Others are formatted as code, so that they cannot become markup, links or mentions.
PLAIN_NAME = re.compile(r"(?:[^\W_]|[ '’-]|\. )+")


@click.command()
@click.argument("run", metavar="RUN")
@option("--out FILE.md", "Also write a Markdown page.", type=FILE)
@as_json
def thanks(run: str, out: Path | None) -> None:
    """Show who has helped a run, while it trains and afterwards.

    A member is credited only with work that its peers have confirmed, or that you have verified with `gossip audit`.
    People appear under the names that they chose with `gossip identity --name`.

    Example: gossip thanks runs/mnist-mlp --out THANKS.md
    """
    from gossip.node.folder import RunFolder
    from gossip.node.pidfile import running_pid
    from gossip.ui.streams import printable

    folder = RunFolder.open(run)
    contributors = run_contributors(folder)
    if out is not None:
        with writing_to(out, "choose another file"):
            out.write_text(_page(folder.name, contributors), encoding="utf-8")
    if not contributors:
        click.echo("no contributors yet: no work has been confirmed by peers or audits")
    else:
        click.echo(f"{'samples':>15}  {'exchanges':>9}  {'hours':>7}  key       name")
    for contributor in contributors:
        exchanges, samples, seconds = contributor.work
        name = printable(contributor.name) + (" (yours)" if contributor.is_own else "")
        click.echo(
            f"{samples:>15,}  {exchanges:>9,}  {seconds / 3600:>7,.1f}  {contributor.key.hex()[:8]}  {name.strip()}"
        )
    if any(map(running_pid, (folder.path, *folder.path.glob("nodes/*/")))):
        click.echo("the run is still active: the latest work is not counted yet", err=True)
    print_json({"run": str(folder.path), "helpers": [_as_json(contributor) for contributor in contributors]})


def run_contributors(run: RunFolder) -> list[Contributor]:
    """Return a run's contributors, from the records in its folder and its nodes' folders.

    Raises:
        SpecError: If there are no records.
    """
    from gossip.node.swarmfile import read_swarm_file
    from gossip.swarm.protocol.run_state.commands import BAN
    from gossip.swarm.thanks.audits import read_audits
    from gossip.swarm.thanks.record import NAME, read_record
    from gossip.swarm.thanks.weighting import rank_contributors

    folders = [run.path, *sorted(path.parent for path in run.path.glob(f"nodes/*/{NAME}"))]
    records = [record for folder in folders if (record := read_record(folder / NAME))]
    if not records:
        raise SpecError(
            f"{run.path}: no {NAME} there; nodes of version 0.3.0 or later write it a few seconds after they start"
        )
    audits = read_audits(folders)
    swarms = [swarm for folder in folders if (swarm := read_swarm_file(folder))]
    banned = {bytes.fromhex(value) for swarm in swarms for _, name, value, _ in swarm.history.commands if name == BAN}
    # `unsound` holds the members that failed an audit, and `sound` the members that passed one.
    return rank_contributors(records, audits.unsound | banned, audits.sound)


def _as_json(contributor: Contributor) -> dict[str, Any]:
    return {
        "key": contributor.key.hex(),
        "name": contributor.name,
        "is_own": contributor.is_own,
        **contributor.work._asdict(),
    }


def _page(run: str, contributors: list[Contributor]) -> str:
    """Return the list of contributors as a Markdown page."""
    lines = [f"# Thanks\n\nThese people's machines have trained {_escape_markdown(run)}:\n"]
    for contributor in contributors:
        exchanges, samples, seconds = contributor.work
        name = _escape_markdown(contributor.name) or "somebody"
        work = f"{samples:,} samples, {exchanges:,} exchanges, {seconds / 3600:,.1f} hours"
        lines.append(f"- **{name}** ({contributor.key.hex()[:8]}): {work}")
    return "\n".join(lines) + "\n"


def _escape_markdown(name: str) -> str:
    return name if PLAIN_NAME.fullmatch(name) or not name else f"`{name.replace('`', chr(39))}`"
