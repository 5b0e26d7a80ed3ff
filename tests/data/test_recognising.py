"""Tests that tables are recognised by their content, regardless of their file names."""

import bz2
import gzip
import zipfile
from pathlib import Path

import pytest
from PIL import Image

from gossip.builtin.spec.experiment import experiment_folder
from gossip.commands.predict_many import is_batch_input
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.opening import is_own_data, open_source
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.table_files import read_table_rows
from gossip.errors import DataError

ROWS = [(str(20 + n * 7 % 30), f"{n % 7}.5", ("oat", "rye")[n % 2]) for n in range(30)]


def text(separator: str = ",", preamble: str = "") -> bytes:
    return (preamble + "".join(f"{separator.join(row)}\n" for row in ROWS)).encode()


def census(label_suffix: str = "") -> str:
    """Return a table like UCI's adult.data: no header, spaces after commas, "?" cells and an empty last line."""
    rows = (
        f"{20 + n * 7 % 30}, {('State', 'Private', '?')[n % 3]}, {n % 9}, {('<=50K', '>50K')[n % 2]}{label_suffix}\n"
        for n in range(60)
    )
    return "".join(rows) + "\n"


ARFF = "% Seeds\n@RELATION seeds\n@attribute 'the age' real\n@attribute size real\n@attribute class {oat,rye}\n@data\n"
TABLES = {
    "seeds.data": text(),
    "seeds": text(";", "age;size;label\n"),
    "excel.dat": text(";", "sep=;\nage;size;label\n"),
    "seeds.tab": text("\t").decode().encode("utf-16"),
    "seeds.all-data": text("   "),
    "numpy.out": text(" ", "# age size label\n"),
    "noted.trn": text(",", "# from the field, in May, by hand\n# second try\n"),
    "seeds.csv.gz": gzip.compress(text()),
    "seeds.data.bz2": bz2.compress(text()),
    "seeds.arff": text(",", ARFF),
    "seeds.parquet": text(),
    "marker.data": text(",", "PAR1,PAR2,label\n"),
    "records": "".join(f'{{"a": {a}, "b": {b}, "label": "{label}"}}\n' for a, b, label in ROWS).encode(),
}


@pytest.mark.parametrize("name", TABLES)
def test_table_is_detected_regardless_of_file_name(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    path.write_bytes(TABLES[name])
    source = open_source(path)
    assert (source.classes, len(source.items), len(source.columns)) == (("oat", "rye"), 30, 2)
    assert is_own_data(path)
    assert is_batch_input(path)
    assert read_table_rows(path, DataDiagnostics())[-1] == [*ROWS[-1]]


def test_header_starting_with_hash_is_not_a_comment(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text('#,name,class\n1,"Lee, A.",x\n2,"Roe, B.",y\n')
    assert read_table_rows(tmp_path / "t.csv", DataDiagnostics())[0] == ["#", "name", "class"]


def test_other_files_are_not_detected_as_tables(tmp_path: Path) -> None:
    """Experiment files may have any name, and a malformed one must not be mistaken for a table."""
    Image.new("L", (9, 9)).save(tmp_path / "picture", "PNG")
    (tmp_path / "experiment").write_bytes((experiment_folder() / "mnist-lenet.toml").read_bytes())
    (tmp_path / "mistyped.cfg").write_text("train.rate = 0,1\ntrain.momentum = 0,9\ntrain.decay = 0,5\n")
    (tmp_path / "letter").write_text("Dear all,\nhere are the seeds.\nSome, not all, are oats, as you will see\nBye\n")
    (tmp_path / "empty").touch()
    assert [path.name for path in tmp_path.iterdir() if is_own_data(path)] == []
    with pytest.raises(DataError, match="neither a table, a folder"):
        open_source(tmp_path / "letter")


def test_uci_adult_train_and_test_files_are_encoded_identically(tmp_path: Path) -> None:
    """The test file has a comment for a first line, and a full stop after each label."""
    (tmp_path / "adult.data").write_text(census())
    (tmp_path / "adult.test").write_text("|1x3 Cross validator\n" + census("."))
    source = open_source(tmp_path / "adult.data")
    assert (source.classes, source.label, len(source.items)) == (("<=50K", ">50K"), "column 4", 60)
    assert "taken for the label" in source.diagnostics.lines()[0]
    rows, _ = new_rows(read_table_rows(tmp_path / "adult.test", DataDiagnostics()), source.columns, "adult.test")
    assert (rows == [source.reader.pixels(number, source.reader.shape(0), "pad") for number in range(60)]).all()
    with pytest.raises(DataError, match=r"several tables, such as adult\.data, adult\.test; give the path of one"):
        open_source(tmp_path)


def test_first_row_of_headerless_text_table_is_data(tmp_path: Path) -> None:
    """As in UCI's mushroom data, nothing marks the first column as the label, so the user must choose it."""
    (tmp_path / "m.data").write_text("".join(f"{'pe'[n % 2]},{'xbs'[n % 3]},{'gu'[n // 20]}\n" for n in range(40)))
    with pytest.raises(DataError, match=r"which column is the label.*column 1, column 2"):
        open_source(tmp_path / "m.data")
    assert len(open_source(tmp_path / "m.data", "1").items) == 40


def test_single_table_in_an_archive_is_opened(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "seeds.zip", "w") as archive:
        archive.writestr("Index", "Index of seeds\n\n02 Dec 1996 105 Index\n08 Mar 1993 4551 seeds.data\n")
        archive.writestr("seeds.names", "1. Title: seeds\n")
        archive.writestr("seeds.data", text())
    assert len(open_source(tmp_path / "seeds.zip").items) == 30


def test_label_table_is_detected_regardless_of_file_name(tmp_path: Path) -> None:
    for number in range(12):
        Image.new("L", (4, 4)).save(tmp_path / f"{number}.png")
    (tmp_path / "labels.lst").write_text("".join(f"{number}.png {'ab'[number % 2]}\n" for number in range(12)))
    assert open_source(tmp_path).classes == open_source(tmp_path / "labels.lst").classes == ("a", "b")


def test_overlong_row_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "t.data").write_bytes(text() + b"z," * 4000)
    with pytest.raises(DataError, match="row 31 has 4,000 cells, the others 3 at most"):
        open_source(tmp_path / "t.data")
