"""Tests that the documents match the stored results, and that run.py tunes, resumes and detects changed code.

A benchmark is one table in the documents. A case holds the arguments of one cell. A row is the stored result of one
case with one seed, and its `figures` are the measured metrics. A rate is a learning rate.
"""

from __future__ import annotations

import importlib
import inspect
import math
import os
import pickle
import re
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import run

from gossip.errors import DataError
from harness.tables import bandwidth_plot, catalog, documents, rows
from harness.tables.benchmark import TUNING_SEED, Benchmark, Column, matches

FOR_EACH_TABLE = pytest.mark.parametrize("table", catalog.BENCHMARKS.values(), ids=catalog.BENCHMARKS)


@pytest.mark.parametrize("path", documents.DOCUMENTS, ids=lambda path: path.name)
def test_a_document_agrees_with_the_rows(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    assert text == documents.regenerate(path), "run `python analysis/run.py`"
    blocks = {name for _, name, _ in documents.BLOCK.findall(text)}
    assert blocks == ({"headlines"} if path.name == "README.md" else set(catalog.BENCHMARKS))


@FOR_EACH_TABLE
def test_every_cell_was_measured_with_all_seeds_on_committed_code(table: Benchmark) -> None:
    stored_rows = rows.read(table.name)
    for case in table.cases():
        seeds = sorted(row.seed for row in table.reported_rows(case, stored_rows))
        assert seeds == list(table.seeds), case
    assert all(
        re.fullmatch("[0-9a-f]{8}", row.commit) and re.fullmatch("[0-9a-f]*", row.confirmed) for row in stored_rows
    )
    for code in {table.source_patterns(case) for case in table.cases()}:
        assert any(path.match(table.module.replace(".", "/") + ".py") for path in rows.matching_files(code))


@FOR_EACH_TABLE
def test_benchmark_can_be_sent_to_a_worker_process(table: Benchmark) -> None:
    assert pickle.loads(pickle.dumps(table)).cases() == table.cases()


@pytest.mark.slow
@FOR_EACH_TABLE
def test_benchmark_module_accepts_the_arguments_of_its_cases(table: Benchmark) -> None:
    pytest.importorskip("peft")
    signature = inspect.signature(importlib.import_module(table.module).figures)
    assert all(signature.bind(seed=1, **case) for case in table.cases())


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Benchmark:
    """Return a toy benchmark that has already been measured.

    Its accuracy is the seed minus the number of doublings between the learning rate and the best rate.
    """

    def figures(seed: int, rate: float, best: float) -> dict[str, float]:
        return {"accuracy": seed - abs(math.log2(rate / best))}

    monkeypatch.setitem(sys.modules, "toy", SimpleNamespace(figures=figures))
    monkeypatch.setattr(run, "process_pool", lambda _: ThreadPoolExecutor(1))
    for name in ("CHECKOUT", "FOLDER"):
        monkeypatch.setattr(rows, name, tmp_path)
    (tmp_path / "toy.py").write_text("RANK = 3")
    lines = {"high": {"best": 8}, "low": {"best": 0.25}}
    columns = {"all": Column({"rate": 1}), "some": Column({"rate": 1, "best": 8}, has_range=False)}
    benchmark = Benchmark(
        name="toy", module="toy", code=["*.py"], heading="", lines=lines, columns=columns, tunes=["rate"]
    )
    run.measure(benchmark, benchmark.stale_cases())
    return benchmark


def test_the_rate_is_tuned_on_a_seed_that_is_not_reported(toy: Benchmark) -> None:
    tuning_rates = [row.tuned["rate"] for row in rows.read("toy") if (row.seed, row.case["best"]) == (TUNING_SEED, 8)]
    assert sorted(tuning_rates) == [0.5, 1, 2, 4, 8, 16]
    assert "| high | 42.0 (41.0 to 43.0) | 42.0 |\n| low | 42.0 (41.0 to 43.0) |  |" in documents.table(toy)


@pytest.mark.parametrize(
    ("code", "stale"), [('"""Why."""\nRANK = (3)  # why\ndef main(): pass', 0), ("RANK = 4", 2), ("RANK = '3'", 2)]
)
def test_only_changed_code_makes_a_table_stale(toy: Benchmark, tmp_path: Path, code: str, stale: int) -> None:
    (tmp_path / "toy.py").write_text(code)
    rows._normalised_source.cache_clear()
    assert len(toy.stale_cases()) == stale


@pytest.mark.parametrize(("kind", "confirmed"), [("simulated", {0.25}), ("live", set())])
def test_confirm_keeps_only_exactly_reproduced_simulated_rows(
    toy: Benchmark, tmp_path: Path, kind: rows.Kind, confirmed: set[float]
) -> None:
    def figures(seed: int, rate: float, best: float) -> dict[str, float]:
        return {"accuracy": seed - abs(math.log2(rate / best)) + (0.001 if best == 8 else 0.0)}

    sys.modules["toy"].figures = figures
    (tmp_path / "toy.py").write_text("RANK = 4")
    rows._normalised_source.cache_clear()
    run.measure(replace(toy, kind=kind), toy.stale_cases(), confirm=True)
    stored_rows = rows.read("toy")
    assert not toy.stale_cases()
    assert {row.case["best"] for row in stored_rows if row.confirmed} == confirmed
    assert documents.cell_values(toy, "high", "all") == [41.001, 42.001, 43.001]
    assert ("one seed reproduced" in documents.table(toy)) is bool(confirmed)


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


def test_case_takes_over_the_tuned_settings_of_another_case(toy: Benchmark) -> None:
    measured = replace(toy, tuned_like=lambda case: case | {"best": 8}).measure({"best": 0.25, "rate": 1})
    assert [row.tuned for row in measured] == [{"rate": 8}] * 3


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


def test_missing_source_files_and_damaged_rows_raise_data_error(toy: Benchmark, tmp_path: Path) -> None:
    (tmp_path / "toy.py").replace(tmp_path / "toy.jsonl")
    with pytest.raises(DataError, match="expected measured code"):
        toy.stale_cases()
    with pytest.raises(DataError, match=r"toy\.jsonl: expected a row"):
        rows.read("toy")


@pytest.mark.not_under_wine("has no git")
def test_commit_is_dirty_for_changed_code_but_not_for_new_rows(toy: Benchmark, tmp_path: Path) -> None:
    assert rows.current_commit(toy.code) == "unknown"
    for git_args in ("init", "add .", "-c user.name=a -c user.email=a@example.org commit --no-gpg-sign -m first"):
        subprocess.run(["git", *git_args.split()], cwd=tmp_path, check=True, capture_output=True)
    for name, is_dirty in (("toy.jsonl", False), ("toy.py", True)):
        (tmp_path / name).write_text("1")
        assert rows.current_commit(toy.code).endswith("-dirty") is is_dirty


def test_a_speed_up_is_interpolated_and_never_extrapolated() -> None:
    def row(nodes: int, seconds: float, accuracy: float) -> rows.Row:
        case = {"nodes": nodes, "samples": seconds}
        figures = {"seconds": seconds, "accuracy": accuracy}
        return rows.Row(case=case, tuned={}, seed=41, figures=figures, kind="simulated", commit="", code="", machine="")

    single_node_rows = [row(1, 40, 60), row(1, 10, 40)]
    assert catalog.speedup(row(8, 5, 50), single_node_rows) == pytest.approx(4)
    with pytest.raises(ValueError, match="outside"):
        catalog.speedup(row(8, 5, 61), single_node_rows)


@pytest.mark.parametrize(
    ("only", "count"),
    [
        ("task=text bits=0.025", 10),
        ("task=text bits=2.5e-2 bits=unlimited split=iid", 10),
        ("method=alone steps=1200", 2),
        ("bits=7", 0),
        ("bits", 0),
    ],
)
def test_cells_are_chosen_by_their_arguments(only: str, count: int) -> None:
    assert sum(matches(case, only.split()) for case in catalog.BANDWIDTH.cases()) == count


def test_case_with_its_own_source_list_is_not_stale_when_other_files_change(toy: Benchmark, tmp_path: Path) -> None:
    (tmp_path / "rival.py").write_text("WIDTH = 2")
    toy = replace(toy, narrower_code=lambda case: ["rival.py"] if case["best"] == 8 else [])
    run.measure(toy, toy.cases())
    (tmp_path / "toy.py").write_text("RANK = 4")
    rows._normalised_source.cache_clear()
    assert toy.stale_cases() == [{"best": 0.25, "rate": 1}]


def test_partly_measured_table_is_plotted_at_the_bits_actually_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("matplotlib")
    monkeypatch.setattr(rows, "FOLDER", tmp_path)
    table = catalog.BANDWIDTH
    origin = {"tuned": {}, "kind": "simulated", "commit": "", "code": "", "machine": ""}
    assert documents.table(table).endswith("not measured yet.")
    case = table.case("text, 0.025: gossip", "IID, MB")
    costs = {"bits": 0.04, "MB": 1, "seconds": 30}
    rows.write(
        table.name, [rows.Row(case=case, seed=n, figures=costs | {"loss": n / 20}, **origin) for n in table.seeds]
    )
    assert "| text, 0.025: gossip | 2.100 (2.050 to 2.150) | 0.04 | 1.00 | 30 |  |  |  |  |" in documents.table(table)
    first, *others = bandwidth_plot.figure().axes
    assert first.lines[0].get_xydata().tolist() == [[0.04, 2.1]]
    assert not any(panel.has_data() for panel in others)
