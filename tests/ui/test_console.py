"""Tests the consoles that render events as a live table, as plain lines, or to a launcher's pipe.

A launcher is a process that starts local nodes and reads their events. An accuracy of -1 in a status event means that
the node has not been evaluated yet.
"""

import io
import json
import math
import os
from typing import Any

import pytest
from rich.console import Console

from gossip.node.history import Event
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.ui.console import NodeConsole, SwarmConsole
from gossip.ui.event_notes import NODE_NOTES
from gossip.ui.formats import format_rate
from gossip.ui.launcher_pipe import LauncherPipeConsole


def status(node: str = "n0", t: float = 1.0, **fields: Any) -> Event:
    defaults = {
        "phase": "training",
        "step": 123_456,
        "loss": 12.34567,
        "accuracy": 1.0,
        "samples_per_s": 123_456.7,
        "bytes_sent": 0,
        "bytes_received": 0,
        "links": 16,
        "exchanges": 12_345,
        "exchanges_failed": 1_234,
        "progress": 0.5,
    }
    return {"t": t, "node": node, "event": "status", **defaults, **fields}


def finished(node: str = "n0", outcome: str = "finished") -> Event:
    return {"t": 9.0, "node": node, "event": "finished", "outcome": outcome, "accuracy": 0.5, "steps": 9}


def render(console: SwarmConsole, width: int = 80) -> str:
    terminal = Console(file=io.StringIO(), width=width, force_terminal=False)
    terminal.print(console.view)
    return terminal.file.getvalue()  # type: ignore[attr-defined]


def plain_console() -> tuple[SwarmConsole, io.StringIO]:
    out = io.StringIO()
    return SwarmConsole("test", Console(file=out, width=80, highlight=False)), out


def test_widest_table_fits_eighty_columns() -> None:
    """Even with large numbers in every column, nothing is truncated."""
    console, _ = plain_console()
    console.on_event(status("n12", bytes_sent=0))
    console.on_event(status("n12", t=2.0, bytes_sent=12_345_678, bytes_received=12_345_678, phase="settling"))
    text = render(console)
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= 80
    for part in ("123,456", "12.346", "100.0%", "12,346", "settling", "1,234"):
        assert part in text


def test_dumb_terminal_gets_plain_lines() -> None:
    """An editor's shell or a serial console cannot redraw earlier output."""
    out = io.StringIO()
    terminal = Console(file=out, force_terminal=True, width=80, highlight=False, _environ={"TERM": "dumb"})
    with SwarmConsole("test", terminal) as console:
        console.on_warm_up(1, 9, "dense")
        console.on_event(status())
        console.note("n1 left")
    assert "\x1b" not in out.getvalue()
    assert "\r" not in out.getvalue()
    assert "n1 left\n" in out.getvalue()


@pytest.mark.parametrize("width", [79, 70, 60, 50, 40, 30])
def test_narrow_table_drops_columns_instead_of_digits(width: int) -> None:
    """A truncated number misleads, while a missing column does not."""
    console, _ = plain_console()
    console.on_event(status("n12", bytes_sent=0))
    console.on_event(status("n12", t=2.0, bytes_sent=12_345_678, bytes_received=12_345_678, phase="settling"))
    text = render(console, width)
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= width
    assert ("12.346" in text) == (width == 79), "the loss column is dropped first"
    assert "100.0%" in text


def test_names_are_printed_literally() -> None:
    """Square brackets must not act as markup, and escape sequences must not reach the terminal."""
    console, out = plain_console()
    console.on_event(status("[/x]"))
    assert "[/x]" in render(console)
    console.say("[bold]a \x1b[2J :smile: \ud800")
    assert out.getvalue().splitlines()[-1] == "[bold]a ?[2J :smile: ?"


def test_traffic_rates_are_computed_from_consecutive_statuses() -> None:
    console, _ = plain_console()
    console.on_event(status(t=1.0, bytes_sent=1_000, bytes_received=5_000))
    console.on_event(status(t=3.0, bytes_sent=5_000, bytes_received=6_000))
    row = console.view.rows["n0"]
    assert (row.per_s("bytes_sent"), row.per_s("bytes_received")) == (2_000, 500)
    console.on_event(finished())
    assert (row.state, row.per_s("bytes_sent")) == ("finished", 0.0)


@pytest.mark.parametrize("end", ["killed", "failed"])
def test_ended_node_is_excluded_from_totals(end: str) -> None:
    console, _ = plain_console()
    console.on_event(status())
    console.on_event({"t": 2.0, "node": "n0", "event": end})
    assert end in render(console)
    assert "0 nodes training" in console.view.line()
    assert " 0 samples/s" in console.view.line()


def test_progress_never_goes_back() -> None:
    console, _ = plain_console()
    console.on_event(status("n0", progress=0.5))
    console.on_event(status("n1", progress=0.4))
    assert console.view.progress == 0.5


def test_plain_progress_lines_are_rate_limited() -> None:
    """This keeps the log of a long run short."""
    console, out = plain_console()
    with console:
        for t in range(100):
            console.on_event(status(t=float(t)))
        console.note("something happened")
    lines = out.getvalue().splitlines()
    assert len(lines) == 2
    assert " 50%  1 node training" in lines[0]
    assert lines[1] == "something happened"


def test_long_line_is_not_broken_so_that_it_can_be_copied() -> None:
    console, out = plain_console()
    console.say("gossip node --join " + "A" * 300)
    assert out.getvalue().count("\n") == 1


def test_node_console_prints_notes_for_events(capsys: pytest.CaptureFixture[str]) -> None:
    console = NodeConsole()
    console.on_event({"t": 1, "node": "node", "event": "member_dead", "peer": "abcd", "why": "no answer"})
    console.on_event({"t": 1, "node": "node", "event": "exchange_mixed", "id": 1})
    console.on_event(
        {"t": 1, "node": "node", "event": "link_refused", "peer": "abcd", "address": "", "code": "X", "reason": "why"}
    )
    assert capsys.readouterr().out.splitlines() == [
        "abcd is dead: no answer",
        "no link with abcd at an unknown address: why",
    ]


def node_console() -> tuple[NodeConsole, io.StringIO]:
    out = io.StringIO()
    return NodeConsole(Console(file=out, width=80, highlight=False)), out


def test_node_line_shows_member_count_and_own_accuracy() -> None:
    """A single node knows only its own accuracy, so it cannot show the swarm's worst."""
    console, out = node_console()
    console.on_event(status("node", accuracy=0.568, samples_per_s=47_846.2, progress=0.39, members=2))
    assert out.getvalue() == " 39%  of 2 members  accuracy 56.8%  47,846 samples/s  0 bytes/s sent\n"
    console, out = node_console()
    console.on_event(status("node", accuracy=-1.0, members=1))
    assert "of 1 member  accuracy -" in out.getvalue()


def test_node_that_never_trained_claims_no_accuracy() -> None:
    """A randomly initialised model gets 10 % right, which must not be shown as a training result."""
    console, out = node_console()
    end = finished("node", "left") | {"steps": 0, "accuracy": 0.0975, "looked_at": 2_000}
    console.on_event(status("node", phase="joining", accuracy=-1.0))
    console.on_event(end)
    assert out.getvalue().splitlines()[-1] == "this node never received the model"
    assert "9.8%" not in render(console)
    console, out = node_console()
    console.on_event({"t": 1.0, "node": "node", "event": "training", "progress": 0.0})
    console.on_event(end)
    assert out.getvalue().splitlines()[-1] == "this node did not train a single step"
    console.on_event(end | {"steps": 3})
    assert out.getvalue().splitlines()[-1] == "accuracy 9.75% on 2,000 held-out samples"


@pytest.mark.slow
def test_node_console_handles_every_event_of_a_simulated_swarm() -> None:
    """The run has a crash, a clean exit and late joiners. A formatting error would crash a real node."""
    swarm = SimSwarm(4, SwarmSettings(samples_total=200_000))
    swarm.add("n0")
    for name in ("n1", "n2", "n3"):
        swarm.add(name, ("n0",))
    assert swarm.run(20, swarm.views_agree)
    swarm.kill("n1")
    swarm.stop("n2")
    swarm.run(8)
    swarm.add("n4", ("n0",))
    swarm.run(3)
    swarm.add("n5", ("n1", "n4"))  # n1, one of the two nodes that it contacts first, is dead
    swarm.run(600, lambda: not swarm.alive())
    event_names = set()
    for node in swarm.nodes.values():
        console, _ = node_console()
        for t, name, fields in node.events:
            console.on_event({"t": t, "node": node.name, "event": name, **fields})
            if name in NODE_NOTES:
                note = NODE_NOTES[name]({"t": t, "node": node.name, "event": name, **fields})
                expects_no_note = (name == "reachability" and not fields["code"]) or fields.get("is_known")
                assert bool(note) != bool(expects_no_note)
            event_names.add(name)
        render(console)
    assert {
        "status",
        "training",
        "state_received",
        "member_alive",
        "member_dead",
        "member_left",
        "leaving",
    } <= event_names


@pytest.mark.parametrize("name", NODE_NOTES)
def test_notes_tolerate_missing_event_fields(name: str) -> None:
    console, out = node_console()
    console.on_event({"t": 1.0, "node": "node", "event": name})
    line = out.getvalue().strip()
    assert line
    assert "None" not in line


@pytest.mark.posix("pipes that do not block")
def test_launcher_pipe_sends_json_without_exchange_events() -> None:
    reader, writer = os.pipe()
    with LauncherPipeConsole(writer) as console:
        console.say("a line for a person")
        console.on_ticket("TICKET")
        console.on_event({"t": 1, "node": "n0", "event": "exchange_mixed"})
        console.on_event(status() | {"loss": math.nan})
    lines = read_events(reader, writer)
    assert [line["event"] for line in lines] == ["ticket", "status"]
    assert lines[0]["ticket"] == "TICKET"
    assert lines[1]["loss"] is None


@pytest.mark.posix("pipes that do not block")
def test_full_launcher_pipe_does_not_block_the_node() -> None:
    """If the launcher is suspended, statuses are dropped and counted, but essential events still arrive."""
    reader, writer = os.pipe()
    received = b""
    with LauncherPipeConsole(writer) as console:
        for _ in range(2_000):  # about 600 kB, while a pipe holds 64 kB
            console.on_event(status())
        console.on_ticket("TICKET")
        console.on_event({"t": 8.0, "node": "n0", "event": "finding"})
        console.on_event({"t": 9.0, "node": "n0", "event": "finished", "why": "x" * 10_000})
        os.set_blocking(reader, False)
        received += _read_some(reader)
        console.on_event(status() | {"node": "after"})
        received += _read_some(reader)
    lines = [json.loads(line) for line in (received + _read_remaining(reader, writer)).splitlines()]
    names = [line["event"] for line in lines]
    assert names.count("ticket") == names.count("finding") == names.count("finished") == 1
    assert sum(line.get("missed", 0) for line in lines) + names.count("status") == 2_001
    assert lines[-1]["node"] == "after"


def test_closed_launcher_pipe_is_ignored() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with LauncherPipeConsole(writer) as console:
        console.on_event(status())
    os.close(writer)


def read_events(reader: int, writer: int) -> list[Event]:
    return [json.loads(line) for line in _read_remaining(reader, writer).splitlines()]


def _read_remaining(reader: int, writer: int) -> bytes:
    os.close(writer)
    os.set_blocking(reader, True)
    with os.fdopen(reader, "rb") as pipe:
        return pipe.read()


def _read_some(reader: int) -> bytes:
    try:
        return os.read(reader, 65_536)
    except BlockingIOError:
        return b""


def test_small_rates_are_not_rounded_to_zero() -> None:
    """A node whose steps take a minute processes about half a sample per second."""
    assert [format_rate(per_s) for per_s in (0.0, 0.5333, 9.96, 12_345.6)] == ["0", "0.53", "10", "12,346"]
