"""Tests that duplicate rows do not leak between training and test sets, within one member or across members.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format.
"""

import random
import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from gossip.builtin.spec.members_data import Own, begin_with, in_form
from gossip.data.chunks import HELD_OUT_NAMES_FILE
from gossip.data.recipes import Recipe
from gossip.data.store import Dataset, load_dataset


@pytest.fixture(autouse=True)
def _cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def patients(count: int) -> list[str]:
    """Return random CSV rows with the columns age, dose, smoker and label."""
    rng = random.Random(1)
    return [
        f"{rng.uniform(20, 80):.1f},{rng.lognormvariate(0, 2):.4f},{rng.choice(['yes', 'no'])},"
        f"{rng.choice(['sick', 'well'])}"
        for _ in range(count)
    ]


def write_table(path: Path, rows: Sequence[str]) -> Own:
    path.write_text("\n".join(["age,dose,smoker,label", *rows]) + "\n")
    return Own(data=path)


def prepare_joining_member(member_data: Own, recipe: Recipe) -> Dataset:
    return load_dataset(recipe, str(in_form(member_data, recipe).folder))


def prepare_first_member(member_data: Own) -> tuple[Recipe, Dataset]:
    swarm = begin_with(member_data)
    return swarm.recipe, load_dataset(swarm.recipe, swarm.node.data_dir)


def count_leaked_rows(*members: Dataset) -> int:
    trained = {row.tobytes() for member in members for row in member.train_images}
    return sum(row.tobytes() in trained for member in members for row in member.test_images)


def test_rows_shared_by_members_are_in_the_same_split(tmp_path: Path) -> None:
    rows = patients(200)
    recipe, first = prepare_first_member(write_table(tmp_path / "a.csv", rows))
    second = prepare_joining_member(write_table(tmp_path / "b.csv", random.Random(2).sample(rows, 140)), recipe)
    assert {row.tobytes() for row in second.test_images} <= {row.tobytes() for row in first.test_images}
    assert count_leaked_rows(first, second) == 0
    assert 25 <= len(first.test_labels) <= 55


def test_duplicate_rows_are_in_the_same_split(tmp_path: Path) -> None:
    _, data = prepare_first_member(write_table(tmp_path / "a.csv", patients(80) * 6))
    assert count_leaked_rows(data) == 0
    assert {*data.test_labels} == {*data.train_labels} == {0, 1}


def test_a_small_class_is_trained_on_and_tested(tmp_path: Path) -> None:
    rare = [f"{30 + number}.5,{dose}.25,no,rare{number}" for number in range(12) for dose in (1, 2)] * 3
    _, data = prepare_first_member(write_table(tmp_path / "a.csv", patients(100) + rare))
    assert count_leaked_rows(data) == 0
    assert len({*data.test_labels}) == len({*data.train_labels}) == 14


def test_table_with_few_distinct_rows_trains_on_all_of_them(tmp_path: Path) -> None:
    cases = [
        f"{age},{dose},{smoker},{'sick' if dose else 'well'}"
        for age in (1, 2, 3, 4, 5, 6)
        for dose in (0, 1)
        for smoker in ("yes", "no")
    ]
    member_data = write_table(tmp_path / "a.csv", cases * 20)
    recipe, data = prepare_first_member(member_data)
    assert len(np.unique(data.train_images, axis=0)) == len(cases)
    assert not in_form(member_data, recipe).warning_lines


def test_duplicates_too_frequent_for_one_split_are_reported(tmp_path: Path) -> None:
    rows = patients(100)
    recipe, _ = prepare_first_member(write_table(tmp_path / "a.csv", rows))
    (line,) = in_form(write_table(tmp_path / "b.csv", rows + rows[:1] * 19), recipe).warning_lines
    assert line.startswith("repeated rows that may be both trained on and held out")
    assert ": 20 (" in line


def test_swarm_of_an_earlier_version_splits_by_row_name(tmp_path: Path) -> None:
    """Changing the split would move rows that the swarm has already trained on into the test set."""
    rows = patients(100)
    recipe, _ = prepare_first_member(write_table(tmp_path / "a.csv", rows))
    # Earlier versions used the format "own", with uint8 features, and split the rows by a hash of their row names.
    old_recipe = replace(recipe, format="own")
    names = []
    for folder, ordered_rows in (("b", rows), ("c", rows[::-1])):
        (tmp_path / folder).mkdir()
        prepared = in_form(write_table(tmp_path / folder / "t.csv", ordered_rows), old_recipe)
        names.append(re.findall(r"row \d+", (prepared.folder / HELD_OUT_NAMES_FILE).read_text()))
    assert names[0]
    assert names[0] == names[1]
