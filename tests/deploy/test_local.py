"""Tests how the local Launcher handles the events and exits of its node processes.

The first node prints a ticket. The launcher passes it on to the other nodes.
"""

import io
import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from gossip.builtin.spec import load
from gossip.deploy import local
from gossip.deploy.local import Launcher
from gossip.errors import GossipError
from gossip.node.observe import read_events
from gossip.platforms import IS_WINDOWS
from gossip.platforms.processes import spawn
from gossip.ui.console import SwarmConsole

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")
TICKET_EVENT = {"t": 1.0, "node": "", "event": "ticket", "ticket": "TICKET"}
TRAINING = {"t": 2.0, "node": "n0", "event": "training", "progress": 0.0}
# In a "finished" or "failed" event, "why" holds the node's error message, if any.
FINISHED = {"t": 3.0, "node": "n0", "event": "finished", "outcome": "finished", "why": "", "steps": 5, "accuracy": 0.5}


def script(*events: dict[str, Any], status: int = 0, stderr: str = "", waits: bool = False) -> str:
    """Return the code of a fake node that prints these events, optionally waits for end of input, and exits."""
    if waits:  # a real node reports that it is ready before it waits for the others
        events = (*events, {"t": 1.5, "node": "", "event": "ready"})
    lines = "".join(json.dumps(event) + "\n" for event in events)
    return (
        f"import sys; sys.stdout.write({lines!r}); sys.stdout.flush(); sys.stderr.write({stderr!r});"
        f"{'sys.stdin.read();' if waits else ''} sys.exit({status})"
    )


MakeLauncher = Callable[..., Launcher]


@pytest.fixture
def make_launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeLauncher]:
    """A factory for launchers whose nodes are fakes, one for each script."""
    launchers: list[Launcher] = []

    def make(*scripts: str) -> Launcher:
        remaining_scripts = iter(scripts)

        def popen(command: list[str], isolation: Any, **options: Any) -> subprocess.Popen[bytes]:
            return spawn([sys.executable, "-c", next(remaining_scripts)], isolation, **options)

        monkeypatch.setattr("gossip.platforms.process.attached.spawn", popen)
        console = SwarmConsole("test", Console(file=io.StringIO()))
        launchers.append(Launcher(EXPERIMENT, nodes=len(scripts), run_dir=tmp_path / "run", console=console))
        return launchers[-1]

    yield make
    for launcher in launchers:
        launcher.end_all()


def run_to_end(launcher: Launcher) -> dict[str, str]:
    """Run the launcher until its nodes have exited, and return each node's outcome by name."""
    launcher.start()
    launcher.watch()
    return {name: child.end for name, child in launcher.children.items()}


def test_launcher_collects_finished_nodes(make_launcher: MakeLauncher) -> None:
    """Both nodes count as having finished with a model, and their events are merged into one log."""
    launcher = make_launcher(script(TICKET_EVENT, TRAINING, FINISHED), script(FINISHED | {"node": "n1"}))
    assert run_to_end(launcher) == {"n0": "finished", "n1": "finished"}
    assert [child.name for child in launcher.survivors()] == ["n0", "n1"]
    assert launcher.children["n0"].joined_at == 2.0
    names = [event["event"] for event in read_events(launcher.run_folder.events)]
    assert sorted(names) == ["finished", "finished", "training"]


def test_large_swarm_starts_a_few_nodes_at_a_time(make_launcher: MakeLauncher, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without this limit, all nodes would download the model from the first node, and take minutes to get ready."""
    monkeypatch.setattr(local, "CONCURRENT_STARTS_MIN", 2)
    monkeypatch.setattr(local, "CONCURRENT_STARTS_PER_CORE", 0)
    launcher = make_launcher(
        script(TICKET_EVENT, waits=True), *[script(waits=True)] * 3, script(status=1), script(waits=True)
    )
    starting_counts: list[int] = []
    add_node = launcher.add_node

    def counting_add_node() -> str:
        starting_counts.append(sum(not child.is_ready and not child.end for child in launcher.children.values()))
        return add_node()

    monkeypatch.setattr(launcher, "add_node", counting_add_node)
    launcher.start()
    assert len(starting_counts) == 6 and max(starting_counts) < 2
    assert [child.is_ready for child in launcher.children.values()] == [True] * 4 + [False, True]


def test_launcher_notifies_nodes_once_all_are_ready(make_launcher: MakeLauncher) -> None:
    """Each node gets "all are ready" on standard input, even if another node fails to start.

    The second node reads two lines, because it gets its ticket first.
    """

    def script_expecting_notice(*events: dict[str, Any], lines: int) -> str:
        check_input = f"assert [input() for _ in range({lines})][-1] == 'all are ready';"
        return script(*events, {"t": 1.5, "node": "", "event": "ready"}).replace(
            "sys.exit(0)", check_input + script(FINISHED)
        )

    launcher = make_launcher(
        script_expecting_notice(TICKET_EVENT, lines=1),
        script_expecting_notice(lines=2),
        script(status=1, stderr="gossip: no luck\n"),
    )
    assert run_to_end(launcher) == {"n0": "finished", "n1": "finished", "n2": "failed"}


def test_start_raises_the_first_nodes_error(make_launcher: MakeLauncher) -> None:
    launcher = make_launcher(script(status=1, stderr="gossip: the port is taken\n"))
    with pytest.raises(GossipError, match="could not start: gossip: the port is taken"):
        launcher.start()


def test_crashed_node_is_reported_with_its_last_error(make_launcher: MakeLauncher) -> None:
    launcher = make_launcher(
        script(TRAINING, FINISHED, TICKET_EVENT), script(status=1, stderr="noise\ngossip: out of luck\n")
    )
    assert run_to_end(launcher) == {"n0": "finished", "n1": "failed"}
    assert launcher.children["n1"].why.startswith("gossip: out of luck (the run was over by then")
    assert [child.name for child in launcher.survivors()] == ["n0"]
    failed = [event for event in read_events(launcher.run_folder.events) if event["event"] == "failed"]
    assert [event["why"] for event in failed] == [launcher.children["n1"].why]


def test_killed_node_does_not_count_as_failed(make_launcher: MakeLauncher) -> None:
    launcher = make_launcher(script(TICKET_EVENT, TRAINING, waits=True), script(FINISHED))
    launcher.start()
    launcher.kill("n0")
    launcher.watch()
    assert launcher.children["n0"].end == "killed"
    assert launcher.children["n0"].process.returncode == (1 if IS_WINDOWS else -signal.SIGKILL)


def test_launcher_ignores_output_that_is_not_an_event(make_launcher: MakeLauncher) -> None:
    """Covers invalid UTF-8, a stray print and malformed JSON events."""
    noise = "import sys; sys.stdout.buffer.write(b'\\xff\\xfe\\nhello\\n{\"event\":1}\\n'); sys.stdout.flush();"
    launcher = make_launcher(noise + script(TICKET_EVENT, TRAINING, FINISHED))
    assert run_to_end(launcher) == {"n0": "finished"}


def test_end_all_stops_every_node(make_launcher: MakeLauncher) -> None:
    """The end of standard input is the signal to leave."""
    launcher = make_launcher(script(TICKET_EVENT, TRAINING, waits=True), script(TRAINING, waits=True))
    launcher.start()
    launcher.end_all()
    assert all(child.process.returncode == 0 for child in launcher.children.values())


def test_scheduled_action_runs_once_when_its_condition_holds(make_launcher: MakeLauncher) -> None:
    actions: list[str] = []
    halfway_event = {"t": 2.5, "node": "n0", "event": "training", "progress": 0.5}
    launcher = make_launcher(script(TICKET_EVENT, halfway_event, FINISHED))
    launcher.schedule = [
        (lambda: launcher.progress >= 0.3, lambda: actions.append("early")),
        (lambda: launcher.progress >= 0.9, lambda: actions.append("late")),
    ]
    run_to_end(launcher)
    assert actions == ["early"]


def test_nan_is_logged_as_json_null(make_launcher: MakeLauncher) -> None:
    launcher = make_launcher(script(TICKET_EVENT, TRAINING, FINISHED | {"loss": float("nan")}))
    assert run_to_end(launcher) == {"n0": "finished"}
    assert '"loss":null' in launcher.run_folder.events.read_text()


@pytest.mark.parametrize(("progress", "end"), [(0.0, "finished"), (2.0, "left")])
def test_latecomer_trains_only_if_it_is_admitted(make_launcher: MakeLauncher, progress: float, end: str) -> None:
    """A latecomer is a node that waits for its ticket until `Launcher.admit` is called.

    The run never reaches a progress of 2.0, so in that case the node is not admitted. It must neither block the
    launcher nor count as failed.
    """
    first = script(TICKET_EVENT, {"t": 1.5, "node": "", "event": "ready"}).replace("sys.exit(0)", "input();") + script(
        FINISHED
    )
    launcher = make_launcher(first, "assert input() == 'TICKET';" + script(FINISHED))
    launcher.nodes = 1
    launcher.latecomers = 1
    launcher.schedule = [(lambda: launcher.progress >= progress, launcher.admit)]
    run_to_end(launcher)
    launcher.end_all()
    assert launcher.children["n1"].end == end
