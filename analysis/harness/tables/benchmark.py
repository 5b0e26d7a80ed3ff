"""Defines a benchmark as a table of training runs, and measures its cells.

A *case* holds the arguments of one cell. A `Row` is the stored result of one case with one seed, and its `figures` are
the measured metrics. The horizontal entries of the printed table are called *lines*, to tell them from these rows.
"""

import gc
import importlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec.structs import replace

import gossip
from harness.cli import format_row, log_progress
from harness.tables import rows
from harness.tables.revisions import rival_revision
from harness.tables.rows import Kind, Row

Case = dict[str, Any]
TUNING_SEED = 1
DOUBLINGS_MAX = 4  # how often tuning may double or halve a setting
TEXTS_PYTHON = "3.14.8"  # the Python whose source, manual and C headers are the texts of the stored rows


def is_current(row: Row) -> bool:
    """Return whether a row is of this version of gossip or, if it measures a rival, of that rival's revision."""
    if revision := rival_revision(row.case):
        return row.rival_revision == revision
    return row.version == gossip.__version__


def matches(case: Case, only: Sequence[str]) -> bool:
    """Return whether the case passes all NAME=VALUE filters. Several values for one name are alternatives."""
    filters = [condition.partition("=")[::2] for condition in only]
    matched_names = {name for name, text in filters if name in case and _equals_text(case[name], text)}
    return matched_names == {name for name, _ in filters}


def _equals_text(value: object, text: str) -> bool:
    try:
        return value == float(text)
    except ValueError:
        return str(value) == text


def model_quality(row: Row) -> float:
    """Return a run's negated loss if it has one, and otherwise its accuracy, so that higher is better."""
    return -row.figures["loss"] if "loss" in row.figures else row.figures["accuracy"]


class Column(NamedTuple):
    """One column of a benchmark's table.

    Attributes:
        arguments: The arguments that this column adds to each line's.
        figure: The name of the metric to show, or a function that computes it from one row and all rows.
        spec: The metric's format specification.
        has_range: Whether the range over the seeds is shown beside the median.
    """

    arguments: Case
    figure: str | Callable[[Row, Sequence[Row]], float] = "accuracy"
    spec: str = ".1f"
    has_range: bool = True


@dataclass(frozen=True, kw_only=True)
class Benchmark:
    """A table whose cells are measured by calling `figures(seed=..., **case)` in `module`.

    A cell's case combines the arguments of its line and its column. The cell stays empty if they conflict.
    Benchmarks are pickled for worker processes, so their functions must be defined at module level.
    """

    name: str
    module: str
    summary: str = ""  # what the table measures, in one line for `run.py --list`
    heading: str
    lines: Mapping[str, Case]
    columns: Mapping[str, Column]
    kind: Kind = "simulated"
    tunes: Sequence[str] = ()  # the arguments to tune, such as the learning rate, in the cases that have them
    integer_settings: Sequence[str] = ()  # the tuned arguments that must stay positive integers
    score: Callable[[Row], float] = model_quality  # tuning maximises this
    # Returns further arguments that end a tuning run as soon as it cannot beat the given row, the best one so far.
    early_stop: Callable[[Row], Case] | None = None
    # Returns another case whose tuned settings a case takes over if they are stored, or None to tune the case itself.
    tuned_like: Callable[[Case], Case | None] | None = None
    # Returns settings that are known to be better than those that tuning finds, which sees only one seed.
    known_best: Callable[[Case], dict[str, float]] | None = None
    seeds: Sequence[int] = (41, 42, 43)
    has_texts: bool = False  # whether it trains on files of the running Python

    def case(self, line: str, column: str) -> Case | None:
        """Return the arguments of a cell, or None if those of its line and its column conflict."""
        line_arguments = self.lines[line]
        column_arguments = self.columns[column].arguments
        merged = line_arguments | column_arguments
        return merged if merged == column_arguments | line_arguments else None

    def cases(self) -> list[Case]:
        """Return the distinct cases of all cells."""
        cell_cases = [self.case(line, column) for line in self.lines for column in self.columns]
        return [case for n, case in enumerate(cell_cases) if case is not None and case not in cell_cases[:n]]

    def reported_rows(self, case: Case | None, stored_rows: Sequence[Row]) -> list[Row]:
        """Return the rows that a cell reports, without the rows that only tuned its learning rate."""
        return [row for row in stored_rows if row.case == case and row.seed in self.seeds]

    def stale_cases(self) -> list[Case]:
        """Return the cases in which at least one seed has no current row."""
        current_rows = list(filter(is_current, rows.read(self.name)))
        return [case for case in self.cases() if len(self.reported_rows(case, current_rows)) < len(self.seeds)]

    def run(self, case: Case, seed: int, tuned: dict[str, float], **limits: Any) -> Row:
        """Measure a case with one seed. The values in `tuned` override its arguments; `limits` are not stored."""
        metrics = importlib.import_module(self.module).figures(seed=seed, **case | tuned, **limits)
        gc.collect()  # reference cycles hold whole models
        curve = [(float(f"{x:.5g}"), float(f"{y:.5g}")) for x, y in metrics.pop("curve", ())]
        figures = {name: float(f"{value:.6g}") for name, value in metrics.items()}
        provenance = {"version": gossip.__version__, "rival_revision": rival_revision(case), "machine": rows.machine()}
        return Row(case=case, tuned=tuned, seed=seed, figures=figures, curve=curve, kind=self.kind, **provenance)

    def measure(self, case: Case) -> list[Row]:
        """Tune a case if it has settings to tune, measure all seeds, and return the rows of all these runs."""
        return self.measure_in_turns([case])

    def measure_in_turns(self, cases: Sequence[Case], keeps_rates: bool = False) -> list[Row]:
        """Tune these cases, and then run all of them with each seed, so that a drift of the machine hits them alike."""
        stored_rows = rows.read(self.name)
        trials: list[Row] = []
        settings: list[dict[str, float]] = []
        for case in cases:
            model = self.tuned_like(case) if self.tuned_like else None
            if model in cases[: len(settings)]:
                tuned = settings[cases.index(model)]
            elif runs := self.reported_rows(case if keeps_rates else model, stored_rows):
                tuned = runs[0].tuned
                trials += [row for row in stored_rows if row.case == case and row not in runs and keeps_rates]
            else:
                trials += (own_trials := self._tune(case))
                tuned = max(own_trials, key=self.score).tuned if own_trials else {}
            settings.append(tuned | (self.known_best(case) if self.known_best else {}))
        turns = [(case, seed, tuned) for seed in self.seeds for case, tuned in zip(cases, settings, strict=True)]
        return trials + (self._run_resumably(turns) if len(cases) > 1 else [self.run(*turn) for turn in turns])

    def _run_resumably(self, turns: Sequence[tuple[Case, int, dict[str, float]]]) -> list[Row]:
        """Run each case, seed and setting in order, but not those that an interrupted call has finished."""
        unfinished = f"{self.name}.unfinished"
        runs = [row for row in rows.read(unfinished) if is_current(row) and (row.case, row.seed, row.tuned) in turns]
        for number, turn in enumerate(turns, 1):
            if all((row.case, row.seed, row.tuned) != turn for row in runs):
                runs.append(self.run(*turn))
                rows.write(unfinished, runs)
                log_progress(f"run {number} of {len(turns)}: {format_row(turn[0])}: {format_row(runs[-1].figures)}")
        rows.delete(unfinished)
        return runs

    def _tune(self, case: Case) -> list[Row]:
        """Double or halve one setting after the other until none helps, on a seed that is not reported.

        Returns:
            The rows of all trials. There are none if the case has no setting to tune.
        """
        trials: dict[tuple[float, ...], Row] = {}

        def score(settings: dict[str, float]) -> float:
            key = tuple(settings.values())
            if key not in trials:
                limits = self.early_stop(max(trials.values(), key=self.score)) if self.early_stop and trials else {}
                trials[key] = self.run(case, TUNING_SEED, settings, **limits)
            return self.score(trials[key])

        def neighbours(settings: dict[str, float], name: str) -> list[dict[str, float]]:
            value = settings[name]
            half = max(1.0, value // 2) if name in self.integer_settings else value / 2
            return [settings | {name: new} for new in (half, 2 * value) if 1 / reach <= new / case[name] <= reach]

        reach = 2**DOUBLINGS_MAX
        best = {name: float(case[name]) for name in self.tunes if name in case}
        before: dict[str, float] = {}
        while best != before:  # the best rate at one period is not the best at another
            before = best
            for name in before:
                while (better := max([best, *neighbours(best, name)], key=score)) != best:
                    best = better
        return list(trials.values())

    def measure_at_stored_rate(self, case: Case, finished_runs: Sequence[Row] = ()) -> list[Row]:
        """Measure a case like `measure`, but reuse its stored learning rate and tuning rows if it has any.

        The seeds of `finished_runs`, which have just been measured at that rate, are not run again.
        """
        stored_rows = [row for row in rows.read(self.name) if row.case == case]
        reported_runs = self.reported_rows(case, stored_rows)
        if not reported_runs:
            return self.measure(case)
        tuning_runs = [row for row in stored_rows if row not in reported_runs]
        missing_seeds = [seed for seed in self.seeds if all(row.seed != seed for row in finished_runs)]
        return [*tuning_runs, *finished_runs, *(self.run(case, seed, reported_runs[0].tuned) for seed in missing_seeds)]

    def confirm(self, case: Case, keep_rate: bool = False) -> list[Row]:
        """Return a simulated case's stored rows, labelled as current, if its first seed reproduces exactly.

        Any other case is measured again. With `keep_rate`, its learning rate is not tuned again.
        """
        stored_rows = [row for row in rows.read(self.name) if row.case == case]
        reported_runs = self.reported_rows(case, stored_rows)
        if self.kind == "simulated" and len(reported_runs) == len(self.seeds):
            first = min(reported_runs, key=lambda row: row.seed)
            rerun = self.run(case, first.seed, first.tuned)
            if rerun.figures == first.figures:
                return [replace(row, version=rerun.version, rival_revision=rerun.rival_revision) for row in stored_rows]
            if keep_rate or not first.tuned:
                return self.measure_at_stored_rate(case, [rerun])
        return self.measure_at_stored_rate(case) if keep_rate else self.measure(case)
