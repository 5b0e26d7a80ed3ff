"""Asks a swarm how it stands, as `gossip status` does, once none of its members runs in the board's folder.

Until then, the members' logs have everything. Pages never wait for the network: they get the last answer.
"""

import contextlib
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from gossip.apps.board.buttons import swarm_of_folders
from gossip.errors import GossipError
from gossip.node.find_swarm import swarm_files
from gossip.node.folder import RunFolder
from gossip.node.owner_client import connect_client
from gossip.node.status import Report, current_report, is_over

ASK_EVERY_S = 2.0
UNWATCHED_S = 30.0  # a connection is closed when no page has wanted its answers for this long
# The wait after a swarm has not answered. It doubles each time, since most such swarms are gone for good.
RETRY_FIRST_S, RETRY_MAX_S = 2.0, 600.0
CONNECTIONS_MAX = 16


@dataclass(slots=True)
class _Question:
    wanted_at: float = 0.0  # times are monotonic
    next_at: float = 0.0
    retry_s: float = RETRY_FIRST_S
    is_open: bool = False
    report: Report | None = None


class OtherMachines:
    """The latest reports of swarms that go on elsewhere. Thread-safe."""

    def __init__(self) -> None:
        self._questions: dict[Path, _Question] = {}  # by the run's first folder
        self._lock = threading.Lock()

    def report(self, folders: Sequence[Path]) -> Report | None:
        """Return the report of a run's live members, with its Unix time as "asked_at"; None while none answers."""
        now = time.perf_counter()
        with self._lock:
            question = self._questions.setdefault(folders[0], _Question())
            question.wanted_at = now
            is_due = not question.is_open and now >= question.next_at
            if is_due and sum(other.is_open for other in self._questions.values()) < CONNECTIONS_MAX:
                question.is_open = True
                threading.Thread(target=self._ask, args=(question, folders), name="status", daemon=True).start()
            return question.report

    def forget(self, folders: Sequence[Path]) -> None:
        """Start afresh with a run of which a member runs here again."""
        with self._lock:
            self._questions.pop(folders[0], None)

    def _ask(self, question: _Question, folders: Sequence[Path]) -> None:
        try:
            with contextlib.suppress(GossipError, OSError):
                self._follow(question, folders)
        finally:
            question.report = None
            question.next_at = time.perf_counter() + question.retry_s
            question.retry_s = min(RETRY_MAX_S, 2 * question.retry_s)
            question.is_open = False

    @staticmethod
    def _follow(question: _Question, folders: Sequence[Path]) -> None:
        swarm = swarm_of_folders(folders)
        own_keys = {bytes.fromhex(file.key) for folder in folders for file in swarm_files(RunFolder(folder))}
        if not (others := tuple(endpoint for endpoint in swarm.endpoints if endpoint[1] not in own_keys)):
            return
        with connect_client(replace(swarm, endpoints=others)) as client:
            while time.perf_counter() < question.wanted_at + UNWATCHED_S:
                if is_over(report := current_report(client, None, {})):
                    return
                question.report, question.retry_s = report | {"asked_at": time.time()}, RETRY_FIRST_S
                time.sleep(ASK_EVERY_S)
