"""Tests two machines in network namespaces: the tutorial's commands, and the accuracy of the byte counts."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from namespaces import Machine, tutorial_blocks, two_machines
from paced import PACED
from processes import GossipProcess, Start, WriteSpec

from gossip.spec import find_experiment

pytestmark = pytest.mark.root


def test_two_machines_join_by_ticket_train_and_count_their_bytes_as_the_kernel_does(
    start_node: Start, write_spec: WriteSpec
) -> None:
    """Two real nodes train over encrypted links. Their counts agree with the interface's counters within 2 %."""
    spec = write_spec(train_learning_rate=0.01, train_warmup=0.0)
    with two_machines() as (here, there):
        first = start_node(
            spec, "--listen", f"tcp://{here.ip}:7700", "--json", prefix=(*here.prefix, *PACED), name="first"
        )
        second = start_node("--join", first.ticket(), "--json", prefix=(*there.prefix, *PACED), name="second")
        assert first.wait_for("started")["address"] == f"{here.ip}:7700"
        second.wait_for("status", 60.0, lambda event: event["exchanges"] >= 30)
        second.interrupt()
        second_result = second.result()
        first.wait_for("member_left")
        first.interrupt()
        results = {here: first.result(), there: second_result}
        for machine, result in results.items():
            kernel = machine.tcp_bytes()
            for way, counted in (("sent", result["bytes_sent"]), ("received", result["bytes_received"])):
                print(machine.ip, way, f"ledger {counted:,}, kernel {kernel[way]:,}: {counted / kernel[way] - 1:+.3%}")
                assert counted == pytest.approx(kernel[way], rel=0.02)


def test_the_tutorials_two_machines(start: Start, tmp_path: Path) -> None:
    """Each command runs on its machine, starting from an empty folder. Only the length of the run is reduced."""
    blocks = [(info.split(), text) for info, text in tutorial_blocks("Two machines")]
    consoles = [(info[1], text) for info, text in blocks if info[:1] == ["console"] and len(info) == 2]
    assert {where for where, _ in consoles} == {"first", "second"}
    with two_machines() as (here, there):
        machines = {"first": here, "second": there}
        folders = {name: tmp_path / name for name in machines}
        for folder in folders.values():
            folder.mkdir()
        nodes: dict[str, GossipProcess] = {}
        for where, text in consoles:
            for line in text.splitlines():
                if not line.startswith("$ "):
                    continue
                ticket = nodes["first"].ticket() if "TICKET" in line else ""
                gossip, *words = shlex.split(line[2:].replace("TICKET", ticket))
                assert gossip == "gossip"
                run_line(start, machines[where], folders[where], where, words, nodes)
        assert set(nodes) == {"first", "second"}
        for where, node in nodes.items():
            assert node.wait(180) == 0, node.story()
            model = folders[where] / "runs" / "two-machines" / "model.safetensors"
            assert model.stat().st_size > 0


def run_line(
    start: Start, machine: Machine, folder: Path, where: str, words: list[str], nodes: dict[str, GossipProcess]
) -> None:
    """Run one tutorial command. A node is left running; any other command first waits for that node to finish."""
    if words[0] == "node":
        words = [str(shorter_experiment(folder.parent)) if word == "two-machines" else word for word in words]
        nodes[where] = start(*words, cwd=folder, name=f"{where}-node", prefix=machine.prefix)
        nodes[where].run = folder / "runs" / "two-machines"
        nodes[where].wait_for_text("gossip node --join ")
        return
    assert nodes[where].wait(180) == 0, nodes[where].story()
    process = start(*words, "--json", cwd=folder, name=f"{where}-{words[0]}", prefix=machine.prefix)
    result = process.result(30)
    print(where, words, {key: result[key] for key in ("accuracy", "class") if key in result})
    if words[0] == "eval":
        assert result["accuracy"] >= 0.9


def shorter_experiment(folder: Path) -> Path:
    """Write a copy of the tutorial's experiment with fewer samples."""
    text, count = re.subn(r"(?m)^samples = [0-9_]+", "samples = 200_000", find_experiment("two-machines").read_text())
    assert count == 1
    path = folder / "two-machines.toml"
    path.write_text(text)
    return path


def test_the_command_is_installed_beside_the_interpreter() -> None:
    """The other tests call it by module; the tutorial calls it by name."""
    assert os.access(Path(sys.executable).parent / "gossip", os.X_OK)
