"""Tests of when checkpoints are requested, and how failures are reported."""

import itertools
import math
from typing import Any

import pytest

from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.run_state.checkpoint_timing import CheckpointTiming

SAVED = ev.CheckpointSaved(step=8, bytes=100, copy_s=0.0, seconds=0.1)
DISK_FULL = ev.CheckpointFailed("ENOSPC", "no space left on device")
READ_ONLY = ev.CheckpointFailed("EROFS", "read-only file system")


def get_state() -> dict[str, Any]:
    return {"a": 1}


def test_nothing_is_saved_before_training() -> None:
    """A node that is still joining has no model to save."""
    timing = CheckpointTiming(60.0)
    assert timing.next_deadline() == math.inf
    assert timing.on_tick(1000.0, get_state) == []


def test_urgent_checkpoint_is_saved_immediately() -> None:
    """If another save is in progress, the urgent save starts after that save has finished."""
    timing = CheckpointTiming(60.0)
    timing.request_urgent_save(0.0)
    assert timing.next_deadline() == math.inf, "there is no state yet"
    timing.begin(100.0)
    timing.request_urgent_save(110.0)
    assert timing.on_tick(110.0, get_state) == [ev.SaveCheckpoint(get_state())]
    timing.request_urgent_save(111.0)
    assert [type(effect) for effect in timing.on_tick(111.0, get_state)] == [ev.Emit]
    timing.on_saved(SAVED)
    assert timing.on_tick(112.0, get_state) == [ev.SaveCheckpoint(get_state())]
    assert timing.next_deadline() == 172.0 - SAVED.seconds


def test_checkpoints_are_periodic_and_do_not_overlap() -> None:
    timing = CheckpointTiming(60.0)
    timing.begin(100.0)
    first = timing.next_deadline()
    assert 140.0 < first < 160.0, "the first save starts early, because the write time is not known yet"
    assert timing.on_tick(first - 1.0, get_state) == []
    assert timing.on_tick(first, get_state) == [ev.SaveCheckpoint({"a": 1})]
    skipped = timing.on_tick(first + 60.0, get_state)
    assert [effect.name for effect in skipped if isinstance(effect, ev.Emit)] == ["checkpoint_skipped"]
    assert timing.on_saved(SAVED)[0].name == "checkpoint_saved"  # type: ignore[union-attr]
    assert timing.on_tick(first + 119.0, get_state) == []
    assert timing.on_tick(first + 120.0, get_state) == [ev.SaveCheckpoint({"a": 1})]


@pytest.mark.parametrize(("write_s", "max_lost_s"), [(0.1, 60.0), (10.0, 60.0), (30.0, 75.0)])
def test_killed_node_loses_about_one_interval_of_work_including_write_time(write_s: float, max_lost_s: float) -> None:
    """In the worst case, a kill just before a save completes loses all work since the previous save started."""
    timing = CheckpointTiming(60.0)
    timing.begin(0.0)
    start_times = [0.0]
    for _ in range(6):
        start_times.append(timing.next_deadline())
        assert timing.on_tick(start_times[-1], get_state)
        timing.on_saved(ev.CheckpointSaved(step=8, bytes=100, copy_s=0.0, seconds=write_s))
    lost_s = [after + write_s - before for before, after in itertools.pairwise(start_times)]
    assert max(lost_s) == pytest.approx(max_lost_s), "a slow disk makes the loss exceed the interval"


def test_saved_event_reports_late_start() -> None:
    """With `late_s` in the log, a user can see why a killed node lost more than one interval of work."""
    timing = CheckpointTiming(60.0)
    timing.begin(0.0)
    timing.on_tick(timing.next_deadline() + 0.5, get_state)
    (log_event,) = timing.on_saved(SAVED)
    assert isinstance(log_event, ev.Emit) and log_event.fields["late_s"] == 0.5


def test_each_failure_kind_is_reported_once_until_a_save_succeeds() -> None:
    """A full disk must not flood the log."""
    timing = CheckpointTiming(60.0)
    assert [len(timing.on_failed(event)) for event in (DISK_FULL, DISK_FULL, READ_ONLY, DISK_FULL)] == [1, 0, 1, 0]
    timing.on_saved(SAVED)
    assert len(timing.on_failed(DISK_FULL)) == 1


def test_saving_continues_after_a_failure() -> None:
    timing = CheckpointTiming(60.0)
    timing.begin(0.0)
    assert timing.on_tick(60.0, get_state)
    timing.on_failed(DISK_FULL)
    assert timing.on_tick(120.0, get_state) == [ev.SaveCheckpoint({"a": 1})]
