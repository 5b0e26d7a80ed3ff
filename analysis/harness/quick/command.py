"""Shows what a change to the algorithm does, by small seeded simulations beside their recorded results.

    python analysis/run.py quick                          all tasks
    python analysis/run.py quick --only mnist --only gan  some tasks, by their names or the first words of those
    python analysis/run.py quick --set outer_momentum=0   with another value for a field of gossip.rule.Rule
    python analysis/run.py quick --record                 make these results the ones that later runs are compared with

Unchanged code repeats every figure exactly on the same kind of processor. The exit status is 1 if a task could not run.
"""

import gc
import math
import sys
import time
from collections.abc import Sequence
from concurrent.futures import as_completed

import gossip
from gossip.errors import DataError, GossipError, SpecError
from gossip.rule import Rule
from gossip.util.overrides import parse_overrides, with_overrides
from harness.cli import ArgumentParser, Option, format_row, log_progress, process_pool
from harness.quick.comparison import report
from harness.quick.tasks import TASKS, Figures, Task
from harness.tables import rows
from harness.tables.rows import Row

NAME = "quick"  # of the command, and of the file of its recorded rows
DATA_ADVICE = "set GOSSIP_DATA to the folder with the data, which analysis/README.md says how to get"


def select_tasks(only: Sequence[str]) -> list[str]:
    """Return the names of the tasks that the values of --only choose, or of all tasks if there are no values.

    Raises:
        SpecError: If a value is neither a task's name nor its first words.
    """
    chosen = set()
    for value in only:
        prefix = value.removeprefix("task=") + "-"
        names = {name for name in TASKS if f"{name}-".startswith(prefix)}
        if not names:
            raise SpecError(f"--only {value}: expected one of {', '.join(TASKS)}, or the first word of one")
        chosen |= names
    return [name for name in TASKS if name in chosen or not only]


def measure(tasks: dict[str, Task], rule: Rule, processes: int) -> tuple[list[Row], dict[str, str]]:
    """Run all seeds of the tasks, `processes` at a time, or one on each core if that is 0.

    Returns:
        The rows of the tasks that ran with all their seeds, in the order of `tasks`, and the others' errors by name.
    """
    started_at = time.monotonic()
    runs = [(name, seed) for name, task in tasks.items() for seed in task.seeds]
    log_progress(f"{len(runs)} runs of {', '.join(tasks)}")
    figures_by_run: dict[tuple[str, int], Figures] = {}
    errors: dict[str, str] = {}
    workers = process_pool(processes)
    try:
        futures = {workers.submit(_run, tasks[name], seed, rule): (name, seed) for name, seed in runs}
        for done, future in enumerate(as_completed(futures), 1):
            name, seed = futures[future]
            if name in errors:  # its other seeds fail alike
                continue
            try:
                figures_by_run[name, seed] = future.result()
                outcome = format_row(figures_by_run[name, seed])
            except DataError as error:  # its advice may name options that this command lacks
                outcome = errors[name] = f"{str(error).rsplit(';', 1)[0]}; {DATA_ADVICE}"
            except GossipError as error:  # such as a run in which all models diverged
                outcome = errors[name] = str(error)
            except ModuleNotFoundError as error:
                outcome = errors[name] = f"needs the package {error.name}; run make install-tests"
            elapsed_s = time.monotonic() - started_at
            log_progress(f"{done} of {len(runs)}, {elapsed_s:.0f} s: {name}, seed {seed}: {outcome}")
    finally:
        workers.shutdown(cancel_futures=True)
    return [_row(name, seed, figures_by_run[name, seed]) for name, seed in runs if name not in errors], errors


def _run(task: Task, seed: int, rule: Rule) -> Figures:
    figures = task.measure(seed, rule)
    gc.collect()  # reference cycles hold whole models
    return {name: float(f"{value:.6g}") for name, value in figures.items()}


def _row(name: str, seed: int, figures: Figures) -> Row:
    labels = {"kind": "simulated", "version": gossip.__version__, "machine": rows.machine()}
    return Row(case={"task": name}, tuned={}, seed=seed, figures=figures, **labels)


def record(new_rows: Sequence[Row]) -> None:
    """Replace the recorded rows of these rows' tasks. Raises GossipError, and changes nothing, if a run diverged."""
    for row in new_rows:
        if not all(map(math.isfinite, row.figures.values())):
            raise GossipError(f"{row.case['task']} diverged with seed {row.seed}, so nothing was recorded")
    kept_tasks = TASKS.keys() - {row.case["task"] for row in new_rows}
    rows.write(NAME, [*(row for row in rows.read(NAME) if row.case["task"] in kept_tasks), *new_rows])
    log_progress(f"recorded in {rows.FOLDER / NAME}.jsonl")


def main(arguments: Sequence[str]) -> None:
    """Run the command. `arguments` are those after `run.py quick`."""
    parser = ArgumentParser(
        __doc__,
        only=Option([], ", ".join(TASKS), action="extend", metavar="TASK"),
        set=Option([], "change a field of the update rule", action="extend", metavar="NAME=VALUE"),
        record=Option(False, "store the results, in place of the recorded ones"),
        processes=Option(0, "simulations at a time; 0 is one for each core"),
    )
    parser.prog += f" {NAME}"
    options = parser.parse_args(arguments)
    if options.processes < 0:
        parser.error(f"--processes {options.processes}: expected a number from 0")
    if options.record and options.set:
        parser.error("--record with --set: only the defaults are recorded; change the default in the code instead")
    try:
        rule = with_overrides(Rule(), parse_overrides(options.set))
        tasks = {name: TASKS[name] for name in select_tasks(options.only)}
    except SpecError as error:
        parser.error(str(error))
    recorded_rows = rows.read(NAME)
    new_rows, errors = measure(tasks, rule, options.processes)
    if new_rows:
        print(report(new_rows, recorded_rows), flush=True)
        if options.record:
            record(new_rows)
    if errors:
        sys.exit("\n".join(f"{name} did not finish: {error}" for name, error in errors.items()))
