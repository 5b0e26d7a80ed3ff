"""Tests that all samples of one patient or object end up in the same split.

In these tests, `title` is the name of the column that identifies a sample's group.
"""

from pathlib import Path

import pytest

from gossip.data.sources.opening import open_source
from gossip.data.sources.preparing import DEFAULTS, plan
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.source import Source
from gossip.errors import DataError
from tests.builtin.backbones.tiny_backbone import write_photos
from tests.data.csv_tables import (
    open_with_schema,
    working_folder,  # noqa: F401
    write_columns,
)


def write_visits(title: str, template: str = "{}", patients: int = 60, **extra_columns: list[str]) -> Path:
    """Write five visits of each patient, whose label never changes."""
    patient_of_row = [row // 5 for row in range(5 * patients)]
    ids = {title: [template.format(patient) for patient in patient_of_row]}
    labels = [("ill", "well")[patient % 2] for patient in patient_of_row]
    return write_columns(**ids, pulse=[row / 7 for row in range(5 * patients)], label=labels, **extra_columns)


def groups_by_split(source: Source, classes: tuple[str, ...] = ()) -> tuple[set[str], set[str]]:
    """Return the groups that are trained on, and those that are held out."""
    groups = {"train": set(), "test": set()}
    for split, indices in plan(source, DEFAULTS, classes).batches:
        groups[split].update(source.items[index].group for index in indices)
    return groups["train"], groups["test"]


@pytest.mark.parametrize(
    ("title", "template"),
    [
        ("patient_id", "{}"),
        ("CustomerNo", "{}"),
        ("subject", "S{}"),
        ("ID", "{}"),
        ("patient_ref", "2025000000000000{:02}"),
        ("tag_id", "{}"),
        ("Chart #", "1{:03}"),
        ("who", "P{:04}"),
    ],
)
def test_repeated_identifier_becomes_the_group(title: str, template: str) -> None:
    source = open_source(write_visits(title, template))
    trained, held_out = groups_by_split(source)
    assert (len(trained), len(held_out), len(trained | held_out)) == (48, 12, 60)
    assert [name for name, _, _ in source.columns] == ["pulse"]
    assert f"groups by {title}" in source.diagnostics.lines()[0]


@pytest.mark.parametrize(
    ("title", "template", "count"),
    [
        ("region_id", "{}", 60),
        ("age", "{}", 60),
        ("town", "town {}", 60),
        ("household", "{}", 6),
        ("patient_age", "{}", 60),
        ("site_id", "{}", 8),
        ("device_name", "phone {}", 6),
    ],
)
def test_ordinary_category_is_not_a_group(title: str, template: str, count: int) -> None:
    assert open_source(write_visits(title, template, count)).fields[title].role == "feature"


def test_group_none_disables_detection() -> None:
    source = open_source(write_visits("patient_id"), options=ReadOptions(group="none"))
    assert not any(item.group for item in source.items)


def test_group_stays_in_its_split_when_rows_are_added() -> None:
    before, after = (groups_by_split(open_source(write_visits("id", patients=n)), ("ill", "well")) for n in (60, 90))
    assert before[0] < after[0]
    assert before[1] < after[1]
    assert after[0].isdisjoint(after[1])


def test_split_column_that_divides_groups_is_reported_or_corrected() -> None:
    path = write_visits("patient_id", split=["train", "train", "test"] * 100)
    assert "inflates the accuracy" in open_source(path).diagnostics.lines()[0]
    trained, held_out = groups_by_split(open_source(path, options=ReadOptions(group="patient_id")))
    assert trained.isdisjoint(held_out)


@pytest.mark.parametrize(("group", "message"), [("patient", "no column 'patient'"), ("label", "is the label")])
def test_wrong_group_column_is_refused(group: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        open_source(write_visits("id"), options=ReadOptions(group=group))


def test_photos_listed_in_a_table_are_grouped() -> None:
    files = sorted(write_photos(Path("photos"), count=12).glob("*/*.jpg"))
    with pytest.raises(DataError, match="do not come from a table"):
        open_source(Path("photos"), options=ReadOptions(group="plant"))
    path = write_columns(file=files, plant=[row // 3 for row in range(36)], label=[file.parent.name for file in files])
    source = open_source(path, options=ReadOptions(group="plant"))
    trained, held_out = groups_by_split(source)
    assert (len(trained), len(held_out), len(trained | held_out)) == (9, 3, 12)
    assert open_with_schema(path, source.schema.to_toml()).items == source.items


def test_group_in_both_splits_is_moved_to_the_split_that_other_members_choose() -> None:
    """Two members may share a patient, while only one member's table has a split column."""
    options = ReadOptions(group="id")
    with_split = open_source(write_visits("id", split=["train", "train", "test"] * 100), options=options)
    without_split = open_source(write_visits("id"), options=options)
    assert groups_by_split(with_split) == groups_by_split(without_split, ("ill", "well"))


@pytest.mark.parametrize("title", ["subject", "family", "device_name"])
def test_text_column_with_an_ambiguous_title_stays_a_feature_with_a_warning(title: str) -> None:
    """A subject such as "History" may determine the label without identifying anybody."""
    words = [f"topic {letter}" for letter in "abcdefghijklmnopqrstuvwx"]
    source = open_source(write_columns(**{title: words * 5}, price=range(120)))
    assert source.fields[title].role == "feature"
    assert "may identify a patient or object" in source.diagnostics.lines()[0]


def test_nearly_constant_label_is_no_evidence_of_groups() -> None:
    """With a single row of the second class, the rows that share a course number agree on the label by coincidence."""
    path = write_columns(course_num=[*range(50), *range(51)], price=range(101), label=["autumn"] * 100 + ["spring"])
    assert not open_source(path).schema.column_with("group")


@pytest.mark.parametrize(
    ("title", "cells", "warning"),
    [
        ("chart", [1000 + 17 * (row // 5) for row in range(300)], "may identify a patient"),
        ("patient_id", ["" if row % 5 else f"P{row // 5:03}" for row in range(300)], "only in its first row"),
        ("sample_id", [f"P{row // 5:03}-{row % 5}" for row in range(300)], "codes may begin with a patient"),
    ],
    ids=["integers with an unknown title", "merged cells", "numbered samples"],
)
def test_identifier_that_cannot_be_split_by_gets_a_warning(title: str, cells: list[object], warning: str) -> None:
    def report(rows_per_label: int) -> str:
        labels = [("ill", "well")[row // rows_per_label % 2] for row in range(300)]
        path = write_columns(**{title: cells}, pulse=[row / 7 for row in range(300)], label=labels)
        return " ".join(open_source(path).diagnostics.lines())

    assert warning in report(rows_per_label=5)
    assert warning not in report(rows_per_label=1)


@pytest.mark.parametrize("first_cell", ["40", "<40"])
def test_measurement_that_decides_the_label_is_no_identifier(first_cell: str) -> None:
    weights = [40 + row % 60 for row in range(300)]
    source = open_source(write_columns(weight=[first_cell, *weights[1:]], label=[weight > 70 for weight in weights]))
    assert "may identify" not in " ".join(source.diagnostics.lines())
