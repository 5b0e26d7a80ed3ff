"""`gossip lr-find`: suggests a learning rate by a range test."""

from pathlib import Path
from typing import Any

import click

from gossip.commands import data, experiments
from gossip.commands.options import FILE, PATH, as_json, data_dir, option, sample, warm_up
from gossip.commands.output import print_json, progress
from gossip.errors import GossipError, writing_to


@click.command(name="lr-find")
@click.argument("spec", type=PATH)
@data.backbone
@sample
@option(
    "--from",
    "Learning rate of the first step.",
    name="lowest",
    default=1e-5,
    type=click.FloatRange(min=0, min_open=True),
)
@option(
    "--to",
    "Learning rate of the last step, unless the loss diverges earlier.",
    name="highest",
    default=10.0,
    type=click.FloatRange(0, 100, min_open=True),
)
@option("--steps", "Number of steps, one batch each.", default=300, type=click.IntRange(20, 100_000))
@option("--picture", "File for the plot.  [default: runs/NAME-lr-find.svg]", type=FILE)
@data_dir
@as_json
def lr_find(
    spec: Path,
    backbone: str,
    changes: dict[str, Any],
    lowest: float,
    highest: float,
    steps: int,
    picture: Path | None,
    data_dir: str,
) -> None:
    """Suggest a learning rate for an experiment.

    This runs a learning-rate range test (Smith 2017, arXiv 1506.01186), which takes seconds. One node trains on this
    machine, with SPEC's optimizer and batch size, while the learning rate grows with every step until the loss
    diverges. Prints a learning rate and the reason for it, and plots the loss over the learning rate.

    Example: gossip lr-find experiment.toml --sample 10%
    """
    from gossip.builtin.training.building import selected_sample_indices, single_node_trainer
    from gossip.builtin.training.range_test import growing_rates, range_test, suggest
    from gossip.data.store import load_dataset
    from gossip.ui.learning_rate_plot import rate_picture
    from gossip.util.atomic_files import write_atomically

    changes = {**changes, "train.learning_rate": highest}  # the experiment file may not set a learning rate yet
    experiment = experiments.read(spec, backbone, changes).on_this_machine(data_dir=data_dir)
    rates = growing_rates(lowest, highest, steps)
    experiment = experiments.ensure_features(experiment)
    picture = picture or Path("runs") / f"{experiment.name}-lr-find.svg"
    dataset = load_dataset(experiment.recipe, experiment.node.data_dir)
    indices = selected_sample_indices(experiment, dataset)
    click.echo(f"{experiment.name}: {len(indices):,} training samples, batches of {experiment.train.initial_batch}")
    warm_up("lr-find")
    trainer = single_node_trainer(experiment, dataset, indices)
    with progress("steps") as report:
        curve = range_test(
            trainer, rates, lambda done, loss: report(done, steps, f"rate {rates[done - 1]:.2g}, loss {loss:.3f}")
        )
    suggestion = suggest(curve)
    title = experiment.name + (
        f": learning rate {suggestion.rate:.2g}" if suggestion.rate else ": no learning rate found"
    )
    points = {"rates": curve.rates.tolist(), "losses": curve.losses.tolist(), "smoothed": curve.smoothed.tolist()}
    plot = rate_picture(
        **points, title=title, subtitle=suggestion.reason, suggested=suggestion.rate, diverged_at=curve.diverged_at
    )
    with writing_to(picture, "choose another --picture"):
        write_atomically(picture, plot.encode())
    click.echo(f"picture  {picture}")
    if suggestion.rate is None:
        raise GossipError(f"{spec}: {suggestion.reason}")
    click.echo(f"learning_rate = {suggestion.rate:.2g}   # {suggestion.reason}")
    click.echo('scaling = "recipe"   # the rate and the samples are for one node; a swarm finishes them sooner')
    result = {
        "learning_rate": suggestion.rate,
        "scaling": "recipe",
        "reason": suggestion.reason,
        "steepest": suggestion.steepest,  # the learning rate at which the loss falls fastest
        "diverged_at": curve.diverged_at,
        "samples": len(indices),
        "steps": len(curve.rates),
        "picture": str(picture),
    }
    print_json(result | points)
