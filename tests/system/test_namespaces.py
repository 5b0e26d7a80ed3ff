"""Tests two machines in network namespaces: the tutorial's commands, and the accuracy of the byte counts."""

import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from gate import Gate
from namespaces import Machine, tutorial_blocks, two_machines
from node_inputs import Start, WriteSpec

from gossip.builtin.spec import find_experiment
from harness.live.paced import PACED
from harness.live.processes import GossipProcess

pytestmark = pytest.mark.root


@pytest.mark.soak
def test_node_byte_counts_match_the_interface_counters(start_node: Start, write_spec: WriteSpec) -> None:
    """Two real nodes train over encrypted links. Their counts agree with the interface's counters within 2 %."""
    spec = write_spec(model_preset="mlp", train_learning_rate=0.01, train_warmup=0.0)
    with two_machines() as (first_machine, second_machine):
        first = start_node(
            spec,
            "--listen",
            f"tcp://{first_machine.ip}:7700",
            "--json",
            prefix=(*first_machine.prefix, *PACED),
            name="first",
        )
        second = start_node("--join", first.ticket(), "--json", prefix=(*second_machine.prefix, *PACED), name="second")
        assert first.wait_for("started")["address"] == f"{first_machine.ip}:7700"
        second.wait_for("status", 60.0, lambda event: event["exchanges"] >= 30)
        second.interrupt()
        second_result = second.result()
        first.wait_for("member_left")
        first.interrupt()
        results = {first_machine: first.result(), second_machine: second_result}
        for machine, result in results.items():
            kernel_bytes = machine.tcp_bytes()
            for direction, reported in (("sent", result["bytes_sent"]), ("received", result["bytes_received"])):
                print(
                    machine.ip,
                    direction,
                    f"node {reported:,}, kernel {kernel_bytes[direction]:,}: "
                    f"{reported / kernel_bytes[direction] - 1:+.3%}",
                )
                assert reported == pytest.approx(kernel_bytes[direction], rel=0.02)


@pytest.mark.soak
def test_two_machine_tutorial_runs_as_written(start: Start, gate: Gate, tmp_path: Path) -> None:
    """Each command runs on its machine, starting from an empty folder. Only the length of the run is reduced.

    The gate keeps the first machine from finishing that run before the second has joined.
    """
    blocks = [(info.split(), text) for info, text in tutorial_blocks("Two machines")]
    consoles = [(info[1], text) for info, text in blocks if info[:1] == ["console"] and len(info) == 2]
    assert {machine_name for machine_name, _ in consoles} == {"first", "second"}
    with two_machines() as (first_machine, second_machine):
        machines = {"first": first_machine, "second": second_machine}
        folders = {name: tmp_path / name for name in machines}
        for folder in folders.values():
            folder.mkdir()
        nodes: dict[str, GossipProcess] = {}
        for machine_name, text in consoles:
            for line in text.splitlines():
                if not line.startswith("$ "):
                    continue
                ticket = nodes["first"].ticket() if "TICKET" in line else ""
                gossip, *args = shlex.split(line[2:].replace("TICKET", ticket))
                assert gossip == "gossip"
                machine, folder = machines[machine_name], folders[machine_name]
                run_tutorial_command(start, gate, machine, folder, machine_name, args, nodes)
        assert set(nodes) == {"first", "second"}
        for machine_name, node in nodes.items():
            assert node.wait(180) == 0, node.diagnostics()
            model = folders[machine_name] / "runs" / "two-machines" / "model.safetensors"
            assert model.stat().st_size > 0


def run_tutorial_command(
    start: Start,
    gate: Gate,
    machine: Machine,
    folder: Path,
    machine_name: str,
    args: list[str],
    nodes: dict[str, GossipProcess],
) -> None:
    """Run one tutorial command. A node is left running; any other command first waits for that node to finish."""
    if args[0] == "node":
        args = [str(shorter_experiment(folder.parent)) if arg == "two-machines" else arg for arg in args]
        prefix = (*machine.prefix, *gate.prefix)
        nodes[machine_name] = start(*args, cwd=folder, name=f"{machine_name}-node", prefix=prefix)
        nodes[machine_name].run = folder / "runs" / "two-machines"
        nodes[machine_name].wait_for_text("gossip node --join ")
        if len(nodes) == 2:
            gate.train(list(nodes.values()), 700)  # of about 940 steps each
            gate.open()
        return
    assert nodes[machine_name].wait(180) == 0, nodes[machine_name].diagnostics()
    process = start(*args, "--json", cwd=folder, name=f"{machine_name}-{args[0]}", prefix=machine.prefix)
    result = process.result(30)
    print(machine_name, args, {key: result[key] for key in ("accuracy", "class") if key in result})
    if args[0] == "eval":
        assert result["accuracy"] >= 0.9


def shorter_experiment(folder: Path) -> Path:
    """Write a copy of the tutorial's experiment with fewer samples."""
    text, count = re.subn(r"(?m)^samples = [0-9_]+", "samples = 60_000", find_experiment("two-machines").read_text())
    assert count == 1
    path = folder / "two-machines.toml"
    path.write_text(text)
    return path


def test_command_is_installed_beside_the_interpreter() -> None:
    """The other tests run `python -m gossip`, but the tutorial uses the `gossip` executable."""
    assert os.access(Path(sys.executable).parent / "gossip", os.X_OK)
