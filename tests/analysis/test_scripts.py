"""Tests the scripts that analyse finished runs, on short lists of events and on small simulated runs."""

import json
import re
import runpy
import shutil
import sys
import tomllib
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any
from unittest import mock

import compare_runs
import convergence
import numpy as np
import pytest
import speedup
import traffic
from speedup import Point

import gossip
import gossip.arrays
from gossip.node.folder import RunFolder
from gossip.node.timeline import moments_of
from gossip.swarm.description import RunDescription
from gossip.util import svg
from harness import ANALYSIS, finished_runs
from harness.cli import run_script
from harness.tasks.time_to_accuracy import RunResult, interpolate_run

SPEC = """
[data]
partition = "classes(3)"
[model]
layers = ["dense 16", "relu", "dense classes"]
[train]
learning_rate = 0.03
"""


def simulate_run(folder: Path, name: str, nodes: int, samples: int) -> finished_runs.Run:
    """Return a short simulated run of SPEC."""
    changes = {"train.samples": samples}
    gossip.simulate(tomllib.loads(SPEC), changes, nodes=nodes, step_s=0.02, together=True, folder=folder)
    return finished_runs.read_run(folder, name)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> finished_runs.Run:
    return simulate_run(tmp_path_factory.mktemp("run"), "three", nodes=3, samples=10_000)


@pytest.fixture(scope="module")
def single_node_run(tmp_path_factory: pytest.TempPathFactory) -> finished_runs.Run:
    return simulate_run(tmp_path_factory.mktemp("run"), "one", nodes=1, samples=2_000)


def event(t: float, node: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"t": 100.0 + t, "node": node, "event": name, **fields}


def evaluation(t: float, node: str, accuracy: float, sent: int) -> dict[str, Any]:
    return event(t, node, "evaluated", accuracy=accuracy, bytes_sent=sent, samples=int(1000 * t))


def write_run(folder: Path, result: dict[str, Any], events: list[dict[str, Any]]) -> Path:
    """Write a run's folder."""
    folder.mkdir(parents=True)
    spec = json.loads(gossip.experiment(tomllib.loads(SPEC)).description.canonical)
    (folder / "run.json").write_text(json.dumps({"spec": spec, "result": result}), encoding="utf-8")
    (folder / "spec.toml").write_text(SPEC, encoding="utf-8")
    (folder / "events.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events), encoding="utf-8")
    return folder


# -- Convergence -------------------------------------------------------------------------------------


def test_learning_curve_drops_a_killed_nodes_accuracy_but_keeps_its_bytes() -> None:
    """The curve gets a point (a "moment") each time all living nodes have been evaluated again."""
    events = [
        event(0, "a", "training"),
        evaluation(1, "a", 0.5, 10),
        evaluation(2, "a", 0.6, 20),
        evaluation(2, "b", 0.2, 5),
        evaluation(3, "a", 0.7, 30),
        event(3, "b", "killed"),
        evaluation(4, "a", 0.8, 40),
        event(5, "a", "finished", outcome="finished", accuracy=0.75, bytes_sent=50, samples=5000),
    ]
    # Each point is (seconds, samples, bytes sent, mean accuracy, worst accuracy).
    assert moments_of(events) == [
        (1, 1000, 10, 0.5, 0.5),
        (2, 2000, 20, 0.6, 0.6),
        (3, 5000, 35, pytest.approx(0.45), 0.2),
        (4, 6000, 45, 0.8, 0.8),
        (5, 7000, 55, 0.75, 0.75),
    ]


def test_milestones_use_the_worst_nodes_accuracy(run: finished_runs.Run) -> None:
    """The last point of the learning curve must equal the run's result."""
    last = run.moments[-1]
    assert (last.accuracy_min, last.accuracy_mean) == (run.result["accuracy_min"], run.result["accuracy_mean"])
    assert last.bytes_sent == sum(node["bytes_sent"] for node in run.result["nodes"])
    assert last.samples == run.result["samples"]
    moment = convergence.first_point_reaching(run.moments, last.accuracy_min)
    assert moment is not None and moment.accuracy_min >= last.accuracy_min
    assert convergence.first_point_reaching(run.moments, 1.1) is None


def test_open_run_returns_the_same_learning_curve_as_dicts(run: finished_runs.Run, tmp_path: Path) -> None:
    """A list of dicts can be passed directly to pandas or matplotlib."""
    folder = write_run(tmp_path / "run", run.result, run.events)
    records = gossip.open_run(folder).moments()
    for record in records:
        del record["loss_mean"]  # the scripts' learning curves do not include the loss
    assert records == [moment._asdict() for moment in run.moments]


# -- Traffic -----------------------------------------------------------------------------------------


def test_traffic_by_peer_adds_up_to_the_total(run: finished_runs.Run) -> None:
    """Handshakes and heartbeats are not counted by peer. Every peer is identified by its name."""
    transfers = list(traffic.transfers(run))
    kinds = run.result["bytes_by_kind"]
    assert {receiver for _, receiver, _, _ in transfers} == {"n0", "n1", "n2"}
    assert all(sender != receiver for sender, receiver, _, _ in transfers)
    total = sum(directions["sent"] for kind, directions in kinds.items() if kind not in ("handshake", "heartbeat"))
    assert sum(count for *_, count in transfers) == total
    exchanges = sum(count for _, _, label, count in transfers if label in ("offers", "answers", "refusals"))
    assert exchanges == kinds["exchange"]["sent"]


def test_exchange_takes_a_few_bits_per_parameter(run: finished_runs.Run) -> None:
    """Float32 would take 64 bits for both directions.

    The limit is loose, because headers and low-rank projections add much overhead for such a small model.
    """
    bits = traffic.bits_per_parameter(run)
    assert bits is not None and 1 < bits < 24


def test_traffic_tables_handle_a_single_node(single_node_run: finished_runs.Run) -> None:
    """Nothing was sent, which must not cause a division by zero."""
    assert traffic.bits_per_parameter(single_node_run) is None
    assert "had only one node" in traffic.pair_table(single_node_run)
    assert "offers" not in traffic.kind_table(single_node_run)


def test_learning_curve_of_a_resumed_run_excludes_downtime() -> None:
    """The node is stopped with Ctrl-C after 2 s, started again 1,000 s later, and stopped after 3 more."""
    finished_fields = {"outcome": "left", "looked_at": 10_000}  # "looked_at" is the number of evaluated samples
    events = [
        event(0, "a", "training"),
        evaluation(1, "a", 0.5, 10),
        event(2, "a", "finished", accuracy=0.55, **finished_fields),
        event(1002, "a", "training"),
        evaluation(1004, "a", 0.7, 30),
        event(1005, "a", "finished", accuracy=0.75, **finished_fields),
    ]
    curve = [(moment.seconds, moment.accuracy_mean) for moment in moments_of(events)]
    assert curve == [(1, 0.5), (4, 0.7), (5, 0.75)]
    crash = [
        event(0, "a", "training"),
        evaluation(1, "a", 0.5, 10),
        event(1001, "a", "started"),
        event(1002, "a", "training"),
    ]
    assert [moment.seconds for moment in moments_of([*crash, evaluation(1004, "a", 0.6, 20)])] == [1, 3]


def test_runs_with_the_same_name_are_named_by_path(run: finished_runs.Run, tmp_path: Path) -> None:
    paths = [write_run(tmp_path / name / "x", run.result, run.events) for name in ("a", "b")]
    assert [run.name for run in finished_runs.read_runs([str(path) for path in paths])] == [str(path) for path in paths]


# -- Comparing ---------------------------------------------------------------------------------------


def test_comparison_shows_only_differing_settings(run: finished_runs.Run, single_node_run: finished_runs.Run) -> None:
    runs = [run, single_node_run]
    assert compare_runs.differences(runs) == {"train.samples": [10_000, 2_000], "nodes": [3, 1]}
    assert compare_runs.differences([run, run]) == {}
    head, _, samples, nodes, worst, *_ = compare_runs.comparison_table(runs).splitlines()
    assert [line.split() for line in (head, samples, nodes)] == [
        ["three", "one"],
        ["train.samples", "10000", "2000"],
        ["nodes", "3", "1"],
    ]
    assert worst.startswith("accuracy_min")


def test_live_and_simulated_runs_differ_in_one_key(run: finished_runs.Run) -> None:
    """The simulated network conditions are unknown for a live run, so they do not count as differences."""
    unknown = {"conditions", "step_s", "seed"}
    real = replace(run, name="real", result={k: v for k, v in run.result.items() if k not in unknown})
    assert compare_runs.differences([run, real]) == {"world": ["simulated", "real"]}


def test_run_keeps_its_curves_after_its_folder_is_deleted(run: finished_runs.Run, tmp_path: Path) -> None:
    """The notebooks simulate in temporary folders."""
    copy = finished_runs.read_run(shutil.copytree(run.folder, tmp_path / "copy"))
    shutil.rmtree(copy.folder)
    assert copy.curve("loss") == run.curve("loss") != []
    assert copy.moments == run.moments != []


def test_read_run_accepts_a_single_nodes_folder(run: finished_runs.Run, tmp_path: Path) -> None:
    """The folder that `gossip node` writes holds only that node's result and events."""
    outcome = run.outcomes[0]
    node_events = [event for event in run.events if event["node"] == outcome["node"]]
    node = finished_runs.read_run(write_run(tmp_path / "nodes" / "n0", outcome, node_events))
    assert node.name == f"{tmp_path.name}/n0"
    metrics = compare_runs.final_metrics(node)
    assert (metrics["bytes_sent"], metrics["accuracy_min"]) == (outcome["bytes_sent"], outcome["accuracy"])
    assert {sender for sender, *_ in traffic.transfers(node)} == {outcome["node"]}


# -- Speedup -----------------------------------------------------------------------------------------


def points(law: Any, serial: float) -> list[Point]:
    """Return timings for 1 to 8 nodes that follow a scaling law with the serial fraction `serial`."""
    return [Point(n, 1.0, 0.9, 60.0, 60.0 / law(serial, n)) for n in (1, 2, 4, 8)]


@pytest.mark.parametrize("serial", [0.0, 0.3, 1.0])
def test_amdahl_and_gustafson_fits_recover_the_serial_fraction(serial: float) -> None:
    assert speedup.fit_amdahl(points(speedup.amdahl, serial)) == pytest.approx(serial)
    assert speedup.fit_gustafson(points(speedup.gustafson, serial)) == pytest.approx(serial)


def test_time_to_accuracy_is_interpolated_between_runs() -> None:
    """Accuracy grows with the logarithm of time: the accuracy halfway between those at 10 s and 40 s takes 20 s.

    A longer run that ended worse is ignored.
    """
    results = [RunResult(10.0, 0.5, 100, 1), RunResult(20.0, 0.4, 200, 5), RunResult(40.0, 0.9, 400, 9)]
    assert interpolate_run(0.7, results) == pytest.approx(RunResult(20.0, 0.7, 200, 3))
    assert interpolate_run(0.3, results) == results[0]
    assert interpolate_run(0.95, results) is None


def test_speedup_verdict_says_whether_more_nodes_help() -> None:
    good = points(speedup.amdahl, 0.25)
    output = speedup.verdict(speedup.Scaling(good, good, 0.25, 0.25))
    assert "8 nodes are 2.9 times as fast as one" in output
    assert "would be 16% faster than that, and the limit is about 4.0 times" in output
    bad = [good[0], Point(2, 1.0, 0.9, 60.0, None)]
    assert (
        speedup.verdict(speedup.Scaling(bad, bad, None, None)) == "no: with the same data 2 nodes take longer than one"
    )


# -- Plots ---------------------------------------------------------------------------------------------


def test_matplotlib_style_matches_the_svg_colours() -> None:
    """Plots from matplotlib should look like those that gossip writes as SVG."""
    style = files("gossip").joinpath("plots.mplstyle").read_text(encoding="utf-8")
    values = dict(line.split(": ") for line in style.splitlines() if line and not line.startswith("#"))
    assert re.findall(r"'(\w{6})'", values["axes.prop_cycle"]) == [colour[1:] for colour in svg.COLOURS]
    style_colours = [values[key] for key in ("figure.facecolor", "text.color", "axes.edgecolor", "grid.color")]
    assert [f"#{colour}" for colour in style_colours] == [
        svg.BACKGROUND_COLOUR,
        svg.TEXT_COLOUR,
        svg.MUTED_COLOUR,
        svg.GRID_COLOUR,
    ]


def test_missing_matplotlib_prints_an_install_hint(run: finished_runs.Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """matplotlib is optional: the scripts print their tables without it."""
    for name in ("matplotlib", "matplotlib.figure"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(SystemExit) as raised:
        run_script(lambda: convergence.draw([run], Path("never.svg")))
    expected = "pictures need matplotlib, which is not installed: pip install 'gossip-sgd[analysis]'"
    assert raised.value.code == expected


# -- Command lines -----------------------------------------------------------------------------------


def run_command(script: str, *args: str | Path) -> None:
    """Run a script of analysis/ as from the command line, but in this process, which has loaded the kernels."""
    with mock.patch.object(sys, "argv", [script, *map(str, args)]):
        runpy.run_path(str(ANALYSIS / script), run_name="__main__")


@pytest.mark.parametrize("script", ["convergence.py", "traffic.py", "compare_runs.py"])
def test_script_reports_on_a_run_folder(
    script: str, run: finished_runs.Run, capsys: pytest.CaptureFixture[str]
) -> None:
    run_command(script, run.folder, "--json")
    *table, last = capsys.readouterr().out.splitlines()
    assert table and json.loads(last)


@pytest.mark.soak_except("traffic.py")
@pytest.mark.slow
@pytest.mark.parametrize("script", ["convergence.py", "traffic.py"])
def test_script_plots_a_run_folder(script: str, run: finished_runs.Run, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    run_command(script, run.folder, "--out", tmp_path / "plot.svg")
    assert "<svg" in (tmp_path / "plot.svg").read_text(encoding="utf-8")


def test_missing_run_is_reported_in_one_line(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match=r"\A.*no run there.*\Z"):
        run_command("traffic.py", tmp_path)


@pytest.mark.soak
def test_speedup_judges_an_experiment(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "small.toml").write_text(SPEC.replace("classes(3)", "iid"), encoding="utf-8")
    options = ["--nodes", "2", "--same-data", "--samples", "2000", "--step", "20ms", "--json"]
    run_command("speedup.py", tmp_path / "small.toml", *options)
    assert len(json.loads(capsys.readouterr().out.splitlines()[-1])["same_data"]) == 2


# -- A user's program --------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def simulated_program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder of two simulated NumPy loops, which report a held-out loss and no accuracy."""

    def member(number: int) -> tuple[Any, ...]:
        return np.ones(600, np.float32), lambda x, progress: 0.99 * x, lambda x: float(np.mean(x * x))

    folder = tmp_path_factory.mktemp("program")
    return gossip.arrays.simulate(member, members=2, steps=100, step_s=0.05, together=True, folder=folder).folder


def write_member(folder: Path, losses: list[float | None], **program: Any) -> Path:
    """Write the folder of a program's live member, which reports one of `losses` a second, and ends after 10 s."""
    run = RunFolder.create(RunDescription.of_program("mine", 100, ("weights 600",), "members"), folder)
    result = {"outcome": "finished", "steps": 50, "samples": 50, "accuracy": None, "looked_at": 0, "speed_up": 1.8}
    result |= {"bytes_sent": 9_000, "bytes_by_kind": {}, "lz4_gain_by_kind": {}, "exchanges": 0, "exchanges_failed": 0}
    run.note(result=result, program=program)
    statuses = [
        event(t, "node", "status", loss=loss, accuracy=-1.0, samples=5 * t, bytes_sent=900 * t)
        for t, loss in enumerate(losses, 1)
    ]
    events = [event(0, "node", "training"), *statuses, event(10, "node", "finished", **result)]
    run.events.write_text("".join(json.dumps(event) + "\n" for event in events), encoding="utf-8")
    return folder


@pytest.mark.parametrize("script", ["convergence.py", "traffic.py", "compare_runs.py", "speedup.py"])
def test_script_reports_on_a_programs_run(
    script: str, simulated_program: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_command(script, simulated_program, "--json")
    *table, last = capsys.readouterr().out.splitlines()
    assert table and json.loads(last)


def test_convergence_shows_the_loss_that_a_program_recorded(
    simulated_program: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A program counts steps, and a member without a loss is named, not shown with a loss of 0."""
    run_command("convergence.py", simulated_program)
    assert capsys.readouterr().out.split()[:4] == ["run", "held-out", "loss", "steps"]
    silent = write_member(tmp_path / "silent", [None])
    run_command("convergence.py", write_member(tmp_path / "logging", [None, 0.5]), silent)
    head, _, row, _, note = capsys.readouterr().out.splitlines()
    assert "training loss" in head and row.split() == ["logging", "0.5", "10", "2.0", "0.0"]
    assert note == "silent: no training loss was recorded"
    run_command("convergence.py", silent)
    assert capsys.readouterr().out.startswith("no accuracy or loss was recorded")


def test_programs_are_compared_by_what_they_recorded(tmp_path: Path) -> None:
    paths = [write_member(tmp_path / str(rate), [], optimizer="AdamW", learning_rate=rate) for rate in (0.1, 0.2)]
    runs = [finished_runs.read_run(path) for path in paths]
    assert compare_runs.differences(runs) == {"program.learning_rate": [0.1, 0.2]}
    metrics = compare_runs.final_metrics(runs[0])
    assert (metrics["seconds"], metrics["accuracy_min"], metrics["loss_mean"]) == (10, None, None)


def test_unused_defaults_in_an_old_programs_folder_are_not_shown(tmp_path: Path) -> None:
    """Up to version 0.8.0, a program's run was stored as an experiment on the data set "glyphs"."""
    folder = write_member(tmp_path / "old", [])
    spec = json.loads(gossip.experiment(tomllib.loads(SPEC)).description.canonical)
    spec["model"]["torch"] = ["weights 600"]
    RunFolder(folder).note(spec=spec)
    (folder / "spec.toml").write_text(SPEC, encoding="utf-8")
    settings = compare_runs.run_settings(finished_runs.read_run(folder))
    assert settings.keys() == {"program.steps", "program.scaling", "program.model", "world", "nodes"}


def test_speedup_prints_what_a_programs_member_measured(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_command("speedup.py", write_member(tmp_path / "mine", []))
    assert capsys.readouterr().out.startswith("mine: the swarm was 1.8 times as fast")
