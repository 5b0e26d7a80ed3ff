"""Helpers that kill a node with SIGKILL, restart it from its run folder, and check each restart."""

import json
import random
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from gossip.node.history import Event
from harness.live.processes import EventTail, GossipProcess, wait_until

CHECKPOINT_INTERVAL_S = 1.0
SLACK_S = 2.0  # allowance for a save's duration, and for a late timer on a busy machine
EARLY_KILL_SHARE = 0.2  # fraction of kills that happen during start-up, which takes about a second
START_S = 1.5  # an early kill comes at most this long after the process started
TRAINING_S_MAX = 3.0  # any other kill comes at most this long after training started
PROGRESS_EVERY = 10  # print progress after this many kills


class Incarnation:
    """One process in a run folder, from its start to its kill."""

    def __init__(self, tail: EventTail, process: GossipProcess, first_event: int = 0) -> None:
        """Track a process. `first_event` is the number of events that were in the log when it started."""
        self.process = process
        self._tail = tail
        self._first_event = first_event

    @classmethod
    def start(cls, tail: EventTail, *args: str | Path, **options: Any) -> Incarnation:
        """Start a process with these arguments. `options` are passed to GossipProcess."""
        tail.read()
        return cls(tail, GossipProcess(*args, "--json", **options), len(tail.events))

    @property
    def is_first(self) -> bool:
        return self._first_event == 0

    @property
    def events(self) -> list[Event]:
        """The events of this process."""
        self._tail.read()
        return self._tail.events[self._first_event :]

    def wait_for(self, *names: str, within_s: float = 60.0) -> Event | None:
        """Wait for an event with one of these names and return it, or return None if the process exits first."""
        unseen = self._tail.events[self._first_event :]

        def poll() -> Event | bool:
            has_finished = self.process.process.poll() is not None
            unseen.extend(self._tail.read())
            match = next((event for event in unseen if event["event"] in names), None)
            unseen.clear()
            return match or has_finished

        match = wait_until(poll, within_s, f"{names} of {self.process.run}")
        return match if isinstance(match, dict) else None

    def survives(self, seconds: float) -> bool:
        """Wait for `seconds`, and return whether the process is still running."""
        try:
            self.process.process.wait(seconds)
        except subprocess.TimeoutExpired:
            return True
        return False

    def kill(self) -> LostWork | None:
        """Kill the process, and return the work that was lost, or None if the run had already finished."""
        self.process.process.kill()
        killed_at = time.time()
        has_finished = self.process.process.wait() == 0
        self.process.close()
        assert has_finished or self.process.process.returncode == -9, self.process.diagnostics()
        return None if has_finished else LostWork.from_events(self.events, killed_at)


class LostWork:
    """The training that a kill has destroyed, because no checkpoint contained it yet."""

    def __init__(self, lost_s: float, write_s: float, late_s: float, silent_s: float) -> None:
        self.lost_s = lost_s  # time since the last checkpoint's state was captured
        self.write_s = write_s  # duration of this process's slowest checkpoint write
        self.late_s = late_s  # the longest delay from a checkpoint being due to its being requested
        # Time from the last event to the kill. A node in a swarm logs many events a second, so a large value means that
        # it was starved of CPU time, or that a step took that long.
        self.silent_s = silent_s

    @classmethod
    def from_events(cls, events: list[Event], killed_at: float) -> LostWork:
        """Compute the lost work from the events of the killed process."""
        saved = [event for event in events if event["event"] == "checkpoint_saved"]
        training_starts = [event["t"] for event in events if event["event"] == "training"]
        last_saved_at = saved[-1]["t"] - saved[-1].get("seconds", 0.0) if saved else (training_starts or [killed_at])[0]
        writes, delays = ([event.get(key, 0.0) for event in saved] for key in ("seconds", "late_s"))
        silent_s = killed_at - events[-1]["t"] if events else 0.0
        return cls(killed_at - last_saved_at, max(writes, default=0.0), max(delays, default=0.0), silent_s)


class LostWorkLog:
    """Collects the work lost in all kills."""

    def __init__(self) -> None:
        self._losses: list[LostWork] = []
        self.longest_s = 0.0

    def add(self, loss: LostWork) -> None:
        self._losses.append(loss)
        self.longest_s = max(self.longest_s, loss.lost_s)
        if len(self._losses) % PROGRESS_EVERY == 0:
            print(f"{len(self._losses)} kills, at most {self.longest_s:.2f} s lost", file=sys.stderr, flush=True)

    def __len__(self) -> int:
        return len(self._losses)

    def report(self) -> dict[str, Any]:
        """Summarize the lost time, and possible causes of the worst case: slow saves, late saves, or a stall.

        The "worst_" keys describe the kill that lost the most time. The "longest_" keys are maxima over all kills.
        "beyond_interval" counts the kills that lost more than one checkpoint interval.

        The causes may not explain all of the lost time. No event records the time that a checkpoint waits for the
        current step or for the writer thread, or the duration of a save that the kill interrupted.
        """
        worst = max(self._losses, key=lambda loss: loss.lost_s)
        return {
            "longest_lost_s": round(worst.lost_s, 3),
            "median_lost_s": round(statistics.median(loss.lost_s for loss in self._losses), 3),
            "beyond_interval": sum(loss.lost_s > CHECKPOINT_INTERVAL_S for loss in self._losses),
            "worst_beyond_interval_s": round(max(0.0, worst.lost_s - CHECKPOINT_INTERVAL_S), 3),
            "worst_write_s": round(worst.write_s, 3),
            "worst_late_s": round(worst.late_s, 3),
            "worst_silent_s": round(worst.silent_s, 3),
            "longest_write_s": round(max(loss.write_s for loss in self._losses), 3),
            "longest_late_s": round(max(loss.late_s for loss in self._losses), 3),
        }


def wait_for_random_moment(rng: random.Random, incarnation: Incarnation) -> bool:
    """Wait until a random moment of start-up or training. Return False if the process has exited by then."""
    is_early = rng.random() < EARLY_KILL_SHARE
    start_s = rng.uniform(0, START_S)
    training_s = rng.uniform(0, TRAINING_S_MAX)
    if is_early:
        return incarnation.survives(start_s)
    return incarnation.wait_for("training") is not None and incarnation.survives(training_s)


def split_by_incarnation(events: list[Event]) -> list[list[Event]]:
    """Split a node's events into one list for each `started` event."""
    starts = [n for n, event in enumerate(events) if event["event"] == "started"]
    return [events[first:end] for first, end in zip(starts, [*starts[1:], None], strict=True)]


def check_restarts(events: list[Event]) -> None:
    """Assert that each restart keeps the key, raises the incarnation number, and restores the newest checkpoint."""
    histories = split_by_incarnation(events)
    started = [incarnation[0] for incarnation in histories]
    assert len({event["key"] for event in started}) == 1
    incarnations = [event["incarnation"] for event in started]
    assert incarnations == sorted(set(incarnations)), incarnations
    bad = [event for event in events if event["event"] in ("checkpoint_refused", "checkpoint_failed")]
    assert not bad, json.dumps(bad[:3])
    saved_step = 0
    for incarnation in histories:
        restored_step = next((event["step"] for event in incarnation if event["event"] == "restored"), None)
        assert restored_step is None or restored_step >= saved_step, f"restored {restored_step}, saved {saved_step}"
        has_trained = any(event["event"] == "training" for event in incarnation)
        assert restored_step is not None or not saved_step or not has_trained, f"nothing restored, saved {saved_step}"
        saved_step = max(
            [saved_step, *(event["step"] for event in incarnation if event["event"] == "checkpoint_saved")]
        )
