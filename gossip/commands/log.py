"""`gossip log` draws runs' loss curves, or exports their curves to an experiment tracker."""

from pathlib import Path

import click

from gossip.commands.options import option, text_option


@click.command(name="log")
@click.argument("run", nargs=-1, required=True)
@option("--to", "Program to copy the runs to.", type=click.Choice(["tensorboard", "mlflow", "wandb"]))
@text_option(
    "--place PATH|URI",
    "The picture's .svg file or, with --to, the folder or tracking URI.  [default: RUN/loss.svg, or ./loss.svg for "
    "several runs; with --to, the program's own]",
)
def log(run: tuple[str, ...], to: str | None, place: str) -> None:
    """Draw runs' loss curves, or copy them to a tracker.

    RUN is a run's folder, that of any of its members, or what `gossip deploy collect` has written. The picture shows
    the loss against time and against the bytes that all members have sent.

    With --to, the settings are copied too. Run it again at any time to add what is new: nothing is copied twice.

    Example: gossip log runs/first runs/second
    """
    from gossip.errors import SpecError, writing_to
    from gossip.node.loss_plot import PICTURE_NAME, loss_picture, summary_line
    from gossip.node.record import Record, unique_names
    from gossip.util.atomic_files import write_atomically

    records = [Record.open(path) for path in run]
    if to:
        from gossip.apps.board.bridges import send

        for record in records:
            click.echo(send(record.folders[0].path.absolute(), to, place, record))
        return
    if place and not place.endswith(".svg"):
        raise SpecError(f"--place {place}: expected a file that ends in .svg; to copy the run to a tracker, add --to")
    for name, record in zip(unique_names(records), records, strict=True):
        click.echo(f"{name}: {summary_line(record)}")
    picture = Path(place or (records[0].path / PICTURE_NAME if len(records) == 1 else PICTURE_NAME))
    svg = loss_picture(records)
    with writing_to(picture, "choose another with --place"):
        write_atomically(picture, svg.encode())
    click.echo(f"picture  {picture}")
