"""Tests the options and the output files of `gossip simulate`.

A *workload* is what the simulated nodes compute: real training, a cheap quadratic loss, or nothing. In a result,
`survivors` lists the nodes that ended with a model.
"""

import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from gossip.builtin.spec import experiment
from gossip.commands.cli import cli
from gossip.errors import SpecError
from gossip.node.observe import read_events
from gossip.sim import simulation

SPEC = """
[data]
recipe = "glyphs"
partition = "classes(3)"
[model]
layers = ["dense 16", "relu", "dense classes"]
[train]
samples = 60_000
learning_rate = 0.1
"""


@pytest.fixture
def spec(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SPEC)
    return path


def simulate(spec: Path, run: Path, *args: str, hash_seed: str = "") -> dict[str, Any]:
    """Run `gossip simulate` and return its result. With `hash_seed`, use a subprocess with that PYTHONHASHSEED."""
    command = ["simulate", str(spec), "--nodes", "4", "--run-dir", str(run), "--json", *args]
    if hash_seed:
        env = os.environ | {"PYTHONHASHSEED": hash_seed}
        process = [sys.executable, "-m", "gossip", *command]
        output = subprocess.run(process, env=env, capture_output=True, text=True, check=True).stdout
    else:
        output = CliRunner().invoke(cli, command, catch_exceptions=False).output
    result: dict[str, Any] = json.loads(output.splitlines()[-1])
    return result


@pytest.mark.soak
def test_same_seed_reproduces_run_exactly(spec: Path, tmp_path: Path) -> None:
    """This holds across processes and hash seeds. The digest is the SHA-256 of events.jsonl."""
    args = ("--preset", "home", "--step", "20ms")
    spec.write_text(SPEC.replace("60_000", "16_000"))
    first = simulate(spec, tmp_path / "a", *args)
    repeat = simulate(spec, tmp_path / "b", *args, hash_seed="2")
    other = simulate(spec, tmp_path / "c", *args, "--seed", "2")
    assert first["digest"] == repeat["digest"] != other["digest"]
    assert first["digest"] == hashlib.sha256((tmp_path / "a" / "events.jsonl").read_bytes()).hexdigest()
    assert first["accuracy_min"] == repeat["accuracy_min"] > 0.35, "one member's three digits alone give 0.3"


@pytest.mark.slow
def test_simulation_writes_same_files_as_live_run(spec: Path, tmp_path: Path) -> None:
    """Tools that read a run folder should not need to know whether the run was simulated."""
    run = tmp_path / "run"
    result = simulate(spec, run, "--step", "5ms", "--partition", "1s@1s", "--churn", "60%/min")
    assert {"spec.toml", "run.json", "events.jsonl", "model.safetensors", "accuracy.svg"} <= {
        path.name for path in run.iterdir()
    }
    event_names = {event["event"] for event in read_events(run / "events.jsonl")}
    assert {"training", "status", "exchange_mixed", "evaluated", "settling", "finished"} <= event_names
    assert result["bytes_by_kind"]["heartbeat"]["sent"] > 0 and result["bytes_by_kind"]["handshake"]["sent"] > 0
    evaluated = CliRunner().invoke(cli, ["eval", str(run), "--json"])
    assert json.loads(evaluated.output.splitlines()[-1])["accuracy"] == pytest.approx(result["accuracy_of_mean_model"])


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--loss", "120%"], "expected a percentage from 0 to 100"),
        (["--nodes", "0"], "0 is not in the range"),
        (["--bandwidth", "fast"], "expected a rate"),
        (["--speed-spread", "0.5x"], "expected a factor of at least 1"),
        (["--partition", "30s"], "such as 30s@60s"),
        (["--churn", "often"], "expected a share of the nodes per minute"),
        (["--preset", "mars"], "'lan', 'wan', 'home', 'hostile'"),
        (["--trials", "3"], "leave out SPEC"),
    ],
)
def test_invalid_option_prints_one_line_error(spec: Path, args: list[str], message: str) -> None:
    outcome = CliRunner().invoke(cli, ["simulate", str(spec), *args])
    assert outcome.exit_code == 2 and message in outcome.output.splitlines()[-1]


@pytest.mark.slow
def test_run_stopped_early_still_saves_summary_and_model(spec: Path, tmp_path: Path) -> None:
    """--time stops a run in the same way as Ctrl-C."""
    result = simulate(spec, tmp_path / "run", "--step", "5ms", "--time", "0.5s", "--together")
    assert result["virtual_s"] == pytest.approx(0.5) and len(result["survivors"]) == 4
    assert (tmp_path / "run" / "model.safetensors").is_file()


@pytest.mark.parametrize("workload", [pytest.param("quadratic", marks=pytest.mark.slow), "none"])
def test_cheap_workloads_still_exchange(workload: str, spec: Path, tmp_path: Path) -> None:
    """These workloads exercise the protocol and count its bytes, without the cost of real training."""
    spec.write_text(SPEC.replace("60_000", "15_000"))
    result = simulate(spec, tmp_path / "run", "--step", "5ms", "--workload", workload)
    assert result["survivors"] and result["bytes_by_kind"]["exchange"]["sent"] > 100_000
    assert (result["accuracy_min"] is None) == (workload == "none")
    assert result["bytes_between_regions"] == {}, "without --regions, all nodes are in one region"


@pytest.mark.slow
def test_quadratic_workload_sends_as_many_bytes_as_full_model(spec: Path, tmp_path: Path) -> None:
    """This workload trains only a few parameters, for speed, but its traffic must match the full-size model."""
    spec.write_text(SPEC.replace("dense 16", "dense 4000") + "[exchange]\nevery_steps = 8\nblocks = 0.5\n")
    args = ("--step", "50ms", "--time", "6s", "--workload")
    quadratic_result, no_training_result = (
        simulate(spec, tmp_path / workload, *args, workload) for workload in ("quadratic", "none")
    )
    assert quadratic_result["accuracy_min"] > 0.5 and quadratic_result["survivors"] == no_training_result["survivors"]
    sent, modelled = (result["bytes_by_kind"]["exchange"]["sent"] for result in (quadratic_result, no_training_result))
    assert sent == pytest.approx(modelled, rel=0.25)
    parameters = sum(layer.parameters for layer in experiment.load(spec).layers)
    state = quadratic_result["bytes_by_kind"]["state"]["sent"]  # "state" messages carry model downloads
    assert state > parameters, "a model download takes one byte per parameter, plus compressed momentum"


def test_nodes_option_requires_spec() -> None:
    outcome = CliRunner().invoke(cli, ["simulate", "--nodes", "100"])
    assert outcome.exit_code == 2 and "--nodes needs a SPEC" in outcome.output


def test_error_for_too_many_nodes_says_how_many_fit_in_memory(
    spec: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The memory check must run before any node is allocated."""
    monkeypatch.setattr(simulation, "SimSwarm", None)
    outcome = CliRunner().invoke(cli, ["simulate", str(spec), "--nodes", "100000", "--run-dir", str(tmp_path / "run")])
    assert isinstance(outcome.exception, SpecError)
    assert "--nodes 100000: they need" in str(outcome.exception) and str(outcome.exception).endswith("fit")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_simulate_without_spec_runs_a_random_fault_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.commands.output.LINE_EVERY_S", 0.0)
    outcome = CliRunner().invoke(cli, ["simulate", "--seed", "7"])
    assert outcome.exit_code == 0 and outcome.stdout.startswith("1 trial passed")
    assert "trials: 1 of 1" in outcome.stderr, "progress shows without a terminal too"
