"""Monitors the runs in the web dashboard, sends notifications, and intervenes when training goes wrong.

Notifications are sent with Apprise, which identifies each email, chat or phone destination by a URL. See
https://github.com/caronc/apprise for the formats.
"""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from gossip.apps.board import buttons
from gossip.apps.board.swarm_log import SwarmLog
from gossip.builtin.runs.folder import read_experiment
from gossip.errors import GossipError, MissingExtraError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.history import Event, RunHistory
from gossip.node.listing import Listing, marks
from gossip.node.merging import merged
from gossip.platforms.shell import install_extra
from gossip.util.web import proxy_for

POLL_EVERY_S = 5.0
SILENCE_TIMEOUT_S = 300.0  # a node that is silent for this long is reported
HALVINGS_MAX = 3  # an unhealthy run's learning rate is halved at most this many times

Notifier = Callable[[str, str], None]  # takes a title and a body; may raise any error of the service's client


def apprise_notifier(urls: Sequence[str]) -> Notifier:
    """Return a function that sends a notification to each of the Apprise URLs.

    Raises:
        MissingExtraError: If Apprise is not installed.
        SpecError: If Apprise does not recognise a URL.
    """
    try:
        import apprise
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"messages need Apprise: {install_extra('board')}") from error
    senders = []
    for url in urls:
        kind = url.partition("://")[0]
        sender = apprise.Apprise()
        if not sender.add(url):
            raise SpecError(f"--tell {kind}://...: no address that Apprise knows; expected a URL such as mailto://...")
        senders.append((kind, sender))

    def notify(title: str, text: str) -> None:
        failed = [f"{kind}://..." for kind, sender in senders if not sender.notify(title=title, body=text)]
        if failed:
            uses_http = not all(kind.startswith("mailto") for kind in failed)
            proxies = [proxy for scheme in ("http", "https") if uses_http and (proxy := proxy_for(scheme))]
            possible_causes = ", and ".join(("the address", "the network", *proxies))
            raise GossipError(f"{', '.join(failed)} did not accept the message; check {possible_causes}")

    return notify


class Watch:
    """Reports training problems ("finding" events), failed or silent nodes, and the end of each run."""

    def __init__(self, folder: Path, notify: Notifier, if_sick: str = "tell") -> None:
        """Create the monitor.

        Args:
            folder: The folder of runs.
            notify: Sends a notification.
            if_sick: The action for an unhealthy run whose owner's key is available: "tell" only notifies, "halve"
                halves the learning rate, and "stop" ends the run. A run's page can override this.
        """
        self._listing = Listing(folder)
        self._notify = notify
        self._unhealthy_action = if_sick
        self._logs: dict[str, SwarmLog] = {}  # the event logs of each active run, by run name
        self._seen_events: dict[str, set[tuple[object, ...]]] = {}  # by run name
        # (run, node) -> timestamp of the node's last status, and the monotonic time at which it was seen.
        self._last_status: dict[tuple[str, str], tuple[float, float]] = {}
        self._silent_nodes: set[tuple[str, str]] = set()
        self._halvings: dict[str, int] = {}  # run -> how often its learning rate has been halved

    def run(self) -> None:
        """Poll forever. Call this in a daemon thread."""
        while True:
            time.sleep(POLL_EVERY_S)
            try:
                self.poll(time.perf_counter())
            except Exception as error:  # one run's malformed files must not stop the monitoring thread
                print(f"the monitor could not check all runs: {error}", flush=True)

    def poll(self, now: float) -> None:
        """Check every run that is active, or was at the last poll. `now` is in monotonic seconds."""
        for row in self._listing.rows():
            name = row["id"]
            if row["state"] != "running" and name not in self._logs:
                continue
            is_new = name not in self._logs
            logs = self._logs.get(name) or SwarmLog()
            try:
                log = merged(logs.update(self._listing.folders(name)))
            except OSError:
                continue
            if is_new:
                self._catch_up(name, log)
            else:
                # Identify new events by key. Comparing timestamps would miss events if the clock is set back.
                for event in log.moments:
                    if _event_key(event) not in self._seen_events[name]:
                        self._on_event(name, event)
            self._report_silent(name, log, now)
            if row["state"] == "running":
                self._logs[name] = logs
                self._seen_events[name] = {_event_key(event) for event in log.moments}
            else:
                del self._logs[name], self._seen_events[name]
                self._try_notify(f"{name}: {row['state']}", _result(row))

    def _catch_up(self, name: str, log: RunHistory) -> None:
        """Handle a problem from before the first poll, unless the owner has sent a command since.

        Only findings with "is_certain" count: their evidence is strong enough to change or end the run.
        """
        events = [event for event in log.moments if event["event"] == "command" or event.get("is_certain")]
        if events and events[-1]["event"] == "finding":
            self._on_event(name, events[-1])

    def _on_event(self, name: str, event: Event) -> None:
        if event["event"] == "finding":
            action_note = self._intervene(name) if event.get("is_certain") else ""
            # A finding has an observation ("saw"), its interpretation ("means") and a suggested remedy ("try").
            self._try_notify(
                f"{name}: training may be going wrong",
                f"{event['node']}: {event['saw']}\n{event['means']}\nTry: {event['try']}{action_note}",
            )
        elif (end := event.get("outcome") or event["event"]) in ("failed", "killed"):
            self._try_notify(f"{name}: {event['node']} {end}", str(event.get("why") or ""))

    def _intervene(self, name: str) -> str:
        """Apply the configured action to an unhealthy run, and return a sentence to append to the notification."""
        run, *others = self._listing.folders(name)
        action = marks(run).get("if_sick") or self._unhealthy_action
        if action == "tell" or not buttons.has_owner_key(run):
            return ""
        try:
            if action == "stop":
                buttons.send_command(run, "stop", others=others)
                return "\nThe run was ended."
            if self._halvings.get(name, 0) < HALVINGS_MAX:
                rate = _learning_rate(run, others) / 2
                buttons.send_command(run, "set lr", f"{rate:g}", others)
                self._halvings[name] = self._halvings.get(name, 0) + 1
                return f"\nIts learning rate is {rate:g} now."
        except GossipError as error:
            return f"\nThe automatic intervention failed: {error}"
        return ""

    def _report_silent(self, name: str, log: RunHistory, now: float) -> None:
        for node in log.nodes.values():
            key = name, node.name
            status_time = float(node.status.get("t") or 0.0)
            if node.end or not status_time:
                continue
            if key not in self._last_status:
                self._last_status[key] = status_time, now - max(0.0, time.time() - status_time)
            elif self._last_status[key][0] != status_time:
                self._last_status[key] = status_time, now
            silent_s = now - self._last_status[key][1]
            if silent_s > SILENCE_TIMEOUT_S and key not in self._silent_nodes:
                self._silent_nodes.add(key)
                self._try_notify(
                    f"{name}: {node.name} is silent", f"It has sent no status for {silent_s / 60:.0f} minutes."
                )
            elif silent_s < SILENCE_TIMEOUT_S:
                self._silent_nodes.discard(key)

    def _try_notify(self, title: str, text: str) -> None:
        try:
            self._notify(title, text or title)
        except Exception as error:  # a failing notification service must not stop the monitoring thread
            print(f"a message was not delivered ({title}): {error}", flush=True)


def _event_key(event: Event) -> tuple[object, ...]:
    return event["t"], event["event"], event.get("kind")  # a member may get its name later


def _result(row: dict[str, Any]) -> str:
    accuracy = row["accuracy"]
    note = row.get("accuracy_note")
    if accuracy is None:
        return str(row["why"])
    return f"accuracy {accuracy:.1%}" + (f" ({note})" if note else "")


def _learning_rate(run: Path, others: Sequence[Path]) -> float:
    """Return the learning rate that the owner set last, or else the configured one. Raises GossipError."""
    events = merged(SwarmLog().update([run, *others])).moments
    if rates := [event["value"] for event in events if event["event"] == "command" and event.get("name") == "set lr"]:
        return float(rates[-1])
    folder = RunFolder(run)
    if not folder.description().is_program:
        return read_experiment(folder).train.learning_rate
    if rate := folder.notes().get("program", {}).get("learning_rate"):
        return float(rate)
    raise SpecError("gossip cannot see this program's learning rate; change it in the program")
