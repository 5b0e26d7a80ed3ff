"""Tests that what an earlier release's `gossip run` and `gossip deploy up -- COMMAND` left behind still counts."""

import json
import shutil
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.commands.cli import cli
from gossip.errors import RunIsFinishedError
from gossip.node.observe import read_events
from tests.released.array_loop import NumpyLoop
from tests.released.comparing import assert_keys, changed_values
from tests.released.deployed_program import MEMBER_FOLDER, NAME, STEPS, VARIABLES, supervised
from tests.released.readers import board_client, gossip, output, read_json
from tests.released.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released"), pytest.mark.usefixtures("files")]
FIRST_RELEASE = pytest.mark.parametrize("release", ["6c86a28d"])
ALL_RELEASES = pytest.mark.parametrize("release", ["6c86a28d", "f66b3e0c"])


@pytest.mark.linux("a host for gossip deploy")
@FIRST_RELEASE
def test_deployed_program_continues_from_the_model_that_down_saved() -> None:
    """The member trained alone, so repeating its steps gives the saved model."""
    path = MEMBER_FOLDER / "run/member.json"
    saved = read_json(path)
    path.write_text(json.dumps(saved | {"port": 0}))
    expected = NumpyLoop()
    for _ in range(saved["steps"] + 1):  # the release saved within a step, after its update and before counting it
        expected.params = expected.stepped(expected.params)
    with supervised() as process:
        assert process.wait(TIMEOUT_S) == 0
    start = {"progress": saved["steps"] / STEPS, "scales_rate": True, "region": VARIABLES["REGION"]}
    actual = read_json(MEMBER_FOLDER / "work/start.json")
    assert list(changed_values(start | {"state": expected.state()}, actual, 1e-5)) == []
    assert read_json(MEMBER_FOLDER / "run/swarm.json")["key"] == saved["swarm"]["key"]
    assert read_json(MEMBER_FOLDER / "program.json")["outcome"] == "finished"


@pytest.mark.parametrize("folder", [f"{MEMBER_FOLDER}/run", "scaled/first/run"], ids=["numpy", "torch"])
@FIRST_RELEASE
def test_stopped_run_of_a_program_is_shown_without_the_defaults_of_an_experiment(folder: str) -> None:
    """The release described a program's run as an experiment on glyphs, with a learning rate of 0.1."""
    pytest.importorskip("starlette")
    shutil.copytree(folder, "runs/stopped")
    stored = read_json("runs/stopped/run.json")["spec"]["train"]
    last_step = max(event.get("step", 0) for event in read_events(Path("runs/stopped/events.jsonl")))
    (node,) = gossip("status", "runs/stopped")["nodes"]
    assert node["step"] == last_step > 0
    assert "glyphs" not in output("status", "runs/stopped")
    board = board_client()
    assert "stopped" in [run["id"] for run in board.get("/api/runs").json()["runs"]]
    shown = board.get("/api/run", params={"id": "stopped"}).json()
    assert (shown["unit"], shown["is_program"]) == ("steps", True)
    assert tomllib.loads(shown["spec"]) == {"steps": stored["samples"], "scaling": stored["scaling"]}


@pytest.mark.usefixtures("long_loop_timeouts")
@ALL_RELEASES
def test_stopped_program_continues_its_swarm_and_admits_a_newcomer() -> None:
    """The swarm keeps the description that the release gave it, and a newcomer takes that over."""
    folder = MEMBER_FOLDER / "run"
    saved = read_json(folder / "member.json")
    (folder / "member.json").write_text(json.dumps(saved | {"port": 0}))
    loop, newcomer = NumpyLoop(), NumpyLoop()
    with loop.join(steps=STEPS, folder=folder) as swarm:
        assert swarm.progress == pytest.approx(saved["steps"] / STEPS)
        with newcomer.join(swarm.ticket, steps=STEPS, folder="newcomer") as peer:
            assert newcomer.state()["weight"][1] == pytest.approx(loop.state()["weight"][1], abs=0.02)
            assert (peer.total_steps, peer.saved().experiment) == (STEPS, saved["experiment"])
            wait_until(lambda: swarm.members == 2)
        loop.train(5)
        assert swarm.saved().steps == saved["steps"] + 5
    kept = {key: saved["swarm"][key] for key in ("swarm_id", "spec_hash", "key")}
    assert list(changed_values(kept, read_json(folder / "swarm.json"))) == []


@pytest.mark.usefixtures("local_ssh")
@ALL_RELEASES
def test_stored_program_is_inspected_collected_and_removed() -> None:
    status = gossip("deploy", "status", "--name", NAME)
    assert_keys("deploy-status", status)
    assert_keys("deploy-status-program", status)
    assert [(node["state"], node["has_state"]) for node in status["hosts"][0]["nodes"]] == [("left", True)]
    assert_keys("deploy-collect", gossip("deploy", "collect", "results", "--name", NAME))
    assert Path("results/n0/start.json").exists() and Path("results/n0/gossip-run/events.jsonl").exists()
    output("deploy", "down", "--name", NAME, "--purge")
    assert not MEMBER_FOLDER.exists()


@ALL_RELEASES
def test_finished_run_of_a_secret_is_not_started_again() -> None:
    """The command does not exist, because `gossip run` would replace this process by it."""
    result = CliRunner().invoke(cli, ["run", "--secret", "swarm.secret", "--", "no-such-command"])
    assert isinstance(result.exception, RunIsFinishedError), result.output
    assert result.exception.exit_status == 3
