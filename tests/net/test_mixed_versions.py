"""Tests that processes of version 0.3.0 and of the current version train in one swarm.

The members are PyTorch training loops. They speak the same protocol as the built-in trainer, but start faster, because
the older version then has to compile only the Numba kernels for averaging.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import gossip
from gossip.net.tickets import parse_ticket
from gossip.observe import read_events

HERE = Path(__file__).parent
CHECKOUT = HERE.parents[1]
COMMIT_OF_0_3_0 = "b820ec1"
TIMEOUT_S = 240.0  # for compiling on a busy machine


def extract_older_version(folder: Path) -> Path:
    try:
        archive = subprocess.run(
            ["git", "archive", COMMIT_OF_0_3_0, "gossip", "datasets"], cwd=CHECKOUT, capture_output=True, check=True
        )
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git, and the commit {COMMIT_OF_0_3_0} in this checkout's history")
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


@pytest.mark.soak  # make check trains with a member of 0.5.0, in tests/released
@pytest.mark.timeout(900)
def test_member_of_0_3_0_trains_with_current_members(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """A 0.3.0 member joins a current member. A second current member then joins through the 0.3.0 member only."""
    if importlib.util.find_spec("torch") is None:
        pytest.skip("needs PyTorch")
    base_env = os.environ | {
        "OMP_NUM_THREADS": "1",
        "NUMBA_NUM_THREADS": "1",
        "XDG_CONFIG_HOME": str(tmp_path / "config"),
    }
    new_env = base_env | {"PYTHONPATH": str(CHECKOUT)}
    old_env = base_env | {"PYTHONPATH": str(extract_older_version(tmp_path / "0.3.0"))}
    if cache := getattr(request.config, "cache", None):
        old_env["NUMBA_CACHE_DIR"] = str(cache.mkdir("kernels-of-0.3.0"))
    members: dict[str, subprocess.Popen[str]] = {}

    def start(name: str, environment: dict[str, str], *ticket: str) -> str:
        args = [sys.executable, HERE / "adam_member.py", name, *ticket]
        member = members[name] = stack.enter_context(
            subprocess.Popen(args, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(member.kill)
        assert member.stdout is not None
        return member.stdout.readline().strip()

    def command(environment: dict[str, str], *args: str) -> str:
        result = subprocess.run(
            [sys.executable, "-m", "gossip", *args],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def events(member: str, *names: str) -> list[dict[str, Any]]:
        return list(read_events(tmp_path / member / "events.jsonl", names=names))

    def wait_until(is_true: Callable[[], object]) -> None:
        deadline = time.perf_counter() + TIMEOUT_S
        while not is_true():
            assert time.perf_counter() < deadline and all(member.poll() is None for member in members.values())
            time.sleep(0.2)

    def second_moment_partners(member: str) -> set[str]:
        return {event["peer"] for event in events(member, "exchange_mixed") if event["momentum_mixed"]}

    with contextlib.ExitStack() as stack:
        command(new_env, "identity", "--name", "Anna")
        older_ticket = parse_ticket(start("older", old_env, start("first", new_env)))
        key = events("older", "started")[0]["key"]
        older_seeds = tuple(seed for seed in older_ticket.seeds if seed[1].hex().startswith(key))
        start("last", new_env, replace(older_ticket, seeds=older_seeds).text())
        # Exchanges (pairwise averaging) with the 0.3.0 member always send Adam's second moments along with the
        # parameters, which the log reports as "momentum_mixed". Two current members do so only in their first
        # exchanges.
        wait_until(lambda: len(second_moment_partners("older")) == 2)
        wait_until(lambda: all(key in second_moment_partners(name) for name in ("first", "last")))
        wait_until(
            lambda: all(len({event["peer"] for event in events(name, "exchange_mixed")}) == 2 for name in members)
        )

        for environment, folder in ((old_env, "first"), (new_env, "older")):
            nodes = json.loads(command(environment, "status", folder, "--json"))["nodes"]
            assert len(nodes) == 3
            if environment is old_env:
                assert "version" not in nodes[0], "this is not the older version"
                continue
            assert [node["version"] for node in nodes if node["key"].startswith(key)] == ["<0.4.0"]
            others = [(node["version"], node["chosen_name"]) for node in nodes if not node["key"].startswith(key)]
            assert others == [(gossip.__version__, "Anna")] * 2

        command(old_env, "stop", "--run", "first")
        for name, member in members.items():
            loss = float(member.communicate(timeout=TIMEOUT_S)[0])
            assert member.returncode == 0 and loss < 0.1
            assert not events(name, "message_refused", "message_ignored", "payload_unreadable", "peer_cut_off")
