"""End-to-end test of `gossip thanks`, including a node whose identity is restored from its recovery phrase."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from paced import PACED
from processes import GossipProcess, spec_text, wait_until

from gossip.cli import cli

Start = Callable[..., GossipProcess]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """start(person, *args) runs `gossip *args` as that person, with a configuration folder of their own."""
    processes: list[GossipProcess] = []

    def start(person: str, *words: Any, name: str = "") -> GossipProcess:
        config = {"XDG_CONFIG_HOME": str(tmp_path / "config" / person)}
        prefix = PACED if words[0] == "node" else ()
        processes.append(
            GossipProcess(*words, cwd=tmp_path, name=name or f"p{len(processes)}", prefix=prefix, **config)
        )
        return processes[-1]

    yield start
    for process in processes:
        process.close()
        print(process.story())


@pytest.mark.slow
def test_those_who_helped_are_thanked(start: Start, tmp_path: Path) -> None:
    """Credit appears during the run, remains after members leave, and continues after an identity is restored."""
    spec = tmp_path / "test.toml"
    spec.write_text(spec_text(), encoding="utf-8")

    def node(person: str, *words: Any, name: str) -> GossipProcess:
        return start(person, "node", "--listen", "tcp://127.0.0.1:0", "--run-dir", tmp_path / name, *words, name=name)

    def helpers(folder: Path) -> dict[str, dict[str, Any]]:
        told = CliRunner().invoke(cli, ["thanks", str(folder), "--json"])
        if told.exit_code:
            return {}
        return {entry["key"][:8]: entry for entry in json.loads(told.stdout.splitlines()[-1])["helpers"]}

    def is_thanked(key: str, than: int = 0) -> Callable[[], dict[str, Any] | None]:
        def poll() -> dict[str, Any] | None:
            found = helpers(first.run).get(key)
            return found if found and found["name"] and found["samples"] > than else None

        return poll

    phrases = {}
    for person in ("Anna", "Bert"):
        shown = start(person, "identity", "--name", person)
        assert shown.wait() == 0, shown.story()
        phrases[person] = shown.out.read_text().partition("phrase")[2]
    first = node("owner", spec, name="first")
    ticket = first.wait_for_text("gossip node --join ", 90.0)
    anna = node("Anna", "--join", ticket, name="anna")
    bert = node("Bert", "--join", ticket, name="bert")
    keys = {each.name: each.wait_for("started", 60.0)["key"] for each in (first, anna, bert)}
    before = wait_until(is_thanked(keys["anna"]), 60.0, "Anna is thanked")
    assert before["name"] == "Anna" and before["exchanges"] > 0 and not before["is_own"]
    assert wait_until(is_thanked(keys["bert"]), 60.0, "Bert is thanked")["name"] == "Bert"

    anna.close()
    shutil.rmtree(anna.run)
    shutil.rmtree(tmp_path / "config" / "Anna")
    restored = start("Anna", "identity", "--restore", "--name", "Anna")
    restored.process.communicate(phrases["Anna"].encode())
    assert restored.wait() == 0, restored.story()
    again = node("Anna", "--join", ticket, name="again")
    assert again.wait_for("started", 60.0)["key"] == keys["anna"]
    again.wait_for("exchange_mixed", 60.0)
    # Poll instead of asserting: in the first seconds a count can drop, when an older report gains weight.
    since = wait_until(is_thanked(keys["anna"], before["samples"] - 1), 60.0, "her count is kept")["samples"]
    wait_until(is_thanked(keys["anna"], since), 60.0, "her count grows")
    assert wait_until(lambda: helpers(first.run).get(keys["first"]), 60.0, "the owner is thanked")["is_own"]

    for each in (again, bert, first):
        each.interrupt()
        assert each.wait(60.0) == 0
    assert {entry["name"] for entry in helpers(first.run).values()} & {"Anna", "Bert"}
