"""Tests that a node whose disk is full keeps its final model and tries again. Time is virtual."""

import errno
import math
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from gossip.builtin.live.final_save import KEEP_S, other_way_to_model, save_patiently
from gossip.errors import SpecError, writing_to

ALTERNATIVE = other_way_to_model(Path("run/model.safetensors"), "1a2b", "")


@dataclass
class FullDisk:
    room_at: float = math.inf
    stop_at: float = math.inf
    now: float = 0.0
    lines: list[str] = field(default_factory=list)

    def write(self) -> None:
        with writing_to("model.safetensors", "choose another folder"):
            if self.now < self.room_at:
                raise OSError(errno.ENOSPC, "No space left on device")

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def save(self) -> bool:
        return save_patiently(
            self.write, lambda: self.now >= self.stop_at, self.lines.append, ALTERNATIVE, lambda: self.now, self.sleep
        )


def test_disk_with_room_gets_no_message() -> None:
    disk = FullDisk(room_at=0)
    assert not disk.save() and not disk.lines


def test_model_is_saved_as_soon_as_there_is_room() -> None:
    disk = FullDisk(room_at=45)
    assert disk.save() and disk.now == 45
    first, progress, last = disk.lines
    assert "No space left on device" in first and "Ctrl-C" in first and ALTERNATIVE in first
    assert "another 29:30 min" in progress and last == "the model is saved now"


@pytest.mark.parametrize(("stop_at", "waited_s"), [(0, 0), (5, 5), (math.inf, KEEP_S)])
def test_node_that_gives_up_says_how_else_to_get_the_model(stop_at: float, waited_s: float) -> None:
    disk = FullDisk(stop_at=stop_at)
    with pytest.raises(SpecError, match=r"cannot be written .*; copy the file model\.safetensors .* common model 1a2b"):
        disk.save()
    assert disk.now == waited_s
