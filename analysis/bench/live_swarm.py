"""A swarm of real nodes, each in a network namespace, started with the tools of tests/system. Needs Linux and root."""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from netlab import Machine

sys.path.append(str(Path(__file__).parents[2] / "tests/system"))
from namespaces import cut_off, open_up, start_on
from processes import GossipProcess, spec_text, wait_until

__all__ = ["GossipProcess", "cut_off", "open_up", "swarm", "wait_for_members", "wait_until"]


@contextlib.contextmanager
def swarm(places: Sequence[Machine], spec: dict[str, Any], *words: str, **env: str) -> Iterator[list[GossipProcess]]:
    """One node on each machine, once all train. Steps take 10 ms at little work, or $PACED_STEP_S.

    spec: changes to the small experiment of `spec_text`. It is written to test.toml in the nodes' `cwd`.
    words, env: further options and variables of every node.
    """
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        (folder / "test.toml").write_text(spec_text(data_shards=len(places), **spec), encoding="utf-8")

        def start_node(*words: Any, name: str, **more: Any) -> GossipProcess:
            node = GossipProcess("node", *words, "--run-dir", name, "--name", name, cwd=folder, name=name, **more)
            stack.callback(node.close)
            return node

        nodes = start_on(places, start_node, folder / "test.toml", *words, **env)
        wait_for_members(nodes, len(nodes))
        yield nodes


def wait_for_members(nodes: Sequence[GossipProcess], count: int) -> None:
    """Until each node's latest status says that it trains, and counts so many members."""

    def sees_them(node: GossipProcess) -> bool:
        return any(last["step"] > 0 and last["members"] == count for last in node.all("status")[-1:])

    wait_until(lambda: all(map(sees_them, nodes)), 120, f"all see {count} members")
