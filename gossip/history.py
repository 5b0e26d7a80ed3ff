"""Reads events.jsonl, the record of a run: what each node does, how far it has come, and how it ended.

Whatever shows a run asks here, so that all say the same: consoles, `gossip status`, the board, deployments, analysis.
Uses the standard library only: what runs on hosts is sent there as source, and this file with it.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Event = dict[str, Any]

OLDER_KEPT = 2  # full files that are kept beside events.jsonl
COMPLETED = ("finished", "cut off")  # a node trained to the end of the run: with the swarm, or without a link to it
GONE = ("left", "killed", "failed")  # it ended before the run was over
ENDS = (*COMPLETED, *GONE)
LATE_PROGRESS = 0.02  # a node that starts to train after this share of the run joined late; the picture marks it
RECENT = 4  # statuses from which rates are taken
NUMBERS = (int, float)
REAL_S = 1e9  # events with earlier times are simulated: that clock begins at 0
SAME = 0.05  # nodes agree on the swarm's samples about as well
NAMES_SHOWN = 12  # of classes, in one line
OWN_COPIES = "each member's own copy on its own samples, not the common model"

# Events that only a living node writes.
SIGNS_OF_LIFE = ("started", "status", "ready", "training", "resumed", "paused", "settling")
# Events that a person may want to see in the story of a run. KEPT_LONGEST are those that somebody has to act on.
MOMENTS = (
    "started", "training", "paused", "resumed", "settling", "killed", "finished", "failed", "finding", "command",
    "far_behind", "restored", "member_dead", "partition_suspected", "checkpoint_failed", "backup_failed", "disk_limit",
    "cut_off", "reconnected", "accepted_again", "replacing_model",
)  # fmt: skip
KEPT_LONGEST = ("finding", "command")
MOMENTS_MAX, POINTS_MAX = 400, 1_000  # kept per run, and per curve
OF_CURVES = ("t", "step", "samples", "bytes_sent", "bytes_received", "loss", "samples_per_s")  # kept of old statuses
OF_LAST_POINT = ("t", "node", "event", "accuracy", "looked_at", "step", "samples", "swarm_samples", "bytes_sent")

# Most lines of a long run are `status`, one per node and second. Up to WHOLE_BYTES every line is parsed. Of a longer
# file, only all other events that tell something, and about STATUSES_READ statuses.
WHOLE_BYTES, STATUSES_READ = 8 << 20, 6_000
PRESENT_BYTES = 256 << 10  # at the end of a long file, where every line is parsed: some seconds of a large swarm
# Where only the present is asked for, less is read of whatever is longer than its end: how each node began, went on and
# ended, and PRESENT_STATUSES statuses, for figures that are not measured again.
PRESENT_STATUSES = 600


def _lines_with(*names: str) -> re.Pattern[bytes]:
    return re.compile(rb'"event":"(?:%b)"' % "|".join(names).encode())


_TOLD = _lines_with(*MOMENTS, "evaluated", "metrics", "ready", "link_up", "link_down")
_PRESENT = _lines_with(*(name for name in SIGNS_OF_LIFE if name != "status"), *ENDS, "restored")
# Events after which a node says no more, or only that it is paused: its last status is read too.
_SILENCED = tuple(f'"event":"{name}"'.encode() for name in ("killed", "failed", "paused"))


@dataclass(slots=True)
class NodeHistory:
    """The history of one node. Times are those of its events, in seconds.

    A figure that is not measured again keeps its last value. What was never measured is missing.
    """

    name: str
    shard: int = 0
    began_at: float = 0.0  # its latest start
    curve_max: int = RECENT  # so many `statuses` are kept, or up to twice as many, evenly spread
    key: str = ""  # the short one, by which peers name it
    address: str = ""
    phase: str = "started"
    heard_at: float = 0.0
    figures: Event = field(default_factory=dict)  # the latest of each, from statuses, evaluations and the result
    status: Event = field(default_factory=dict)  # the last one
    statuses: list[Event] = field(default_factory=list)  # OF_CURVES of each
    points: list[Event] = field(default_factory=list)  # evaluations, and figures that a job has printed
    links: set[str] = field(default_factory=set)  # the short keys of the peers with which one is up
    relayed: set[str] = field(default_factory=set)  # those of `links` whose bytes a meeting point copies
    is_late: bool = False  # it joined a run under way
    joined_at: float | None = None  # when it started to train
    ended_at: float | None = None
    end: str = ""  # one of ENDS; "" while it runs
    why: str = ""  # the reason, where it failed
    result: Event | None = None  # its `finished` event

    @property
    def state(self) -> str:
        """How it ended, or what it does."""
        return self.end or self.phase

    def per_s(self, name: str) -> float:
        """Growth of a count over the last statuses; 0 for a node that has ended."""
        if self.end or len(self.statuses) < 2:
            return 0.0
        first, last = self.statuses[-RECENT:][0], self.statuses[-1]
        seconds = last["t"] - first["t"]
        return max(0.0, (last.get(name, 0) - first.get(name, 0)) / seconds) if seconds > 0 else 0.0

    def on_event(self, event: Event) -> None:
        """Take the node's next event."""
        name, at = event["event"], event["t"]
        self.heard_at = max(self.heard_at, at)
        if self.end and name in SIGNS_OF_LIFE:
            if self.ended_at is None or at <= self.ended_at:  # from before its end, but heard of later
                return
            self._begin(at)
        match name:
            case "started":
                self.key, self.address = event.get("key", ""), event.get("address", "")
                if at > self.began_at:  # else it is repeated: a new file begins with what an older one has told
                    self._begin(at)
            case "status":
                self._on_status(measured(event))
            case "training" | "resumed":
                self.phase = "training"
                if self.joined_at is None:
                    self.joined_at, self.is_late = at, event.get("progress", 0.0) > LATE_PROGRESS
            case "ready" | "paused" | "settling":
                self.phase = name
            case "evaluated" | "metrics":
                self._on_point(measured(event))
            case "restored":
                self.figures |= event
            case "link_up":
                self.links.add(event.get("peer", ""))
                (self.relayed.add if event.get("route") == "relayed" else self.relayed.discard)(event.get("peer", ""))
            case "link_down":
                self.links.discard(event.get("peer", ""))
                self.relayed.discard(event.get("peer", ""))
            case "killed" | "failed":
                self._on_end(name, at, event.get("why"))
            case "finished":
                self._on_result(measured(event))

    def _begin(self, at: float) -> None:
        self.began_at, self.phase = at, "started"
        self.end, self.ended_at, self.why, self.result = "", None, "", None
        self.links.clear()
        self.relayed.clear()

    def _on_status(self, status: Event) -> None:
        has_trained = status.get("samples_per_s") and status.get("step", 0) > self.status.get("step", 0)
        if status.get("loss") == 0 and not has_trained:  # versions before 0.3.0 wrote 0 where nothing was trained
            del status["loss"]
        self.phase = status.get("phase", self.phase)
        self.status = status
        self.figures |= status
        _append(self.statuses, {key: status[key] for key in OF_CURVES if key in status}, self.curve_max)

    def _on_point(self, point: Event) -> None:
        self.figures |= point
        _append(self.points, point, POINTS_MAX)

    def _on_result(self, result: Event) -> None:
        self.result = result
        self.figures |= result | {"step": result.get("steps", self.figures.get("step", 0))}
        if accuracy_of(result) is None:
            self.figures.pop("accuracy", None)  # that of an earlier model
        loss = {"held_out_loss": result["held_out_loss"]} if "held_out_loss" in result else {}
        if loss or accuracy_of(result) is not None:
            self._on_point({key: self.figures[key] for key in OF_LAST_POINT if key in self.figures} | loss)
        end = result.get("outcome", "finished")
        self._on_end(end, result["t"], result.get("why") if end == "failed" else "")

    def _on_end(self, end: str, at: float, why: str | None) -> None:
        self.end, self.ended_at, self.why = end, at, why or ""
        self.links.clear()
        self.relayed.clear()
        for name in ("samples_per_s", "links", "relayed_links"):
            self.figures.pop(name, None)


def has_model(result: Event) -> bool:
    """Whether a node ended with a trained model: trained by itself, or received from the swarm."""
    return bool(result.get("has_model") or result.get("steps"))


def accuracy_of(result: Event) -> float | None:
    """That of a node's model, or the mean of a swarm's; None where it was not measured, or the model is untrained."""
    is_untrained = result.get("steps") == 0 and not has_model(result)
    return None if is_untrained else measured(result).get("accuracy_mean", measured(result).get("accuracy"))


def accuracy_note(figures: Event) -> str:
    """What has to be said beside the accuracy of a result or a status; "" for nothing."""
    return "; ".join(filter(None, (cut_off_note(figures), _own_data_note(figures))))


def cut_off_note(figures: Event) -> str:
    """Says so where a node's result or status, or the result of many nodes, is of a model that was trained alone."""
    if isinstance(names := figures.get("cut_off"), list) and names:
        return f"{some_of([str(name) for name in names])} ended cut off from the other members"
    if not (members := figures.get("cut_off_from")):
        return ""
    others = f"{members} member{'' if members == 1 else 's'}"
    if "outcome" in figures and figures.get("event") != "status":
        return f"ended cut off from {others}, so this is not the swarm's result"
    return f"cut off from {others}, so this is not the swarm's model"


def _own_data_note(figures: Event) -> str:
    """What an accuracy leaves out where members have data of their own."""
    kind, untested = figures.get("accuracy_of"), figures.get("untested")
    if kind == "own_copies":
        return OWN_COPIES
    found = (
        {name: each for name, each in untested.items() if isinstance(each, dict)} if isinstance(untested, dict) else {}
    )
    whole = [name for name, each in found.items() if not each.get("in_part")]
    partly = [name for name, each in found.items() if each.get("in_part")]
    parts = (
        "only this member's copy, on its own samples" if kind == "own_copy" else "",
        f"not tested: {some_of(whole)}" if whole else "",
        f"tested in part: {some_of(partly)}" if partly and kind != "own_copy" else "",
    )
    return "; ".join(part for part in parts if part)


def some_of(names: list[str]) -> str:
    """The first NAMES_SHOWN with commas between, and how many more there are."""
    more = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {more:,} more" if more > 0 else "")


def measured(event: Event) -> Event:
    """The event without figures that nobody has measured: null, or -1 for an accuracy."""
    found = dict(event)
    for name in ("accuracy", "accuracy_mean", "loss", "held_out_loss"):
        if name in found and (not isinstance(found[name], NUMBERS) or (found[name] < 0 and name == "accuracy")):
            del found[name]
    if found.get("looked_at") == 0:  # a training loop of one's own tells the loss that it trains with
        found.pop("held_out_loss", None)
    return found


def _append(events: list[Event], event: Event, most: int) -> None:
    """Keep at most so many: every second one goes when there are twice as many, so the curve keeps its shape."""
    events.append(event)
    if len(events) >= 2 * most:
        del events[1:-1:2]


def _mean(values: list[float]) -> float:
    return sum(values) / len(values)


# Figures of a whole swarm: how to combine those of its nodes.
FIGURES: dict[str, Callable[[list[float]], float]] = {
    "accuracy": _mean, "loss": _mean, "held_out_loss": _mean, "progress": max, "swarm_samples": max,
    "samples_per_s": sum,
}  # fmt: skip


class RunHistory:
    """The history of a run's nodes. Call `update` to read what is new in its events.jsonl, or give it each event."""

    def __init__(self, path: Path, only_present: bool = False) -> None:
        """only_present: of a long file read what tells where each node stands. Curves and moments have gaps then."""
        self._path = path
        self._only_present = only_present
        self._forget()

    def _forget(self) -> None:
        self._ends: dict[int, int] = {}  # by inode: up to which byte a file was read
        self.nodes: dict[str, NodeHistory] = {}
        self.moments: list[Event] = []
        self.first = self.last = 0.0  # times of events

    # -- What it tells -------------------------------------------------------------------------------

    @property
    def figures(self) -> dict[str, float]:
        """The swarm's latest; for a job, whatever it printed. Nodes that are gone do not count, unless all are."""
        nodes = [node.figures for node in self.nodes.values() if node.end not in GONE]
        nodes = nodes or [node.figures for node in self.nodes.values()]
        found = {}
        for name, combine in FIGURES.items():
            told = [node[name] for node in nodes if isinstance(node.get(name), NUMBERS)]
            if told:
                found[name] = combine(told)
        return found

    @property
    def accuracy_note(self) -> str:
        """What has to be said beside the accuracy in `figures`; "" for nothing."""
        nodes = sorted(self.nodes.values(), key=lambda node: node.end in GONE)
        if len(nodes) <= 1:
            return accuracy_note(nodes[0].figures) if nodes else ""
        alone = [node for node in nodes if node.end not in GONE and node.figures.get("cut_off_from")]
        how = "ended cut off" if all(node.end for node in alone) else "cut off"
        note = f"{some_of([node.name for node in alone])} {how} from the other members" if alone else ""
        return "; ".join(filter(None, (note, _own_data_note(nodes[0].figures))))

    def progress(self, samples: float, wanted: float | None) -> float | None:
        """How far a run has come that has ended or is silent. samples: of all nodes. wanted: the experiment's number.

        The latest status, up to a second older than the end, tells both the samples and their share. So it tells the
        number that the owner has set since, and how fast a run went that had a limit of time.
        """
        statuses = [node.status for node in self.nodes.values()]  # that of a newcomer may not know yet
        latest = max(statuses, key=lambda told: (told.get("swarm_samples", 0), told.get("t", 0.0)), default={})
        share, counted = latest.get("progress"), latest.get("swarm_samples")
        if wanted and share and counted:
            told = counted / share
            has_finished = any(node.end in COMPLETED for node in self.nodes.values())
            if told > (1 + SAME) * wanted or (has_finished and told < (1 - SAME) * wanted):
                wanted = told
        return max(share or 0.0, min(1.0, samples / wanted)) if wanted else share

    # -- Events --------------------------------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        """Take the next event of the run."""
        name, at = event["event"], float(event["t"])
        node = self.nodes.get(event["node"])
        if node is None:
            node = self.nodes[event["node"]] = NodeHistory(str(event["node"]), began_at=at, curve_max=POINTS_MAX)
        elif name == "started" and at <= node.began_at:
            return
        self.first, self.last = self.first or at, max(self.last, at)
        node.on_event(event)
        if name in MOMENTS:
            self._keep(event)

    def _keep(self, event: Event) -> None:
        """Keep a moment. Of a long story every second one goes, KEPT_LONGEST last."""
        self.moments.append(event)
        if len(self.moments) >= 2 * MOMENTS_MAX:
            others = [at for at, each in enumerate(self.moments) if each["event"] not in KEPT_LONGEST][1:-1:2]
            gone = set(others or range(1, len(self.moments) - 1, 2))
            self.moments[:] = [each for at, each in enumerate(self.moments) if at not in gone]

    def _on_line(self, line: bytes) -> None:
        """Take a line, unless it is half a one, of a process that was killed, or no event of ours."""
        event = parse_event(line.decode(errors="replace"))
        if event is not None:
            with contextlib.suppress(KeyError, TypeError, ValueError, OverflowError, AttributeError):
                self.on_event(event)

    # -- The file ------------------------------------------------------------------------------------

    def update(self) -> bool:
        """Read what is new, also in full files that were replaced. Returns whether there was anything.

        Raises OSError where there is no file.
        """
        files = [*(file for file in older_files(self._path) if file.exists()), self._path]
        stats = [file.stat() for file in files]
        known = [self._ends.get(stat.st_ino, -1) for stat in stats]
        if max(known) < 0 or any(stat.st_size < end for stat, end in zip(stats, known, strict=True)):
            self._forget()  # the run began anew
        ends = {}
        for file, stat in zip(files, stats, strict=True):
            start = self._ends.get(stat.st_ino, 0)
            ends[stat.st_ino] = self._read(file, start, len(files)) if stat.st_size > start else start
        has_news = ends != self._ends
        self._ends = ends
        return has_news

    def _read(self, path: Path, start: int, files: int) -> int:
        """Read whole lines from a byte on. files: how many the run has. Returns the byte after the last one."""
        whole, told, statuses = WHOLE_BYTES, _TOLD, STATUSES_READ // files
        if self._only_present:
            whole, told, statuses = PRESENT_BYTES, _PRESENT, PRESENT_STATUSES // files
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            if size - start > whole:
                with mmap.mmap(file.fileno(), size, access=mmap.ACCESS_READ) as data:
                    end = max(start, data.rfind(b"\n", start, size - PRESENT_BYTES) + 1)
                    for line in _some_lines(data, start, end, told, statuses):
                        self._on_line(line)
                    start = end
            file.seek(start)
            *lines, half = file.read().split(b"\n")
            for line in lines:
                self._on_line(line)
            return file.tell() - len(half)

    def read_end(self, bytes_max: int) -> None:
        """Read only the end of the file, which tells the present; where it has just begun, also of the one before."""
        self._forget()
        tail = b""
        for path in (self._path, *reversed(older_files(self._path))):
            with contextlib.suppress(OSError), path.open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - (bytes_max - len(tail))))
                tail = file.read(bytes_max - len(tail)) + tail
            if len(tail) >= bytes_max:
                break
        for line in _without_repeats(tail.split(b"\n")):
            self._on_line(line)


def _some_lines(data: mmap.mmap, start: int, end: int, told: re.Pattern[bytes], statuses: int) -> Iterator[bytes]:
    """All lines with `told` between two bytes, and some statuses, in the order of the file.

    The statuses are at about equal distances, and the last one of each node before it was killed, failed or paused.
    """
    places = set(range(start, end, max(1, (end - start) // statuses)))
    for found in told.finditer(data, start, end):
        places.add(found.start())
        if found[0] in _SILENCED:
            node = data[data.rfind(b'"node"', start, found.start()) : found.start()]
            places.add(max(start, data.rfind(node + b'"event":"status"', start, found.start())))
    for line in sorted({data.rfind(b"\n", start, place) + 1 or start for place in places}):
        yield data[line : data.find(b"\n", line)]


def _without_repeats(lines: list[bytes]) -> Iterable[bytes]:
    """Of each node only the last status, and the last one with the figures that it lacks: most lines are statuses."""
    kept, seen = [], set()
    for line in reversed(lines):
        if b'"event":"status"' in line:
            has_loss = b'"loss":0.0,' not in line and b'"loss":null,' not in line
            key = line[line.find(b'"node"') : line.find(b'"event"')], has_loss, b'"accuracy":-1.0,' in line
            if key in seen:
                continue
            seen.add(key)
        kept.append(line)
    return reversed(kept)


def older_files(path: Path) -> list[Path]:
    """The paths of rotated files for the events.jsonl at `path`, oldest first; they may not exist."""
    return [path.with_name(f"{path.stem}.{number}{path.suffix}") for number in range(OLDER_KEPT, 0, -1)]


def parse_event(line: str) -> Event | None:
    """One event, or None where the line is not one."""
    try:
        event = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return event if isinstance(event, dict) and "event" in event and "node" in event else None


def finding_line(event: Event) -> str:
    """A `finding` event in words."""
    return f"{event['saw']}: {event['means']}. Try: {event['try']}"


def accepted_again_line(event: Event) -> str:
    """An `accepted_again` event in words."""
    if "peer" in event:
        return f"the model of member {event['peer']} is near the others' again, and its updates are accepted"
    return "the other members accept this one's updates again"
