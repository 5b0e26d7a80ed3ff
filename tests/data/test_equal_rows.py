"""Tests that duplicate rows do not leak between training and test sets, within one member or across members."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from gossip.data.chunks import NAMES
from gossip.data.recipes import Recipe
from gossip.data.store import Dataset, load_dataset
from gossip.spec.members_data import Own, begin_with, in_form


@pytest.fixture(autouse=True)
def _cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def patients(count: int) -> list[str]:
    rng = random.Random(1)
    return [
        f"{rng.uniform(20, 80):.1f},{rng.lognormvariate(0, 2):.4f},{rng.choice(['yes', 'no'])},"
        f"{rng.choice(['sick', 'well'])}"
        for _ in range(count)
    ]


def table(path: Path, rows: Sequence[str]) -> Own:
    path.write_text("\n".join(["age,dose,smoker,label", *rows]) + "\n")
    return Own(data=path)


def joined(own: Own, form: Recipe) -> Dataset:
    return load_dataset(form, str(in_form(own, form).folder))


def begun(own: Own) -> tuple[Recipe, Dataset]:
    swarm = begin_with(own)
    return swarm.recipe, load_dataset(swarm.recipe, swarm.node.data_dir)


def on_both_sides(*members: Dataset) -> int:
    trained = {row.tobytes() for member in members for row in member.train_images}
    return sum(row.tobytes() in trained for member in members for row in member.test_images)


def test_rows_that_members_share_are_on_the_same_side(tmp_path: Path) -> None:
    rows = patients(200)
    form, first = begun(table(tmp_path / "a.csv", rows))
    second = joined(table(tmp_path / "b.csv", random.Random(2).sample(rows, 140)), form)
    assert {row.tobytes() for row in second.test_images} <= {row.tobytes() for row in first.test_images}
    assert on_both_sides(first, second) == 0 and 25 <= len(first.test_labels) <= 55


def test_copies_within_a_table_are_on_the_same_side(tmp_path: Path) -> None:
    _, data = begun(table(tmp_path / "a.csv", patients(80) * 6))
    assert on_both_sides(data) == 0 and {*data.test_labels} == {*data.train_labels} == {0, 1}


def test_a_small_class_is_trained_on_and_tested(tmp_path: Path) -> None:
    rare = [f"{30 + number}.5,{dose}.25,no,rare{number}" for number in range(12) for dose in (1, 2)] * 3
    _, data = begun(table(tmp_path / "a.csv", patients(100) + rare))
    assert on_both_sides(data) == 0 and len({*data.test_labels}) == len({*data.train_labels}) == 14


def test_every_case_of_a_table_with_few_different_rows_is_trained_on(tmp_path: Path) -> None:
    cases = [
        f"{age},{dose},{smoker},{'sick' if dose else 'well'}"
        for age in (1, 2, 3, 4, 5, 6)
        for dose in (0, 1)
        for smoker in ("yes", "no")
    ]
    own = table(tmp_path / "a.csv", cases * 20)
    form, data = begun(own)
    assert len(np.unique(data.train_images, axis=0)) == len(cases) and not in_form(own, form).odd


def test_copies_that_cannot_stay_on_one_side_are_reported(tmp_path: Path) -> None:
    rows = patients(100)
    form, _ = begun(table(tmp_path / "a.csv", rows))
    (line,) = in_form(table(tmp_path / "b.csv", rows + rows[:1] * 19), form).odd
    assert line.startswith("repeated rows that may be both trained on and held out") and ": 20 (" in line


def test_a_swarm_of_an_earlier_version_still_holds_out_by_name(tmp_path: Path) -> None:
    """Changing the split would move rows that the swarm has already trained on into the test set."""
    rows = patients(100)
    form, _ = begun(table(tmp_path / "a.csv", rows))
    old = replace(form, format="own")
    names = []
    for folder, some in (("b", rows), ("c", rows[::-1])):
        (tmp_path / folder).mkdir()
        prepared = in_form(table(tmp_path / folder / "t.csv", some), old)
        names.append(re.findall(r"row \d+", (prepared.folder / NAMES).read_text()))
    assert names[0] and names[0] == names[1]
