"""Tests for how long a regular save holds up a step, with a clock that only the test advances."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from gossip.loop.saving import folder_checkpoint
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.sim.trial_members import ArrayLoop, Kind


@pytest.mark.parametrize("start_up_s", [0.0, 100.0])
def test_long_save_holds_up_each_step_for_half_of_its_time(
    start_up_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither a slow start nor the save's own delays may count as the time of a step, which is a second here."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(folder_checkpoint, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setattr(folder_checkpoint.FolderCheckpoints, "_commit_weights", lambda *_: None)  # it needs a run

    def endless_state() -> Iterator[tuple[str, np.ndarray]]:
        while True:
            clock.now += 0.05
            yield "moment", np.zeros(1)

    trainer = LoopAsTrainer(ArrayLoop(Kind.SMALL, 0).loop.model, seed=1, clock=lambda: clock.now)
    optimizer = SimpleNamespace(arrays=endless_state)
    checkpoints = folder_checkpoint.FolderCheckpoints(
        tmp_path, trainer, optimizer, lambda: {"progress": {"samples": 1}}, pytest.fail
    )
    clock.now += start_up_s
    delays_s = []
    for _ in range(40):
        clock.now += 1.0
        trainer.sync.count()
        stepped_at = clock.now
        checkpoints.on_step()
        delays_s.append(clock.now - stepped_at)
    checkpoints.close()
    assert 0.5 <= max(delays_s[1:]) < 0.6
