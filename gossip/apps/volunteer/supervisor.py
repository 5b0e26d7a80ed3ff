"""Lends this machine: finds a training, works for it while manners allow, makes way, and comes back by itself."""

from __future__ import annotations

import shutil
import signal
import threading
import time
from collections.abc import Callable
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import Protocol

from gossip.apps.directory.client import is_url
from gossip.apps.directory.contacts import REFRESH_S
from gossip.apps.volunteer.node_process import Launch, Work
from gossip.apps.volunteer.pause_policy import Manners, Rest
from gossip.apps.volunteer.power_and_network import bytes_of_all, is_full
from gossip.apps.volunteer.rendezvous import by_other_members, is_as_published, report
from gossip.apps.volunteer.runs import Folder, Training, choose, is_directory, offered, room_missing, source_of
from gossip.apps.volunteer.status import Doing, State
from gossip.apps.volunteer.traffic import Book, Used
from gossip.errors import GossipError
from gossip.history import Event, parse_event
from gossip.process.attached import AttachedProcesses
from gossip.process.processes import on_signals
from gossip.protocol.run_state.commands import BANNED
from gossip.util.limits import available_cores, available_memory

LOOK_EVERY_S = 0.25  # a key press has to be seen, and the node be gone, within two seconds
AGAIN_S = 600.0  # before a full line, or a directory without work, is looked at again
LONELY = "nobody else is there"
TROUBLE_S, TROUBLE_MAX_S = 60.0, 3600.0  # before a training that failed is tried again; doubles each time
UNLISTED_TRIES = 12  # take some hours; then a training has probably ended while we were away
ANOTHER = "a member has sent another experiment than the one that was published"
REPORT_AFTER_S = 20.0  # from a node's start: by then it has found out whether others can dial it
REPORT_BYTES = Used(3_000, 12_000)  # of one report to the directory, with a TLS handshake; a generous guess
SLOW_S = 60.0  # of joining, after which a person is told why it may take long
NO_REST = Rest("", "")


class Console(Protocol):
    """Shows a guest's work, as console.py does."""

    def show(self, doing: Doing) -> None: ...
    def say(self, line: str, /) -> None: ...


class Guest:
    """One machine's loop. It decides on one thread; the training runs in a process of its own."""

    def __init__(
        self,
        address: str,
        folder: Folder,
        manners: Manners,
        book: Book,
        console: Console,
        *,
        share: float = 1.0,
        key: str = "",
        root: Path = Path("/"),
        launch: Launch,
        on_round: Callable[[Guest], object] = lambda guest: None,
    ) -> None:
        """address: a directory's, or a ticket. key: the directory's. share: of the cores. root: where proc is mounted.

        on_round: called after each look at the machine.
        """
        self._address, self._key, self._folder, self._manners, self._book = address, key, folder, manners, book
        self._console, self._root, self._launch, self._on_round = console, root, launch, on_round
        self._cores = share * available_cores()
        self._processes = AttachedProcesses()
        self.work: Work | None = None
        self._before: Work | None = None  # what it did last
        self._pause, self._pause_until = NO_REST, datetime.min
        self._troubles: dict[str, tuple[int, float]] = {}  # by training: how many, and when to try again
        self._report_at = 0.0
        self._has_read = False  # the directory, so its address is right
        self._has_explained = self._is_ended = False

    def run(self) -> None:
        """Work until a signal comes, or until the one training that a ticket names is over. Raises GossipError."""
        try:
            with on_signals(self._on_signal, signal.SIGINT, signal.SIGTERM):
                while not self._is_ended or self.work:
                    self._look()
                    self._on_round(self)
                    self._read()
        finally:
            self._processes.kill()
            self._book.write()

    def end(self) -> None:
        """Stop for good, once the node has saved its work."""
        self._is_ended = True

    def _on_signal(self, number: int, frame: object) -> None:
        if self._is_ended:
            raise SystemExit(128 + number)  # asked twice: at once
        self.end()

    # -- Four times a second----------------------------------------------------------------------------

    def _look(self) -> None:
        now, work = datetime.now(), self.work
        rest = Rest("you have stopped it", "you start it again") if self._is_ended else self._why_rest(now)
        if work is not None:
            if rest is not None:
                work.leave(rest.why)
            elif work.is_lonely:
                work.leave(LONELY)
            work.look()
            self._explain(work)
            self._report(work)
        elif rest is None:
            self._begin()
            rest = self._why_paused(now)
        if self.work is not None:
            self._show(self.work.state)
        elif rest is not None:
            self._show("resting", rest)

    def _explain(self, work: Work) -> None:
        if not (self._has_explained or work.members) and time.monotonic() > work.began_at + SLOW_S:
            self._has_explained = True
            last = "; and it waits for all other programs, unless you add --priority normal" * self._launch.is_last
            self._console.say(f"still prepares: the first time, it fetches data and compiles{last}")

    def _report(self, work: Work) -> None:
        """Tell the directory where our node is. On a thread: a slow answer must not hide a key press."""
        if work.is_in and work.members > 1 and is_url(self._address) and time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + REFRESH_S
            self._book.add(REPORT_BYTES, date.today())
            told = self._address, self._key, work.training, self._folder.run(work.training)
            threading.Thread(target=report, args=told, name="report", daemon=True).start()

    def _why_rest(self, now: datetime) -> Rest | None:
        per_s = self.work.per_s() if self.work else 0.0
        return self._manners.why_rest(now, per_s, works=self.work is not None) or self._why_paused(now)

    def _why_paused(self, now: datetime) -> Rest | None:
        return self._pause if now < self._pause_until else None

    def _wait(self, why: str, seconds: float = AGAIN_S) -> None:
        self._pause_until = datetime.now() + timedelta(seconds=seconds)
        self._pause = Rest(why, f"{self._pause_until:%H:%M}")

    def _show(self, state: State, rest: Rest = NO_REST) -> None:
        """Tell what is done now, and what was added, now or before."""
        work, used = self.work or self._before, self._book.of("month", date.today())
        self._console.show(
            Doing(
                state=state,
                title=work.training.title if work else "",
                members=work.members if work else 0,
                samples=work.samples if work else 0,
                exchanges=work.exchanges if work else 0,
                bytes_sent=used.sent,
                bytes_received=used.received,
                why=self.work.why_left if self.work else rest.why,
                until=rest.until,
            )
        )

    # -- Which training --------------------------------------------------------------------------------

    def _begin(self) -> None:
        """Start a node, or find out why there is nothing to do. Raises GossipError where the address is wrong."""
        training = self._choose()
        if training is None:
            return
        self._folder.keep(training, source_of(self._address))
        self.work = Work(
            training,
            self._processes,
            self._folder.run(training),
            cores=self._cores,
            book=self._book,
            root=self._root,
            launch=self._launch,
            is_patient=bool(training.ticket) or training.id in self._troubles,
        )

    def _choose(self) -> Training | None:
        """The one begun before, which needs no directory; else what the directory has."""
        begun = self._folder.begun(source_of(self._address))
        if known := [training for training in begun if not training.is_over and training.id not in self._troubles]:
            return known[0]
        if is_directory(self._address):
            self._show("looking")
        before = bytes_of_all(self._root)
        try:
            found = offered(self._address, self._key, self._console.say)
        except GossipError as error:
            if not (begun or self._has_read):
                raise
            if training := self._unlisted(begun):
                return training
            self._wait(str(error))
            return None
        finally:  # a list of thousands has megabytes
            self._book.add(Used(0, bytes_of_all(self._root) - before), date.today())
        self._has_read = True
        now, over = time.monotonic(), {each.id for each in begun if each.is_over}
        known = [each for each in found if each.id not in over]
        ready = [each for each in known if self._troubles.get(each.id, (0, 0.0))[1] <= now]
        free = available_memory(), shutil.disk_usage(self._folder.path).free
        if training := choose(ready, begun, *free):
            # In turns, so that neither the owner's addresses nor those that anybody may report can keep us out.
            is_their_turn = self._troubles.get(training.id, (0, 0.0))[0] % 2
            return by_other_members(self._address, self._key, training) if is_their_turn else training
        listed = {each.id for each in found}
        if training := self._unlisted([each for each in begun if each.id not in listed]):
            return training
        if ready:
            self._wait(f"there is no room for any of {len(ready)}: {room_missing(ready, *free)}")
        elif known:
            next_s = min(self._troubles[each.id][1] for each in known) - now
            self._wait("no open training can be joined now", min(AGAIN_S, next_s))
        elif is_directory(self._address):
            self._wait("no training there is open to this machine now")
        else:
            if self._before is None:
                self._console.show(Doing(state="over", title=found[0].title))
            self.end()
        return None

    def _unlisted(self, begun: list[Training]) -> Training | None:
        """One that is due for another try although no directory lists it: its members may well go on."""
        for training in begun:
            count, due_at = self._troubles.get(training.id, (0, 0.0))
            if not training.is_over and count < UNLISTED_TRIES and due_at <= time.monotonic():
                return training
        return None

    # -- What the node says ----------------------------------------------------------------------------

    def _read(self) -> None:
        """Take what it says until the next look at the machine."""
        until = time.monotonic() + LOOK_EVERY_S
        while (left_s := until - time.monotonic()) > 0:
            due_s = self.work.hold_back() if self.work else left_s
            for _, line in self._processes.read(min(left_s, due_s)):
                if line is None:
                    self._on_exit()
                elif event := parse_event(line.decode(errors="replace")):
                    self._on_event(event)

    def _on_event(self, event: Event) -> None:
        assert self.work is not None
        self.work.on_event(event)
        if event["event"] == "prepared":
            self._report_at = time.monotonic() + REPORT_AFTER_S
        elif event["event"] == "started":
            self._folder.show_title(self.work.training)
            if not is_as_published(self.work.training, self._folder.run(self.work.training)):
                self.work.leave(ANOTHER)
        elif is_full(self.work.queues_s):
            self._wait("others need this line")

    def _on_exit(self) -> None:
        assert self.work is not None
        work, self.work = self.work, None
        self._before = work
        if work.why_left == ANOTHER:
            self._folder.forget_unless_trained(work.training)
            self._on_trouble(work)
        elif work.result.get("why") == BANNED:
            if not is_directory(self._address):
                raise GossipError(f"{BANNED}; this machine can help other trainings")
            self._folder.keep(work.training, source_of(self._address), is_over=True)
            self._console.say(f'"{work.training.title}": {BANNED}')
        elif work.is_over:
            self._folder.keep(work.training, source_of(self._address), is_over=True)
            self._show("over")
        elif work.why_left in ("", LONELY):
            self._on_trouble(work)
        elif work.members > 1:
            self._troubles.pop(work.training.id, None)

    def _on_trouble(self, work: Work) -> None:
        """It has failed, or nobody else was there: ask the directory for a new ticket, then wait longer each time."""
        why = work.why_left or work.last_words()
        if not is_directory(self._address) and not work.is_in and not self._folder.has_joined(work.training):
            raise GossipError(why)
        if time.monotonic() > work.began_at + TROUBLE_MAX_S:  # it has worked for long, so this trouble is a new one
            self._troubles.pop(work.training.id, None)
        count = self._troubles.get(work.training.id, (0, 0.0))[0] + 1
        wait_s = min(TROUBLE_MAX_S, TROUBLE_S * 2 ** (count - 2)) if count > 1 else 0.0
        self._troubles[work.training.id] = count, time.monotonic() + wait_s
        self._console.say(f'"{work.training.title}": {why}')
