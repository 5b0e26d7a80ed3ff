"""End-to-end tests of `gossip volunteer` with real nodes: joining, pausing on user input, resuming and finishing."""

import json
import socket
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import Any

import pytest
from fork_server import ForkServer
from lent_machine import missing_bus, publish, type_at_terminal
from namespaces import two_machines
from node_inputs import PACED_NODES, spec_text
from tiny_backbone import write_experiment

from gossip.apps.directory.client import contacts
from gossip.apps.volunteer.node_process import Launch, NodeProcess
from gossip.apps.volunteer.notice import read_status_line
from gossip.apps.volunteer.pause_policy import Limits, PausePolicy
from gossip.apps.volunteer.rendezvous import report
from gossip.apps.volunteer.runs import OpenRun, RunStore
from gossip.apps.volunteer.status import VolunteerStatus
from gossip.apps.volunteer.supervisor import Supervisor
from gossip.apps.volunteer.traffic import TrafficLog
from gossip.node.swarmfile import read_swarm_file
from gossip.platforms.limits import available_cores
from gossip.platforms.process.attached import AttachedProcesses
from harness.live.paced import PACED
from harness.live.processes import GossipProcess, wait_until

pytestmark = pytest.mark.slow
LOOPBACK = "tcp://127.0.0.1:0"
# Use normal priority: at the lowest priority, a node gets no CPU time while other tests keep the cores busy.
OPTIONS = ("--json", "--priority", "normal")
Start = Callable[..., GossipProcess]


@pytest.fixture
def start(tmp_path: Path, forks: ForkServer | None) -> Iterator[Start]:
    """Yield a function that starts `gossip` processes with an isolated state folder and no D-Bus.

    They are forks unless forks=None is passed, and so are a forked volunteer's nodes, whose steps are slowed down.
    """
    processes: list[GossipProcess] = []
    missing_bus_address = f"unix:path={tmp_path}/no-bus"
    home = {"XDG_STATE_HOME": str(tmp_path / "state"), "XDG_RUNTIME_DIR": str(tmp_path)}
    home |= {"DBUS_SYSTEM_BUS_ADDRESS": missing_bus_address, "DBUS_SESSION_BUS_ADDRESS": missing_bus_address}

    def start(*args: Any, name: str, **kwargs: Any) -> GossipProcess:
        processes.append(
            GossipProcess(*args, cwd=tmp_path, name=name, **({"forks": forks} | home | PACED_NODES | kwargs))
        )
        return processes[-1]

    yield start
    for process in processes:
        process.close()


def start_run(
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


def wait_for_exchange(volunteer: GossipProcess, title: str = "", within_s: float = 60.0) -> dict[str, Any]:
    """Wait for the first status with an exchange, in the run with this title if one is given."""

    def poll() -> dict[str, Any] | None:
        assert volunteer.process.poll() is None, volunteer.diagnostics()
        training_statuses = [
            status for status in statuses(volunteer) if status["event"] == "training" and title in status["title"]
        ]
        return next((status for status in training_statuses if status["exchanges"]), None)

    return wait_until(poll, within_s, f"an exchange\n{volunteer.diagnostics()}")


def test_volunteer_joins_resumes_and_moves_to_the_next_run(start: Start, tmp_path: Path) -> None:
    """The volunteer joins the smaller run, resumes it after a restart, and joins the other run when the first ends."""
    folder = tmp_path / "directory"
    folder.mkdir()
    for title, members in (("Bears", 1), ("Birds", 9)):
        publish(folder, start_run(start, tmp_path, title), title=title, members=members)
    command = ("volunteer", folder, *OPTIONS, "--listen", LOOPBACK)
    volunteer = start(*command, name="volunteer")
    first_status = wait_for_exchange(volunteer)
    assert (first_status["title"], first_status["members"]) == ("Bears", 2) and first_status["bytes_sent"] > 0
    assert "Bears" in read_status_line(tmp_path / "state/gossip/volunteer")
    volunteer.interrupt()
    assert volunteer.wait() == 0, volunteer.diagnostics()
    stopped_status = statuses(volunteer)[-1]

    volunteer = start(*command, name="again")
    resumed_status = wait_for_exchange(volunteer)
    assert (
        resumed_status["samples"] >= stopped_status["samples"]
        and resumed_status["bytes_sent"] >= stopped_status["bytes_sent"]
    )

    assert start("stop", "--run", tmp_path / "Bears", "--yes", name="stop").wait(60) == 0
    wait_for_exchange(volunteer, "Birds")
    assert [status["title"] for status in statuses(volunteer) if status["event"] == "over"] == ["Bears"]


def test_volunteer_joins_through_reported_addresses(start: Start, tmp_path: Path) -> None:
    """The only node named in the published ticket has stopped, so another member's reported address must be used."""
    (tmp_path / "public").mkdir()
    ticket = start_run(start, tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    address = "http://" + start("directory", "public", "--port", port, name="server").wait_for_text("http://", 60.0)
    published = start("publish", "owner", "--title", "Bears", "--into", address, "--json", name="publish").result(60.0)
    member = start("node", "--join", ticket, "--listen", LOOPBACK, "--run-dir", "member", name="member", prefix=PACED)
    member.wait_for("exchange_mixed", 60.0)
    assert start("stop", "owner", name="stop").wait(60) == 0
    assert start("publish", "member", "--into", address, "--json", name="report").result(60.0)["id"] == published["id"]
    volunteer = start("volunteer", address, *OPTIONS, "--listen", LOOPBACK, name="volunteer")
    wait_for_exchange(volunteer, "Bears")
    (run,) = tmp_path.glob("state/gossip/volunteer/runs/*/")
    wait_until(lambda: read_swarm_file(run).address, 60.0, "it knows its address")
    report(address, "", OpenRun(id=run.name, title="", entry_id=published["id"]), run)
    assert read_swarm_file(run).key in [contact.key for contact in contacts(address, published["id"])]


def test_volunteer_downloads_features_and_needs_no_backbone_weights(start: Start, tmp_path: Path) -> None:
    """The volunteer downloads precomputed features, so it does not need the pretrained backbone's weights."""
    args = ("node", write_experiment(tmp_path / "user"), "--listen", LOOPBACK, "--run-dir", "owner")
    owner = start(*args, name="owner", GOSSIP_CACHE=str(tmp_path / "user" / "cache"))
    args = ("volunteer", owner.wait_for_text("gossip node --join ", 90.0), *OPTIONS, "--listen", LOOPBACK)
    assert (
        wait_for_exchange(start(*args, name="volunteer", forks=None, GOSSIP_CACHE=str(tmp_path / "lent")))["members"]
        == 2
    )
    assert [*tmp_path.glob("lent/*/manifest.json")] and not (tmp_path / "lent" / "backbones").exists()


@pytest.mark.soak
def test_node_reports_its_traffic_without_events(start: Start, tmp_path: Path) -> None:
    """A node writes no events while it downloads data. This test simulates that by never reading them."""
    run = OpenRun(id="run", title="", ticket=start_run(start, tmp_path))
    traffic_log = TrafficLog(tmp_path / "traffic.json")
    processes = AttachedProcesses()
    launch = Launch(("--listen", LOOPBACK), has_lowest_priority=False, prefix=PACED)
    try:
        node = NodeProcess(run, processes, tmp_path / "run", traffic_log, launch._replace(share=1 / available_cores()))
        wait_until(
            lambda: node.poll() or all(traffic_log.usage("month", date.today())), 60.0, "bytes in both directions"
        )
    finally:
        processes.kill()


class ScriptedUser:
    """A user who performs a script of (condition, action) steps. Also serves as the supervisor's console."""

    def __init__(self, *script: tuple[Callable[[Supervisor], Any], Callable[[Supervisor], Any]]) -> None:
        self.script = list(script)
        self.statuses = list[VolunteerStatus]()

    def poll(self, supervisor: Supervisor) -> None:
        if not self.script:
            return
        condition, action = self.script[0]
        if condition(supervisor):
            self.script.pop(0)
            action(supervisor)

    def show(self, status: VolunteerStatus) -> None:
        self.statuses.append(status)

    def say(self, line: str) -> None:
        print(line)


@pytest.mark.soak
def test_key_press_frees_the_machine_until_it_is_idle_again(start: Start, tmp_path: Path) -> None:
    """A key press stops the node at the next poll, and five idle minutes restart it.

    The volunteer was given a ticket for a single run, so it exits when that run ends.
    """
    ticket = start_run(start, tmp_path)
    nodes: list[NodeProcess] = []

    def has_exchanged(supervisor: Supervisor) -> bool:
        return supervisor.node is not None and supervisor.node.exchanges > 0

    def press_a_key(supervisor: Supervisor) -> None:
        nodes.append(supervisor.node)
        type_at_terminal(tmp_path, "pts/0", 0)

    def check_that_node_leaves(supervisor: Supervisor) -> None:
        assert nodes[0].leave_reason == "you are using this machine"

    def become_idle(supervisor: Supervisor) -> None:
        assert not Path("/proc", str(nodes[0].pid)).exists()
        type_at_terminal(tmp_path, "pts/0", 301)

    def supervise(user: ScriptedUser) -> None:
        traffic_log = TrafficLog(tmp_path / "traffic.json")
        launch = Launch(("--listen", LOOPBACK), has_lowest_priority=False, prefix=PACED)
        policy = PausePolicy(
            Limits(only_idle=True), traffic_log, tmp_path, tmp_path, (missing_bus, missing_bus), user.say
        )
        Supervisor(ticket, store, policy, traffic_log, user, launch=launch, on_poll=user.poll).run()
        assert not user.script and user.statuses[-1].state == "over"

    type_at_terminal(tmp_path, "pts/0", 900)
    store = RunStore(tmp_path / "runs")
    store.path.mkdir()
    supervise(
        ScriptedUser(
            (has_exchanged, press_a_key),
            (lambda supervisor: True, check_that_node_leaves),
            (lambda supervisor: supervisor.node is None, become_idle),
            (has_exchanged, lambda supervisor: start("stop", "--run", tmp_path / "owner", "--yes", name="stop")),
        )
    )
    supervise(ScriptedUser())  # after a restart, the run is known to be over


@pytest.mark.soak
@pytest.mark.root
def test_traffic_cap_is_not_exceeded_by_more_than_one_percent(start: Start, tmp_path: Path) -> None:
    """Traffic is measured at the network interface, including packet headers."""
    cap = 5_000_000
    with two_machines() as (owner_machine, volunteer_machine):
        ticket = start_run(start, tmp_path, listen=f"tcp://{owner_machine.ip}:7700", prefix=owner_machine.prefix)
        before = volunteer_machine.ip_bytes()
        volunteer = start(
            "volunteer",
            ticket,
            *OPTIONS,
            "--traffic",
            f"{cap / 1e6}MB/month",
            name="volunteer",
            prefix=volunteer_machine.prefix,
        )
        wait_until(
            lambda: any("traffic" in status["why"] and status["event"] == "resting" for status in statuses(volunteer)),
            120,
            "the cap",
        )
        wire_bytes = volunteer_machine.ip_bytes() - before
        last_status = statuses(volunteer)[-1]
    print(
        f"{wire_bytes:,} bytes on the wire, "
        f"{last_status['bytes_sent'] + last_status['bytes_received']:,} counted, {cap:,} allowed"
    )
    # There is no tighter lower bound: the node stops when 3 s of traffic remain under the cap, and that amount depends
    # on the machine's speed.
    assert 0 < wire_bytes <= 1.01 * cap
    assert 0.95 * wire_bytes < last_status["bytes_sent"] + last_status["bytes_received"] < 1.5 * wire_bytes
