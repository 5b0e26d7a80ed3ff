from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.backbones import tiny_backbone


@pytest.fixture(autouse=True)
def isolated_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each test an empty cache and ledger, seeded noise, and few synthetic rows."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    tiny_backbone.install(monkeypatch, tmp_path)
    monkeypatch.setattr("gossip.privacy.gaussian.token_bytes", random.Random(1).randbytes)
    monkeypatch.setattr("gossip.privacy.rows.ROWS", 500)
    monkeypatch.setattr("gossip.data.sources.preparing.CHUNKS", 1)
