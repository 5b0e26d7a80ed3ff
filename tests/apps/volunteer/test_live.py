"""A guest at a real swarm on this machine: in, out of the way at a key press, back, and done."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from lent_machine import nobody, publish, terminal
from namespaces import two_machines
from paced import PACED
from processes import GossipProcess, patient, spec_text, wait_until

from gossip.apps.directory.client import contacts
from gossip.apps.volunteer.node_process import Launch
from gossip.apps.volunteer.notice import read_notice
from gossip.apps.volunteer.pause_policy import Manners, Wishes
from gossip.apps.volunteer.rendezvous import report
from gossip.apps.volunteer.runs import Folder, Training
from gossip.apps.volunteer.status import Doing
from gossip.apps.volunteer.supervisor import Guest
from gossip.apps.volunteer.traffic import Book
from gossip.runs.swarmfile import read_swarm_file

pytestmark = pytest.mark.slow
LOOPBACK = "tcp://127.0.0.1:0"
# At the lowest priority a node gets no time at all while other tests keep the cores busy.
OPTIONS = ("--json", "--priority", "normal")
Start = Callable[..., GossipProcess]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """start(*words) runs `gossip *words` on a machine whose other programs are out of reach."""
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
    """Somebody's training, with one member. Returns a ticket."""
    spec = tmp_path / f"{name}.toml"
    spec.write_text(spec_text())
    node = start("node", spec, "--listen", listen, "--run-dir", tmp_path / name, name=name, prefix=(*prefix, *PACED))
    return node.wait_for_text("gossip node --join ", 90.0)


def doings(guest: GossipProcess) -> list[dict[str, Any]]:
    """What it has told with --json."""
    lines = guest.out.read_text().splitlines(keepends=True)
    return [json.loads(line) for line in lines if line.endswith("\n")]


def wait_for_work(guest: GossipProcess, title: str = "", within_s: float = 60.0) -> dict[str, Any]:
    """The first word of an exchange, at the training of this title or at any."""

    def look() -> dict[str, Any] | None:
        assert guest.process.poll() is None, guest.story()
        told = [each for each in doings(guest) if each["event"] == "training" and title in each["title"]]
        return next((each for each in told if each["exchanges"]), None)

    return wait_until(look, within_s, f"an exchange\n{guest.story()}")


def test_from_the_address_to_an_exchange_in_a_minute(start: Start, tmp_path: Path) -> None:
    """With one command and no question; stopped and started again it goes on where it was."""
    folder = tmp_path / "directory"
    folder.mkdir()
    publish(folder, begin(start, tmp_path), title="Bears")
    command = ("volunteer", folder, *OPTIONS, "--listen", LOOPBACK)
    began = time.monotonic()
    guest = start(*command, name="guest")
    first = wait_for_work(guest)
    print(f"the first exchange after {time.monotonic() - began:.1f} s")
    assert (first["title"], first["members"]) == ("Bears", 2) and first["bytes_sent"] > 0
    assert "Bears" in read_notice(tmp_path / "state/gossip/volunteer")
    guest.interrupt()
    assert guest.wait() == 0, guest.story()
    before = doings(guest)[-1]
    again = wait_for_work(start(*command, name="again"))
    assert again["samples"] >= before["samples"] and again["bytes_sent"] >= before["bytes_sent"]


def test_it_ends_with_its_training(start: Start, tmp_path: Path) -> None:
    """A ticket names one training; when that is over there is nothing left to do, now and later."""
    command = ("volunteer", begin(start, tmp_path), *OPTIONS, "--listen", LOOPBACK)
    guest = start(*command, name="guest")
    wait_for_work(guest)
    assert start("stop", "--run", tmp_path / "owner", "--yes", name="stop").wait(60) == 0
    assert guest.wait(60) == 0, guest.story()
    assert doings(guest)[-1]["event"] == "over"
    assert start(*command, name="again").wait(60) == 0


def test_when_one_training_is_over_the_next_begins(start: Start, tmp_path: Path) -> None:
    """First the one that the machine helps most: nobody has to look after it."""
    folder = tmp_path / "directory"
    folder.mkdir()
    for title, members in (("Bears", 1), ("Birds", 9)):
        publish(folder, begin(start, tmp_path, title), title=title, members=members)
    guest = start("volunteer", folder, *OPTIONS, "--listen", LOOPBACK, name="guest")
    assert wait_for_work(guest)["title"] == "Bears"
    assert start("stop", "--run", tmp_path / "Bears", "--yes", name="stop").wait(60) == 0
    wait_for_work(guest, "Birds")
    assert [each["title"] for each in doings(guest) if each["event"] == "over"] == ["Bears"]


def test_members_keep_a_training_within_reach(start: Start, tmp_path: Path) -> None:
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
    guest = start("volunteer", address, *OPTIONS, "--listen", LOOPBACK, name="guest")
    wait_for_work(guest, "Bears")
    (run,) = tmp_path.glob("state/gossip/volunteer/runs/*/")
    wait_until(lambda: read_swarm_file(run).address, 60.0, "it knows its address")
    report(address, "", Training(id=run.name, title="", entry_id=told["id"]), run)
    assert read_swarm_file(run).key in [each.key for each in contacts(address, told["id"])]


class Person:
    """Sits at the machine, and plays a story: (what has to hold, what is done then)."""

    def __init__(self, root: Path, *story: tuple[Callable[[Guest], Any], Callable[[Guest], Any]]) -> None:
        self.root, self._story, self.moments = root, list(story), list[float]()

    def look(self, guest: Guest) -> None:
        if self._story and self._story[0][0](guest):
            self._story.pop(0)[1](guest)
            self.moments.append(time.monotonic())

    def show(self, doing: Doing) -> None:
        print(doing.line())

    def say(self, line: str) -> None:
        print(line)


@pytest.mark.alone
def test_a_key_press_frees_the_machine_within_two_seconds(start: Start, tmp_path: Path) -> None:
    """Processor and memory: the process is gone. Once nobody types any more it comes back by itself."""
    ticket = begin(start, tmp_path)
    pids: list[int] = []

    def has_exchanged(guest: Guest) -> bool:
        return guest.work is not None and guest.work.exchanges > 0

    def note(guest: Guest) -> None:
        pids.append(guest.work.pid)

    person = Person(
        tmp_path,
        (has_exchanged, lambda guest: (note(guest), terminal(tmp_path, "pts/0", 0))),
        (lambda guest: guest.work is None, lambda guest: terminal(tmp_path, "pts/0", 301)),
        (has_exchanged, lambda guest: (note(guest), guest.end())),
    )
    terminal(tmp_path, "pts/0", 900)
    folder, book = Folder(tmp_path / "runs"), Book(tmp_path / "traffic.json")
    folder.path.mkdir()
    manners = Manners(Wishes(only_idle=True), book, tmp_path, tmp_path, (nobody, nobody), person.say)
    Guest(
        ticket,
        folder,
        manners,
        book,
        person,
        root=tmp_path,
        launch=Launch(("--listen", LOOPBACK), is_last=False),
        on_round=person.look,
    ).run()
    pressed, gone, back = person.moments
    print(f"gone after {gone - pressed:.2f} s, back after {back - gone:.1f} s")
    assert gone - pressed < patient(2.0)
    assert len(set(pids)) == 2 and not any(Path("/proc", str(pid)).exists() for pid in pids)


@pytest.mark.root
def test_no_cap_is_passed_by_more_than_a_hundredth(start: Start, tmp_path: Path) -> None:
    """As the network device counts it, packet headers included."""
    cap = 10_000_000
    with two_machines() as (here, there):
        ticket = begin(start, tmp_path, listen=f"tcp://{here.ip}:7700", prefix=here.prefix)
        before = there.ip_bytes()
        guest = start(
            "volunteer", ticket, *OPTIONS, "--traffic", f"{cap / 1e6}MB/month", name="guest", prefix=there.prefix
        )
        wait_until(
            lambda: any("traffic" in each["why"] and each["event"] == "resting" for each in doings(guest)),
            120,
            "the cap",
        )
        passed = there.ip_bytes() - before
        told = doings(guest)[-1]
    print(f"{passed:,} bytes on the line, {told['bytes_sent'] + told['bytes_received']:,} counted, {cap:,} allowed")
    assert 0 < passed <= 1.01 * cap  # it stops three seconds' worth before, however much that is on this machine
    assert 0.95 * passed < told["bytes_sent"] + told["bytes_received"] < 1.5 * passed
