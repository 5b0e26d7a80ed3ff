"""Starts a volunteer's training process ("node") at the lowest priority, reads its events, and stops it."""

import contextlib
import sys
import time
from collections import deque
from datetime import date
from pathlib import Path
from typing import NamedTuple

import psutil

from gossip.apps.volunteer.power_and_network import SATURATED_REPORTS
from gossip.apps.volunteer.runs import OpenRun
from gossip.apps.volunteer.status import State
from gossip.apps.volunteer.traffic import Meter, TrafficLog
from gossip.node.history import COMPLETED, Event
from gossip.node.naming import UNNAMED
from gossip.platforms.limits import available_cores
from gossip.platforms.priority import CpuThrottle, limit_cores, restore_session_priority, set_lowest_priority
from gossip.platforms.process.attached import AttachedProcesses, send_line
from gossip.platforms.process.processes import last_gossip_error, last_lines
from gossip.platforms.processes import ask_to_stop
from gossip.swarm.net.join import ADVICE

# How long a node may take to shut down before it is killed. It needs 2 s plus the time to save its model, and killing
# it loses about a minute of training.
SHUTDOWN_TIMEOUT_S = 15.0
EXIT_GRACE_S = 0.5  # time for a finished node to send its last messages
ALONE_TIMEOUT_S = 600.0  # a node without any peer for this long gives up on the run
# The shorter timeout for a node that resumes without a ticket, since its run may have ended or moved meanwhile.
FIRST_PEER_TIMEOUT_S = 30.0
EXIT_ALREADY_FINISHED = 3  # the node's exit status if the run in its folder has already finished


class Launch(NamedTuple):
    """The options with which a node process is started."""

    options: tuple[str, ...] = ()  # more options of `gossip node`
    has_lowest_priority: bool = True
    prefix: tuple[str, ...] = ()  # a wrapper command that is prepended to the node's command line
    share: float = 1.0  # the fraction of the machine's cores to use


class NodeProcess:
    """The subprocess that trains in one run. It always exits when this process does."""

    def __init__(
        self,
        run: OpenRun,
        processes: AttachedProcesses,
        run_dir: Path,
        traffic_log: TrafficLog,
        launch: Launch,
        use_long_timeout: bool = True,
    ) -> None:
        """Start the node.

        Args:
            run: The run to join.
            processes: Owns the subprocess and reads its events.
            run_dir: The node's folder. The node resumes if it exists.
            traffic_log: Records the node's traffic.
            launch: The node's options, priority and share of the cores.
            use_long_timeout: Wait ALONE_TIMEOUT_S for a first peer instead of FIRST_PEER_TIMEOUT_S.

        Raises:
            OSError: If the process cannot be started.
        """
        self.run = run
        self.samples = self.exchanges = self.members = 0
        self.is_training = False
        self.is_paused = False  # whether the run's owner has paused the run
        self.began_at = time.perf_counter()
        # The queueing delay of this machine's internet connection, from the node's latest status events.
        self.queue_delays_s = deque[float](maxlen=SATURATED_REPORTS)
        self._alone_timeout_s = ALONE_TIMEOUT_S if use_long_timeout else FIRST_PEER_TIMEOUT_S
        self.leave_reason = ""  # "" until the node is asked to leave
        self.result: Event = {}
        self._peer_seen_at = 0.0  # when the node last knew of another member
        self._log = run_dir.with_suffix(".log")
        self._traffic_log = traffic_log
        self._kill_at = 0.0
        command = [*launch.prefix, sys.executable, "-m", "gossip", "node", "--follow", "--run-dir", str(run_dir)]
        command += ["--name", UNNAMED, *launch.options]  # strangers do not learn the name of a volunteer's machine
        command += ["--join", "-"] if run.ticket else []
        self.meter = Meter(run_dir)
        cores = launch.share * available_cores()
        self._process = processes.start(run.id, command, self._log, threads=max(1, round(cores)), own_session=True)
        self.pid = self._process.pid
        process = psutil.Process(self.pid)
        limit_cores(process, cores)
        if launch.has_lowest_priority:
            set_lowest_priority(process)
        self._throttle = CpuThrottle(process, cores)
        if run.ticket:  # pass the secret ticket on standard input, because `ps` would show it in the arguments
            send_line(self._process, run.ticket.encode())

    def on_event(self, event: Event) -> None:
        self._traffic_log.add(self.meter.on_event(event), date.today())
        match event["event"]:
            case "status":
                self.is_training = event["phase"] in ("training", "settling", "paused")  # settling: final averaging
                self.is_paused = event["phase"] == "paused"
                self.queue_delays_s.append(event.get("queue_s", 0.0))
                if event["members"] > 1:
                    self._alone_timeout_s = ALONE_TIMEOUT_S
                if event["members"] > 1 or not self.members:  # the first status starts the timeout
                    self._peer_seen_at = time.perf_counter()
                self.samples = event["samples"]
                self.members = event["members"]
                self.exchanges = event["exchanges"] + event["exchanges_answered"]
            case "finished":
                # Everything is saved, so do not wait for Python's shutdown, which can take seconds on a busy machine.
                self.result = event
                self._kill_at = min(self._kill_at, time.perf_counter() + EXIT_GRACE_S)

    def poll(self) -> None:
        """Count the node's traffic, and kill the node if it leaves too slowly. Call several times a second."""
        self._traffic_log.add(self.meter.poll(), date.today())
        if self.leave_reason and time.perf_counter() > self._kill_at:
            self._process.kill()

    def on_exit(self) -> None:
        self._traffic_log.add(self.meter.close(), date.today())

    def throttle(self) -> float:
        """Enforce the node's share of the cores. Returns the seconds until the next call is due."""
        return self._throttle.poll(time.perf_counter())

    def leave(self, reason: str) -> None:
        """Ask the node to save and leave, and set a deadline for killing it. Further calls do nothing."""
        if not self.leave_reason:
            self.leave_reason = reason
            self._kill_at = time.perf_counter() + SHUTDOWN_TIMEOUT_S
            self._throttle.end()
            restore_session_priority(self.pid)
            with contextlib.suppress(PermissionError):  # macOS raises this if the process has just exited
                ask_to_stop(self.pid, with_group=True)  # also stops the node's compiler subprocesses

    @property
    def state(self) -> State:
        if self.leave_reason:
            return "leaving"
        if self.is_paused:
            return "paused"
        return "training" if self.is_training else "joining"

    @property
    def is_alone(self) -> bool:
        """Whether the node has had no peer for so long that the run must be over or unreachable."""
        return self.members == 1 and time.perf_counter() > self._peer_seen_at + self._alone_timeout_s

    @property
    def is_over(self) -> bool:
        """Whether the run has reached its end; known once the process has ended."""
        return self.result.get("outcome") in COMPLETED or self._process.returncode == EXIT_ALREADY_FINISHED

    def exit_reason(self) -> str:
        """Return one sentence that explains why the node exited on its own."""
        lines = last_lines(self._log)
        reason = last_gossip_error(lines) or self.result.get("why") or (lines or [""])[-1]
        # The error may advise asking another participant. Remove that advice, because a user who found the run in a
        # public listing does not know the participants.
        if self.run.entry_id:
            reason = reason.partition(ADVICE.removeprefix("."))[0]
        return reason or f"its node ended with exit status {self._process.returncode}"
