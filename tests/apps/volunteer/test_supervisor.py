"""What a guest does when its node ends. A shell script says what the node would."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lent_machine import nobody, publish
from processes import patient

from gossip.apps.volunteer.node_process import Launch
from gossip.apps.volunteer.pause_policy import Manners, Wishes
from gossip.apps.volunteer.runs import Folder, Training
from gossip.apps.volunteer.status import Doing
from gossip.apps.volunteer.supervisor import ANOTHER, Guest
from gossip.apps.volunteer.traffic import Book, Cap
from gossip.net.tickets import mint
from gossip.protocol.run_state.commands import BANNED
from gossip.runs import RunFolder
from gossip.spec import load

STATUS = {"event": "status", "phase": "training", "members": 2, "samples": 0, "exchanges": 0, "exchanges_answered": 0}


class Visit:
    """A machine that has joined the one training of a directory before."""

    def __init__(self, home: Path, experiment_sha256: str = "") -> None:
        self.home, self.public, self.folder = home, home / "public", Folder(home / "runs")
        self.said, self.shown = list[str](), list[Doing]()
        ticket = mint(bytes(32), [("127.0.0.1:7700", bytes(32))], now=time.time())
        self.public.mkdir()
        publish(self.public, ticket.text(), title="Bears", until=1.0)  # overdue, which keeps nobody away
        training = Training(id=ticket.swarm_id.hex(), title="Bears", experiment_sha256=experiment_sha256)
        self.run = RunFolder.create(load("mnist-mlp"), self.folder.run(training)).path
        self.folder.keep(training, str(self.public))

    def show(self, doing: Doing) -> None:
        self.shown.append(doing)

    def say(self, line: str) -> None:
        self.said.append(line)

    def play(
        self,
        *events: dict[str, Any],
        then: str = "",
        until: Callable[[Guest], object] | None = None,
        is_last: bool = False,
    ) -> None:
        """Each node says `events`, and runs `then`. By default until the guest rests."""
        lines = "\n".join(json.dumps({"t": 1.0, "node": "node"} | event) for event in events)
        launch = Launch(is_last=is_last, prefix=("sh", "-c", f'echo "$0"; {then}', lines))
        book, began = Book(self.home / "traffic.json"), time.monotonic()
        (self.home / "sys/class/power_supply").mkdir(parents=True, exist_ok=True)
        manners = Manners(Wishes(traffic=Cap(1e9, "day")), book, self.home, self.home, (nobody, nobody), self.say)

        def look(guest: Guest) -> None:
            assert time.monotonic() < began + patient(30.0), self.said
            if until(guest) if until else self.shown[-1].state == "resting":
                guest.end()

        Guest(str(self.public), self.folder, manners, book, self, root=self.home, launch=launch, on_round=look).run()


def test_a_banned_guest_does_not_knock_again(tmp_path: Path) -> None:
    """Nor after a restart."""
    visit = Visit(tmp_path)
    for _ in range(2):
        visit.play({"event": "finished", "outcome": "left", "why": BANNED})
    assert visit.said == [f'"Bears": {BANNED}']


def test_a_node_that_fails_after_joining_is_not_restarted_without_end(tmp_path: Path) -> None:
    """Each start costs a model's worth of traffic."""
    visit = Visit(tmp_path)
    visit.play(STATUS, then="exit 1")
    assert len(visit.said) == 2


def test_a_training_is_tried_again_without_its_directory(tmp_path: Path) -> None:
    """Its members may well go on."""
    visit = Visit(tmp_path)
    visit.public.rename(tmp_path / "gone")
    visit.play(STATUS, then="exit 1")
    assert len(visit.said) == 2


def test_only_the_published_experiment_is_trained(tmp_path: Path) -> None:
    """Anybody can report an address at which another one is handed out."""
    visit = Visit(tmp_path, experiment_sha256="0" * 64)
    visit.play({"event": "started"}, then="exec cat", until=lambda guest: visit.said)
    assert visit.said[0] == f'"Bears": {ANOTHER}' and not (visit.run / "run.json").exists()


def test_a_paused_training_is_called_so(tmp_path: Path) -> None:
    """The line must not say that it trains."""
    visit = Visit(tmp_path)
    visit.play(STATUS | {"phase": "paused"}, then="exec cat", until=lambda guest: visit.shown[-1].members)
    assert 'waits: the owner has paused "Bears"' in [doing.line() for doing in visit.shown]


def test_it_makes_way_on_a_line_that_stays_full(tmp_path: Path) -> None:
    """By the node's regular reports, whether or not its pace changes."""
    visit = Visit(tmp_path)
    visit.play(*[STATUS | {"queue_s": 0.8}] * 5, then="exec cat")
    assert visit.shown[-1].why == "others need this line"


def test_its_node_comes_after_all_other_programs(tmp_path: Path) -> None:
    """The tests with real nodes cannot show that: beside other tests such a node gets no time at all."""
    policies = []

    def note(guest: Guest) -> bool:
        policies.append(os.sched_getscheduler(guest.work.pid))
        return True

    Visit(tmp_path).play(then="exec cat", until=note, is_last=Launch().is_last)
    assert policies[0] == os.SCHED_IDLE
