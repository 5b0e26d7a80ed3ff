"""Prints a hyperparameter sweep's progress and final ranking.

On a terminal, progress is a live table. Otherwise one line is printed whenever a trial ends. A point is one combination
of hyperparameter values, and a trial trains one point with one random seed.
"""

import shutil
import time
from collections.abc import Iterator, Sequence
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.live import Live
from rich.text import Text

from gossip.apps.sweep.early_stopping import EVALUATIONS
from gossip.apps.sweep.ranking import Row, TrialProgress
from gossip.apps.sweep.sweep import Sweep
from gossip.apps.sweep.trial import training_set_size, validation_size
from gossip.platforms import shell
from gossip.ui.formats import Cell, format_count, table_that_fits
from gossip.ui.streams import printable

COLOURS = {"finished": "", "stopped": "yellow", "running": "green", "waiting": "dim"}
LINE_EVERY_S = 10.0  # interval between progress lines when there is no terminal
RESERVED_LINES = 8  # terminal lines reserved for everything but the live table's rows


class SweepConsole:
    """Prints the progress and the results of a sweep."""

    def __init__(self, console: Console | None = None) -> None:
        self._console = console or Console(highlight=False)
        self._sweep: Sweep | None = None
        self._next_print_at = time.perf_counter() + LINE_EVERY_S
        self._live = Live(self, console=self._console, refresh_per_second=4) if self._console.is_interactive else None

    def __enter__(self) -> SweepConsole:
        return self

    def __exit__(self, *_: object) -> None:
        """Clear the live table: `show` prints all rows after it."""
        if self._live is not None:
            self._live.update(Text(""), refresh=True)
            self._live.stop()

    def say(self, line: str) -> None:
        self._console.print(printable(line), markup=False, emoji=False, soft_wrap=True)

    def show_plan(self, sweep: Sweep) -> None:
        """Print what will be trained, and how it will be evaluated."""
        base = sweep.folder.base
        trials = len(sweep.trials)
        experiment = base.common_experiment()
        train_size = training_set_size(experiment)
        validation_samples = validation_size(experiment)
        resume_note = f": {sweep.ended} of {trials} trials are done already" if sweep.ended else ""
        self.say(f"folder {sweep.folder.path}{resume_note}")
        self.say(
            f"{format_count(trials, 'trial')}, {sweep.pool.size} at a time: each trains on {train_size:,} of "
            f"{experiment.recipe.train_samples:,} training samples, "
            f"until it has seen {base.sample_budget(experiment):,} samples"
        )
        self.say(
            f"validated on {validation_samples:,} other training samples, the same for all trials; "
            "the test set is not used"
        )
        if experiment.train.class_weights == "balanced":
            self.say("the classes are weighted: if they are imbalanced, each accuracy is the mean over the classes")

    def on_change(self, sweep: Sweep, ended: TrialProgress | None) -> None:
        """Update the display after a trial has started, been evaluated, or ended.

        `ended` is the trial that has just ended, if any. `sweep.ended` is the number of all ended trials.
        """
        self._sweep = sweep
        if self._live is not None:
            self._live.start()
        elif ended is not None:
            self._next_print_at = time.perf_counter() + LINE_EVERY_S
            with_seed = len(sweep.trials) > len(sweep.rows)
            self.say(f"{sweep.ended} of {len(sweep.trials)}: {format_result(ended, with_seed)}")
        elif time.perf_counter() >= self._next_print_at:
            self._next_print_at = time.perf_counter() + LINE_EVERY_S
            self.say(f"{sweep.ended} of {len(sweep.trials)}; {', '.join(map(format_progress, sweep.running()))}")

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        if self._sweep is None:
            return
        max_rows = max(5, shutil.get_terminal_size().lines - RESERVED_LINES)
        rows = [row for row in self._sweep.standings() if row.state != "waiting"]
        running = [row for row in rows if row.state == "running"]
        best = [row for row in rows if row.state != "running"][: max(1, max_rows - len(running))]
        title = (
            f"{self._sweep.ended} of {len(self._sweep.trials)} trials; Ctrl-C stops, the same command continues later"
        )
        yield _table([*best, *running], title, console, options.max_width)

    def show(self, rows: Sequence[Row], title: str) -> None:
        """Print all rows, as sorted by `ranking`, and below them why trials were stopped or failed."""
        self._console.print(_table(rows, title, self._console, self._console.width))
        for row in rows:
            if row.why:
                self.say(f"trial {row.number} {row.state}: {row.why}")

    def show_best(self, sweep: Sweep) -> None:
        best = sweep.standings()[0]
        if best.state == "finished" and best.accuracy is not None:
            self.say(f"best: trial {best.number}, {format_point(best.point)}: {best.accuracy:.2%}")
            self.say(
                f"save it as an experiment file with\n  gossip sweep promote {shell.quote(sweep.folder.path)} "
                f"{sweep.folder.base.path.stem}-best.toml --trial {best.number}"
            )


def format_result(trial: TrialProgress, with_seed: bool) -> str:
    """Format an ended trial as one line: its hyperparameters and its accuracy, or why it ended early."""
    accuracy = f"{trial.accuracies[-1]:.2%}" if trial.accuracies and trial.state == "finished" else trial.state
    seed = f", seed {trial.seed}" if with_seed else ""
    reason = f" ({trial.why})" if trial.why else ""
    return f"trial {trial.number}, {format_point(trial.point)}{seed}: {accuracy}{reason}"


def format_progress(trial: TrialProgress) -> str:
    """Format a running trial's progress and accuracy."""
    accuracy = f" with {trial.accuracies[-1]:.1%}" if trial.accuracies else ""
    return f"trial {trial.number} at {len(trial.accuracies) / EVALUATIONS:.0%}{accuracy}"


def format_point(point: dict[str, Any]) -> str:
    return ", ".join(f"{short_key(key)} = {format_value(value)}" for key, value in point.items())


def short_key(key: str) -> str:
    """Shorten a key such as "train.batch" to "batch". The short names of sweepable keys are unique."""
    return key.rpartition(".")[2]


def format_value(value: Any) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)


def _table(rows: Sequence[Row], title: str, console: Console, width: int) -> RenderableType:
    keys = list(dict.fromkeys(key for row in rows for key in row.point))
    key_columns = [short_key(key).replace("_", "_\n", 1) for key in keys]
    # The column "s" holds the training time in seconds, and "end" holds the trial's state.
    columns = ["trial", *key_columns, "accu-\nracy", "loss", "samples", "s", "end"]
    drop_order = ("s", "samples", "loss")
    return table_that_fits(title, columns, [_cells(row, keys) for row in rows], drop_order, console, width)


def _cells(row: Row, keys: Sequence[str]) -> list[Cell]:
    spread = f" ±{100 * row.spread:.2f}" if row.seeds > 1 else ""
    return [
        str(row.number),
        *(format_value(row.point[key]) if key in row.point else "-" for key in keys),
        f"{row.accuracy:.2%}{spread}" if row.accuracy is not None else "-",
        f"{row.loss:.3f}" if row.loss is not None else "-",
        f"{row.samples:,}",
        f"{row.seconds:.1f}" if row.seconds else "-",
        Text(row.state, style=COLOURS.get(row.state, "red")),
    ]
