"""Tests that the documents match the stored results, and that run.py tunes, resumes and finds stale cells."""

import importlib
import inspect
import math
import os
import pickle
import re
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import run

import gossip
from gossip.errors import DataError, GossipError
from harness.race.environments import REQUIREMENTS
from harness.tables import catalog, documents, revisions, rows
from harness.tables.benchmark import TUNING_SEED, Benchmark, Column, matches

FOR_EACH_TABLE = pytest.mark.parametrize("table", catalog.BENCHMARKS.values(), ids=catalog.BENCHMARKS)


@pytest.mark.parametrize("path", documents.DOCUMENTS, ids=lambda path: path.name)
def test_a_document_agrees_with_the_rows(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    assert text == documents.regenerate(path), "run `python analysis/run.py`"
    blocks = {name for _, name, _ in documents.BLOCK.findall(text)}
    assert blocks == ({"headlines"} if path.name == "README.md" else {"race-summary", *catalog.BENCHMARKS})


def test_every_folded_table_has_a_picture() -> None:
    sections = documents.DOCUMENTS[1].read_text(encoding="utf-8").split("\n## ")
    folded = [section for section in sections if "<details>" in section]
    assert folded and all("](results/" in section for section in folded)


@FOR_EACH_TABLE
def test_every_cell_was_measured_with_all_seeds(table: Benchmark) -> None:
    stored_rows = rows.read(table.name)
    for case in table.cases():
        seeds = sorted(row.seed for row in table.reported_rows(case, stored_rows))
        assert seeds == list(table.seeds), case
    assert all(re.match(r"\d+\.\d+\.\d+", row.version) for row in stored_rows)
    assert all(bool(row.rival_revision) == bool(revisions.rival_revision(row.case)) for row in stored_rows)


def test_every_method_but_gossip_has_a_revision() -> None:
    """A rival without one would be measured again for each version, and a misspelt name would do nothing."""
    cases = [case for table in catalog.BENCHMARKS.values() for case in table.cases() if "method" in case]
    rivals = {case["method"] for case in cases if not case["method"].startswith(("gossip", "built-in"))}
    assert {method.partition("-H")[0] for method in rivals} == set(revisions.REVISIONS)


def test_pinned_release_is_part_of_a_rivals_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    before = revisions.rival_revision({"method": "flower"})
    monkeypatch.setitem(REQUIREMENTS, "flower", "flwr==99")
    assert revisions.rival_revision({"method": "flower"}) != before


@FOR_EACH_TABLE
def test_benchmark_can_be_sent_to_a_worker_process(table: Benchmark) -> None:
    assert pickle.loads(pickle.dumps(table)).cases() == table.cases()


@pytest.mark.slow
def test_benchmark_modules_accept_the_arguments_of_their_cases() -> None:
    pytest.importorskip("peft")
    for table in catalog.BENCHMARKS.values():
        signature = inspect.signature(importlib.import_module(table.module).figures)
        assert all(signature.bind(seed=1, **case) for case in table.cases()), table.name


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Benchmark:
    """Return a toy benchmark that version 1.0.0 has measured.

    Its accuracy is the seed minus the number of doublings between the learning rate and the best rate.
    """

    def figures(seed: int, rate: float, best: float, method: str = "gossip") -> dict[str, float]:
        return {"accuracy": seed - abs(math.log2(rate / best))}

    monkeypatch.setitem(sys.modules, "toy", SimpleNamespace(figures=figures))
    monkeypatch.setattr(run, "process_pool", lambda _: ThreadPoolExecutor(1))
    monkeypatch.setattr(rows, "FOLDER", tmp_path)
    monkeypatch.setattr(gossip, "__version__", "1.0.0")
    lines = {"high": {"best": 8}, "low": {"best": 0.25}}
    columns = {"all": Column({"rate": 1}), "some": Column({"rate": 1, "best": 8}, has_range=False)}
    benchmark = Benchmark(name="toy", module="toy", heading="", lines=lines, columns=columns, tunes=["rate"])
    run.measure(benchmark, benchmark.stale_cases())
    return benchmark


def test_the_rate_is_tuned_on_a_seed_that_is_not_reported(toy: Benchmark) -> None:
    tuning_rates = [row.tuned["rate"] for row in rows.read("toy") if (row.seed, row.case["best"]) == (TUNING_SEED, 8)]
    assert sorted(tuning_rates) == [0.5, 1, 2, 4, 8, 16]
    assert "| high | 42.0 (41.0 to 43.0) | 42.0 |\n| low | 42.0 (41.0 to 43.0) |  |" in documents.table(toy)


def test_a_table_is_stale_until_the_new_version_has_measured_all_of_it(
    toy: Benchmark, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not toy.stale_cases()
    monkeypatch.setattr(gossip, "__version__", "1.1.0")
    assert documents.table(toy).endswith(f"toy`: simulated; version 1.0.0; seeds 41, 42, 43; {rows.machine()}.")
    first, second = toy.stale_cases()
    run.measure(toy, [first])
    assert toy.stale_cases() == [second]
    assert "; a mix of versions 1.0.0 and 1.1.0;" in documents.table(toy)
    run.measure(toy, [second], keep_rates=True)
    assert not toy.stale_cases()
    assert "; version 1.1.0;" in documents.table(toy)


def test_a_rival_is_stale_only_when_its_revision_changes(toy: Benchmark, monkeypatch: pytest.MonkeyPatch) -> None:
    toy = replace(toy, lines={"ours": {"best": 8}, "theirs": {"best": 8, "method": "diloco4-H16"}})
    ours, theirs = toy.cases()
    run.measure(toy, [theirs])
    monkeypatch.setattr(gossip, "__version__", "1.1.0")
    assert toy.stale_cases() == [ours]
    run.measure(toy, [ours])
    assert "; version 1.1.0, rivals measured with 1.0.0;" in documents.table(toy)
    monkeypatch.setitem(revisions.REVISIONS, "diloco4", revisions.REVISIONS["diloco4"] + 1)
    assert toy.stale_cases() == [theirs]
    run.measure(toy, [theirs], confirm=True)
    assert not toy.stale_cases()
    assert "; version 1.1.0;" in documents.table(toy)


@pytest.mark.parametrize(("kind", "seeds_of_unchanged_cell"), [("simulated", {41}), ("live", {1, 41, 42, 43})])
def test_confirm_keeps_only_exactly_reproduced_simulated_rows(
    toy: Benchmark, monkeypatch: pytest.MonkeyPatch, kind: rows.Kind, seeds_of_unchanged_cell: set[int]
) -> None:
    seeds_by_best: dict[float, set[int]] = {8: set(), 0.25: set()}

    def figures(seed: int, rate: float, best: float) -> dict[str, float]:
        seeds_by_best[best].add(seed)
        return {"accuracy": seed - abs(math.log2(rate / best)) + (0.001 if best == 8 else 0.0)}

    sys.modules["toy"].figures = figures
    monkeypatch.setattr(gossip, "__version__", "1.1.0")
    run.measure(replace(toy, kind=kind), toy.stale_cases(), confirm=True)
    assert not toy.stale_cases()
    assert seeds_by_best == {8: {1, 41, 42, 43}, 0.25: seeds_of_unchanged_cell}
    assert documents.cell_values(toy, "high", "all") == [41.001, 42.001, 43.001]


def test_keep_rates_measures_only_the_reported_seeds(toy: Benchmark) -> None:
    before = rows.read("toy")
    runs = []
    sys.modules["toy"].figures = lambda seed, rate, best: runs.append((seed, rate)) or {"accuracy": 0.0}
    run.measure(toy, [{"best": 8, "rate": 1}], keep_rates=True)
    assert runs == [(41, 8), (42, 8), (43, 8)] and len(rows.read("toy")) == len(before)


def test_confirm_with_keep_rates_remeasures_a_changed_cell_without_tuning(toy: Benchmark) -> None:
    calls = []

    def figures(seed: int, rate: float, best: float) -> dict[str, float]:
        calls.append((seed, rate))
        return {"accuracy": 0.0}

    sys.modules["toy"].figures = figures
    run.measure(toy, [{"best": 8, "rate": 1}], confirm=True, keep_rates=True)
    assert calls == [(41, 8), (42, 8), (43, 8)]
    assert documents.cell_values(toy, "high", "all") == [0.0, 0.0, 0.0]


def test_confirm_runs_each_seed_of_a_changed_untuned_cell_once(toy: Benchmark) -> None:
    untuned, case = replace(toy, tunes=()), {"best": 8, "rate": 1}
    run.measure(untuned, [case])
    seeds = []
    sys.modules["toy"].figures = lambda seed, rate, best: seeds.append(seed) or {"accuracy": 0.0}
    run.measure(untuned, [case], confirm=True)
    assert seeds == [41, 42, 43]
    assert documents.cell_values(toy, "high", "all") == [0.0, 0.0, 0.0]


def test_table_names_only_the_machines_of_its_reported_runs(toy: Benchmark) -> None:
    machines = {TUNING_SEED: "tuner", 41: "first", 42: "second", 43: "second"}
    rows.write("toy", [msgspec.structs.replace(row, machine=machines[row.seed]) for row in rows.read("toy")])
    assert documents.table(toy).endswith("; first and second.")


def test_two_settings_are_tuned_for_the_score_of_the_benchmark(toy: Benchmark) -> None:
    sys.modules["toy"].figures = lambda seed, rate, period: {"seconds": abs(rate - 4) + abs(period - 16)}
    timed = replace(toy, tunes=["rate", "rank", "period"], score=lambda row: -row.figures["seconds"])
    assert timed.measure({"rate": 1, "period": 64})[-1].tuned == {"rate": 4, "period": 16}


def test_rate_is_tuned_again_once_the_period_has_moved(toy: Benchmark) -> None:
    sys.modules["toy"].figures = lambda seed, rate, period: {"seconds": 9 * period + abs(rate - 8 / period**0.5)}
    timed = replace(toy, tunes=["rate", "period"], score=lambda row: -row.figures["seconds"])
    assert timed.measure({"rate": 2, "period": 16})[-1].tuned == {"rate": 8, "period": 1}


def test_tuning_runs_end_once_they_cannot_win_but_reported_runs_have_no_limit(toy: Benchmark) -> None:
    def figures(seed: int, rate: float, limit_s: float = math.inf) -> dict[str, float]:
        return {"seconds": min(seed + 10 * abs(rate - 2), limit_s)}

    sys.modules["toy"].figures = figures
    measured = replace(toy, score=catalog.race_score, early_stop=catalog.race_limit).measure({"rate": 1})
    seconds = [(row.tuned["rate"], row.figures["seconds"]) for row in measured]
    assert seconds == [(1, 11), (0.5, 11.5), (2, 1), (4, 1.5), (2, 41), (2, 42), (2, 43)]


def test_case_takes_over_the_tuned_settings_of_another_case(toy: Benchmark) -> None:
    measured = replace(toy, tuned_like=lambda case: case | {"best": 8}).measure({"best": 0.25, "rate": 1})
    assert [row.tuned for row in measured] == [{"rate": 8}] * 3


def test_cases_take_turns_and_a_known_setting_overrides_the_tuned_one(toy: Benchmark) -> None:
    benchmark = replace(toy, known_best=lambda case: {"rate": 3} if case["best"] == 8 else {})
    measured = benchmark.measure_in_turns([{"best": 8, "rate": 1}, {"best": 0.25, "rate": 1}])
    reported = [(row.seed, row.tuned["rate"]) for row in measured if row.seed != TUNING_SEED]
    assert reported == [(seed, rate) for seed in toy.seeds for rate in (3, 0.25)]


def test_interrupted_turns_continue_with_the_next_run(toy: Benchmark, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    run_once = Benchmark.run

    def fail_at_the_third(*arguments: Any) -> rows.Row:
        calls.append(arguments[1:])
        if len(calls) == 3:
            raise KeyboardInterrupt
        return run_once(*arguments)

    monkeypatch.setattr(Benchmark, "run", fail_at_the_third)
    with pytest.raises(KeyboardInterrupt):
        toy.measure_in_turns(toy.cases(), keeps_rates=True)
    measured = toy.measure_in_turns(toy.cases(), keeps_rates=True)
    assert sorted(map(repr, measured)) == sorted(map(repr, rows.read("toy")))
    assert calls[2] == calls[3] and len(calls) == 1 + len(toy.cases()) * len(toy.seeds)
    assert not rows.read("toy.unfinished")


def test_a_missing_seed_is_measured_again(toy: Benchmark) -> None:
    original_rows = rows.read("toy")
    rows.write("toy", [row for row in original_rows if (row.seed, row.case["best"]) != (42, 8)])
    assert toy.stale_cases() == [{"best": 8, "rate": 1}]
    run.measure(toy, toy.stale_cases())
    assert rows.read("toy") == original_rows


def test_crashed_worker_gives_a_short_error_and_keeps_stored_rows(
    toy: Benchmark, monkeypatch: pytest.MonkeyPatch
) -> None:
    original_rows = rows.read("toy")
    monkeypatch.setattr(run, "process_pool", lambda _: ProcessPoolExecutor(1, get_context("spawn"), os._exit, (9,)))
    with pytest.raises(SystemExit, match=r"^a worker process was killed .* run this again$"):
        run.run_script(lambda: run.measure(toy, toy.cases()))
    assert rows.read("toy") == original_rows


def test_repeat_detects_edited_rows(toy: Benchmark) -> None:
    """`repeat` reruns a sample of the stored rows, and returns whether their metrics are reproduced."""
    assert run.repeat([toy], 6)
    rows.write("toy", [msgspec.structs.replace(row, figures={"accuracy": row.seed + 3}) for row in rows.read("toy")])
    assert not run.repeat([toy], 6)


def test_damaged_rows_raise_data_error(toy: Benchmark, tmp_path: Path) -> None:
    (tmp_path / "toy.jsonl").write_text("damaged")
    with pytest.raises(DataError, match=r"toy\.jsonl: expected a row"):
        rows.read("toy")


@pytest.mark.parametrize(
    ("only", "count"),
    [
        ("recipe=small-gpt members=4", 2),
        ("recipe=small-gpt members=4e0 members=8 method=gossip", 2),
        ("bits=7", 0),
        ("bits", 0),
    ],
)
def test_cells_are_chosen_by_their_arguments(only: str, count: int) -> None:
    assert sum(matches(case, only.split()) for case in catalog.RECIPES.cases()) == count


def test_table_without_rows_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "FOLDER", tmp_path)
    assert documents.table(catalog.RECIPES).endswith("not measured yet.")


@pytest.mark.parametrize(
    ("python", "arguments", "is_refused"),
    [
        ("3.14.2", "--only method=gossip", True),
        ("3.14.8", "--only method=gossip", False),
        ("3.14.2", "", False),
    ],
)
def test_rows_with_another_pythons_texts_are_not_mixed_with_stored_ones(
    python: str, arguments: str, is_refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Debian's files give a loss that is 0.07 lower, which is more than the methods differ."""

    def measure(*_: object) -> None:
        raise InterruptedError

    monkeypatch.setattr(run, "measure", measure)
    monkeypatch.setattr("platform.python_version", lambda: python)
    monkeypatch.setattr(sys, "argv", ["run.py", "language-model", "--again", *arguments.split()])
    with pytest.raises(GossipError if is_refused else InterruptedError):
        run.main()
