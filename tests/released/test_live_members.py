"""Tests that PyTorch nodes (members) of version 0.5.0 and of this version can train together.

Either version may be the founder.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gossip
from gossip.observe import read_events
from tests.released.archives import CHECKOUT, extract_sources
from tests.released.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released-live")]

RELEASE = "a4f7bdc"  # the commit of version 0.5.0
EXCHANGES = 10  # minimum number of completed exchanges per member
# Each member trains half of the weight columns. At least this fraction of their change must reach the other member.
# A short run exchanges only a few per cent of a streamed model.
TRANSFER_FRACTION_MIN = {"small": 0.1, "medium": 0.1, "streamed": 0.005}
PROTOCOL_ERROR_EVENTS = ("message_refused", "message_ignored", "payload_unreadable", "peer_cut_off")


class Member:
    """A process that runs live_member.py."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def send(self, **arguments: str) -> None:
        print(json.dumps(arguments), file=self.process.stdin, flush=True)

    def read(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        while not (line := self.process.stdout.readline()).startswith("{"):
            assert line, "the member has ended; see its standard error"
        return json.loads(line)


class Members(contextlib.ExitStack):
    """An "old" and a "new" member. Tests share them, since importing PyTorch takes longer than most of the runs."""

    def __init__(self, environments: dict[str, dict[str, str]], folder: Path) -> None:
        super().__init__()
        self._environments = environments
        self._folder = folder
        self._running = {}

    def start(self) -> dict[str, Member]:
        """Start both members unless they are already running."""
        if not self._running:
            self.callback(self._running.clear)
            self._running |= {name: self._start(env) for name, env in self._environments.items()}
            for name, member in self._running.items():
                source = self._environments[name]["PYTHONPATH"].split(os.pathsep)[0]
                assert Path(member.read()["source"]).is_relative_to(Path(source, "gossip"))
        return self._running

    def _start(self, environment: dict[str, str]) -> Member:
        command = [sys.executable, "-m", "tests.released.live_member"]
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, cwd=self._folder, env=environment, stdin=pipe, stdout=pipe, text=True)
        self.enter_context(process)
        self.callback(process.kill)
        return Member(process)


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Members]:
    if importlib.util.find_spec("torch") is None:
        pytest.skip("needs PyTorch")
    sources = tmp_path_factory.mktemp(RELEASE)
    folder = tmp_path_factory.mktemp("members")
    try:
        extract_sources(RELEASE, sources)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git, and the commit {RELEASE} in this checkout's history")
    common = os.environ | {"OMP_NUM_THREADS": "1", "NUMBA_NUM_THREADS": "1", "XDG_CONFIG_HOME": str(folder)}
    new = common | {"PYTHONPATH": str(CHECKOUT)}
    old = common | {"PYTHONPATH": f"{sources}{os.pathsep}{CHECKOUT}"}
    if cache := getattr(request.config, "cache", None):
        old["NUMBA_CACHE_DIR"] = str(cache.mkdir("kernels-of-0.5.0"))
    with Members({"old": old, "new": new}, folder) as member_pair:
        yield member_pair


def events(run: Path, *names: str) -> list[dict[str, Any]]:
    return list(read_events(run / "events.jsonl", names=names))


def relative_error(values: Any, reference: Any) -> float:
    """Return the distance between two vectors, relative to the norm of `reference`."""
    return float(np.linalg.norm(np.subtract(values, reference)) / np.linalg.norm(reference))


def have_received_updates(runs: list[Path], share: float) -> bool:
    """Return whether each member has received at least `share` of the other member's weight changes."""
    logs = [run.with_suffix(".risen") for run in runs]
    if not all(log.exists() and log.stat().st_size for log in logs):
        return False
    # Each line of a ".risen" log holds two numbers: the growth of the weight columns that the founder trains, and of
    # the columns that the joiner trains.
    first, second = (json.loads(log.read_text().splitlines()[-1]) for log in logs)
    return second[0] > share * first[0] > 0 and first[1] > share * second[1] > 0


def train(pair: list[Member], runs: list[Path], size: str, optimizer: str) -> tuple[list[Any], list[Any]]:
    """Train until each member has the other's updates. Return their reports after joining, and at the end."""
    join_reports: list[dict[str, Any]] = []
    for member, run in zip(pair, runs, strict=True):
        ticket = join_reports[0]["ticket"] if join_reports else ""
        member.send(size=size, optimizer_name=optimizer, folder=str(run), ticket=ticket)
        join_reports.append(member.read())
    for member in pair:
        member.send()

    def have_exchanged() -> bool:
        assert all(member.process.poll() is None for member in pair), "a member has ended; see its standard error"
        counts = [len(events(run, "exchange_mixed")) for run in runs]
        return min(counts) >= EXCHANGES and have_received_updates(runs, TRANSFER_FRACTION_MIN[size])

    wait_until(have_exchanged, every_s=0.2)
    with gossip.connect(runs[0]) as swarm:
        swarm.stop()
    return join_reports, [member.read() for member in pair]


@pytest.mark.parametrize(
    ("size", "founder", "joiner", "optimizer"),
    [
        ("small", "old", "new", "sgd"),
        ("small", "new", "old", "adam"),
        ("medium", "old", "new", "adam"),
        ("medium", "new", "old", "sgd"),
        # A streamed run costs four times as much as the others together. Adam's moments make it the harder case.
        ("streamed", "new", "old", "adam"),
    ],
)
def test_member_of_version_0_5_0_trains_with_member_of_this_version(
    members: Members, tmp_path: Path, size: str, founder: str, joiner: str, optimizer: str
) -> None:
    runs = [tmp_path / founder, tmp_path / joiner]
    with contextlib.ExitStack() as on_failure:
        # Stop the shared processes, so that the next test does not inherit an unfinished run.
        on_failure.callback(members.close)
        running = members.start()
        join_reports, ended = train([running[founder], running[joiner]], runs, size, optimizer)
        on_failure.pop_all()

    # In a report, "sample" is a subset of the member's weights, and "digest" is a hash of all its weights.
    assert relative_error(join_reports[1]["sample"], join_reports[0]["sample"]) < 0.01

    mixed, failed, faults = (
        [event for run in runs for event in events(run, *names)]
        for names in (["exchange_mixed"], ["exchange_failed"], PROTOCOL_ERROR_EVENTS)
    )
    assert not faults
    assert len(failed) <= 0.25 * len(mixed)
    assert sum(event["blocks_failed"] for event in mixed) <= 0.25 * sum(event["blocks"] for event in mixed)

    if size == "small":  # small models end with pairwise averaging, which leaves rounding errors
        assert relative_error(ended[1]["sample"], ended[0]["sample"]) < 0.005
    else:
        assert ended[0]["digest"] == ended[1]["digest"]
