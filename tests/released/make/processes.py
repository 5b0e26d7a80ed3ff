"""Runs the nodes and commands that write a release's files, as subprocesses."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.released.archives import ANY_PORT
from tests.released.readers import gossip
from tests.released.waiting import wait_until

# A wrapper that slows down training steps, which keeps the stored event logs short.
PACED = Path(__file__).parents[3] / "analysis/harness/live/paced.py"


@contextlib.contextmanager
def running(*args: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a gossip command, and stop it gracefully at the end of the block."""
    with subprocess.Popen([sys.executable, PACED, "python", "-m", "gossip", *args]) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextlib.contextmanager
def node(name: str, *args: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node in runs/NAME, and wait until it has started."""
    with running("node", *args, "--listen", ANY_PORT, "--run-dir", f"runs/{name}") as process:
        wait_until(lambda: process.poll() is not None or count_events(f"runs/{name}", "status"))
        assert process.poll() is None, f"the node {name} has ended"
        yield process


def count_events(runs: str, event: str) -> int:
    """Count the events of one kind in all run folders that match the glob `runs`."""
    return sum(path.read_text().count(f'"event":"{event}"') for path in Path().glob(f"{runs}/events.jsonl"))


def wait_for_exchanges(runs: str) -> None:
    wait_until(lambda: count_events(runs, "exchange_mixed") >= 10)


def save_ticket(run: str) -> str:
    """Make a ticket that is valid for 60 years, and keep it in a file."""
    ticket = gossip("ticket", f"runs/{run}", "--valid", "22000 days")["ticket"]
    Path(f"{run}.ticket").write_text(ticket)
    return ticket


def stopped_pair(name: str, first: list[str], second: list[str]) -> None:
    """Run two members, runs/NAME and runs/NAME-peer, and stop them after some exchanges."""
    with node(name, *first), node(f"{name}-peer", "--join", save_ticket(name), *second):
        wait_for_exchanges(f"runs/{name}-peer")


def finished_run(name: str, *args: str) -> None:
    gossip("train", *args, "--nodes", "1", "--alone-steps", "0", "--run-dir", f"runs/{name}")
