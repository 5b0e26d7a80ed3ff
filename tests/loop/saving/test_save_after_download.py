"""Tests that a member's run folder has the swarm's model as soon as the member has."""

import math
from pathlib import Path

import numpy as np
import pytest

import gossip.arrays
from gossip.loop.saving import folder_checkpoint


@pytest.mark.slow
def test_downloaded_model_is_saved_once_without_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the whole run is lost if the donor's machine disappears, and the newcomer is killed soon after."""
    monkeypatch.setattr(folder_checkpoint, "INTERVAL_MIN_S", math.inf)
    monkeypatch.setattr(folder_checkpoint, "DELAY_MIN_S", math.inf)
    x, listen = np.ones(256, np.float32), "127.0.0.1:0"
    with gossip.arrays.join(x, steps=1000, listen=listen, folder=tmp_path / "donor") as donor:
        for _ in range(100):
            donor.step(0.999 * donor.params)
        with gossip.arrays.join(x, donor.ticket, listen=listen, folder=tmp_path / "newcomer") as newcomer:
            for _ in range(3):
                newcomer.step(0.999 * newcomer.params)
                newcomer._checkpoints.close()  # waits for the disk
            saved = folder_checkpoint.checkpointed_member(newcomer.folder)
            assert saved is not None and saved.steps == 1
            assert folder_checkpoint.checkpointed_member(donor.folder) is None
