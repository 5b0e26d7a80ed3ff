"""End-to-end test of `gossip thanks`, including a node whose identity is restored from its recovery phrase.

`gossip thanks` lists the contributors to a run, from the reports that nodes write about each other's work.
"""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from fork_server import ForkServer
from node_inputs import SMALL_MODEL, spec_text

from gossip.commands.cli import cli
from harness.live.paced import PACED
from harness.live.processes import GossipProcess, wait_until

Start = Callable[..., GossipProcess]


@pytest.fixture
def start(tmp_path: Path, forks: ForkServer | None) -> Iterator[Start]:
    """start(person, *args) runs `gossip *args` as that person, with a configuration folder of their own."""
    processes: list[GossipProcess] = []

    def start(person: str, *args: Any, name: str = "") -> GossipProcess:
        config = {"XDG_CONFIG_HOME": str(tmp_path / "config" / person)}
        prefix = PACED if args[0] == "node" else ()
        name = name or f"p{len(processes)}"
        processes.append(GossipProcess(*args, cwd=tmp_path, name=name, prefix=prefix, forks=forks, **config))
        return processes[-1]

    yield start
    for process in processes:
        process.close()
        print(process.diagnostics())


@pytest.mark.slow
def test_contributors_are_credited_by_name(start: Start, tmp_path: Path) -> None:
    """Credit appears during the run, remains after members leave, and continues after an identity is restored."""
    spec = tmp_path / "test.toml"
    spec.write_text(spec_text(**SMALL_MODEL), encoding="utf-8")

    def node(person: str, *args: Any, name: str) -> GossipProcess:
        return start(person, "node", "--listen", "tcp://127.0.0.1:0", "--run-dir", tmp_path / name, *args, name=name)

    def contributors(folder: Path) -> dict[str, dict[str, Any]]:
        result = CliRunner().invoke(cli, ["thanks", str(folder), "--json"])
        if result.exit_code:
            return {}
        return {entry["key"][:8]: entry for entry in json.loads(result.stdout.splitlines()[-1])["helpers"]}

    def credit_check(key: str, samples_above: int = 0) -> Callable[[], dict[str, Any] | None]:
        def poll() -> dict[str, Any] | None:
            entry = contributors(first.run).get(key)
            return entry if entry and entry["name"] and entry["samples"] > samples_above else None

        return poll

    phrases = {}
    for person in ("Anna", "Bert"):
        identity_process = start(person, "identity", "--name", person)
        assert identity_process.wait() == 0, identity_process.diagnostics()
        phrases[person] = identity_process.out.read_text().partition("phrase")[2]
    first = node("owner", spec, name="first")
    ticket = first.wait_for_text("gossip node --join ", 90.0)
    anna = node("Anna", "--join", ticket, name="anna")
    bert = node("Bert", "--join", ticket, name="bert")
    keys = {process.name: process.wait_for("started", 60.0)["key"] for process in (first, anna, bert)}
    first_credit = wait_until(credit_check(keys["anna"]), 60.0, "Anna is thanked")
    assert first_credit["name"] == "Anna" and first_credit["exchanges"] > 0 and not first_credit["is_own"]
    assert wait_until(credit_check(keys["bert"]), 60.0, "Bert is thanked")["name"] == "Bert"

    anna.close()
    shutil.rmtree(anna.run)
    shutil.rmtree(tmp_path / "config" / "Anna")
    restore_process = start("Anna", "identity", "--restore", "--name", "Anna")
    with restore_process.process.stdin as stdin:
        stdin.write(phrases["Anna"].encode())
    assert restore_process.wait() == 0, restore_process.diagnostics()
    restored_anna = node("Anna", "--join", ticket, name="again")
    assert restored_anna.wait_for("started", 60.0)["key"] == keys["anna"]
    restored_anna.wait_for("exchange_mixed", 60.0)
    # Poll instead of asserting: the credit is a weighted median of the peers' reports. In the first seconds the weights
    # still shift, so the median can drop to an older report with fewer samples.
    samples_after_restore = wait_until(
        credit_check(keys["anna"], first_credit["samples"] - 1), 60.0, "her count is kept"
    )["samples"]
    wait_until(credit_check(keys["anna"], samples_after_restore), 60.0, "her count grows")
    assert wait_until(lambda: contributors(first.run).get(keys["first"]), 60.0, "the owner is thanked")["is_own"]

    for process in (restored_anna, bert, first):
        process.interrupt()
        assert process.wait(60.0) == 0
    assert {entry["name"] for entry in contributors(first.run).values()} & {"Anna", "Bert"}
