"""Resumes a node from the run folder of an earlier release, on a thread of this process."""

import contextlib
import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

from gossip.builtin.live.node import ExperimentOptions, run_node
from gossip.builtin.live.stop_signals import StopButton
from gossip.node.observe import Console
from gossip.util.strict_json import strict_json
from tests.released import readers
from tests.released.archives import ANY_PORT
from tests.released.waiting import TIMEOUT_S, wait_until


class Node:
    """A running node, and its events since it was resumed."""

    def __init__(self, run: str, pool: ThreadPoolExecutor) -> None:
        self.events: list[dict[str, Any]] = []
        options = ExperimentOptions(run_dir=Path(run), listen=ANY_PORT)
        self._result = pool.submit(run_node, None, options, Mock(Console, on_event=self.events.append))

    def wait_for(self, name: str, predicate: Callable[[dict[str, Any]], Any] = bool) -> dict[str, Any]:
        """Return the first event of this name for which `predicate` is true."""

        def find() -> dict[str, Any] | None:
            has_ended = self._result.done()
            match = next((event for event in self.events if event["event"] == name and predicate(event)), None)
            assert match or not has_ended, f"the node ended without the event {name}: {self.result()}"
            return match

        return wait_until(find)

    def result(self) -> dict[str, Any]:
        """Wait for the node to end, and return its result as `gossip node --json` prints it."""
        return json.loads(strict_json(self._result.result(TIMEOUT_S)))

    def ticket(self, path: str) -> str:
        """Return a stored ticket, with the port at which this node listens now."""
        ticket = readers.ticket(path)
        address = self.wait_for("started")["address"]
        return replace(ticket, seeds=((address, ticket.seeds[0][1]),)).text()


@contextlib.contextmanager
def resumed(run: str, peer: Node | None = None) -> Iterator[Node]:
    """Resume a stored node, and yield it once it is running. If given, `peer` replaces the stored peer address."""
    path = Path(run, "swarm.json")
    if peer:
        swarm = readers.read_json(path)
        for member in swarm["seeds"] + swarm["members"]:
            member["address"] = peer.wait_for("started")["address"]
        path.write_text(json.dumps(swarm))
    button = StopButton()
    with patch("gossip.builtin.live.node.StopButton", return_value=button), ThreadPoolExecutor(1) as pool:
        node = Node(run, pool)
        try:
            node.wait_for("restored")
            node.wait_for("status")
            address = node.wait_for("started")["address"]
            wait_until(lambda: readers.read_json(path)["address"] == address)  # commands find the node by this file
            yield node
        finally:
            button.reason = "the test is over"  # setting a reason makes the node's main loop stop
