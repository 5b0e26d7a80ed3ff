"""One node that a guest runs: starts it below all other programs, follows its events, and has it leave."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections import deque
from datetime import date
from pathlib import Path
from typing import NamedTuple

import psutil

from gossip.apps.volunteer.power_and_network import FULL_REPORTS
from gossip.apps.volunteer.priority import Share, give_time_to_leave, keep_to, take_last_place
from gossip.apps.volunteer.runs import Training
from gossip.apps.volunteer.status import State
from gossip.apps.volunteer.traffic import Book, Meter
from gossip.history import Event
from gossip.net.join import ADVICE
from gossip.process.attached import AttachedProcesses, tell
from gossip.process.processes import error_in, last_lines

LEAVE_WITHIN_S = 15.0  # a node needs two seconds and the time to write its model; a killed one loses a minute's work
GOODBYE_S = 0.5  # for its last messages to be sent
LONELY_S = 600.0
# For a node that resumes without a ticket and meets nobody: its training may have ended or moved while it was away.
UNMET_S = 30.0
FINISHED_BEFORE = 3  # exit status where the run in the folder is over


class Launch(NamedTuple):
    """How a guest starts its nodes."""

    words: tuple[str, ...] = ()  # more options of `gossip node`
    is_last: bool = True  # at the lowest priority
    prefix: tuple[str, ...] = ()  # a program that runs the command after it


class Work:
    """A node at a training. Its process ends with ours, however that ends."""

    def __init__(
        self,
        training: Training,
        processes: AttachedProcesses,
        run: Path,
        *,
        cores: float,
        book: Book,
        root: Path,
        launch: Launch,
        is_patient: bool = True,
    ) -> None:
        """run: its folder, which is resumed where it is there. is_patient: see UNMET_S. Raises OSError."""
        self.training = training
        self.samples = self.exchanges = self.members = 0
        self.is_in = False  # whether it trains
        self.is_paused = False  # by the training's owner
        self.began_at = time.monotonic()
        self.queues_s = deque[float](maxlen=FULL_REPORTS)  # queueing delay of our line, by its latest reports
        self._patience_s = LONELY_S if is_patient else UNMET_S
        self.why_left = ""  # "": it goes on
        self.result: Event = {}
        self._company_at = 0.0  # when it last knew of another member
        self._log, self._book, self._end_at = run.with_suffix(".log"), book, 0.0
        command = [*launch.prefix, sys.executable, "-m", "gossip", "node", "--follow", "--run-dir", str(run)]
        command += launch.words
        command += ["--join", "-"] if training.ticket else []
        self._process = processes.start(training.id, command, self._log, threads=max(1, round(cores)), own_session=True)
        self.pid = self._process.pid
        process = psutil.Process(self.pid)
        keep_to(process, cores)
        if launch.is_last:
            take_last_place(process)
        self._share, self._meter = Share(process, cores), Meter(process, root)
        if training.ticket:  # through standard input, so that no list of processes shows it
            tell(self._process, training.ticket.encode())

    def on_event(self, event: Event) -> None:
        self._book.add(self._meter.on_event(event), date.today())
        match event["event"]:
            case "status":
                self.is_in = event["phase"] in ("training", "settling", "paused")
                self.is_paused = event["phase"] == "paused"
                self.queues_s.append(event.get("queue_s", 0.0))
                if event["members"] > 1:
                    self._patience_s = LONELY_S
                if event["members"] > 1 or not self.members:
                    self._company_at = time.monotonic()
                self.samples, self.members = event["samples"], event["members"]
                self.exchanges = event["exchanges"] + event["exchanges_answered"]
            case "finished":
                self.result = event  # all is saved: Python's own end may take seconds where others need the processor
                self._end_at = min(self._end_at, time.monotonic() + GOODBYE_S)

    def look(self) -> None:
        """Called some times a second."""
        self._book.add(self._meter.look(), date.today())
        if self.why_left and time.monotonic() > self._end_at:
            self._process.kill()

    def hold_back(self) -> float:
        """Keep it to its share of the cores. Returns in how many seconds that is due again."""
        return self._share.look(time.monotonic())

    def leave(self, why: str) -> None:
        """Ask it to save and leave; where that takes too long it is killed. A second call does nothing."""
        if not self.why_left:
            self.why_left, self._end_at = why, time.monotonic() + LEAVE_WITHIN_S
            self._share.end()
            give_time_to_leave(self.pid)
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.killpg(self.pid, signal.SIGTERM)  # those that compile for it, too

    def per_s(self) -> float:
        """Bytes that pass in a second."""
        return self._meter.per_s()

    @property
    def state(self) -> State:
        if self.why_left:
            return "leaving"
        return "paused" if self.is_paused else "training" if self.is_in else "joining"

    @property
    def is_lonely(self) -> bool:
        """Whether nobody else has been there for long: the training is over, or lost."""
        return self.members == 1 and time.monotonic() > self._company_at + self._patience_s

    @property
    def is_over(self) -> bool:
        """Whether the training has reached its end; known once the process has ended."""
        return self.result.get("outcome") == "finished" or self._process.returncode == FINISHED_BEFORE

    def last_words(self) -> str:
        """Why it has ended by itself, in one sentence."""
        lines = last_lines(self._log)
        why = error_in(lines) or self.result.get("why") or (lines or [""])[-1]
        if self.training.entry_id:  # whoever came by a directory knows no member to ask
            why = why.partition(ADVICE.removeprefix("."))[0]
        return why or f"its node ended with exit status {self._process.returncode}"
