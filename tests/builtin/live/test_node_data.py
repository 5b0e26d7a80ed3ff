"""Tests the warning that a node prints when it ignores the user's data folder."""

from pathlib import Path

import pytest

from gossip.builtin.live.node_data import _warn_of_unused_pictures
from gossip.data.recipes import find_recipe


@pytest.mark.parametrize("name", ["glyphs", "mnist"])
def test_unused_pictures_cause_warning(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Without the warning, users who join with their own pictures would expect the model to train on them."""
    _warn_of_unused_pictures(find_recipe(name), str(tmp_path))
    assert not capsys.readouterr().err, "an empty folder needs no warning"
    (tmp_path / "cat").mkdir()
    (tmp_path / "cat" / "1.jpg").touch()
    _warn_of_unused_pictures(find_recipe(name), str(tmp_path))
    assert capsys.readouterr().err.startswith(f"{tmp_path}: these pictures are not used: all members train on the data")
