"""Tests `gossip run --secret`, with which containers form a swarm without passing a ticket."""

import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import gossip.arrays
from gossip.errors import NetworkError, RunIsFinishedError
from gossip.loop.arguments import DEFAULT_LISTEN, loop_options
from gossip.swarm.net.shared_secret import SharedSecret
from gossip.swarm.net.tickets import parse_ticket
from harness.live.processes import wait_until
from tests.commands.programs.test_run import finish, posix_only, running, start

SECRET = "0123456789abcdef" * 4
# Each step adds 0.005 to the weights. While ../hold exists, the run stays far from its end.
PROGRAM = """
import pathlib, time, numpy as np, gossip.arrays
weights = {"w": np.zeros(300, np.float32)}
with gossip.arrays.join(weights, steps=600) as swarm:
    weights = swarm.params
    while not swarm.is_over:
        weights = swarm.step({"w": weights["w"] + np.float32(0.005)})
        if swarm.members == 2 and swarm.progress > 0.1 and weights["w"][0] > 0.1:
            pathlib.Path("together").touch()
        time.sleep(0.2 if swarm.progress > 0.12 and pathlib.Path("../hold").exists() else 0.005)
np.save("model.npy", swarm.params["w"])
"""


@pytest.mark.slow
@posix_only
@pytest.mark.soak_except("without its disk")
@pytest.mark.parametrize("restarted", [(), ("second", "first")], ids=["without its disk", "with their disks too"])
def test_members_meet_rejoin_and_do_not_repeat_a_finished_run(restarted: tuple[str, ...], tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text(SECRET)
    (tmp_path / "hold").touch()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    roles = {"second": ("--join", address), "first": ("--listen", f"tcp://{address}")}
    command = "--secret", secret, "--", sys.executable, "-c", PROGRAM
    with ExitStack() as stack:
        members: dict[str, subprocess.Popen[str]] = {}

        def launch(name: str, folder: str) -> None:
            if name in members:
                members[name].kill()
                members[name].wait()
            (tmp_path / folder / "together").unlink(missing_ok=True)
            members[name] = stack.enter_context(running(tmp_path / folder, *roles[name], *command))

        def wait_for(folder: str) -> None:
            def is_together() -> bool:
                for member in members.values():
                    assert member.poll() is None, member.communicate()[0]
                return (tmp_path / folder / "together").exists()

            wait_until(is_together, 120.0, f"{folder} has the swarm's model and a peer")

        launch("second", "second")
        assert f"waiting for the first member at {address}" in members["second"].stdout.readline()
        launch("first", "first")
        wait_for("second")
        for name, folder in *((name, name) for name in restarted), ("first", "empty-disk"):
            launch(name, folder)
            wait_for(folder)
        (tmp_path / "hold").unlink()
        assert all("the mean of 2 members' models" in finish(member) for member in members.values())
    assert np.array_equal(np.load(tmp_path / "empty-disk/model.npy"), np.load(tmp_path / "second/model.npy"))

    for name, folder in ("first", "empty-disk"), ("second", "second"):
        again = start(tmp_path / folder, *roles[name], *command)
        assert "the run of this secret is finished" in finish(again, RunIsFinishedError.exit_status)
    with running(tmp_path / "second", "--stay", *roles["second"], *command) as container:
        assert "is finished" in container.stdout.readline()
        with pytest.raises(subprocess.TimeoutExpired):
            container.wait(1)
        container.terminate()
        finish(container)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--secret", "missing", "--join", "127.0.0.1:7700"], "cannot read the secret"),
        (["--secret", "short"], "expected 32 characters"),
        (["--stay"], "--stay goes with --secret"),
    ],
)
def test_mistakes_are_reported_before_the_program_starts(arguments: list[str], message: str, tmp_path: Path) -> None:
    (tmp_path / "short").write_text("abc")
    process = start(tmp_path, *arguments, "--", sys.executable, "-c", "print('started')")
    output = process.communicate(timeout=60)[0]
    assert process.returncode and message in output and "started" not in output


def test_secret_names_the_swarm_and_the_first_members_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new secret on an old volume must not resume the old secret's run, which nobody could join."""
    monkeypatch.chdir(tmp_path)
    others = DEFAULT_LISTEN, "", (), False, "", None, False, None, None
    folders = set()
    for name in "ab":
        monkeypatch.setenv("GOSSIP_SECRET_FILE", name)
        folders.add(loop_options("", *others).run_dir)  # creates the secret
    assert len(folders) == 2
    monkeypatch.setenv("GOSSIP_JOIN", "127.0.0.1:7700")
    swarm_id = SharedSecret(Path("b").read_text().strip()).swarm_id
    assert parse_ticket(loop_options("", *others).ticket).swarm_id == swarm_id
    assert loop_options("T", *others).ticket == "T"


def test_names_keep_the_runs_of_one_secret_apart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (secret := tmp_path / "secret").write_text(SECRET)
    monkeypatch.setenv("GOSSIP_SECRET_FILE", str(secret))

    def join(host: str, name: str, address: str = "") -> gossip.arrays.Swarm:
        (tmp_path / host).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / host)
        monkeypatch.setenv("GOSSIP_RUN_NAME", name)
        monkeypatch.setenv("GOSSIP_JOIN", address)
        return gossip.arrays.join({"w": np.zeros(3, np.float32)}, steps=5, listen="127.0.0.1:0")

    with join("first", "a") as swarm:
        while not swarm.is_over:
            swarm.step(swarm.params)
    with pytest.raises(RunIsFinishedError, match="a new --name"):
        join("first", "a")
    with join("first", "b") as first:
        address = parse_ticket(first.ticket).seeds[0][0].removeprefix("tcp://")
        for other_name in "a", "":
            with pytest.raises(NetworkError, match="its run has another name"):
                join("second", other_name, address)
        with join("second", "b", address) as second:
            assert (first.folder, second.folder) == (tmp_path / "first/runs/b", tmp_path / "second/runs/b")
    with join("first", "b") as again:
        assert again.folder == first.folder
