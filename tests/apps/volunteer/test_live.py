"""A volunteer in a real swarm on this machine: it joins, leaves at a key press, comes back, and finishes."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import Any

import pytest
from lent_machine import nobody, publish, terminal
from namespaces import two_machines
from paced import PACED
from processes import GossipProcess, spec_text, wait_until
from tiny_backbone import write_experiment

from gossip.apps.directory.client import contacts
from gossip.apps.volunteer.node_process import Launch, NodeProcess
from gossip.apps.volunteer.notice import read_notice
from gossip.apps.volunteer.pause_policy import Limits, PausePolicy
from gossip.apps.volunteer.rendezvous import report
from gossip.apps.volunteer.runs import OpenRun, RunStore
from gossip.apps.volunteer.status import VolunteerStatus
from gossip.apps.volunteer.supervisor import Supervisor
from gossip.apps.volunteer.traffic import TrafficLog
from gossip.platforms.limits import available_cores
from gossip.process.attached import AttachedProcesses
from gossip.runs.swarmfile import read_swarm_file

pytestmark = pytest.mark.slow
LOOPBACK = "tcp://127.0.0.1:0"
# At the lowest priority a node gets no time at all while other tests keep the cores busy.
OPTIONS = ("--json", "--priority", "normal")
Start = Callable[..., GossipProcess]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Yield a function that starts `gossip` processes with an isolated state folder and no D-Bus."""
    processes: list[GossipProcess] = []
    out_of_reach = f"unix:path={tmp_path}/no-bus"
    home = {"XDG_STATE_HOME": str(tmp_path / "state"), "XDG_RUNTIME_DIR": str(tmp_path)}
    home |= {"DBUS_SYSTEM_BUS_ADDRESS": out_of_reach, "DBUS_SESSION_BUS_ADDRESS": out_of_reach}

    def start(*words: Any, name: str, **more: Any) -> GossipProcess:
        processes.append(GossipProcess(*words, cwd=tmp_path, name=name, **(home | more)))
        return processes[-1]

    yield start
    for process in processes:
        process.close()


def begin(
    start: Start, tmp_path: Path, name: str = "owner", listen: str = LOOPBACK, prefix: tuple[str, ...] = ()
) -> str:
    """Start a run with one member, and return a ticket for it."""
    spec = tmp_path / f"{name}.toml"
    spec.write_text(spec_text())
    node = start("node", spec, "--listen", listen, "--run-dir", tmp_path / name, name=name, prefix=(*prefix, *PACED))
    return node.wait_for_text("gossip node --join ", 90.0)


def statuses(volunteer: GossipProcess) -> list[dict[str, Any]]:
    """Return the statuses that the volunteer has printed with --json."""
    lines = volunteer.out.read_text().splitlines(keepends=True)
    return [json.loads(line) for line in lines if line.endswith("\n")]


def wait_for_work(volunteer: GossipProcess, title: str = "", within_s: float = 60.0) -> dict[str, Any]:
    """Wait for the first status with an exchange, in the run with this title if one is given."""

    def poll() -> dict[str, Any] | None:
        assert volunteer.process.poll() is None, volunteer.story()
        told = [each for each in statuses(volunteer) if each["event"] == "training" and title in each["title"]]
        return next((each for each in told if each["exchanges"]), None)

    return wait_until(poll, within_s, f"an exchange\n{volunteer.story()}")


def test_from_a_directory_to_one_run_after_another(start: Start, tmp_path: Path) -> None:
    """It joins the run that it helps most, resumes there after a restart, and takes the next when that is over."""
    folder = tmp_path / "directory"
    folder.mkdir()
    for title, members in (("Bears", 1), ("Birds", 9)):
        publish(folder, begin(start, tmp_path, title), title=title, members=members)
    command = ("volunteer", folder, *OPTIONS, "--listen", LOOPBACK)
    volunteer = start(*command, name="volunteer")
    first = wait_for_work(volunteer)
    assert (first["title"], first["members"]) == ("Bears", 2) and first["bytes_sent"] > 0
    assert "Bears" in read_notice(tmp_path / "state/gossip/volunteer")
    volunteer.interrupt()
    assert volunteer.wait() == 0, volunteer.story()
    before = statuses(volunteer)[-1]

    volunteer = start(*command, name="again")
    again = wait_for_work(volunteer)
    assert again["samples"] >= before["samples"] and again["bytes_sent"] >= before["bytes_sent"]

    assert start("stop", "--run", tmp_path / "Bears", "--yes", name="stop").wait(60) == 0
    wait_for_work(volunteer, "Birds")
    assert [each["title"] for each in statuses(volunteer) if each["event"] == "over"] == ["Bears"]


def test_members_keep_a_run_within_reach(start: Start, tmp_path: Path) -> None:
    """The entry's ticket names only the owner's node, which has gone."""
    (tmp_path / "public").mkdir()
    ticket = begin(start, tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    address = "http://" + start("directory", "public", "--port", port, name="server").wait_for_text("http://", 60.0)
    told = start("publish", "owner", "--title", "Bears", "--into", address, "--json", name="publish").result(60.0)
    member = start("node", "--join", ticket, "--listen", LOOPBACK, "--run-dir", "member", name="member", prefix=PACED)
    member.wait_for("exchange_mixed", 60.0)
    assert start("stop", "owner", name="stop").wait(60) == 0
    assert start("publish", "member", "--into", address, "--json", name="report").result(60.0)["id"] == told["id"]
    volunteer = start("volunteer", address, *OPTIONS, "--listen", LOOPBACK, name="volunteer")
    wait_for_work(volunteer, "Bears")
    (run,) = tmp_path.glob("state/gossip/volunteer/runs/*/")
    wait_until(lambda: read_swarm_file(run).address, 60.0, "it knows its address")
    report(address, "", OpenRun(id=run.name, title="", entry_id=told["id"]), run)
    assert read_swarm_file(run).key in [each.key for each in contacts(address, told["id"])]


def test_a_volunteer_gets_features_and_needs_no_weights(start: Start, tmp_path: Path) -> None:
    words = ("node", write_experiment(tmp_path / "user"), "--listen", LOOPBACK, "--run-dir", "owner")
    owner = start(*words, name="owner", GOSSIP_CACHE=str(tmp_path / "user" / "cache"))
    words = ("volunteer", owner.wait_for_text("gossip node --join ", 90.0), *OPTIONS, "--listen", LOOPBACK)
    assert wait_for_work(start(*words, name="volunteer", GOSSIP_CACHE=str(tmp_path / "lent")))["members"] == 2
    assert [*tmp_path.glob("lent/*/manifest.json")] and not (tmp_path / "lent" / "backbones").exists()


def test_a_node_reports_its_traffic_without_events(start: Start, tmp_path: Path) -> None:
    """A node writes no events while it downloads data. This test simulates that by never reading them."""
    run, traffic_log = OpenRun(id="run", title="", ticket=begin(start, tmp_path)), TrafficLog(tmp_path / "traffic.json")
    processes, launch = AttachedProcesses(), Launch(("--listen", LOOPBACK), False, PACED)
    try:
        node = NodeProcess(run, processes, tmp_path / "run", traffic_log, launch._replace(share=1 / available_cores()))
        wait_until(lambda: node.poll() or all(traffic_log.of("month", date.today())), 60.0, "bytes in both directions")
    finally:
        processes.kill()


class Person:
    """A user who performs a script of (condition, action) steps. Also serves as the supervisor's console."""

    def __init__(self, *script: tuple[Callable[[Supervisor], Any], Callable[[Supervisor], Any]]) -> None:
        self.script, self.shown = list(script), list[VolunteerStatus]()

    def poll(self, supervisor: Supervisor) -> None:
        if self.script and self.script[0][0](supervisor):
            self.script.pop(0)[1](supervisor)

    def show(self, status: VolunteerStatus) -> None:
        self.shown.append(status)

    def say(self, line: str) -> None:
        print(line)


def test_a_key_press_frees_the_machine_until_it_is_idle_again(start: Start, tmp_path: Path) -> None:
    """The node is told to leave at the next poll. A ticket names one run: once that is over, the supervisor ends too.

    analysis/bench/first_exchange.py measures how long leaving takes.
    """
    ticket = begin(start, tmp_path)
    nodes: list[NodeProcess] = []

    def has_exchanged(supervisor: Supervisor) -> bool:
        return supervisor.node is not None and supervisor.node.exchanges > 0

    def press_a_key(supervisor: Supervisor) -> None:
        nodes.append(supervisor.node)
        terminal(tmp_path, "pts/0", 0)

    def check_that_it_leaves(supervisor: Supervisor) -> None:
        assert nodes[0].why_left == "you are using this machine"

    def go_away(supervisor: Supervisor) -> None:
        assert not Path("/proc", str(nodes[0].pid)).exists()
        terminal(tmp_path, "pts/0", 301)

    def supervise(person: Person) -> None:
        traffic_log, launch = TrafficLog(tmp_path / "traffic.json"), Launch(("--listen", LOOPBACK), False, PACED)
        policy = PausePolicy(Limits(only_idle=True), traffic_log, tmp_path, tmp_path, (nobody, nobody), person.say)
        Supervisor(ticket, store, policy, traffic_log, person, launch=launch, on_round=person.poll).run()
        assert not person.script and person.shown[-1].state == "over"

    terminal(tmp_path, "pts/0", 900)
    store = RunStore(tmp_path / "runs")
    store.path.mkdir()
    supervise(
        Person(
            (has_exchanged, press_a_key),
            (lambda supervisor: True, check_that_it_leaves),
            (lambda supervisor: supervisor.node is None, go_away),
            (has_exchanged, lambda supervisor: start("stop", "--run", tmp_path / "owner", "--yes", name="stop")),
        )
    )
    supervise(Person())  # after a restart, the run is known to be over


@pytest.mark.root
def test_a_cap_is_not_exceeded_by_more_than_one_percent(start: Start, tmp_path: Path) -> None:
    """Traffic is measured at the network interface, including packet headers."""
    cap = 5_000_000
    with two_machines() as (here, there):
        ticket = begin(start, tmp_path, listen=f"tcp://{here.ip}:7700", prefix=here.prefix)
        before = there.ip_bytes()
        volunteer = start(
            "volunteer", ticket, *OPTIONS, "--traffic", f"{cap / 1e6}MB/month", name="volunteer", prefix=there.prefix
        )
        wait_until(
            lambda: any("traffic" in each["why"] and each["event"] == "resting" for each in statuses(volunteer)),
            120,
            "the cap",
        )
        passed = there.ip_bytes() - before
        told = statuses(volunteer)[-1]
    print(f"{passed:,} bytes on the wire, {told['bytes_sent'] + told['bytes_received']:,} counted, {cap:,} allowed")
    assert 0 < passed <= 1.01 * cap  # the node stops 3 s of traffic early, an amount that depends on the machine
    assert 0.95 * passed < told["bytes_sent"] + told["bytes_received"] < 1.5 * passed
