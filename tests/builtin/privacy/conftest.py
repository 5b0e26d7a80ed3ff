import random
from pathlib import Path

import pytest

from tests.builtin.backbones import tiny_backbone


@pytest.fixture(autouse=True)
def isolated_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate each test, and make it fast and reproducible.

    A test starts with an empty cache and no record of spent privacy budget. It uses a tiny feature extractor for
    photos, seeded privacy noise, and only 500 synthetic rows.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    tiny_backbone.install(monkeypatch, tmp_path)
    monkeypatch.setattr("gossip.builtin.privacy.gaussian.token_bytes", random.Random(1).randbytes)
    monkeypatch.setattr("gossip.builtin.privacy.rows.ROWS", 500)
    monkeypatch.setattr("gossip.data.sources.preparing.CHUNKS", 1)
