"""Tests schema inference, and reading data with a saved or edited schema.

The command `gossip data look` saves the inferred schema as a TOML file.
"""

import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

import gossip
from gossip.commands.cli import cli
from gossip.data.sources.opening import open_source
from gossip.errors import DataError, SpecError
from tests.builtin.backbones.tiny_backbone import write_photos
from tests.data.csv_tables import (
    encoded_rows,
    open_with_schema,
    schema_options,
    working_folder,  # noqa: F401
    write_columns,
)

SCHEMA = """classes = ["ill", "well"]
[columns]
dose = { type = "number" }
label = { role = "label" }
"""
ROWS = [(f"{row}.5", ("north", "süd")[row % 3 > 0], ("ill", "well")[row % 2]) for row in range(40)]
CSV = "dose,ward,label\n" + "".join(",".join(row) + "\n" for row in ROWS)
RECORDS = [dict(zip(("dose", "ward", "label"), row, strict=True)) for row in ROWS]
FILES = {
    "plain.csv": CSV.encode(),
    "windows.csv": CSV.replace(",", ";").replace(".", ",").replace("\n", "\r\n").encode("cp1252"),
    "unicode.txt": CSV.replace(",", "\t").encode("utf-16"),
    "title.csv": f"Export of May,,\n\n{CSV}".encode("utf-8-sig"),
    "no-header.csv": CSV.partition("\n")[2].encode(),
    "spaces.txt": f"# {CSV}".replace(",", "  ").encode(),
    "line-breaks.csv": CSV.replace("north", '"north\nwing"').encode(),
    "lines.jsonl": "\n".join(map(json.dumps, RECORDS)).encode(),
    "list.json": json.dumps(RECORDS).encode(),
    "weka.arff": CSV.replace(
        "dose,ward,label", "@relation r\n@attribute a x\n@attribute b x\n@attribute class x\n@data"
    ).encode(),
}


@pytest.mark.parametrize("name", FILES)
def test_saved_schema_gives_the_same_samples_as_inference(name: str) -> None:
    Path(name).write_bytes(FILES[name])
    inferred = open_source(Path(name))
    explicit = open_with_schema(Path(name), inferred.schema.to_toml())
    assert len(inferred.items) == 40
    assert (explicit.items, explicit.columns, explicit.schema) == (inferred.items, inferred.columns, inferred.schema)
    np.testing.assert_array_equal(encoded_rows(explicit), encoded_rows(inferred))


def test_schema_overrides_type_encoding_and_date_order() -> None:
    rows = (f"{row % 3},0{1 + row % 9}/01/2026,{('да', 'нет')[row % 2]},{row}" for row in range(30))
    Path("t.csv").write_text("\n".join(["ward,seen,label,secret", *rows]), encoding="cp1251")
    source = open_with_schema(
        Path("t.csv"),
        'classes = ["да", "нет"]\ndialect.encoding = "cp1251"\n[columns]\nlabel.role = "label"\n'
        'ward.type = "category"\nseen = { type = "date", order = "day/month" }',
    )
    ranges = {name: high - low for name, low, high in source.columns}
    assert len(source.items) == 30
    assert "ward = 2" in ranges
    assert ranges["days(seen as day/month - 1970-01-01)"] == 8
    assert source.diagnostics.lines() == ["columns of t.csv that the schema does not list, left out: 1 (secret)"]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"number"', '"float"', "columns.dose.type = 'float': expected one of .*\"number\""),
        ("type =", "typ =", "columns.dose.typ: unknown key"),
        ('{ type = "number" }', '"number"', "expected keys in braces"),
        ('{ type = "number" }', "{}", "a feature needs type"),
        ('"label"', '"ignore"', 'one column with role = "label", found none'),
        ('"well"', '"ill"', "each class once"),
        ("[columns]", 'dialect.encoding = "ansii"\n[columns]', "expected a name such as utf-8"),
        ("[columns]", "[columns", "not valid TOML"),
        ("dose", "dosis", "the schema names dosis, but the table has dose, label"),
        ('"ill", "well"', '"a", "b"', r"no row can be used.*\(ill, well\), 100 %"),
    ],
)
def test_wrong_schema_error_names_the_cause(old: str, new: str, message: str) -> None:
    with pytest.raises((SpecError, DataError), match=message):
        open_with_schema(write_columns(dose=range(20)), SCHEMA.replace(old, new))


def test_unclosed_quote_loses_only_its_own_row() -> None:
    Path("t.csv").write_text(CSV.replace("\n3.5,", '\n3.5,"'), encoding="utf-8")
    source = open_source(Path("t.csv"))
    assert len(source.items) == 39
    assert "unclosed quote" in source.diagnostics.lines()[0]


def test_data_look_saves_schema_and_keeps_an_edited_one() -> None:
    write_columns(dose=range(20))
    assert 'dose = {type = "number"}' in CliRunner().invoke(cli, ["data", "look", "t.csv"]).output
    original = Path("t.schema.toml").read_text()
    Path("t.schema.toml").write_text(SCHEMA)
    CliRunner().invoke(cli, ["data", "look", "t.csv"])
    assert Path("t.schema.toml").read_text() == SCHEMA
    assert Path("t-2.schema.toml").read_text() == original


def test_existing_experiment_uses_the_edited_schema() -> None:
    path = write_columns(dose=[row % 3 for row in range(30)])
    experiment = gossip.experiment(path, schema=schema_options(SCHEMA).schema_file)
    assert experiment.recipe.shape == (1, 1, 1)
    schema_options(SCHEMA.replace("number", "category"))
    assert gossip.experiment(experiment).recipe.shape == (1, 3, 1)


def test_photo_schema_reproduces_classes_and_split() -> None:
    write_photos(Path("photos/train"))
    write_photos(Path("photos/test"), seed=1)
    inferred = open_source(Path("photos"))
    assert inferred.schema.photos.label == "folder:2"
    assert open_with_schema(Path("photos"), inferred.schema.to_toml()).items == inferred.items


@pytest.mark.parametrize("encoding", ["utf-16", "utf-32"])
@pytest.mark.parametrize("byte_order", ["le", "be"])
def test_encoding_is_inferred_from_the_byte_order_mark(encoding: str, byte_order: str) -> None:
    Path("t.csv").write_bytes(f"\ufeff{CSV}".encode(f"{encoding}-{byte_order}"))
    schema = open_source(Path("t.csv")).schema
    assert schema.dialect.encoding == encoding
    assert list(schema.columns) == ["dose", "ward", "label"]
