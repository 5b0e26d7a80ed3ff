"""Follows a program's run from start to end in a browser, with `gossip board`, `gossip run` and the queue."""

import json
import re
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from fork_server import ForkServer

from gossip.apps.board.watch import Watch
from gossip.node.find_swarm import swarm_of_run
from gossip.node.folder import RunFolder
from gossip.node.owner_client import connect_client
from gossip.node.status import current_report
from harness.live.processes import GossipProcess, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser"), pytest.mark.posix("gossip queue")]
PROGRAM = """
import os, sys, time
import numpy as np
import gossip.arrays

state = {"learning_rate": np.float32(0.02)}
with gossip.arrays.join(np.ones(4, np.float32), steps=20_000, state=state) as swarm:
    weights, step = swarm.params, 0
    print("a careless program prints", swarm.ticket)
    while not swarm.is_over:
        step += 1
        is_broken = os.environ["GOSSIP_MEMBER_NAME"] == "lab3" and os.path.exists("break")
        weights, state = swarm.step(weights * np.float32(np.nan if is_broken else 0.999), state)
        swarm.log(loss=1 + 1 / step)
        if step % 10 == 0:
            print(f"step {step} of {swarm.total_steps}")
        time.sleep(0.1)
"""


@pytest.fixture
def service() -> Iterator[tuple[str, list[dict[str, str]]]]:
    """A notification service's address, and the messages that it has received."""
    messages: list[dict[str, str]] = []

    class Service(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            messages.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Service) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        yield f"json://127.0.0.1:{server.server_port}", messages
        server.shutdown()


def test_programs_run_is_one_run_with_all_its_members(
    page: Any, service: tuple[str, list[dict[str, str]]], forks: ForkServer | None, tmp_path: Path
) -> None:
    """lab1 owns the run, and lab3 joins through the queue. lab2 is another machine: the board lacks its folder."""
    (tmp_path / "train.py").write_text(PROGRAM)
    (tmp_path / "runs").mkdir()
    page.set_default_timeout(120_000)
    with ExitStack() as stack:

        def start(name: str, *args: object) -> GossipProcess:
            variables = {"GOSSIP_MEMBER_NAME": name, "GOSSIP_QUEUE": str(tmp_path / "queue.sqlite")}
            process = GossipProcess(*map(str, args), cwd=tmp_path, name=name, forks=forks, **variables)
            return stack.enter_context(closing(process))

        def run(folder: str, *options: str) -> tuple[str, ...]:
            command = (sys.executable, "train.py", "--hub_token", "hunter2")
            return ("run", "--listen", "127.0.0.1:0", "--run-dir", folder, *options, "--", *command)

        board = start("board", "board", "runs", "--port", 0, "--tell", service[0], "--if-sick", "stop")
        lab1 = start("lab1", *run("runs/lab1"))
        ticket = wait_until(lambda: re.search(r"--join (\S+) ", lab1.err.read_text()), 120.0, "a ticket")[1]
        lab2 = start("lab2", *run("elsewhere/lab2", "--join", ticket))
        member = (sys.executable, "-m", "gossip", *run("runs/lab3", "--join", ticket))
        assert start("lab3", "queue", "add", "--", *member).wait(60) == 0
        stack.callback((tmp_path / "break").touch)  # ends the job if the test fails
        page.goto("http://" + board.wait_for_text("http://", 60))

        _check_run_page(page, tmp_path / "runs/lab1", ticket)
        _change_rate_and_length(page, lab2)

        (tmp_path / "break").touch()
        page.wait_for_selector("text=Training has become NaN or infinite on lab3")
        page.wait_for_selector("td >> text=the model became NaN or infinite")
        told = wait_until(lambda: [m for m in service[1] if m["title"] == "lab1: lab3 failed"], 60.0, "a message")
        assert "NaN" in told[0]["message"]

        lab1.interrupt(signal.SIGTERM)
        lab1.wait(60)
        page.wait_for_selector("p:has(.running) >> text=its members on this machine have ended")
        assert _states(page) == {"lab1": "left", "lab2": "training", "lab3": "failed"}
        page.on("dialog", lambda dialog: dialog.accept())
        page.click("text=End the run")
        assert lab2.wait(60) == 0
        page.wait_for_selector("text=End the run", state="hidden")


def _states(page: Any) -> dict[str, str]:
    rows = page.evaluate("[...document.querySelectorAll('.nodes tr')].map((row) => row.innerText)")  # between updates
    return dict(row.split("\t")[:2] for row in rows[1:])


def _check_run_page(page: Any, owner: Path, ticket: str) -> None:
    page.fill("[type=search]", "lr=0.02")
    page.dispatch_event("tbody a[href$='id=lab1']", "click")
    wait_until(lambda: _states(page) == dict.fromkeys(("lab1", "lab2", "lab3"), "training"), 120.0, "all three train")
    page.click("nav >> text=Queue")
    # The table is redrawn as the job's time grows, which on a busy machine can happen in the middle of a click.
    page.dispatch_event("td a[href$='id=lab1'] >> text=--join YOUR_TOKEN", "click")
    page.wait_for_selector("h1 >> text=lab1")
    assert [run["id"] for run in page.evaluate("ask('api/runs')")["runs"]] == ["lab1"]
    for text in ("loss over time", "loss over the bytes", "speed-up", "until the end", "step 10 of 20000"):
        page.wait_for_selector(f"text={text}")
    text = page.inner_text("main")
    assert "train.py --hub_token YOUR_HUB_TOKEN" in text and "libraries.numpy" in text and "glyphs" not in text
    assert "careless program prints YOUR_TOKEN" in text and "hunter2" not in text and ticket[-30:] not in text
    assert page.input_value("label:has-text('goes wrong') select") == "stop"

    def is_same_time_left() -> bool:
        shown = page.evaluate("ask('api/run?id=lab1')")["forecast"]["ends_in_s"]
        return bool(shown == pytest.approx(current_report(client, None, {})["swarm"]["ends_in_s"], rel=0.05))

    with connect_client(swarm_of_run(RunFolder(owner))) as client:
        wait_until(is_same_time_left, 60.0, "the board and gossip status agree")


def _change_rate_and_length(page: Any, member: GossipProcess) -> None:
    for label, value, answer in (
        ("Learning rate", "0.01", "all of the program's rates are multiplied by 0.5"),
        ("Length in steps", "1", "expected a larger number"),
        ("Length in steps", "1e4", "all 3 know it"),
    ):
        page.get_by_label(label).fill(value)
        page.get_by_label(label).press("Enter")
        page.wait_for_selector(f"text={answer}")
    page.wait_for_selector(".logs >> text=of 10000")
    assert "is 0.005 now" in Watch(member.cwd / "runs", print, "halve")._intervene("lab1")
    page.wait_for_selector("td >> text=set steps 10000")
    member.run = member.cwd / "elsewhere/lab2"
    member.wait_for("command", when=lambda event: event["name"] == "set lr")
