"""`gossip sweep`: trains an experiment many times with different settings, and ranks the results."""

import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from gossip.commands import data, experiments
from gossip.commands.options import FILE, FOLDER, PATH, as_json, data_dir, flag, option, parse_sample_size, warm_up
from gossip.commands.output import print_json, say
from gossip.errors import GossipError, SpecError, writing_to
from gossip.platforms.limits import available_cores


class _DefaultToRunGroup(click.Group):
    """A command group whose default subcommand is `run`: `gossip sweep SPEC` means `gossip sweep run SPEC`."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(context, args if args and args[0] in self.commands else ["run", *args])


@click.group(cls=_DefaultToRunGroup)
def sweep() -> None:
    """Train with different settings and rank the results.

    `gossip sweep SPEC` is short for `gossip sweep run SPEC`.
    """


@sweep.command(hidden=True)
def worker() -> None:
    """Train the trials that standard input names.

    Internal: the sweep starts it.
    """
    from gossip.apps.sweep.worker import serve

    serve()


def _parse_jobs(text: str) -> int:
    if text == "auto":
        return available_cores()
    if text.isascii() and text.isdigit() and 1 <= int(text) <= 1024:
        return int(text)
    raise click.BadParameter(f'{text!r}: expected a whole number from 1 to 1024, or "auto"')


@sweep.command()
@click.argument("spec", type=PATH)
@option(
    "--grid KEY=VALUES",
    "A key of the experiment file and the values to try, such as train.batch=32,64; repeatable. With --random "
    "also a range, such as train.learning_rate=1e-3..1.",
    name="grid_words",
    multiple=True,
)
@option(
    "--random",
    "Try this many random combinations instead of all. Ranges are drawn log-uniformly.",
    type=click.IntRange(1, 10_000),
)
@option(
    "--sample PART", 'Train on a part of the data: "10%", or a number of samples such as 2000.', read=parse_sample_size
)
@option(
    "--samples",
    "Number of samples that each trial trains on.  [default: as many epochs as in SPEC]",
    type=click.IntRange(1, 10**15),
)
@option(
    "--seeds",
    "Train each trial with this many seeds, and show mean and spread.  [default: 1]",
    type=click.IntRange(1, 100),
)
@flag(
    "--stop-early",
    "After a third of its samples, stop a trial that is worse than the median of the others at that point.",
    default=None,
)
@option("--jobs", "Number of trials to run at once, one core each.", default="auto", read=_parse_jobs)
@option("--folder", "Folder for the trials.  [default: runs/NAME-sweep]", type=FOLDER)
@data.backbone
@data_dir
@as_json
def run(
    spec: Path,
    grid_words: tuple[str, ...],
    jobs: int,
    folder: Path | None,
    backbone: str,
    data_dir: str,
    **overrides: Any,
) -> None:
    """Train with each combination of settings.

    SPEC is an experiment file or a sweep file. Each trial is one node that trains alone on one core.

    Trials are ranked by their accuracy on validation samples: a tenth of the training data, on which no trial trains.
    The test set is not used.

    Ctrl-C keeps every trial that has ended. Run the same command again to continue. gossip sweep promote then writes
    the best settings to an experiment file.

    \b
    gossip sweep mnist.toml --grid train.learning_rate=0.03,0.1,0.3 --grid train.batch=32,64 --sample 10%
    gossip sweep mnist.toml --grid train.learning_rate=1e-3..1 --random 20 --stop-early
    gossip sweep promote runs/mnist-sweep best.toml
    """
    from gossip.apps.sweep.folder import open_folder
    from gossip.apps.sweep.pool import Pool
    from gossip.apps.sweep.sweep import Sweep
    from gossip.apps.sweep.sweep_file import read_sweep
    from gossip.apps.sweep.trials import list_trials
    from gossip.commands.sweep_console import SweepConsole
    from gossip.data.store import load_dataset
    from gossip.ui.formats import format_count

    request = read_sweep(
        spec, grid_words, {key: value for key, value in overrides.items() if value is not None}, backbone
    )
    say(request.note, err=True)
    base_experiment = request.base.common_experiment()  # has the name, seed, data and classes that all trials share
    if (refreshed_experiment := experiments.refresh_if_data_changed(base_experiment)) is not base_experiment:
        changes = {**request.base.changes, "data.recipe": refreshed_experiment.data.recipe}
        request = replace(request, base=replace(request.base, changes=changes))
    base = request.base.with_features(
        lambda source: experiments.ensure_features(source.on_this_machine(data_dir=data_dir))
    )
    experiment = base.common_experiment().on_this_machine(data_dir=data_dir)
    # Backbone features are read from the cache rather than from --data-dir.
    data_dir = experiment.node.data_dir if base is request.base else ""
    load_dataset(experiment.recipe, data_dir)
    with closing(open_folder(folder or Path("runs") / f"{experiment.name}-sweep", base)) as sweep_folder:
        if not request.stop_early:  # trials that an earlier command stopped early are trained to their end
            sweep_folder.records = {
                key: record for key, record in sweep_folder.records.items() if record.state != "stopped"
            }
        rows = sweep_folder.add_points(request.points)  # a point is one combination of hyperparameter values
        trials = list_trials(rows, request.seed, request.seeds)
        worker_config = {"base": base.to_json(), "data_dir": data_dir}
        with SweepConsole() as console:
            pool = Pool(worker_config, min(jobs, len(trials)), sweep_folder.path)
            runner = Sweep(sweep_folder, rows, trials, pool, request.stop_early, console.on_change)
            console.show_plan(runner)
            if runner.unsaved_count:  # the number of trials without a saved result
                warm_up("sweep")  # compile the Numba kernels once here, instead of in every worker
                runner.run()
        console.show(runner.standings(), f"{experiment.name}, best first")
        console.show_best(runner)
        print_json(runner.result())
    remaining = format_count(runner.unsaved_count, "trial")
    if runner.stop_signal:  # the number of the signal that interrupted the sweep
        click.echo(f"gossip: stopped; {remaining} to go; run the same command again to continue", err=True)
        sys.exit(128 + runner.stop_signal)
    if runner.unsaved_count:
        raise GossipError(
            f"{remaining} failed; run the same command again to retry; see {sweep_folder.path}/worker-*.log"
        )


@sweep.command()
@click.argument("folder", type=PATH)
@click.argument("out", type=FILE)
@option("--trial", "Number of the trial in the table.  [default: the best]", type=click.IntRange(min=1))
def promote(folder: Path, out: Path, trial: int | None) -> None:
    """Write the best settings to a new experiment file.

    FOLDER is the folder of the sweep. OUT is a copy of the swept experiment file, comments included, with the settings
    of the best trial, or of --trial. The sweep's --sample is left out: OUT trains on all the data that the file names.
    Trials are tuned on a single node, so OUT gets scaling = "recipe", which adapts the settings to the number of
    nodes, unless the file already sets scaling.
    """
    from gossip.apps.sweep.folder import read_folder
    from gossip.apps.sweep.promote import promoted_spec
    from gossip.apps.sweep.ranking import ranking
    from gossip.commands.sweep_console import format_point
    from gossip.util.atomic_files import write_atomically

    sweep_folder = read_folder(folder)
    rows = ranking(sweep_folder.rows, sweep_folder.records.values())
    if trial is None and not (rows and rows[0].state == "finished"):
        raise SpecError(f"{folder}: no trial has finished yet; continue the sweep, or give --trial N")
    chosen_row = next((row for row in rows if trial in (None, row.number)), None)
    if chosen_row is None:
        raise SpecError(f"--trial {trial}: this sweep has trials 1 to {len(rows)}")
    if out.exists():
        raise SpecError(f"{out}: exists already; choose another name, or remove it")
    text, has_comments = promoted_spec(sweep_folder.base, chosen_row.point, out, adds_scaling=sweep_folder.adds_scaling)
    score = f"{chosen_row.accuracy:.2%} on validation samples" if chosen_row.accuracy is not None else chosen_row.state
    header = f"# Trial {chosen_row.number} of {folder}: {format_point(chosen_row.point)}; {score}.\n"
    with writing_to(out, "choose another name"):
        write_atomically(out, (header + text).encode(errors="replace"))
    click.echo(f"{out}: trial {chosen_row.number}, {format_point(chosen_row.point)} ({score})")
    if not has_comments:
        click.echo("the experiment file's comments could not be kept, because its layout is unusual")
