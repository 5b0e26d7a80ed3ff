"""Lists what can be measured, runs the benchmarks of RESULTS.md, and rewrites its tables from the rows in results/.

    python analysis/run.py --list       list every table and script, with what it measures
    python analysis/run.py NAME ...     measure what is missing or stale; with --again, everything
    python analysis/run.py              only rewrite the documents from the rows
    python analysis/run.py --stale      list the tables and notebooks of an older version
    python analysis/run.py --confirm    give the current version to the stale cells that one seed reproduces exactly
    python analysis/run.py --repeat 3   run three random rows again, of NAME if given, and compare
    python analysis/run.py quick        show in minutes what a change does; see quick --help

A cell of gossip is stale if another version measured it. A rival's cell is stale only if the rival's revision in
harness/tables/revisions.py has changed.

--only chooses cells by their arguments, as in `time-to-loss --only members=4 --only bits=1`. Cells without such an
argument are left out, and several values of one argument are alternatives.

An interrupted benchmark continues where it stopped. Live runs need an idle machine, and their cells take turns.
--stale leaves out the notebooks if NAME or --only is given. `make notebooks` brings them up to date.
"""

import platform
import random
import sys
from collections.abc import Sequence
from concurrent.futures import as_completed
from functools import partial

from notebooks.stored import stale_notebooks

from gossip.errors import GossipError
from harness.cli import Argument, ArgumentParser, Option, format_row, log_progress, process_pool, run_script
from harness.listing import listing
from harness.plots import save_figure
from harness.quick import command as quick
from harness.tables import (
    caps_plot,
    curve_plot,
    documents,
    headline_plot,
    race_plot,
    range_plot,
    recipes_plot,
    rows,
)
from harness.tables.benchmark import TEXTS_PYTHON, Benchmark, Case, matches
from harness.tables.catalog import (
    BENCHMARKS,
    BYTES,
    HEALTHY,
    LANGUAGE_MODEL,
    RACE,
    RECIPES,
    RESNET,
    SCALING,
    TIME_TO_LOSS,
)

PLOTS = (
    (RECIPES, "headline.png", headline_plot.figure),
    (TIME_TO_LOSS, "headline.png", headline_plot.figure),
    (RACE, "race.png", race_plot.figure),
    (RACE, "upload-caps.png", caps_plot.figure),
    (BYTES, "frontier.png", documents.plot),
    (RECIPES, "recipes.png", recipes_plot.by_machines),
    (SCALING, "scaling.png", recipes_plot.by_case),
    (
        TIME_TO_LOSS,
        "time-to-loss.png",
        partial(
            range_plot.figure,
            TIME_TO_LOSS,
            {column: column for column in TIME_TO_LOSS.columns},
            "time to the recipe's loss, as a share of one machine's",
        ),
    ),
    (
        RESNET,
        "resnet.png",
        partial(curve_plot.figure, RESNET, "ResNet-20 on CIFAR-10", "simulated seconds", "accuracy, %"),
    ),
    (
        LANGUAGE_MODEL,
        "language-model.png",
        partial(curve_plot.figure, LANGUAGE_MODEL, "distilgpt2 with LoRA", "steps", "held-out loss on all texts"),
    ),
    (
        HEALTHY,
        "healthy.png",
        partial(
            range_plot.figure,
            HEALTHY,
            {"accuracy, %": "with the defence", "without the defence": "without it"},
            "accuracy, %",
        ),
    ),
)


def measure(
    benchmark: Benchmark, cases: Sequence[Case], confirm: bool = False, processes: int = 0, keep_rates: bool = False
) -> None:
    """Measure these cases and replace their stored rows. Rows of cases that the table no longer has are deleted.

    Args:
        benchmark: The table.
        cases: The arguments of the cells to measure.
        confirm: Whether to keep a simulated cell's rows if one seed reproduces them exactly.
        processes: The number of parallel simulations, or 0 for one per core.
        keep_rates: Whether to reuse stored learning rates instead of tuning them again.
    """
    log_progress(f"{benchmark.name}: {len(cases)} of {len(benchmark.cases())} cases to measure")
    remaining = len(cases)
    measure_case = benchmark.measure_at_stored_rate if keep_rates else benchmark.measure
    if confirm:
        measure_case = partial(benchmark.confirm, keep_rate=keep_rates)
    jobs = [partial(measure_case, case) for case in cases]
    if cases and benchmark.kind == "live":
        jobs, processes = [partial(benchmark.measure_in_turns, cases, keep_rates)], 1
    workers = process_pool(processes)
    try:
        for future in as_completed([workers.submit(job) for job in jobs]):
            new_rows = future.result()
            last = max(new_rows, key=lambda row: row.seed)  # a reported run, not one that tuned the rate
            other_cases = [case for case in benchmark.cases() if all(row.case != case for row in new_rows)]
            rows.write(benchmark.name, [row for row in rows.read(benchmark.name) if row.case in other_cases] + new_rows)
            remaining -= len(benchmark.cases()) - len(other_cases)
            log_progress(f"{remaining} left; {format_row(last.case | last.tuned)}: {format_row(last.figures)}")
    finally:
        workers.shutdown(cancel_futures=True)


def refuse_mixed_texts(benchmark: Benchmark, cases: Sequence[Case]) -> None:
    """Raise GossipError if measuring these cases would put losses on different texts into one table."""
    is_measured = {case in cases for case in benchmark.cases()}
    if benchmark.has_texts and is_measured == {True, False} and platform.python_version() != TEXTS_PYTHON:
        raise GossipError(
            f"{benchmark.name}: the texts are files of Python {platform.python_version()}, and the other rows have "
            f"those of {TEXTS_PYTHON}; use that Python, or measure the whole table with --again"
        )


def repeat(benchmarks: Sequence[Benchmark], count: int, only: Sequence[str] = ()) -> bool:
    """Rerun `count` random rows, and return whether each metric is reproduced to within its spread over the seeds."""
    candidates = [(table, row) for table in benchmarks for row in rows.read(table.name) if row.seed in table.seeds]
    candidates = [(table, row) for table, row in candidates if matches(row.case, only)]
    verdicts = []
    for benchmark, row in random.sample(candidates, min(count, len(candidates))):
        print(f"{benchmark.name}, seed {row.seed}: {format_row(row.case | row.tuned)}", flush=True)
        for name, value in benchmark.run(row.case, row.seed, row.tuned).figures.items():
            stored_values = [run.figures[name] for run in benchmark.reported_rows(row.case, rows.read(benchmark.name))]
            verdicts.append(abs(value - row.figures[name]) <= max(stored_values) - min(stored_values))
            verdict = "agrees" if verdicts[-1] else "DIFFERS"
            print(
                f"  {name}: {value:g} {verdict}; stored {row.figures[name]:g}, "
                f"seeds {min(stored_values):g} to {max(stored_values):g}"
            )
    return bool(verdicts) and all(verdicts)


def main() -> None:
    if sys.argv[1:2] == [quick.NAME]:
        quick.main(sys.argv[2:])
        return
    parser = ArgumentParser(
        __doc__,
        names=Argument([], ", ".join(BENCHMARKS), nargs="*", metavar="NAME"),
        list=Option(False, "list every table and script, with what it measures"),
        again=Option(False, "also measure what is up to date"),
        confirm=Option(False, "keep cells that one seed reproduces; measure the others and live ones again"),
        keep_rates=Option(False, "do not tune learning rates again, which halves the time"),
        stale=Option(False, "list stale tables and notebooks; the exit status is 1 if there are any"),
        repeat=Option(None, "rerun random rows; the exit status is 1 if one differs", type=int, metavar="ROWS"),
        only=Option([], "cells with this argument", action="append", nargs=None, metavar="ARGUMENT=VALUE"),
        processes=Option(0, "simulations at a time; 0 is one for each core"),
    )
    options = parser.parse_args()
    if options.list:
        print(listing())
        return
    if unknown := [name for name in options.names if name not in BENCHMARKS]:
        parser.error(
            f"{unknown[0]!r}: expected one of {', '.join(BENCHMARKS)}; or quick, as the first argument. "
            "--list also shows the scripts"
        )
    if options.repeat is not None and options.repeat < 1:
        parser.error(f"--repeat {options.repeat}: expected a number from 1")
    if options.processes < 0:
        parser.error(f"--processes {options.processes}: expected a number from 0")
    if options.again and not options.names:
        parser.error("--again: expected the names of the benchmarks to measure")
    benchmarks_to_run = [BENCHMARKS[name] for name in options.names or BENCHMARKS]

    def selected(cases: Sequence[Case]) -> list[Case]:
        return [case for case in cases if matches(case, options.only)]

    cases = [case for table in benchmarks_to_run for case in table.cases()]
    if not selected(cases):
        example = " ".join(f"{name}={value}" for name, value in cases[-1].items())
        parser.error(f"--only {' '.join(options.only)}: no cell has that; expected arguments such as {example}")
    if options.stale:
        stale = [table.name + "\n" for table in benchmarks_to_run if selected(table.stale_cases())]
        if not options.names and not options.only:
            stale += [f"analysis/notebooks/{path.name}\n" for path in stale_notebooks()]
        sys.stdout.writelines(stale)
        sys.exit(1 if stale else 0)
    if options.repeat:
        sys.exit(0 if repeat(benchmarks_to_run, options.repeat, options.only) else 1)
    plan = [
        (benchmark, selected(benchmark.cases() if options.again else benchmark.stale_cases()))
        for benchmark in (benchmarks_to_run if options.names or options.confirm else ())
    ]
    for benchmark, cases in plan:
        refuse_mixed_texts(benchmark, cases)
    for benchmark, cases in plan:
        measure(benchmark, cases, options.confirm, options.processes, options.keep_rates)
        print(documents.table(benchmark), end="\n\n", flush=True)
    for path in documents.DOCUMENTS:
        path.write_text(documents.regenerate(path), encoding="utf-8", newline="\n")
    for benchmark, file_name, draw in PLOTS:
        if benchmark in benchmarks_to_run and rows.read(benchmark.name):
            save_figure(draw(), rows.FOLDER / file_name)


if __name__ == "__main__":
    run_script(main)
