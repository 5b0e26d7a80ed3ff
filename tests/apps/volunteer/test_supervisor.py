"""Tests the main loop ("supervisor") of `gossip volunteer`, with a small script in place of the training node."""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from datetime import date
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from lent_machine import missing_bus, publish

from gossip.apps.volunteer.node_process import Launch
from gossip.apps.volunteer.pause_policy import Limits, PausePolicy
from gossip.apps.volunteer.runs import OpenRun, RunStore
from gossip.apps.volunteer.status import VolunteerStatus
from gossip.apps.volunteer.supervisor import RETRY_S, WRONG_EXPERIMENT, Supervisor
from gossip.apps.volunteer.traffic import Cap, TrafficLog
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.node.folder import RunFolder
from gossip.swarm.net.tickets import mint
from gossip.swarm.protocol.run_state.commands import BANNED
from harness.live.processes import scaled_timeout

STATUS = {"event": "status", "phase": "training", "members": 2, "samples": 0, "exchanges": 0, "exchanges_answered": 0}


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.apps.volunteer.supervisor.POLL_EVERY_S", 0.02)


class Scenario:
    """A volunteer that has previously joined a directory's only run. Also serves as the supervisor's console."""

    def __init__(self, home: Path, experiment_sha256: str = "") -> None:
        self.home = home
        self.public = home / "public"
        self.folder = RunStore(home / "runs")
        self.messages = list[str]()
        self.statuses = list[VolunteerStatus]()
        ticket = mint(bytes(32), [("127.0.0.1:7700", bytes(32))], now=time.time())
        self.public.mkdir()
        publish(self.public, ticket.text(), title="Bears", until=1.0)  # an overdue run can still be joined
        run = OpenRun(id=ticket.swarm_id.hex(), title="Bears", experiment_sha256=experiment_sha256)
        self.run = create_folder(load("mnist-mlp"), self.folder.run_path(run)).path
        self.folder.save(run, str(self.public))

    def show(self, status: VolunteerStatus) -> None:
        self.statuses.append(status)

    def say(self, line: str) -> None:
        self.messages.append(line)

    def supervise(
        self,
        *events: dict[str, Any],
        then: str = "",
        until: Callable[[Supervisor], object] | None = None,
        has_lowest_priority: bool = False,
    ) -> None:
        """Run the supervisor with fake nodes that print `events` and then execute the code in `then`.

        It stops when `until` is true, or by default when the volunteer pauses.
        """
        lines = "\n".join(json.dumps({"t": 1.0, "node": "node"} | event) for event in events)
        node = (sys.executable, "-I", "-S", "-uc", f"import sys; print(sys.argv[1]); {then}", lines)
        launch = Launch(has_lowest_priority=has_lowest_priority, prefix=node)
        traffic_log = TrafficLog(self.home / "traffic.json")
        started_at = time.perf_counter()
        (self.home / "sys/class/power_supply").mkdir(parents=True, exist_ok=True)
        policy = PausePolicy(
            Limits(traffic=Cap(1e9, "day")), traffic_log, self.home, self.home, (missing_bus, missing_bus), self.say
        )

        def poll(supervisor: Supervisor) -> None:
            assert time.perf_counter() < started_at + scaled_timeout(30.0), self.messages
            if until(supervisor) if until else self.statuses[-1].state == "resting":
                supervisor.end()

        Supervisor(str(self.public), self.folder, policy, traffic_log, self, launch=launch, on_poll=poll).run()


def test_banned_volunteer_does_not_try_again(tmp_path: Path) -> None:
    """The ban is remembered across restarts."""
    scenario = Scenario(tmp_path)
    for _ in range(2):
        scenario.supervise({"event": "finished", "outcome": "left", "why": BANNED})
    assert scenario.messages == [f'"Bears": {BANNED}']


def test_failing_node_is_retried_with_backoff(tmp_path: Path) -> None:
    """Every start downloads the whole model, so after one immediate retry the supervisor must wait."""
    scenario = Scenario(tmp_path)
    scenario.supervise(STATUS, then="sys.exit(1)")
    assert len(scenario.messages) == 2


def test_saved_network_options_are_reset_before_start(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path)
    RunFolder(scenario.run).note(node={"meet": ["a.example:7701"], "open_port": True, "listen": "tcp://*:4567"})
    scenario.supervise(then="sys.stdin.read()", until=lambda supervisor: supervisor.node)
    assert RunFolder(scenario.run).notes()["node"] == {"meet": [], "open_port": None, "listen": "tcp://*:4567"}


def test_router_and_meeting_point_notices_are_shown(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path)
    lost_event = {"event": "meeting_point_lost", "point": "a:1", "why": "no answer"}
    scenario.supervise(
        {"event": "notice", "line": "opened port"},
        lost_event,
        then="sys.stdin.read()",
        until=lambda _: scenario.messages[1:],
    )
    assert scenario.messages[:2] == ["opened port", "the meeting point a:1 cannot be reached: no answer"]


def test_run_is_tried_again_without_its_directory(tmp_path: Path) -> None:
    """A run may still be training although its directory is unreachable, so the supervisor retries it."""
    scenario = Scenario(tmp_path)
    scenario.public.rename(tmp_path / "gone")
    scenario.supervise(STATUS, then="sys.exit(1)")
    assert len(scenario.messages) == 2


def test_only_the_published_experiment_is_trained(tmp_path: Path) -> None:
    """A malicious peer could send different training settings, so the node must leave if their hash is wrong."""
    scenario = Scenario(tmp_path, experiment_sha256="0" * 64)
    scenario.supervise({"event": "started"}, then="sys.stdin.read()", until=lambda supervisor: scenario.messages)
    assert scenario.messages[0] == f'"Bears": {WRONG_EXPERIMENT}' and not (scenario.run / "run.json").exists()


def test_status_shows_pause_by_owner(tmp_path: Path) -> None:
    """While the run's owner has paused the run, the status line must not say "training"."""
    scenario = Scenario(tmp_path)
    scenario.supervise(
        STATUS | {"phase": "paused"}, then="sys.stdin.read()", until=lambda supervisor: scenario.statuses[-1].members
    )
    assert 'waiting: the owner has paused "Bears"' in [status.line() for status in scenario.statuses]


def test_saturated_connection_pauses_the_volunteer(tmp_path: Path) -> None:
    """Five status events in a row with a high queueing delay are enough to pause the volunteer."""
    scenario = Scenario(tmp_path)
    scenario.supervise(*[STATUS | {"queue_s": 0.8}] * 5, then="sys.stdin.read()")
    assert scenario.statuses[-1].why == "the connection is saturated"


@pytest.mark.linux("SCHED_IDLE")
def test_node_runs_at_idle_priority_by_default(tmp_path: Path) -> None:
    """Tests with real nodes cannot cover this, because other tests would starve such a node."""
    policies = []

    def record_policy(supervisor: Supervisor) -> bool:
        policies.append(os.sched_getscheduler(supervisor.node.pid))
        return True

    Scenario(tmp_path).supervise(
        then="sys.stdin.read()", until=record_policy, has_lowest_priority=Launch().has_lowest_priority
    )
    assert policies[0] == os.SCHED_IDLE


@pytest.mark.posix("process groups")
def test_node_that_is_a_zombie_on_macos_can_be_asked_to_leave(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS, killpg raises PermissionError for a zombie."""
    killpg = os.killpg

    def killpg_as_on_macos(group: int, number: int) -> None:
        killpg(group, number)
        raise PermissionError

    monkeypatch.setattr(os, "killpg", killpg_as_on_macos)
    scenario = Scenario(tmp_path)
    scenario.supervise(then="sys.stdin.read()", until=lambda supervisor: True)
    assert scenario.statuses[-1].state == "leaving"


def run_on_empty_directory(home: Path, address: str, *changes: Callable[[], object]) -> list[VolunteerStatus]:
    """Run a volunteer on an empty directory, calling one of `changes` after each poll. Returns its statuses."""
    scenario = Scenario(home)
    traffic_log = TrafficLog(home / "traffic.json")
    pending = list(changes)
    policy = PausePolicy(Limits(), traffic_log, home, home, (missing_bus, missing_bus), scenario.say)

    def poll(supervisor: Supervisor) -> None:
        (pending.pop(0) if pending else supervisor.end)()

    Supervisor(address, scenario.folder, policy, traffic_log, scenario, launch=Launch(), on_poll=poll).run()
    return scenario.statuses


@pytest.mark.posix("tzset")
def test_retry_delay_is_independent_of_time_zone_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A change of time zone does not shorten the wait, whose end is shown in the current zone."""
    (tmp_path / "empty").mkdir()
    try:
        with monkeypatch.context() as zone:
            zone.setenv("TZ", "UTC0")
            started_at = time.time()
            zone_changes = [partial(zone.setenv, "TZ", name) for name in ("EAST-5", "WEST+5")]
            statuses = run_on_empty_directory(tmp_path, str(tmp_path / "empty"), *zone_changes)
    finally:
        time.tzset()
    assert [status.state for status in statuses] == ["looking", "resting", "resting", "resting"]
    for status, hours in zip(statuses[1:], (0, 5, -5), strict=True):
        ends = range(int(started_at + RETRY_S) - 1, int(time.time() + RETRY_S) + 2)
        assert status.until in {time.strftime("%H:%M", time.gmtime(end + 3600 * hours)) for end in ends}


def test_directory_download_counts_as_traffic(tmp_path: Path) -> None:
    """The supervisor must count its own downloads, because the network interfaces' byte counters are unsuitable.

    Those counters include other programs, count VPN traffic twice, and disappear with their interface.
    """
    (tmp_path / "list").write_text("[" + " " * 1_000_000 + "]")
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        run_on_empty_directory(tmp_path, f"http://127.0.0.1:{server.server_port}")
        thread.join()
    assert 1_000_000 < TrafficLog(tmp_path / "traffic.json").usage("month", date.today()).received < 1_100_000
