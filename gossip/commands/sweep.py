"""`gossip sweep`: trains an experiment many times with different settings, and ranks the results."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands import data, experiments
from gossip.commands.options import part, warm_up
from gossip.errors import GossipError, SpecError, writing_to
from gossip.platforms import shell
from gossip.platforms.limits import available_cores

if TYPE_CHECKING:
    from gossip.apps.sweep.folder import SweepFolder
    from gossip.apps.sweep.ranking import Row


class _RunByDefault(click.Group):
    """`gossip sweep SPEC` is `gossip sweep run SPEC`."""

    def parse_args(self, context: click.Context, words: list[str]) -> list[str]:
        return super().parse_args(context, words if words and words[0] in self.commands else ["run", *words])


@click.group(cls=_RunByDefault)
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


def _jobs(context: click.Context, option: click.Parameter, text: str) -> int:
    if text == "auto":
        return available_cores()
    if text.isascii() and text.isdigit() and 1 <= int(text) <= 1024:
        return int(text)
    raise click.BadParameter(f'{text!r}: expected a whole number from 1 to 1024, or "auto"')


@sweep.command()
@click.argument("spec", type=click.Path(path_type=Path))
@click.option(
    "--grid",
    "grid_words",
    multiple=True,
    metavar="KEY=VALUES",
    help=(
        "A key of the experiment file and the values to try, such as train.batch=32,64; repeatable. With --random "
        "also a range, such as train.learning_rate=1e-3..1."
    ),
)
@click.option(
    "--random",
    type=click.IntRange(1, 10_000),
    help="Try this many random combinations instead of all. Ranges are drawn log-uniformly.",
)
@click.option(
    "--sample", metavar="PART", help='Train on a part of the data: "10%", or a number of samples such as 2000.'
)
@click.option(
    "--samples",
    type=click.IntRange(1, 10**15),
    help="Number of samples that each trial trains on.  [default: as many epochs as in SPEC]",
)
@click.option(
    "--seeds",
    type=click.IntRange(1, 100),
    help="Train each trial with this many seeds, and show mean and spread.  [default: 1]",
)
@click.option(
    "--stop-early",
    is_flag=True,
    default=None,
    help="After a third of its samples, stop a trial that is worse than the median of the others at that point.",
)
@click.option(
    "--jobs", default="auto", show_default=True, callback=_jobs, help="Number of trials to run at once, one core each."
)
@click.option(
    "--folder",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for the trials.  [default: runs/NAME-sweep]",
)
@data.backbone
@click.option("--data-dir", default="", help="Folder that holds the data files.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object on the last line.")
def run(
    spec: Path,
    grid_words: tuple[str, ...],
    jobs: int,
    folder: Path | None,
    backbone: str,
    data_dir: str,
    as_json: bool,
    **given: Any,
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
    from gossip.apps.sweep.trials import trials_of
    from gossip.commands.sweep_console import SweepConsole
    from gossip.data.store import load_dataset
    from gossip.observe import strict_json

    if given["sample"] is not None:
        given["sample"] = part(given["sample"])
    request = read_sweep(spec, grid_words, {key: value for key, value in given.items() if value is not None}, backbone)
    if request.note:
        click.echo(request.note, err=True)
    saved = request.base.shared()
    if (current := experiments.current(saved)) is not saved:
        changes = {**request.base.changes, "data.recipe": current.data.recipe}
        request = replace(request, base=replace(request.base, changes=changes))
    base = request.base.with_features(lambda found: experiments.ready(found.on_this_machine(data_dir=data_dir)))
    experiment = base.shared().on_this_machine(data_dir=data_dir)
    data_dir = experiment.node.data_dir if base is request.base else ""  # features are in the cache
    load_dataset(experiment.recipe, data_dir)
    sweep_folder = open_folder(folder or Path("runs") / f"{experiment.name}-sweep", base)
    try:
        if not request.stop_early:  # trials that an earlier command stopped early are trained to their end
            sweep_folder.records = {
                key: record for key, record in sweep_folder.records.items() if record["end"] != "stopped"
            }
        rows = sweep_folder.keep(request.points)
        trials = trials_of(rows, request.seed, request.seeds)
        shared = {"base": base.to_json(), "data_dir": data_dir}
        with SweepConsole() as console:
            pool = Pool(shared, min(jobs, len(trials)), sweep_folder.path)
            active = Sweep(sweep_folder, rows, trials, pool, request.stop_early, console.on_change)
            _say_what(console.say, sweep_folder, base, active.ended, len(trials), pool.size)
            if not active.is_whole:
                warm_up("sweep")  # once here, or every worker would compile
                active.run()
        found = active.standings()
        console.show(found, f"{experiment.name}, best first")
        _say_best(console.say, sweep_folder, found)
        if as_json:
            click.echo(strict_json(_result(sweep_folder, found, base, active.is_whole)))
    finally:
        sweep_folder.close()
    _refuse(active, sweep_folder)


def _say_what(say: Any, folder: SweepFolder, base: Any, ended: int, trials: int, jobs: int) -> None:
    from gossip.apps.sweep.trial import samples_to_learn, validation_size
    from gossip.ui.console import counted

    experiment = base.shared()
    learnt, held_out = samples_to_learn(experiment), validation_size(experiment)
    say(f"folder {folder.path}" + (f": {ended} of {trials} trials are done already" if ended else ""))
    say(
        f"{counted(trials, 'trial')}, {jobs} at a time: each trains on {learnt:,} of "
        f"{experiment.recipe.train_samples:,} training samples, until it has seen {base.budget_of(experiment):,}"
    )
    say(f"validated on {held_out:,} other training samples, the same for all trials; the test set is not used")
    if experiment.train.class_weights == "balanced":
        say("the classes are weighted: where they are skewed, each accuracy is the balanced one, the mean over them")


def _say_best(say: Any, folder: SweepFolder, rows: list[Row]) -> None:
    from gossip.commands.sweep_console import values_of

    if rows and rows[0].state == "finished" and rows[0].accuracy is not None:
        best = rows[0]
        say(f"best: trial {best.number}, {values_of(best.point)}: {best.accuracy:.2%}")
        say(
            f"save it as an experiment file with\n  gossip sweep promote {shell.quote(folder.path)} "
            f"{folder.base.path.stem}-best.toml --trial {best.number}"
        )


def _result(folder: SweepFolder, rows: list[Row], base: Any, is_whole: bool) -> dict[str, Any]:
    from gossip.apps.sweep.trial import samples_to_learn, validation_size

    experiment = base.shared()
    best = rows[0].number if rows and rows[0].state == "finished" else None
    return {
        "folder": str(folder.path),
        "is_whole": is_whole,
        "best": best,
        "rows": [row.to_json() for row in rows],
        "validation_samples": validation_size(experiment),
        "training_samples": samples_to_learn(experiment),
        "samples": base.budget_of(experiment),
    }


def _refuse(active: Any, folder: SweepFolder) -> None:
    """End the command with an error unless every trial has ended.

    Raises SystemExit where a signal stopped the sweep, GossipError where trials failed.
    """
    from gossip.ui.console import counted

    left = sum(trial.key not in folder.records for trial in active.trials)
    if active.stopped_by:
        click.echo(f"gossip: stopped; {counted(left, 'trial')} to go; run the same command again to continue", err=True)
        sys.exit(128 + active.stopped_by)
    if left:
        raise GossipError(
            f"{counted(left, 'trial')} failed; the same command tries again; more in {folder.path}/worker-*.log"
        )


@sweep.command()
@click.argument("folder", type=click.Path(path_type=Path))
@click.argument("out", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--trial", type=click.IntRange(min=1), help="Number of the trial in the table.  [default: the best]")
def promote(folder: Path, out: Path, trial: int | None) -> None:
    """Write the best settings to a new experiment file.

    FOLDER is the folder of the sweep. OUT is a copy of the swept experiment file, comments included, with the settings
    of the best trial, or of --trial. The sweep's --sample is left out: OUT trains on all the data that the file names.
    Trials run on one node, so OUT gets scaling = "members" unless the file has that key.
    """
    from gossip.apps.sweep.folder import read_folder
    from gossip.apps.sweep.promote import promoted
    from gossip.apps.sweep.ranking import progress_of, ranking
    from gossip.commands.sweep_console import values_of
    from gossip.observe import write_atomically

    sweep_folder = read_folder(folder)
    rows = ranking(sweep_folder.rows, map(progress_of, sweep_folder.records.values()))
    if trial is None and not (rows and rows[0].state == "finished"):
        raise SpecError(f"{folder}: no trial has finished yet; go on with the sweep, or give --trial N")
    chosen = next((row for row in rows if trial in (None, row.number)), None)
    if chosen is None:
        raise SpecError(f"--trial {trial}: this sweep has trials 1 to {len(rows)}")
    if out.exists():
        raise SpecError(f"{out}: exists already; choose another name, or remove it")
    text, has_comments = promoted(sweep_folder.base, chosen.point, out, adds_scaling=sweep_folder.adds_scaling)
    judged = f"{chosen.accuracy:.2%} on validation samples" if chosen.accuracy is not None else chosen.state
    head = f"# Trial {chosen.number} of {folder}: {values_of(chosen.point)}; {judged}.\n"
    with writing_to(out, "choose another name"):
        write_atomically(out, (head + text).encode(errors="replace"))
    click.echo(f"{out}: trial {chosen.number}, {values_of(chosen.point)} ({judged})")
    if not has_comments:
        click.echo("its comments could not be kept: the file's layout is unusual")
