"""Raw rows of benchmarks say where they come from."""

from __future__ import annotations

import json
import math
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import rows


def test_nothing_is_kept_unless_a_folder_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(rows.VARIABLE, "")
    monkeypatch.chdir(tmp_path)
    rows.record("bench", "live", {"seed": 1})
    assert not list(tmp_path.iterdir())


def test_concurrent_runs_each_get_a_whole_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(rows.VARIABLE, str(tmp_path / "new"))
    with ThreadPoolExecutor(4) as pool:
        for seed in range(20):
            pool.submit(rows.record, "bench", "simulated", {"seed": seed, "loss": math.inf, "curve": [0.5] * 5_000})
    lines = [json.loads(line) for line in (tmp_path / "new" / "bench.jsonl").read_text().splitlines()]
    assert sorted(line["row"]["seed"] for line in lines) == list(range(20))
    assert set(lines[0]) == {"commit", "dirty", "machine", "kind", "row"} and lines[0]["row"]["loss"] is None


@pytest.mark.not_under_wine("has no git")
def test_changed_code_is_marked_but_new_rows_are_not(tmp_path: Path) -> None:
    assert rows.version_of(tmp_path) == {"commit": None, "dirty": None}
    for name in ("rows.jsonl", "code.py"):
        (tmp_path / name).touch()
    for words in ("init", "add .", "-c user.name=a -c user.email=a@example.org commit --no-gpg-sign -m first"):
        subprocess.run(["git", *words.split()], cwd=tmp_path, check=True, capture_output=True)
    for name, is_dirty in (("rows.jsonl", False), ("code.py", True)):
        (tmp_path / name).write_text("1")
        assert rows.version_of(tmp_path)["dirty"] is is_dirty
