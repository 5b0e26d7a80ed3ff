"""The main loop of `gossip volunteer`: finds a run, trains in it while the pause policy allows, and resumes later.

The command is given either a directory, or the ticket of a single run.
"""

import shutil
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import date, datetime

from gossip.apps.directory.client import is_url
from gossip.apps.directory.contacts import REFRESH_S
from gossip.apps.volunteer.console import StatusConsole
from gossip.apps.volunteer.node_process import Launch, NodeProcess
from gossip.apps.volunteer.pause_policy import Pause, PausePolicy
from gossip.apps.volunteer.power_and_network import is_saturated
from gossip.apps.volunteer.rendezvous import has_published_experiment, report, with_reported_contacts
from gossip.apps.volunteer.runs import (
    OpenRun,
    RunStore,
    available_runs,
    choose,
    describe_shortfall,
    is_directory,
    run_source_id,
)
from gossip.apps.volunteer.status import State, VolunteerStatus
from gossip.apps.volunteer.traffic import ByteCounts, TrafficLog
from gossip.errors import GossipError
from gossip.node.history import Event, parse_event
from gossip.platforms.desktop import reload_time_zone
from gossip.platforms.limits import available_memory
from gossip.platforms.process.attached import AttachedProcesses
from gossip.platforms.signals import on_signals
from gossip.swarm.protocol.run_state.commands import BANNED

POLL_EVERY_S = 0.25  # short, because training must stop within two seconds of the user's key press
RETRY_S = 600.0  # the wait before retrying when the connection is saturated or the directory has no open run
NO_PEERS_REASON = "there are no other members"
# The first and the longest wait before rejoining a run after a failure. The wait doubles with each failure.
BACKOFF_S, BACKOFF_MAX_S = 60.0, 3600.0
# The number of attempts to rejoin a run that the directory no longer lists. They span hours, so the run has probably
# ended if all fail.
UNLISTED_RETRIES_MAX = 12
WRONG_EXPERIMENT = "a member has sent an experiment other than the published one"
REPORT_AFTER_S = 20.0  # delay before the first address report; by then the node knows whether it is reachable
DIRECTORY_REQUEST_BYTES = ByteCounts(
    3_000, 12_000
)  # a generous estimate for one directory request with its TLS handshake
# Packet headers add this fraction to a download's size, and the acknowledgements sent back are at most the same
# fraction.
HEADERS_SHARE = 0.05
SLOW_START_S = 60.0  # if joining takes longer than this, the user is told why
NO_PAUSE = Pause("", "")


@dataclass(eq=False)
class Supervisor:
    """Starts and stops this machine's node. Decisions are made on one thread, and the node is a subprocess."""

    address: str  # a directory's address, or a ticket
    store: RunStore
    policy: PausePolicy
    traffic_log: TrafficLog
    console: StatusConsole
    launch: Launch
    key: str = ""  # the directory's access key
    on_poll: Callable[[Supervisor], object] = lambda supervisor: None  # called after each poll

    def __post_init__(self) -> None:
        self._processes = AttachedProcesses()
        self.node: NodeProcess | None = None
        self._previous_node: NodeProcess | None = None
        self._wait_reason = ""
        self._wait_until = 0.0  # monotonic time
        self._failures: dict[str, tuple[int, float]] = {}  # run id -> (failure count, time of the next attempt)
        self._next_report_at = 0.0
        self._has_read_directory = False  # the directory has answered once, so its address is right
        self._has_explained_slow_start = self._is_stopping = False

    def run(self) -> None:
        """Loop until a stop signal arrives or, if given a ticket, until that run ends. Raises GossipError."""
        try:
            with on_signals(self._on_signal, signal.SIGINT, signal.SIGTERM):
                while not self._is_stopping or self.node:
                    self._poll()
                    self.on_poll(self)
                    self._read_events()
        finally:
            self._processes.kill()
            self.traffic_log.write()

    def end(self) -> None:
        """Stop permanently, once the node has saved its work."""
        self._is_stopping = True

    def _on_signal(self, number: int, frame: object) -> None:
        if self._is_stopping:
            raise SystemExit(128 + number)  # a second signal exits immediately
        self.end()

    # -- Polling ---------------------------------------------------------------------------------------

    def _poll(self) -> None:
        reload_time_zone()  # a laptop's time zone can change while this process runs
        now = datetime.now()
        node = self.node
        pause = Pause("you stopped it", "you start it again") if self._is_stopping else self._pause_reason(now)
        if node is not None:
            if pause is not None:
                node.leave(pause.why)
            elif node.is_alone:
                node.leave(NO_PEERS_REASON)
            node.poll()
            self._explain_slow_start(node)
            self._report_address(node)
        elif pause is None:
            self._start_node()
            pause = self._backoff_pause()
        if self.node is not None:
            self._show(self.node.state)
        elif pause is not None:
            self._show("resting", pause)  # this machine waits; "paused" would mean that the run's owner paused the run

    def _explain_slow_start(self, node: NodeProcess) -> None:
        if not (self._has_explained_slow_start or node.members) and time.perf_counter() > node.began_at + SLOW_START_S:
            self._has_explained_slow_start = True
            hint = ""
            if self.launch.has_lowest_priority:
                hint = "; other programs come first unless you add --priority normal"
            self.console.say(f"still preparing: the first start downloads data and compiles{hint}")

    def _report_address(self, node: NodeProcess) -> None:
        """Report the node's address to the directory, on a thread so that user input is still noticed."""
        if (
            node.is_training
            and node.members > 1
            and is_url(self.address)
            and time.perf_counter() >= self._next_report_at
        ):
            self._next_report_at = time.perf_counter() + REFRESH_S
            self.traffic_log.add(DIRECTORY_REQUEST_BYTES, date.today())
            args = self.address, self.key, node.run, self.store.run_path(node.run)
            threading.Thread(target=report, args=args, name="report", daemon=True).start()

    def _pause_reason(self, now: datetime) -> Pause | None:
        bytes_per_s = self.node.meter.bytes_per_s() if self.node else 0.0
        return self.policy.pause_reason(now, bytes_per_s, is_running=self.node is not None) or self._backoff_pause()

    def _backoff_pause(self) -> Pause | None:
        left_s = self._wait_until - time.perf_counter()
        if left_s <= 0:
            return None
        return Pause(self._wait_reason, time.strftime("%H:%M", time.localtime(time.time() + left_s)))

    def _start_backoff(self, reason: str, seconds: float = RETRY_S) -> None:
        """Pause for `seconds`, and show `reason` to the user meanwhile."""
        self._wait_reason = reason
        self._wait_until = time.perf_counter() + seconds

    def _show(self, state: State, pause: Pause = NO_PAUSE) -> None:
        """Show the state, with the counts of the current node, or else of the previous one."""
        sent, received = self.traffic_log.usage("month", date.today())
        reason = self.node.leave_reason if self.node else pause.why
        status = VolunteerStatus(state=state, bytes_sent=sent, bytes_received=received, why=reason, until=pause.until)
        if node := self.node or self._previous_node:
            status = replace(
                status, title=node.run.title, members=node.members, samples=node.samples, exchanges=node.exchanges
            )
        self.console.show(status)

    # -- Choosing a run --------------------------------------------------------------------------------

    def _start_node(self) -> None:
        """Start a node if there is a run to join. Raises GossipError if the address is wrong."""
        run = self._choose_run()
        if run is None:
            return
        self.store.save(run, run_source_id(self.address))
        self.store.reset_network_options(run)
        use_long_timeout = bool(run.ticket) or run.id in self._failures
        run_dir = self.store.run_path(run)
        self.node = NodeProcess(run, self._processes, run_dir, self.traffic_log, self.launch, use_long_timeout)

    def _choose_run(self) -> OpenRun | None:
        """Return a previously joined run, which needs no directory, or else the directory's best run."""
        joined_runs = self.store.joined_runs(run_source_id(self.address))
        resumable = [run for run in joined_runs if not run.is_over and run.id not in self._failures]
        if resumable:
            return resumable[0]
        if is_directory(self.address):
            self._show("looking")
        received: list[int] = []
        try:
            listed_runs = available_runs(self.address, self.key, self.console.say, received.append)
        except GossipError as error:
            if not (joined_runs or self._has_read_directory):
                raise
            if run := self._retry_unlisted(joined_runs):
                return run
            self._start_backoff(str(error))
            return None
        finally:  # count even a failed download, since a long list takes megabytes
            self._count_download(sum(received))
        self._has_read_directory = True
        now = time.perf_counter()
        finished_ids = {candidate.id for candidate in joined_runs if candidate.is_over}
        unfinished_runs = [candidate for candidate in listed_runs if candidate.id not in finished_ids]
        ready_runs = [  # the runs whose next attempt is due
            candidate for candidate in unfinished_runs if self._failures.get(candidate.id, (0, 0.0))[1] <= now
        ]
        free_bytes = available_memory(), shutil.disk_usage(self.store.path).free
        if run := choose(ready_runs, joined_runs, *free_bytes):
            # Alternate between the peer addresses in the ticket and the addresses that members have reported to the
            # directory, so that joining works even if one of the two lists is bad.
            use_reported_contacts = self._failures.get(run.id, (0, 0.0))[0] % 2 == 1  # after an odd number of failures
            return with_reported_contacts(self.address, self.key, run) if use_reported_contacts else run
        listed_ids = {candidate.id for candidate in listed_runs}
        if run := self._retry_unlisted([candidate for candidate in joined_runs if candidate.id not in listed_ids]):
            return run
        if ready_runs:
            self._start_backoff(f"none of {len(ready_runs)} runs fits: {describe_shortfall(ready_runs, *free_bytes)}")
        elif unfinished_runs:
            next_s = min(self._failures[candidate.id][1] for candidate in unfinished_runs) - now
            self._start_backoff("no open run can be joined now", min(RETRY_S, next_s))
        elif is_directory(self.address):
            self._start_backoff("the directory has no run that this machine can join now")
        else:  # the ticket's only run is over
            if self._previous_node is None:
                self.console.show(VolunteerStatus(state="over", title=listed_runs[0].title))
            self.end()
        return None

    def _count_download(self, size: int) -> None:
        if size:
            headers = round(size * HEADERS_SHARE)
            self.traffic_log.add(DIRECTORY_REQUEST_BYTES.plus(ByteCounts(headers, size + headers)), date.today())

    def _retry_unlisted(self, joined_runs: list[OpenRun]) -> OpenRun | None:
        """Return a joined run that is due for a retry. It may still be running although no directory lists it."""
        for run in joined_runs:
            count, due_at = self._failures.get(run.id, (0, 0.0))
            if not run.is_over and count < UNLISTED_RETRIES_MAX and due_at <= time.perf_counter():
                return run
        return None

    # -- The node's events -----------------------------------------------------------------------------

    def _read_events(self) -> None:
        """Handle the node's events until the next poll is due."""
        until = time.perf_counter() + POLL_EVERY_S
        while (left_s := until - time.perf_counter()) > 0:
            due_s = self.node.throttle() if self.node else left_s
            for _, line in self._processes.read(min(left_s, due_s)):
                if line is None:
                    self._on_exit()
                elif event := parse_event(line.decode(errors="replace")):
                    self._on_event(event)

    def _on_event(self, event: Event) -> None:
        assert self.node is not None
        self.node.on_event(event)
        if event["event"] == "prepared":
            self._next_report_at = time.perf_counter() + REPORT_AFTER_S
        elif event["event"] == "started":
            self.store.save_title_as_note(self.node.run)
            if not has_published_experiment(self.node.run, self.store.run_path(self.node.run)):
                self.node.leave(WRONG_EXPERIMENT)
        elif event["event"] == "notice":
            self.console.say(event["line"])
        elif event["event"] == "meeting_point_lost":
            self.console.say(f"the meeting point {event['point']} cannot be reached: {event['why']}")
        elif is_saturated(self.node.queue_delays_s):
            self._start_backoff("the connection is saturated")

    def _on_exit(self) -> None:
        assert self.node is not None
        node = self.node
        self.node = None
        self._previous_node = node
        node.on_exit()
        if node.leave_reason == WRONG_EXPERIMENT:
            self.store.delete_if_no_checkpoint(node.run)
            self._on_failure(node)
        elif node.result.get("why") == BANNED:
            if not is_directory(self.address):
                raise GossipError(f"{BANNED}; this machine can help other runs")
            self.store.save(node.run, run_source_id(self.address), is_over=True)
            self.console.say(f'"{node.run.title}": {BANNED}')
        elif node.is_over:
            self.store.save(node.run, run_source_id(self.address), is_over=True)
            self._show("over")
        elif node.leave_reason in ("", NO_PEERS_REASON):
            self._on_failure(node)
        elif node.members > 1:
            self._failures.pop(node.run.id, None)

    def _on_failure(self, node: NodeProcess) -> None:
        """Schedule a retry with a new ticket and exponential back-off, after the node failed or found no peers."""
        reason = node.leave_reason or node.exit_reason()
        if not is_directory(self.address) and not node.is_training and not self.store.has_joined(node.run):
            raise GossipError(reason)
        if time.perf_counter() > node.began_at + BACKOFF_MAX_S:  # the node ran for long, so reset the backoff
            self._failures.pop(node.run.id, None)
        count = self._failures.get(node.run.id, (0, 0.0))[0] + 1
        wait_s = min(BACKOFF_MAX_S, BACKOFF_S * 2 ** (count - 2)) if count > 1 else 0.0
        self._failures[node.run.id] = count, time.perf_counter() + wait_s
        self.console.say(f'"{node.run.title}": {reason}')
