"""Tests that, with differential privacy, the outputs that get no noise reveal no single sample.

These outputs are inferred schemas, class and column names, accuracies, and whether a release is reused. Making a
release spends privacy budget. The ledger records all releases.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format.
"""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import gossip
from gossip.apps.directory.publishing import published_accuracy_curve
from gossip.builtin.privacy import ledger
from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.privacy.synthesis import one_sample_per_group
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.spec.members_data import Own, begin_with, check_before_joining, in_form
from gossip.builtin.spec.private_data import read_guarantee
from gossip.builtin.training.building import build_experiment_model
from gossip.data.sources.opening import open_source
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.stability import UnstableGuessError
from gossip.errors import DataError, SpecError
from tests.builtin.backbones.tiny_backbone import write_photos
from tests.builtin.privacy.patients import write_patients
from tests.data.csv_tables import schema_options, write_columns

BUDGET = Budget(8)


@pytest.mark.parametrize(
    ("row", "guess"),
    [("50,39.1,north,03/04/2026,ill", "the column seen"), ("50,39.1,north,2026-03-04,ill,7", "number of columns")],
)
def test_schema_inference_decided_by_one_row_is_refused_before_connecting(row: str, guess: str) -> None:
    member_data = Own(data=write_patients("t.csv", extra_rows=row), budget=BUDGET)
    for start in (begin_with, check_before_joining):
        with pytest.raises(UnstableGuessError, match=f"60[12] alone decides .*{guess}.*--schema"):
            start(member_data)
    assert not list(ledger.releases())


def test_decimal_mark_decided_by_one_row_is_refused() -> None:
    path = write_columns(age=[*range(99), "50,5"], fever=[f"37.{row:03}" for row in range(100)])
    with pytest.raises(UnstableGuessError, match="row 100 alone"):
        begin_with(Own(data=path, budget=BUDGET))


@pytest.mark.parametrize("row", [b"Z\xfcrich,train,ill", b"Bern,excluded,ill", b'"Bern,train,ill'])
def test_malformed_row_does_not_change_other_rows_without_a_schema(row: bytes) -> None:
    path = write_columns(town=["Zürich", "Bern", "Bern"] * 20, split=["train", "train", "train", "test"] * 15)
    clean = open_source(path, options=ReadOptions(is_private=True))
    lines = path.read_bytes().splitlines()
    path.write_bytes(b"\n".join([*lines[:10], row, *lines[10:]]))
    changed = open_source(path, options=ReadOptions(is_private=True))
    assert changed.fields == clean.fields
    assert list(changed.cells()["town"][-50:]) == list(clean.cells()["town"][-50:])


def test_joining_member_is_told_what_is_public() -> None:
    lines = []
    check_before_joining(Own(data=write_patients("t.csv"), budget=BUDGET, say=lines.append))
    assert "age, fever (number); ward, label (category); seen (date)" in lines[0]


@pytest.mark.parametrize(
    ("labels", "rare_label", "declared"),
    [(["ill", "well"], "Rabies", ("ill", "rabies", "well")), (["0.0", "1.0"], "NA", ("0", "1"))],
)
def test_declared_class_names_are_published(labels: list[str], rare_label: str, declared: tuple[str, ...]) -> None:
    path = write_columns(age=range(201), label=[*labels * 100, rare_label])
    assert begin_with(Own(data=path, budget=BUDGET), declared).recipe.classes == declared


def test_first_row_is_not_published_as_header() -> None:
    Path("t.csv").write_text("bishop,lupus,ill\n" + "nurse,flu,ill\nclerk,cold,well\n" * 50)
    with pytest.raises(DataError, match="look like a row's values"):
        begin_with(Own(data=Path("t.csv"), label="3", budget=BUDGET))


def test_single_date_adds_no_column_under_heavy_noise() -> None:
    path = write_columns(age=range(50), died=["2026-03-01", *[""] * 49])
    assert b"died" not in begin_with(Own(data=path, budget=Budget(0.1))).canonical()


def test_private_decimal_mark_is_independent_of_swarm_range() -> None:
    recipe = begin_with(Own(data=write_columns("first.csv", cost=[1, 2, 3, 4, 5] * 20, fever=range(100)))).recipe
    path = write_columns(cost=[f"4.{row:03}" for row in range(100)], fever=[f"{row},5" for row in range(100)])
    real = read_guarantee(recipe, in_form(Own(data=path, budget=BUDGET), recipe).folder).held_out()
    # The other column has decimal commas, so 4.001 must be read as 4001, even though 4.001 would fit the swarm's range
    # of 1 to 5. The scaled feature is then far above 1.
    assert real.test_images[:, 0, 0, 0].min() > 3


def test_one_photo_does_not_move_its_class_to_the_test_split() -> None:
    shutil.copytree(write_photos(Path("p/train")), "p/test")
    write_photos(Path("p/train"), ("red",), 1, seed=1)
    assert not any(item.is_held_out for item in open_source(Path("p"), options=ReadOptions(is_private=True)).items)


def test_split_decided_by_one_photo_is_refused() -> None:
    write_photos(Path("p/train"))
    write_photos(Path("p/test"), ("red",), 1, seed=1)
    with pytest.raises(UnstableGuessError, match=r"test/red/\S+ alone decides"):
        begin_with(Own(data=Path("p"), budget=BUDGET))


@pytest.mark.slow
def test_total_epsilon_always_makes_a_new_release() -> None:
    """Two releases at epsilon 8 compose to 12.2, so a third release exceeds the allowed total."""
    member_data = Own(data=write_patients("t.csv"), budget=Budget(8, total=12.2))
    assert begin_with(member_data).hash != begin_with(member_data).hash
    with pytest.raises(DataError, match="leave out --total-epsilon"):
        begin_with(member_data)


def test_reuse_does_not_depend_on_a_class_that_only_the_second_swarm_has() -> None:
    member_data = Own(data=write_photos(write_photos(Path("p"), ("red", "green")), ("blue",), 1), budget=BUDGET)
    for classes in (("red", "green"), ("red", "green", "blue")):
        in_form(member_data, begin_with(Own(data=write_photos(Path(classes[-1]), classes, seed=1))).recipe)
    assert len(list(ledger.releases())) == 1


def test_release_is_not_reused_after_the_schema_drops_a_column() -> None:
    path = write_patients("t.csv")
    schema = open_source(path).schema.to_toml()
    begin_with(Own(data=path, budget=BUDGET, read_options=schema_options(schema)))
    edited_options = schema_options(schema.replace("ward = {", 'ward = { role = "ignore",'))
    with pytest.raises(DataError, match="--total-epsilon"):
        begin_with(Own(data=path, budget=BUDGET, read_options=edited_options))


@pytest.mark.slow
@pytest.mark.parametrize(("questions", "rows"), [(9, 301), (9, 100), (8, 300)])
def test_later_export_of_a_survey_counts_against_budget(questions: int, rows: int) -> None:
    answers = np.random.default_rng(1).choice(["yes", "no"], (9, 301))
    answers[0, 300] = ""
    begin_with(Own(data=write_columns("may.csv", **{f"q{n}": answers[n, :300] for n in range(9)}), budget=BUDGET))
    later_export = write_columns("june.csv", **{f"q{n}": answers[n, :rows] for n in range(questions)})
    with pytest.raises(DataError, match="epsilon 8 is spent"):
        begin_with(Own(data=later_export, budget=BUDGET))


def test_new_rows_of_released_groups_count_against_budget() -> None:
    may, june = (
        Own(
            data=write_columns(
                f"{start}.csv",
                who=range(100),
                pulse=range(start, start + 100),
                label=[*"ab"] * 50 if start else [*"ba"] * 50,
            ),
            budget=BUDGET,
            read_options=ReadOptions(group="who"),
        )
        for start in (0, 500)
    )
    begin_with(may)
    with pytest.raises(DataError, match="epsilon 8 is spent"):
        begin_with(june)


def test_failure_after_drawing_noise_counts_against_budget() -> None:
    member_data = Own(data=write_columns(ward=["north", "south"] * 10), budget=Budget(0.1))
    for message in ("counts as a release", r"epsilon 0\.1 is spent"):
        with pytest.raises(DataError, match=message):
            begin_with(member_data)


def test_model_file_states_epsilon() -> None:
    experiment = begin_with(Own(data=write_patients("t.csv"), budget=BUDGET))
    model = build_experiment_model(experiment)
    run = create_folder(experiment, Path("run"))
    save_model(run, model, model.init(0), experiment)
    assert gossip.load_model(run.model).privacy == {"epsilon": 8, "delta": 1e-6}


def test_published_curve_omits_accuracy_on_real_samples() -> None:
    run = create_folder(begin_with(Own(data=write_patients("t.csv"))), Path("run"))
    events = [
        {"event": "started"},
        {"event": "evaluated", "accuracy": 0.9},
        {"event": "finished", "outcome": "left", "steps": 9, "accuracy": 0.7129, "looked_at": 101, "epsilon": 8},
        {"event": "started"},
    ]
    run.events.write_text("".join(json.dumps({"t": t, "node": "a", **event}) + "\n" for t, event in enumerate(events)))
    assert [accuracy for _, accuracy in published_accuracy_curve(run)] == [0.9]


@pytest.mark.parametrize("record", [None, {"weight": 1, "label": "a"}, {"bp 1": 1, "label": "a"}])
def test_malformed_json_record_changes_no_other_row(record: object) -> None:
    records = [{"Weight": row, "bp": f"{row}/80", "label": "ab"[row % 2]} for row in range(9)]
    Path("t.json").write_text(json.dumps([*records, record]))
    columns = '[columns]\nweight.type = "number"\n"bp 1".type = "number"\nlabel.role = "label"'
    options = schema_options(f'classes = ["a", "b"]\ndialect.format = "json"\n{columns}')
    cells = open_source(Path("t.json"), options=options).cells()
    assert list(cells["weight"][:9]) == list(cells["bp 1"][:9]) == list("012345678")


def test_missing_photo_is_not_replaced_by_file_of_same_name() -> None:
    write_photos(Path(), ("red",), 1)
    path = write_columns(file=["red/0-0.jpg", "blue/0-0.jpg"], who=[1, 2])
    options = schema_options(
        'classes = ["ill", "well"]\n[columns]\nfile.role = "file"\nlabel.role = "label"\nwho.role = "group"'
    )
    assert [item.group for item in open_source(path, options=replace(options, is_private=True)).items] == ["1"]


def test_one_per_group_ignores_row_number_column() -> None:
    chosen_samples = []
    for first in (1, 2):
        path = write_columns(row=range(first, first + 60), patient_id=[*range(20)] * 3, pulse=range(60))
        chosen_samples.append(one_sample_per_group(open_source(path)).cells()["pulse"])
    assert chosen_samples[0] == chosen_samples[1]


def test_partial_overlap_with_added_column_counts_against_budget() -> None:
    header, *rows = write_patients("t.csv", 500).read_text().splitlines()
    begin_with(Own(data=write_patients("first.csv", 300), budget=BUDGET))
    Path("later.csv").write_text("\n".join([f"{header},site", *(f"{row},A" for row in rows[220:])]))
    with pytest.raises(DataError, match="epsilon 8 is spent"):
        begin_with(Own(data=Path("later.csv"), budget=BUDGET))


def test_schema_mistake_is_reported_before_the_release() -> None:
    path = write_patients("t.csv")
    read_options = schema_options(open_source(path).schema.to_toml().replace('"well"', '"healthy"'))
    releases_by_message = {}
    begin_with(
        Own(
            data=path,
            budget=BUDGET,
            read_options=read_options,
            say=lambda line: releases_by_message.update({line: list(ledger.releases())}),
        )
    )
    # The warning about the undeclared label "well" is printed once, while the ledger is still empty.
    assert [releases for line, releases in releases_by_message.items() if "(well)" in line] == [[]]


SCHEMA_WITHOUT_WARD = 'classes = ["ill", "well"]\n[columns]\nfever.type = "number"\nlabel.role = "label"\n'


@pytest.mark.parametrize(
    ("schema_line", "message"),
    [
        ('ward.typ = "category"', "unknown key"),
        ('wart.type = "category"', "the schema names wart"),
        ('wart.role = "ignore"', "the schema names wart"),
        ('Fever.role = "ignore"', "one column twice"),
        ('seen = { type = "category", order = "day/month" }', "order needs"),
        ('age = { type = "category", decimal = "," }', "decimal and grouping need"),
        ("[photos]\nsplit = true", "needs a column with role"),
        ('[dialect]\nsheet = "May"', "sheet needs"),
    ],
)
def test_typo_in_schema_is_refused_before_budget_is_spent(schema_line: str, message: str) -> None:
    options = schema_options(SCHEMA_WITHOUT_WARD + schema_line)
    with pytest.raises((DataError, SpecError), match=message):
        begin_with(Own(data=write_patients("t.csv"), budget=BUDGET, read_options=options))
    assert not list(ledger.releases())


def test_unlisted_column_is_reported_before_budget_is_spent() -> None:
    def cancel_on_warning(line: str) -> None:
        if "the schema does not list" in line:
            raise KeyboardInterrupt

    options = schema_options(SCHEMA_WITHOUT_WARD)
    with pytest.raises(KeyboardInterrupt):
        begin_with(Own(data=write_patients("t.csv"), budget=BUDGET, read_options=options, say=cancel_on_warning))
    assert not list(ledger.releases())
