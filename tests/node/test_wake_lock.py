"""A live node keeps its machine awake, except while the run is paused."""

import contextlib
import queue
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.loop.member import LoopMember
from gossip.platforms.awake import WakeLock
from gossip.swarm.protocol.run_state.commands import Commands
from tests.loop.numbers import Weights, model, options


@pytest.mark.usefixtures("long_loop_timeouts")
def test_node_allows_sleep_while_paused_and_after_leaving(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    changes = queue.SimpleQueue[str]()

    @contextlib.contextmanager
    def inhibit() -> Iterator[None]:
        changes.put("awake")
        yield
        changes.put("may sleep")

    monkeypatch.delenv("GOSSIP_KEEP_AWAKE")
    monkeypatch.setattr("gossip.node.start.WakeLock", lambda: WakeLock(inhibit))
    with LoopMember(model(Weights()), options(tmp_path / "a"), 1_000, "a") as member:
        member.step()
        assert changes.get(timeout=30) == "awake"
        for is_paused, expected in ((True, "may sleep"), (False, "awake")):
            monkeypatch.setattr(Commands, "is_paused", is_paused)
            assert changes.get(timeout=30) == expected
    assert changes.get(timeout=30) == "may sleep"
