"""`gossip log`: copies a run's curves to other programs that show runs."""

from __future__ import annotations

from pathlib import Path

import click


@click.command(name="log")
@click.argument("run")
@click.option(
    "--to", required=True, type=click.Choice(["tensorboard", "mlflow", "wandb"]), help="Program to copy the run to."
)
@click.option(
    "--place",
    default="",
    metavar="FOLDER|URI",
    help="Folder or tracking URI to write to.  [default: the program's own]",
)
def log(run: str, to: str, place: str) -> None:
    """Copy a run's curves to TensorBoard, MLflow or W&B.

    Copies the settings too. Run it again at any time to add what is new: nothing is copied twice.

    Example: gossip log --to tensorboard runs/mnist-mlp
    """
    from gossip.apps.board.bridges import send
    from gossip.runs import RunFolder

    path = RunFolder.open(run).path
    click.echo(send(Path(path).absolute(), to, place))
