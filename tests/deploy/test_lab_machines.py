"""End-to-end tests of `gossip deploy` with real sshd servers and real nodes, in network namespaces."""

import json
import os
import re
import signal
from pathlib import Path

import pytest
from laboratory import laboratory, poll, wait_for_members, write_spec
from own_pictures import draw
from tiny_backbone import install, write_photos

from gossip.builtin.spec.own_data import experiment_for
from harness.live.processes import is_running, scaled_timeout

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]


def test_deployment_lifecycle_on_three_hosts(tmp_path: Path) -> None:
    """Follows the manual: up, add a host, kill a node and restart it with the same key, pause, down and collect."""
    with laboratory(tmp_path, 3) as lab:
        first, second, third = lab.hosts
        for host in lab.hosts:
            host.preinstall()
        up = lab.up_args(write_spec(tmp_path, 3), lab.hostfile(first.ip, f"{second.ip} listen=7800"))
        assert "installing" not in lab.swarm(*up)
        wait_for_members(n0=first, n1=second)
        state_file = tmp_path / "state" / "digits" / "state.json"
        assert {path.stat().st_mode & 0o777 for path in (state_file, state_file.with_name("owner.key"))} == {0o600}

        for host in (first, second):
            host.forget_tickets()
        lab.swarm("add", third.ip, "slots=1")  # the logged tickets are gone, so `add` must create a new ticket
        wait_for_members(n0=first, n1=second, n2=third)

        poll(lambda: second.checkpoint_step("n1"), "n1 has a checkpoint")
        pids = first.node_pid("n0"), third.node_pid("n2")
        os.kill(second.node_pid("n1"), signal.SIGKILL)
        nodes = lab.nodes()
        saved_step = second.checkpoint_step("n1")
        assert nodes["n1"]["state"] == "died" and (nodes["n0"]["pid"], nodes["n2"]["pid"]) == pids
        assert "is up" in lab.swarm(*up)
        assert (first.node_pid("n0"), third.node_pid("n2")) == pids  # running nodes were not restarted
        poll(lambda: second.last_status("n1").get("step", 0) > saved_step, "n1 continues training")
        assert [event["step"] for event in second.events("n1", "restored")] == [saved_step]
        assert len({event["key"] for event in second.events("n1", "started")}) == 1
        wait_for_members(n0=first, n1=second, n2=third)  # the restarted node must not count as a fourth member

        # The user's machine signs this command with the owner's key.
        assert "pause: known to all 3 living members" in lab.swarm("pause")
        poll(lambda: third.last_status("n2")["phase"] == "paused", "n2 pauses")
        assert "known to all 3 living members" in lab.swarm("resume")

        assert "n2 | " in lab.swarm("logs", third.ip, "-n", "3")
        assert "no node has saved a model yet" in lab.swarm("collect", str(tmp_path / "collected"))

        third.end_sshd()  # its node keeps training
        assert f"{third.ip}  failed: cannot be reached" in lab.swarm("down", status=1)
        assert {name for name, node in lab.nodes(status=1).items() if node["state"] == "left"} == {"n0", "n1"}
        output = lab.swarm("collect", str(tmp_path / "collected"), status=1)
        assert float(re.search(r"best     n\d: ([0-9.]+)%, of 2 models", output)[1]) > 50  # type: ignore[index]
        assert sorted(path.name for path in (tmp_path / "collected").iterdir()) == ["n0", "n1", "n2"]
        for name in ("n0", "n1", "n2"):  # n2's files come from the earlier collect
            assert {"events.jsonl", "run.json", "spec.toml"} <= {
                p.name for p in (tmp_path / "collected" / name).iterdir()
            }
        collected_bytes = b"".join(path.read_bytes() for path in (tmp_path / "collected").rglob("*") if path.is_file())
        assert b"--join" not in collected_bytes
        assert not [
            path for path in (tmp_path / "collected").rglob("*") if path.suffix in (".log", ".pid", ".key", ".part")
        ]

        lab.swarm("down", "--purge", status=1)
        assert not any((host.home / ".gossip").exists() for host in (first, second))


@pytest.mark.soak
def test_up_reports_each_failing_host_and_starts_the_others(tmp_path: Path) -> None:
    """Covers an unreachable host, a refused key, no Python, a full disk, and Ctrl-C during a real installation."""
    with laboratory(tmp_path, 4, without_key=(2,), small_disks=(4,)) as lab:
        healthy, no_key, no_python, full_disk = lab.hosts
        unreachable = "10.231.9.99"
        spec = write_spec(tmp_path, 4)
        up = lab.up_args(
            spec,
            lab.hostfile(
                unreachable, no_key.ip, f"{no_python.ip} python=no-such-python3", full_disk.ip, f"{healthy.ip} slots=2"
            ),
        )
        interrupted = lab.start(*up)
        assert interrupted.stdout is not None
        while "installing" not in (line := interrupted.stdout.readline()):
            assert line, "it ended before it installed anything"
        interrupted.send_signal(signal.SIGINT)
        assert "interrupted" in interrupted.communicate(timeout=scaled_timeout(30))[0]
        assert interrupted.returncode == 130

        output = lab.swarm(*up, status=1)
        for host, expected in (
            (unreachable, "cannot be reached"),
            (no_key.ip, "it accepts none of your keys"),
            (no_python.ip, "no no-such-python3 there"),
            (full_disk.ip, "an environment takes 30 MB; make room"),
            (healthy.ip, "n4 "),
        ):
            (line,) = [line for line in output.splitlines() if re.match(rf"{re.escape(host)}  (ok|failed): ", line)]
            assert expected in line, output
        nodes = lab.nodes(status=1)
        assert {name for name, node in nodes.items() if node.get("pid")} == {"n4", "n5"}
        assert nodes["n0"]["state"] == "unreachable" and nodes["n1"]["state"] == "key refused"
        # A host that never answered needs no cleanup.
        assert f"{unreachable}  ok: was never reached: nothing runs there" in lab.swarm("down", "--purge")
        assert not (healthy.home / ".gossip").exists()


@pytest.mark.soak
def test_up_reaches_twenty_hosts_through_one_jump_host(tmp_path: Path) -> None:
    """By default sshd refuses some logins when more than ten arrive at once. Every host must still be reached."""
    with laboratory(tmp_path, 2) as lab:
        names = [f"lab{number}" for number in range(1, 21)]
        hostfile = lab.hostfile(*(f"{name} python=no-such-python3" for name in names))
        output = lab.swarm(*lab.up_args(write_spec(tmp_path, 4), hostfile, lab.jump_host_option(*lab.hosts)), status=1)
        reached = [line.partition("  failed: no no-such-python3 there")[0] for line in output.splitlines()]
        assert set(names) <= set(reached), output


@pytest.mark.soak
def test_each_host_trains_on_its_own_data_folder(tmp_path: Path) -> None:
    """The hostfile names each host's folder. The images stay on their host, and the model learns all classes."""
    with laboratory(tmp_path, 2) as lab:
        first, second = lab.hosts
        draw(first.home / "scans", {"red": 30, "green": 30})
        draw(second.home / "scans", {"blue": 30}, {"blue": "Blues"}, seed=2)
        example = draw(tmp_path / "colours", {"red": 10, "green": 10}, seed=3)
        hostfile = lab.hostfile(f"{first.ip} data=~/scans", f"{second.ip} data=~/scans")
        args = lab.up_args(example, hostfile)
        for host in lab.hosts:
            host.preinstall("clinics")
        lab.swarm(*args, "--name", "clinics", "--classes", "blue", "--time", "10 min")
        wait_for_members(n0=first, n1=second)
        poll(lambda: min(first.last_status("n0")["step"], second.last_status("n1")["step"]) > 200, "both have trained")
        lab.swarm("stop")
        poll(lambda: not is_running(second.node_pid("n1")), "the run is over")
        lab.swarm("collect", str(tmp_path / "collected"))
        result = json.loads((tmp_path / "collected" / "n1" / "run.json").read_text())["result"]
        assert {*result["by_class"]} == {"red", "green", "blue"}
        assert result["accuracy"] > 0.9


def test_hosts_get_features_and_need_no_backbone_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hosts train on uploaded features, without the photos or the backbone that computed the features."""
    (tmp_path / "user").mkdir()
    install(monkeypatch, tmp_path / "user")  # installs the tiny backbone in a cache that the hosts do not share
    photos = experiment_for(write_photos(tmp_path / "photos"), None, 2, {"train.samples": 20_000}, "tiny")
    (tmp_path / "photos.toml").write_text(photos.to_toml())
    with laboratory(tmp_path, 1) as lab:
        (host,) = lab.hosts
        host.preinstall("photos")
        lab.swarm(*lab.up_args(tmp_path / "photos.toml", lab.hostfile(host.ip)))
        poll(lambda: host.events("n0", "finished"), "the run is over")
        assert "n0: 100.00%" in lab.swarm("collect", str(tmp_path / "collected"))
        (features,) = host.home.glob(".gossip/photos/*/features")
        assert {path.name for path in features.iterdir()} == {"chunks", "manifest.json"}
