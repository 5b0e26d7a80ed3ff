"""Tests parsing of units, annotations and missing-value codes in columns, and the warnings about lost information.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format.
"""

import random
import shutil
from pathlib import Path

import numpy as np
import pytest

import gossip
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.spec.members_data import Own, begin_with, in_form
from gossip.builtin.training.building import build_experiment_model
from gossip.data.sources.column import TableColumn
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.opening import open_source
from gossip.data.store import load_dataset
from gossip.errors import DataError, DataWarning
from tests.data.csv_tables import (
    open_with_schema,
    working_folder,  # noqa: F401
    write_columns,
)

NUMBERS = list(range(100, 200))


def parse_column(cells: list[object]) -> np.ndarray:
    """Write the cells as a CSV column, and return the numbers that are read with the inferred settings."""
    source = open_source(write_columns(dose=cells, age=range(len(cells))))
    assert source.fields["dose"].type == "number"
    return TableColumn(source.cells()["dose"]).numbers(source.fields["dose"])


@pytest.mark.parametrize(
    "template",
    [
        "{} kW",
        "{}kg",
        "{} mg/dL",
        "{},0 °C",
        "{} m²",
        "USD {}",
        "₹{}",
        "{} sq ft",
        "<{}",
        "{}+",
        "{}*",
        "ca. {} g",
        "{} ± 3",
        "{},-",
        "{} (est.)",
        "${}/month",
    ],
)
def test_numbers_with_a_unit_or_annotation_are_parsed(template: str) -> None:
    np.testing.assert_allclose(parse_column([template.format(number) for number in NUMBERS]), NUMBERS)


@pytest.mark.parametrize(
    ("unit", "cell", "expected"),
    [
        ("g", "0.25 kg", 250),
        ("L", "90000 ML", 90),
        ("cm", "5'11\"", 180.34),
        ("min", "1 h 30 min", 90),
        ("", "0.3k", 300),
        ("days", "1 day", 1),
        ("kg", "3 cm", np.nan),
    ],
)
def test_related_units_are_converted(unit: str, cell: str, expected: float) -> None:
    values = parse_column([f"{number} {unit}" for number in NUMBERS] + [cell] * 6)
    np.testing.assert_allclose(values[[0, -1]], [100, expected])


@pytest.mark.parametrize("codes", [[-999], [9999], [-1], [0], [997, 999], [-999, 999.9], ["not measured"] * 9])
def test_codes_for_missing_values_are_detected(codes: list[object]) -> None:
    values = parse_column([7 + number / 500 for number in NUMBERS] + codes * 4)
    assert np.isnan(values).tolist() == [False] * 100 + [True] * 4 * len(codes)


@pytest.mark.parametrize(
    "values",
    [
        [-1, 0, 1],
        [92, 95, 99],
        [*np.arange(0, 2, 0.1), 14.28],
        [*range(100)],
        [0] * 9 + [*range(50, 90)],
        [1, 10, 100, 1000],
    ],
)
def test_ordinary_extreme_values_are_not_missing_value_codes(values: list[int]) -> None:
    assert np.isfinite(parse_column(values * 10)).all()


@pytest.mark.parametrize(
    "cells", [["1st", "2nd", "3rd"], ["36 months", "60 months"], [f"{n}{seat}" for n in range(9) for seat in "ACD"]]
)
def test_categories_with_digits_stay_categories(cells: list[str]) -> None:
    assert open_source(write_columns(kind=cells * 10)).fields["kind"].type == "category"


def test_blood_pressure_becomes_two_columns() -> None:
    source = open_source(write_columns(bp=[f"{number}/{number - 40}" for number in NUMBERS]))
    assert [(name, round(low)) for name, low, _ in source.columns] == [("bp 1", 101), ("bp 2", 61)]
    assert open_with_schema(Path("t.csv"), source.schema.to_toml()).columns == source.columns


@pytest.mark.parametrize(
    ("cells", "report"),
    [
        ([*NUMBERS[:96], *[-999] * 4], "codes for a missing value: 4 (-999), 4 %"),
        ([*NUMBERS[:97], *["broken"] * 3], "not numbers, treated as missing: 3 (broken), 3 %"),
        ([*NUMBERS[:90], *["<100"] * 10], "read as plain numbers: 10 (<100), 10 %"),
        ([f"town {row // 2}" for row in range(100)], "too rare for a feature, all treated alike: 40 ("),
        ([f"{'$€'[row % 4 == 0]}{row}" for row in range(100)], "not converted: 25 ("),
        (["none", "mild", "", "severe"] * 25, "from empty cells: 25 (none), 25 %"),
    ],
)
def test_lost_information_is_reported_with_column_and_share(cells: list[object], report: str) -> None:
    (line,) = open_source(write_columns(dose=cells, age=NUMBERS)).diagnostics.lines()
    assert "of dose" in line
    assert report in line


@pytest.mark.parametrize("template", ["{}000", "{}.5", "${}", "{} kg"])
def test_regression_target_as_label_is_refused(template: str) -> None:
    rng = random.Random(1)
    prices = [template.format(round(rng.gauss(200, 20))) for _ in range(900)]
    with pytest.raises(DataError, match=r"price has \d+ different.*quantity.*--label"):
        open_source(write_columns(area=range(900), price=prices), "price")


def test_table_of_free_text_is_refused() -> None:
    with pytest.raises(DataError, match="review holds free text"):
        open_source(write_columns(id=NUMBERS, review=[f"the parcel came after {days} days" for days in NUMBERS]))


def test_model_file_reads_units_and_codes_in_new_rows() -> None:
    with pytest.warns(DataWarning, match="codes for a missing value"):
        experiment = gossip.experiment(write_columns(power=[f"{n} kW" for n in NUMBERS] + [-999] * 4))
    model = build_experiment_model(experiment)
    run = create_folder(experiment, Path("run"))
    save_model(run, model, np.random.default_rng(1).normal(0, 0.1, model.dim).astype(np.float32), experiment)
    shutil.rmtree(".cache")
    _, probabilities = gossip.load_model(run.model).predict({"power": ["180 kW", "0.18 MW", 180, -999, ""]})
    # The first three inputs all mean 180 kW, and the last two are both missing.
    np.testing.assert_allclose(probabilities, probabilities[[0, 0, 0, 4, 4]])
    assert not np.allclose(probabilities[0], probabilities[4])


def test_joining_member_converts_to_the_swarms_unit() -> None:
    recipe = begin_with(Own(data=write_columns(mass=[f"{n} kg" for n in NUMBERS]))).recipe
    prepared = in_form(Own(data=write_columns("grams.csv", mass=[f"{n}000 g" for n in NUMBERS])), recipe)
    assert load_dataset(recipe, str(prepared.folder)).train_images.mean() == pytest.approx(0.5, abs=0.1)
    with pytest.raises(DataError, match="mass is in cm; expected kg"):
        in_form(Own(data=write_columns("lengths.csv", mass=[f"{n} cm" for n in NUMBERS])), recipe)


def test_code_for_a_missing_date_applies_to_new_rows() -> None:
    path = write_columns(seen=["1900-01-01", "2026-01-05", "2026-03-09"] * 9, age=range(27))
    source = open_with_schema(
        path, open_source(path).schema.to_toml().replace('"date"}', '"date", missing = ["1900-01-01"]}')
    )
    rows, _ = new_rows([["seen", "age"], ["1900-01-01", "3"], ["", "3"]], source.columns, "new", formats=source.formats)
    np.testing.assert_array_equal(rows[0], rows[1])


@pytest.mark.parametrize("codes", [["-999 g"], ["-999 kg"], ["9999g"], ["-999", "-999 g"]])
def test_missing_value_code_with_a_unit_is_detected(codes: list[str]) -> None:
    values = parse_column([f"{number} kg" for number in NUMBERS] + codes * 6)
    np.testing.assert_array_equal(values[:100], NUMBERS)
    assert np.isnan(values[100:]).all()


def test_plausible_value_in_another_unit_is_not_a_code() -> None:
    values = parse_column([f"{number / 100} kg" for number in NUMBERS] + ["999 g"] * 6)
    assert values[-1] == pytest.approx(0.999)


def test_code_in_a_unit_that_the_schema_does_not_list_is_reported() -> None:
    path = write_columns(mass=[f"{number} kg" for number in NUMBERS] + ["-999 g"] * 6)
    source = open_with_schema(path, open_source(path).schema.to_toml().replace('"-999 g"', '"-999"'))
    (line,) = source.diagnostics.lines()
    assert "code in another unit, read as values" in line
    assert "6 (-999 g)" in line


@pytest.mark.parametrize("template", ["{}", "₹{}", "Rs. {}", "{}.00"])
def test_indian_digit_grouping_is_parsed(template: str) -> None:
    cells = ["45,000", "12,34,56,789", *(f"{lakhs},20,000" for lakhs in range(1, 40))]
    values = parse_column([template.format(cell) for cell in cells])
    assert values[:3].tolist() == [45_000, 123_456_789, 120_000]


@pytest.mark.parametrize(("setting", "equivalent_cell"), [(', grouping = "indian"', "120000"), ("", "")])
def test_new_rows_read_indian_grouping_as_the_training_schema_did(setting: str, equivalent_cell: str) -> None:
    """Without the setting, the model learns 1,20,000 as a missing value, so prediction must read it as missing too."""
    path = write_columns(pay=[f"{number},000" for number in range(10, 90)] + ["1,20,000"] * 20, age=NUMBERS)
    schema = open_source(path).schema.to_toml().replace(', grouping = "indian"', setting)
    source = open_with_schema(path, schema)
    table = [["pay", "age"], ["1,20,000", "150"], [equivalent_cell, "150"], ["45,000", "150"]]
    rows, _ = new_rows(table, source.columns, "new", formats=source.formats)
    np.testing.assert_array_equal(rows[0], rows[1])


@pytest.mark.parametrize("unit", ["", " g"])
def test_points_among_three_digit_integers_separate_thousands(unit: str) -> None:
    grams = list(range(700, 4200, 37))
    assert parse_column([f"{weight:_}{unit}".replace("_", ".") for weight in grams]).tolist() == grams


@pytest.mark.parametrize("integers", [[1, 2, 3, 4, 5, 6], [999] * 6], ids=["similar values", "a code"])
def test_three_decimals_beside_integers_stay_decimals(integers: list[int]) -> None:
    decimals = [1.001 + n / 10 for n in range(50)]
    assert parse_column([f"{value:.3f}" for value in decimals] + integers)[:50] == pytest.approx(decimals)


def test_column_with_both_decimal_marks_is_read_whole() -> None:
    cells = [f"{number}{'.,'[number % 5 > 2]}5" for number in NUMBERS]
    assert parse_column(cells).tolist() == [number + 0.5 for number in NUMBERS]


def test_high_and_low_flags_are_not_units() -> None:
    cells = [f"{number}{' L' if number < 120 else ' H' if number > 170 else ''}" for number in NUMBERS]
    assert parse_column(cells).tolist() == NUMBERS


@pytest.mark.parametrize(("last_site", "classes"), [("Total", 2), ("south", 3)])
def test_row_of_totals_is_left_out(last_site: str, classes: int) -> None:
    source = open_source(
        write_columns(site=["north"] * 100 + [last_site], age=[*NUMBERS, 14_950], label=["ill", "well"] * 50 + [100])
    )
    assert len({item.label for item in source.items}) == classes
    assert ("totals or averages" in " ".join(source.diagnostics.lines())) == (classes == 2)


def test_category_called_total_is_kept_in_the_last_row() -> None:
    assert len(open_source(write_columns(resection=["partial", "total"] * 50, age=NUMBERS)).items) == 100


def test_lower_line_of_a_two_line_header_names_the_columns() -> None:
    rows = [f"{number},{number / 2},{'ab'[number % 2]},{('ill', 'well')[number > 150]}" for number in NUMBERS]
    Path("t.csv").write_text("\n".join(["Demographics,,Stay,Result", "age,weight,ward,label", *rows]))
    source = open_source(Path("t.csv"))
    assert (list(source.fields), len(source.items)) == (["age", "weight", "ward", "label"], 100)
