"""Tests that the guards count groups if groups are protected, and that renaming does not hide a second release."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gossip.builtin.models.portable import Privacy
from gossip.builtin.privacy import ledger
from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.spec.members_data import Own, begin_with, prepare_founder_data
from gossip.builtin.spec.private_data import read_guarantee
from gossip.data.sources.opening import open_source
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.stability import UnstableGuessError
from gossip.errors import DataError
from tests.data.csv_tables import schema_options, write_columns
from tests.data.written_files import write

BUDGET = Budget(8)
BY_PATIENT = ReadOptions(group="patient", is_private=True)


def write_visits(extra_row: str = "", repeats: int = 6, name: str = "t.csv", first: int = 0) -> Path:
    """Write two visits of each of 40 patients, and `repeats` visits of one more."""
    rng = random.Random(first)
    rows = [
        f"P{first + n // 2},{rng.uniform(50, 99):.2f},{n % 9 + 1}/{n % 7 + 1}/2026,,{('ill', 'well')[n // 2 % 2]}"
        for n in range(80)
    ]
    Path(name).write_text("\n".join(["patient,mass,seen,note,label", *rows, *[extra_row] * repeats]))
    return Path(name)


@pytest.mark.parametrize(
    ("row", "repeats", "message"),
    [
        ("X,60,1/1/2026,,rabies", 6, "fewer than 5 values of patient: rabies"),
        ("X,60,24/1/2026,,ill", 6, "patient x alone decides how the column seen"),
        ("X,60,1/1/2026,,ILL", 50, "patient x alone decides the spelling"),
        ("X,60,1/1/2026,,ill,7", 6, "patient x alone decides the number of columns"),
    ],
)
def test_guess_that_one_group_decides_is_refused(row: str, repeats: int, message: str) -> None:
    with pytest.raises((DataError, UnstableGuessError), match=message):
        begin_with(Own(data=write_visits(row, repeats), budget=BUDGET, read_options=BY_PATIENT))
    assert not list(ledger.releases())


@pytest.mark.parametrize("row", ["X,-999,1/1/2026,,ill", "X,9 lb,1/1/2026,,ill", "X,<5,1/1/2026,HIV,ill"])
def test_one_group_adds_no_code_unit_mark_or_column(row: str) -> None:
    expected = open_source(write_visits(), options=BY_PATIENT).schema
    source = open_source(write_visits(row), options=BY_PATIENT)
    assert (source.schema, len(source.items)) == (expected, 86)


def test_word_of_one_group_is_not_shown_to_members_without_epsilon() -> None:
    path = write_columns(patient=[*range(60), *[99] * 6], ward=[*"nns" * 20, *["isolation"] * 6])
    experiment = begin_with(Own(data=path, read_options=ReadOptions(group="patient")))
    assert [name for name, _, _ in experiment.recipe.columns] == ["ward = n", "ward = s"]


def test_number_that_fits_two_private_photos_is_refused() -> None:
    """Otherwise the added photo 07.jpg would remove the sample 007.jpg."""
    write(Path(), {"007.jpg": b"a", "07.jpg": b"b"})
    options = schema_options('classes = ["ill", "well"]\n[columns]\nfile.role = "file"\nlabel.role = "label"')
    with pytest.raises(DataError, match="several pictures are called 7"):
        open_source(write_columns(file=["7", "07"]), options=replace(options, is_private=True))


def survey(seed: int, rows: int = 300) -> dict[str, list[Any]]:
    rng = random.Random(seed)
    columns: dict[str, list[Any]] = {f"q{n}": rng.choices(["yes", "no", "maybe"], k=rows) for n in range(8)}
    return columns | {"age": rng.choices(range(20, 80), k=rows), "label": rng.choices(["ill", "well"], k=rows)}


def is_recognised(earlier: dict[str, list[Any]], later: dict[str, list[Any]], *, has_patterns: bool = True) -> bool:
    source = open_source(write_columns("earlier.csv", **earlier))
    data = ledger.compute_fingerprint(source, "")
    data = data if has_patterns else msgspec.structs.replace(data, patterns=frozenset())
    release = ledger.Release(
        data=data, budget=BUDGET, columns=(), has_own_columns=True, features=b"", labels=[*source.classes]
    )
    source = open_source(write_columns("later.csv", **later))
    return ledger.compute_fingerprint(source, "").overlaps(data) or bool(ledger.find_renamed(source, [release]))


@pytest.mark.parametrize("names", [("sick", "healthy"), ("well", "ill"), (1, 0)])
def test_part_of_a_release_is_recognised_with_other_class_and_column_names(names: tuple[Any, Any]) -> None:
    """That needs no field that the records of version 0.6.0 lack."""
    later = {f"the {title}": cells[::-3] for title, cells in survey(1).items()}
    later["label"] = [names[label == "well"] for label in later.pop("the label")]
    assert is_recognised(survey(1), later, has_patterns=False)


def test_release_is_recognised_with_other_names_and_words_and_without_a_column() -> None:
    later = {f"c{n}": [f"x{cell}" for cell in cells] for n, cells in enumerate(survey(1).values()) if n}
    later["label"] = later.pop("c9")
    assert is_recognised(survey(1), later)


def test_other_people_with_the_same_questions_are_not_recognised() -> None:
    earlier, later = (survey(seed) | {"mass": [f"{70 + n / 7 + seed / 3:.1f}" for n in range(300)]} for seed in (1, 2))
    assert not is_recognised(earlier, later | {"label": [f"x{label}" for label in later["label"]]})


@pytest.mark.slow
def test_model_states_the_options_whether_or_not_a_patient_was_released_before() -> None:
    schema = 'classes = ["ill", "well"]\n[columns]\npatient.role = "ignore"\nmass.type = "number"\nlabel.role = "label"'
    options = schema_options(schema)
    prepare_founder_data(Own(data=write_visits(name="old.csv"), budget=Budget(8, 1e-4), read_options=options))
    path = write_visits("P7,60,1/1/2026,,ill", 1, first=100)
    for budget, stated in (Budget(8, total=30), 30), (BUDGET, 8):
        prepared = prepare_founder_data(Own(data=path, budget=budget, read_options=replace(options, group="patient")))
        guarantee = read_guarantee(prepared.recipe, prepared.folder)
        assert guarantee.epsilon > 8
        assert guarantee.for_model() == Privacy(stated, 1e-6, "patient")


def test_private_time_of_the_day_is_a_feature() -> None:
    path = write_columns(clock=[f"{n % 24}:{n % 50 + 10}" for n in range(200)])
    assert begin_with(Own(data=path, budget=BUDGET)).recipe.columns == (("hour(clock)", 0, 24),)
