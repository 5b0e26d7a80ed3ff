"""Tests that `open_source` reads the same labels and samples from folders, archives, tables and arrays."""

import io
import json
import pickle
import struct
import unicodedata
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from written_files import tarred, write, zipped

from gossip.data.sources.from_names import label_by_file_name
from gossip.data.sources.new_rows import new_rows
from gossip.data.sources.opening import open_source, source_fingerprint
from gossip.data.sources.source import DataDiagnostics, natural_sorted
from gossip.errors import DataError

COLOURS = {"cat": (250, 20, 20), "dog": (20, 250, 20), "élan": (20, 20, 250)}
PER_CLASS = 4
SHAPE = (6, 6, 3)


def picture(label: str, number: int) -> bytes:
    stream = io.BytesIO()
    red, green, blue = COLOURS[label]
    Image.new("RGB", (6, 6), (red, green, blue - 2 * number)).save(stream, "PNG")
    return stream.getvalue()


PICTURES = {(label, number): picture(label, number) for label in COLOURS for number in range(PER_CLASS)}
FOLDERS = {f"{label}/{number}.png": content for (label, number), content in PICTURES.items()}


def assert_pictures_read(path: Path, label: str = "") -> None:
    """Assert that every picture is read with the right label and colour."""
    source = open_source(path, label)
    assert source.classes == ("cat", "dog", "élan")
    actual = [
        (item.label, tuple(source.reader.pixels(number, SHAPE, "pad")[3, 3].tolist()))
        for number, item in enumerate(source.items)
    ]
    expected = [
        (name, (*COLOURS[name][:2], COLOURS[name][2] - 2 * number)) for name in COLOURS for number in range(PER_CLASS)
    ]
    assert sorted(actual) == sorted(expected)


# -- Folders and archives ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "make_path",
    [
        lambda name: name,
        lambda name: f"my pictures/raw/{name}",
        lambda name: f"{name.partition('/')[0]}/images/{name.partition('/')[2]}",
        lambda name: unicodedata.normalize("NFD", name),
        lambda name: f"{name.partition('/')[0]}/2019/holidays/{name.partition('/')[2]}",
    ],
    ids=["plain", "nested root", "images subfolder", "decomposed accents", "nested subfolders"],
)
def test_class_folders_are_read(tmp_path: Path, make_path: Callable[[str], str]) -> None:
    unrelated_files = {"readme.txt": b"hello", ".DS_Store": b"x", "Thumbs.db": b"x", "cat/notes.md": b"x"}
    assert_pictures_read(
        write(tmp_path / "in", {make_path(name): content for name, content in FOLDERS.items()} | unrelated_files)
    )


@pytest.mark.parametrize(
    ("templates", "held_out"),
    [
        (("training_set/{}", "test_set/{}"), 6),
        (("x_train/x_train/{}", "x_test/x_test/{}"), 6),
        (("seg_train/{}", "seg_test/{}"), 6),
        (("trainImages/{}", "valImages/{}"), 6),
        (("train_{}", "test_{}"), 6),
        (("fold1/{}", "fold2/{}"), 0),
        (("2024-05-01/{}", "2024-05-02/{}"), 0),
    ],
)
def test_split_folders_are_not_classes(tmp_path: Path, templates: tuple[str, str], held_out: int) -> None:
    """Covers common names for train and test folders, cross-validation folds, and one folder per day."""
    files = {f"{templates[n % 2].format(label)}/{n}.png": content for (label, n), content in PICTURES.items()}
    root = write(tmp_path, files | {"unlabelled/7.png": picture("cat", 0)} if held_out == 6 else files)
    if templates[0] == "train_{}":
        (root / "unlabelled/7.png").unlink()
        (root / "unlabelled").rmdir()
    assert_pictures_read(root)
    assert sum(item.is_held_out is True for item in open_source(root).items) == held_out


def test_classes_named_like_splits_are_kept(tmp_path: Path) -> None:
    """A class may be called "train" (the vehicle) or "day", or differ from another only by a number."""
    for names in (("train", "bus"), ("day", "night"), ("cat 1", "cat 2")):
        files = {
            f"{name}/{number}.png": picture(kind, number)
            for name, kind in zip(names, COLOURS, strict=False)
            for number in range(3)
        }
        assert open_source(write(tmp_path / names[0], files)).classes == tuple(sorted(names))


def test_archives_with_colliding_file_names_are_merged(tmp_path: Path) -> None:
    """train.zip and test.zip both hold cat/1.png, and each shard of WebDataset counts from 0."""
    for part, numbers in ("train", range(3)), ("test", range(3, PER_CLASS)):
        archive_files = {f"{label}/{n - numbers[0]}.png": PICTURES[label, n] for label in COLOURS for n in numbers}
        write(tmp_path / "parts", {f"{part}.zip": zipped(archive_files)})
    assert_pictures_read(tmp_path / "parts")
    assert sum(item.is_held_out is True for item in open_source(tmp_path / "parts").items) == 3
    (tmp_path / "shards").mkdir()
    for number, label in enumerate(COLOURS):
        shard = {f"{n:06}.left.png": PICTURES[label, n] for n in range(PER_CLASS)}
        shard |= {f"{n:06}.cls": label.encode() for n in range(PER_CLASS)}
        tarred(tmp_path / f"shards/shard-{number:06}.tar", "w", shard)
    assert_pictures_read(tmp_path / "shards")


def test_unlabelled_competition_pictures_are_left_out(tmp_path: Path) -> None:
    """train/cat.1.png has its class in its name, while test1/1.png is unlabelled."""
    files = {f"train/{label}.{number}.png": content for (label, number), content in PICTURES.items()}
    for part in ("test", "test1"):
        root = write(tmp_path / part, files | {f"{part}/{number}.png": picture("cat", number) for number in range(4)})
        assert_pictures_read(root)
        assert open_source(root).diagnostics.counts() == {"pictures without a class, left out": 4}


def test_unnamed_label_column_is_selected_by_number(tmp_path: Path) -> None:
    table = write(tmp_path, {"t.csv": "".join(f"{n % 2},{n % 3},{n / 7}\n" for n in range(60)).encode()}) / "t.csv"
    assert len(open_source(table, "column 2").classes) == len(open_source(table, "2").classes) == 3


@pytest.mark.parametrize("mode", ["w", "w:gz", "w:xz"])
def test_tar_file_is_read(tmp_path: Path, mode: str) -> None:
    assert_pictures_read(
        tarred(tmp_path / "any name", mode, {f"./animals/{name}": content for name, content in FOLDERS.items()})
    )


def test_macos_metadata_in_zip_is_ignored(tmp_path: Path) -> None:
    unrelated_files = {f"__MACOSX/._{name}": b"x" for name in FOLDERS}
    path = tmp_path / "animals.zip"
    path.write_bytes(zipped({f"animals/{name}": content for name, content in FOLDERS.items()} | unrelated_files))
    assert_pictures_read(path)


def test_folder_of_archives_is_read(tmp_path: Path) -> None:
    for label in COLOURS:
        archive_files = {name: content for name, content in FOLDERS.items() if name.startswith(label)}
        write(tmp_path, {f"{label}.zip": zipped(archive_files)})
    assert_pictures_read(tmp_path)


def test_pictures_in_test_folders_are_held_out(tmp_path: Path) -> None:
    """The split folder may be above or below the class folder, and its case does not matter."""
    part = ["train", "train", "train", "Test"]
    for template in ("{part}/{label}", "{label}/{part}"):
        files = {
            f"{template.format(part=part[n], label=label)}/{n}.png": content for (label, n), content in PICTURES.items()
        }
        root = write(tmp_path / template[1:5], files)
        assert_pictures_read(root)
        held_out = [item.name for item in open_source(root).items if item.is_held_out]
        assert len(held_out) == len(COLOURS)
        assert all(name.endswith("3.png") for name in held_out)


def test_labels_are_read_from_file_names_and_sidecar_files(tmp_path: Path) -> None:
    assert_pictures_read(
        write(tmp_path / "names", {f"{label}.{number}.png": content for (label, number), content in PICTURES.items()})
    )
    shard: dict[str, bytes] = {}
    for index, ((label, _), content) in enumerate(PICTURES.items()):
        shard |= {f"{index:06}.png": content, f"{index:06}.json": json.dumps({"label": label}).encode()}
    assert_pictures_read(tarred(tmp_path / "shard-000000.tar", "w", shard))


def test_archive_entries_with_path_traversal_are_skipped(tmp_path: Path) -> None:
    files = {f"animals/{name}": content for name, content in FOLDERS.items()}
    path = tarred(tmp_path / "odd.tar", "w", files | {"../../cat/evil.png": PICTURES["cat", 0]})
    assert_pictures_read(path)
    assert open_source(path).diagnostics.counts() == {"files whose path leads out of the archive, left out": 1}


def test_decompression_bomb_is_refused(tmp_path: Path) -> None:
    path = tarred(tmp_path / "bomb.tar.gz", "w:gz", {"cat/1.png": bytes(30_000_000)})
    with pytest.raises(DataError, match="more than 100 times its size"):
        open_source(path)


# -- Tables ----------------------------------------------------------------------------------------------------------

UNSORTED_PICTURES = {f"images/IMG_{index:03}.PNG": content for index, content in enumerate(PICTURES.values())}
LABEL_ROWS = [(name, label) for name, (label, _) in zip(UNSORTED_PICTURES, PICTURES, strict=True)]


def table(rows: list[tuple[str, ...]], separator: str = ",", end: str = "\n") -> str:
    return "".join(separator.join(row) + end for row in rows)


WINDOWS_PATHS = [(rf"C:\Users\me\{name}".replace("/", "\\"), label) for name, label in LABEL_ROWS]
ONE_HOT_ROWS = [(name, *(str(float(label == column)) for column in COLOURS)) for name, label in LABEL_ROWS]
ROWS_WITH_HEADER = [("file", "label"), *LABEL_ROWS]
TABLES = {
    "plain": table(ROWS_WITH_HEADER).encode(),
    "Windows": table([("Datei", "Klasse"), *LABEL_ROWS], ";", "\r\n").encode("cp1252"),
    "a title above": b"\xef\xbb\xbf" + table([("My animals", ""), ("File", " Label "), *LABEL_ROWS], ";").encode(),
    "Excel's text": table(ROWS_WITH_HEADER, "\t", "\r\n").encode("utf-16"),
    "a line for Excel": b"sep=|\n" + table(ROWS_WITH_HEADER, "|").encode(),
    "no heading": table(LABEL_ROWS).encode(),
    "more columns": table([("label", "id", "file"), *((b, str(n), a) for n, (a, b) in enumerate(LABEL_ROWS))]).encode(),
    "another machine's paths": table([("file", "class"), *WINDOWS_PATHS]).encode(),
    "names without suffix": table([("id", "breed"), *((a[7:-4].lower(), b) for a, b in LABEL_ROWS)]).encode(),
    "a column per class": table([("image", *COLOURS), *ONE_HOT_ROWS]).encode(),
    "JSON lines": "\n".join(json.dumps({"file_name": a, "label": b}) for a, b in LABEL_ROWS).encode(),
}


@pytest.mark.parametrize("kind", TABLES)
def test_label_table_is_read_in_common_formats(tmp_path: Path, kind: str) -> None:
    """The user may pass either the table or the folder that contains it."""
    name = "metadata.jsonl" if kind == "JSON lines" else "labels.csv"
    root = write(tmp_path, UNSORTED_PICTURES | {name: TABLES[kind]})
    assert_pictures_read(root / name)
    assert_pictures_read(root)


def test_label_table_may_have_extra_rows_and_shortened_names(tmp_path: Path) -> None:
    """Spreadsheets turn 0007 into 7, and a subset of a data set often comes with the full label table."""
    pictures = {f"images/{number:04}.png": content for number, content in enumerate(PICTURES.values())}
    rows = [("id", "label"), *((str(number), label) for number, (label, _) in enumerate(PICTURES))]
    assert_pictures_read(write(tmp_path / "zeros", pictures | {"labels.csv": table(rows).encode()}))
    extended_rows = [
        ("id", "label"),
        *((name[7:-4], label) for name, label in LABEL_ROWS),
        *((f"S{n}", "cat") for n in range(50)),
    ]
    assert_pictures_read(write(tmp_path / "part", UNSORTED_PICTURES | {"labels.csv": table(extended_rows).encode()}))
    parts = {f"scans_part_{n % 2 + 1}/S{n}.png": content for n, content in enumerate(PICTURES.values())}
    rows = [("image_id", "age", "dx"), *((f"S{n}", str(20 + n), label) for n, (label, _) in enumerate(PICTURES))]
    root = write(tmp_path / "scans", parts | {"scans.csv": table(rows).encode()})
    assert_pictures_read(root)
    assert_pictures_read(root / "scans.csv")  # must be read as picture labels, not as a table with the feature "age"


def test_captions_are_not_classes(tmp_path: Path) -> None:
    """Hugging Face's metadata.csv may hold a unique caption for each picture."""
    rows = [("file_name", "text"), *((name, f"a {name}, seen from number {n}") for n, name in enumerate(FOLDERS))]
    assert_pictures_read(write(tmp_path, FOLDERS | {"metadata.csv": table(rows).encode()}))


def test_listed_but_missing_files_are_reported(tmp_path: Path) -> None:
    rows = [("file", "label"), *LABEL_ROWS, ("images/lost.png", "cat"), ("images/IMG_000.png", "")]
    root = write(tmp_path, UNSORTED_PICTURES | {"labels.csv": table(rows).encode()})
    source = open_source(root / "labels.csv")
    assert len(source.items) == len(LABEL_ROWS)
    assert list(source.diagnostics.counts().values()) == [1]
    assert "images/lost.png" in source.diagnostics.lines()[0]


def test_ambiguous_label_column_requires_label_option(tmp_path: Path) -> None:
    rows = [("file", "animal", "mood"), *((a, b, "happy") for a, b in LABEL_ROWS)]
    root = write(tmp_path, UNSORTED_PICTURES | {"labels.csv": table(rows).encode()})
    with pytest.raises(DataError, match=r"which column is the label\? Say it with --label; it has animal, mood"):
        open_source(root / "labels.csv")
    assert_pictures_read(root / "labels.csv", "Animal")
    with pytest.raises(DataError, match="no column 'colour'; expected one of file, animal, mood"):
        open_source(root / "labels.csv", "colour")


def test_label_table_without_its_pictures_is_refused(tmp_path: Path) -> None:
    write(tmp_path, {"labels.csv": table([("file", "label"), *LABEL_ROWS]).encode()})
    with pytest.raises(DataError, match="put the table beside them"):
        open_source(tmp_path / "labels.csv")


def measurements(decimal: str = ".") -> list[tuple[str, ...]]:
    """Return 60 rows of (id, length, width, species), sorted by species. Only the width depends on the species."""
    return [
        (str(n + 1), f"{n % 7}.5".replace(".", decimal), f"{(n // 30) * 10 + n % 3}", "setosa" if n < 30 else "iris x")
        for n in range(60)
    ]


@pytest.mark.parametrize(("decimal", "separator"), [(".", ","), (",", ";"), (".", "\t")])
def test_numeric_table_is_read_without_its_id_column(tmp_path: Path, decimal: str, separator: str) -> None:
    """The rows are sorted by species, so the Id column would leak the label."""
    rows = [("Id", "length", "width", "species"), *measurements(decimal)]
    path = write(tmp_path, {"flowers.csv": table(rows, separator).encode()}) / "flowers.csv"
    source = open_source(path)
    assert source.classes == ("iris x", "setosa")
    assert len(source.items) == 60
    assert [name for name, _, _ in source.columns] == ["length", "width"]
    assert source.diagnostics.lines() == ["columns of flowers.csv that only number the rows, left out: 1 (Id)"]
    first, last = (source.reader.pixels(number, (1, 2, 1), "pad").ravel().tolist() for number in (0, 59))
    assert first[1] == 0
    assert last[1] == 1


def test_untidy_numeric_table_is_read(tmp_path: Path) -> None:
    """Covers a row of units, a cell with a remark, a totals row, and space-aligned columns."""
    body = [(f"{n % 7}.5", f"1,0{n:02}", "ab"[n % 2]) for n in range(30)]
    rows = [("length", "mass", "class"), ("cm", "kg", ""), *body, ("about 3", "7", "a"), ("Sum", "", "30")]
    source = open_source(write(tmp_path, {"t.csv": table(rows, ";").encode()}) / "t.csv")
    assert [(name, round(high)) for name, _, high in source.columns] == [
        ("length", 6),
        ("mass", 1029),
        ("log(mass)", 7),
    ]
    assert [item.label for item in source.items] == [*("ab" * 15), "a"]
    assert source.diagnostics.counts() == {
        "cells of length that are not numbers, treated as missing": 1,
        "rows of t.csv without numbers, left out": 2,
    }
    aligned = "".join(f"{n / 4:<9} {n % 5}\t{1 + n % 3}\n" for n in range(30))
    source = open_source(write(tmp_path, {"seeds.txt": aligned.encode()}) / "seeds.txt")
    assert source.classes == ("1", "2", "3")
    assert len(source.columns) == 2


def test_identifiers_are_dropped_and_coordinates_are_kept(tmp_path: Path) -> None:
    """Shuffled identifiers are not features. Next to a column x, the column y is a coordinate and not the label."""
    order = np.random.RandomState(1).permutation(60)
    rows = [("patientID", "Order No.", "x", "y", "activity")]
    rows += [
        (str(900 + 2 * n), str(7000 - n), f"{n % 7}.5", str(n % 3), "sit" if n < 30 else "run") for n in order.tolist()
    ]
    source = open_source(write(tmp_path, {"t.csv": table(rows).encode()}) / "t.csv")
    assert source.classes == ("run", "sit")
    assert [name for name, _, _ in source.columns] == ["x", "y"]


def test_duplicate_column_titles_become_separate_features(tmp_path: Path) -> None:
    """Spreadsheets allow duplicate titles, and new rows must be matched to them in the same way."""
    rows = [("a", "a", "", "label"), *((f"{n}.5", str(n % 7), str(n * 3 % 11), "xy"[n % 2]) for n in range(40))]
    source = open_source(write(tmp_path, {"t.csv": table(rows).encode()}) / "t.csv")
    assert [name for name, _, _ in source.columns] == ["a", "a (2)", "column 3"]
    encoded, _ = new_rows([[*row] for row in rows], source.columns, "new.csv")
    assert (encoded[5] == source.reader.pixels(5, (1, 3, 1), "pad")).all()


def test_numbered_header_is_detected(tmp_path: Path) -> None:
    """pandas names an array's columns 0, 1, ... A data row that starts with 0, 1 must not become the header."""
    body = [(f"{n}.5", str(n % 7), "ab"[n % 2]) for n in range(40)]
    source = open_source(write(tmp_path, {"t.csv": table([("0", "1", "label"), *body]).encode()}) / "t.csv")
    assert [name for name, _, _ in source.columns] == ["0", "1"]
    assert source.label == "label"
    expected = source.reader.pixels(5, (1, 2, 1), "pad")
    for rows in ([("0", "1"), body[5][:2]], [body[5][:2]]):
        assert (new_rows([[*row] for row in rows], source.columns, "new.csv")[0][0] == expected).all()
    source = open_source(write(tmp_path, {"t.csv": table([("0", "1", "a"), *body]).encode()}) / "t.csv")
    assert len(source.items) == 41
    assert source.label == "column 3"


def test_repeated_header_is_skipped(tmp_path: Path) -> None:
    """Extra header rows come from pandas' two-level columns and from concatenated files."""
    names = ("a", "b", "ward", "kind")
    body = [(f"{n}.5", str(n % 7), "ns"[n % 2], "xy"[n % 2]) for n in range(40)]
    for rows in ([("p", "p", "q", "r"), names, *body], [names, *body[:20], names, *body[20:]]):
        source = open_source(write(tmp_path, {"t.csv": table(rows).encode()}) / "t.csv", rows[0][3])
        assert len(source.items) == 40
        assert source.classes == ("x", "y")
    rows = [("a", "kind"), *((n, kind) for n, _, _, kind in body), ("a", "kind")]
    assert len(open_source(write(tmp_path, {"t.csv": table(rows).encode()}) / "t.csv", "kind").items) == 40


@pytest.mark.parametrize(
    "form", ["[{}, {}, -1.5]", "[{} {} -1.5]", "[np.float64({}), np.float64({}), np.float64(-1.5)]"]
)
def test_list_cells_expand_to_columns(tmp_path: Path, form: str) -> None:
    """Embeddings are often exported as one list per cell."""
    rows = [[form.format(n / 4, n % 7), "ab"[n % 2]] for n in range(40)]
    text = json.dumps([{"text": f"no {n}", "embedding": cell, "label": label} for n, (cell, label) in enumerate(rows)])
    source = open_source(write(tmp_path, {"t.json": text.encode()}) / "t.json")
    assert [name for name, _, _ in source.columns] == ["embedding 1", "embedding 2", "embedding 3"]
    encoded, _ = new_rows([["embedding"], [rows[9][0]]], source.columns, "new.csv")
    assert (encoded[0] == source.reader.pixels(9, (1, 3, 1), "pad")).all()


def test_table_fingerprint_ignores_unrelated_files(tmp_path: Path) -> None:
    """`gossip train` writes an experiment file next to the table, which must not invalidate the cache."""
    path = write(tmp_path, {"t.csv": table([("length", "class"), ("1.5", "a")]).encode()}) / "t.csv"
    before = source_fingerprint(path)
    write(tmp_path, {"t.toml": b"name = 't'", "notes/read me.txt": b"hello"})
    assert source_fingerprint(path) == before
    path.write_text("length,class\n2.5,a\n")
    assert source_fingerprint(path) != before


def test_guessed_label_column_is_reported(tmp_path: Path) -> None:
    rows = [("price", "rooms"), *((str(100.5 + n), str(n % 4)) for n in range(40))]
    source = open_source(write(tmp_path, {"t.csv": table(rows).encode()}) / "t.csv")
    assert source.classes == ("0", "1", "2", "3")
    assert source.diagnostics.lines() == [
        "taken for the label, though its name does not say so (--label chooses another): 1 (rooms)"
    ]


@pytest.mark.slow
def test_thousands_of_classes_are_accepted_but_prices_are_refused(tmp_path: Path) -> None:
    """A table may have as many classes as a picture folder, but prices are a regression target."""
    rows = [(f"{n % 97}.5", f"sort {n % 3000}", str(n % 3000), str(n % 3000 * 100)) for n in range(9000)]
    path = write(tmp_path, {"t.csv": table([("x", "name", "number", "price"), *rows]).encode()}) / "t.csv"
    assert len(open_source(path, "name").classes) == len(open_source(path, "number").classes) == 3000
    with pytest.raises(DataError, match=r"price has 3,000 different values in 9,000 rows; .* trains classifiers"):
        open_source(path, "price")


def test_table_of_pixel_values_is_read_as_images(tmp_path: Path) -> None:
    """Kaggle distributes MNIST in this format."""
    pixels = np.random.RandomState(1).randint(0, 256, (20, 81))
    rows = [("label", *(f"pixel{n}" for n in range(81)))]
    rows += [(str(n % 2), *map(str, row)) for n, row in enumerate(pixels.tolist())]
    source = open_source(write(tmp_path, {"train.csv": table(rows).encode()}) / "train.csv")
    assert source.reader.shape(0) == (9, 9, 1)
    assert not source.columns
    assert (source.reader.pixels(3, (9, 9, 1), "pad").ravel() == pixels[3]).all()


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([("price", "rooms"), *((str(100.5 + n), str(n / 7)) for n in range(40))], "which column is the label"),
        ([("target", "rooms"), *((str(100.5 + n), str(n % 4)) for n in range(40))], "gossip trains classifiers"),
        ([("label", "x"), *(("a", str(n)) for n in range(40))], "is the same in all rows"),
        ([("label", "word"), *((str(n % 2), "some") for n in range(40))], "no column to learn from"),
    ],
)
def test_tables_without_usable_label_or_features_are_refused(
    tmp_path: Path, rows: list[tuple[str, ...]], message: str
) -> None:
    path = write(tmp_path, {"t.csv": table(rows).encode()}) / "t.csv"
    with pytest.raises(DataError, match=message):
        open_source(path)


# -- Arrays ----------------------------------------------------------------------------------------------------------

PIXELS = np.stack([np.asarray(Image.open(io.BytesIO(content))) for content in PICTURES.values()])
LABELS = np.array([label for label, _ in PICTURES])


@pytest.mark.parametrize(
    "images",
    [PIXELS, PIXELS / 255, PIXELS / 127.5 - 1, PIXELS.transpose(0, 3, 1, 2), PIXELS.astype(np.uint16) << 8],
    ids=["bytes", "0 to 1", "-1 to 1", "PyTorch's order", "16 bits"],
)
def test_npz_is_read_with_common_dtypes_and_axis_orders(tmp_path: Path, images: np.ndarray) -> None:
    np.savez(tmp_path / "a.npz", X_train=images[1:], y_train=LABELS[1:], X_test=images[:1], y_test=LABELS[:1, None])
    assert_pictures_read(tmp_path / "a.npz")
    assert [item.is_held_out for item in open_source(tmp_path / "a.npz").items] == [False] * 11 + [True]


def test_embeddings_are_not_mistaken_for_images(tmp_path: Path) -> None:
    """768 values could be a 16 x 16 RGB image, but an embedding's values are signed and nearly all distinct."""
    rows = np.random.RandomState(1).normal(size=(40, 768))
    np.savez(tmp_path / "a.npz", x=rows / np.linalg.norm(rows, axis=1, keepdims=True), y=np.arange(40) % 2)
    assert len(open_source(tmp_path / "a.npz").columns) == 768
    grey = np.random.RandomState(1).randint(0, 256, (40, 784))
    np.savez(tmp_path / "a.npz", x=(grey / 255 - 0.1307) / 0.3081 / 3, y=np.arange(40) % 2)
    assert open_source(tmp_path / "a.npz").columns == ()


def test_normalised_pixels_are_refused(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", images=PIXELS / 64 - 2, labels=LABELS)
    with pytest.raises(DataError, match="as they were before they were normalised"):
        open_source(tmp_path / "a.npz")


def cifar_batch(numbers: list[int]) -> bytes:
    """Build a CIFAR batch in Python 2's pickle format, where text and pixels are byte strings."""
    pixels = np.stack([np.full((32, 32, 3), COLOURS[label][:3], np.uint8) for label in LABELS[numbers]])
    raw = pixels.transpose(0, 3, 1, 2).tobytes()
    shape = b"M" + len(numbers).to_bytes(2, "little") + b"M" + (3072).to_bytes(2, "little") + b"\x86"
    array = (
        b"cnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R(K\x01"
        + shape
        + b"cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89T"
        + len(raw).to_bytes(4, "little")
        + raw
        + b"tb"
    )
    labels = b"](" + b"".join(b"K" + bytes([list(COLOURS).index(LABELS[number])]) for number in numbers) + b"e"
    return b"\x80\x02}q\x00(U\x04data" + array + b"U\x06labels" + labels + b"u."


@pytest.mark.parametrize(
    ("train", "test", "meta"),
    [([f"data_batch_{n}" for n in range(1, 6)], "test_batch", "batches.meta"), (["train"], "test", "meta")],
)
def test_all_cifar_batches_are_read_and_other_files_are_ignored(
    tmp_path: Path, train: list[str], test: str, meta: str
) -> None:
    files = {name: cifar_batch([n, n + 5]) for n, name in enumerate(train)}
    files |= {test: cifar_batch([9]), meta: b"\x80\x02}.", "train.py": b"import torch"}
    source = open_source(write(tmp_path, files))
    assert sorted(item.is_held_out for item in source.items) == [False] * 2 * len(train) + [True]


def test_cifar_pickles_are_read_without_executing_code(tmp_path: Path) -> None:
    meta = b"\x80\x02}U\x0blabel_names](U\x03catU\x03dogU\x05" + "élan".encode() + b"es."
    files = {"data_batch_1": cifar_batch([*range(11)]), "test_batch": cifar_batch([11]), "batches.meta": meta}
    assert pickle.loads(files["data_batch_1"], encoding="latin-1")["labels"] == [0] * 4 + [1] * 4 + [2] * 3
    source = open_source(write(tmp_path / "cifar", {f"cifar-10-batches-py/{n}": c for n, c in files.items()}))
    assert source.classes == ("cat", "dog", "élan")
    assert len(source.items) == 12
    assert source.reader.pixels(5, (32, 32, 3), "pad")[0, 0].tolist() == list(COLOURS["dog"])
    assert [item.label for item in source.items if item.is_held_out] == ["élan"]

    class Evil:
        def __reduce__(self) -> tuple[Callable[..., object], tuple[str]]:
            return open, (str(tmp_path / "made by a pickle"),)

    write(tmp_path / "evil", {"data_batch_1": pickle.dumps({"data": Evil()}, 2)})
    with pytest.raises(DataError, match="not a pickle of plain values"):
        open_source(tmp_path / "evil")


# -- Unusable inputs -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({}, "nothing is in it"),
        ({"a.txt": b"x"}, "no pictures there, but a.txt"),
        ({"cat/1.png": b"x", "cat/2.png": b"x"}, "of one class|without a class"),
        ({"1.png": b"x", "2.png": b"x"}, "without a class"),
    ],
)
def test_folders_without_classes_are_refused(tmp_path: Path, files: dict[str, bytes], message: str) -> None:
    with pytest.raises(DataError, match=message):
        open_source(write(tmp_path / "in", {"sub/.hidden": b""} | files))


def test_classes_are_sorted_in_natural_order() -> None:
    assert natural_sorted(["10", "9", "b2", "B10", "a"]) == ("9", "10", "a", "b2", "B10")


# -- Small files that could exhaust memory ---------------------------------------------------------------------------


def pickled(labels: bytes) -> dict[str, bytes]:
    """Return a CIFAR batch file whose labels are built by the raw pickle opcodes in `labels`."""
    return {"data_batch_1": b"\x80\x02}(U\x04data" + b"K\x01U\x06labels" + labels + b"u."}


@pytest.mark.parametrize(
    "labels",
    [
        b"N" + b"\x85" * 60_000,  # deeply nested tuples
        b"]" * 60_000 + b"a" * 59_999,
        b"]q\x01h\x01a",  # a list that holds itself
        # Nested tuples in which each level holds the previous level three times.
        b"N" + b"".join(b"q%ch%ch%c\x87" % (n, n, n) for n in range(1, 100)),
        b"}N" + b"\x85" * 60_000 + b"K\x01s",  # a key that Python cannot hash
        b"\x8b" + (3_000).to_bytes(4, "little") + b"\x01" * 3_000,  # a number of 7,000 digits
    ],
)
def test_recursive_and_oversized_pickles_are_refused(tmp_path: Path, labels: bytes) -> None:
    with pytest.raises(DataError, match="data_batch_1: not a pickle of plain values"):
        open_source(write(tmp_path, pickled(labels)))


def test_long_label_does_not_pad_other_labels(tmp_path: Path) -> None:
    """NumPy pads every string in an array to the longest, which would take 3 GB for this file."""
    labels = b"](U\x03catU\x03catT\x40\x42\x0f\x00" + b"x" * 1_000_000 + b"e"
    batch = cifar_batch([0, 1, 4]).replace(b"](K\x00K\x00K\x01e", labels)
    source = open_source(write(tmp_path, {"data_batch_1": batch}))
    assert [len(item.label) for item in source.items] == [3, 3, 1_000_000]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("t.csv", "a,1\n" * 60_000 + "," * 260_000 + "x"),
        ("t.json", json.dumps([{f"key {n}": 1} for n in range(4_000)])),
        ("t.json", json.dumps({f"key {n}": {str(n): 1} for n in range(4_000)})),
    ],
)
def test_extremely_sparse_table_is_refused(tmp_path: Path, name: str, content: str) -> None:
    with pytest.raises(DataError, match=r"cells in a row; expected the same columns in all rows"):
        open_source(write(tmp_path, {name: content.encode()}) / name)


def test_rows_of_unequal_length_are_padded(tmp_path: Path) -> None:
    """Moderately sparse tables are accepted, such as JSON with rare keys, or CSV with trailing empty cells."""
    rows = [{"label": n % 2, "x": n / 7} | ({f"only {n}": 1} if n % 3 == 0 else {}) for n in range(300)]
    source = open_source(write(tmp_path, {"t.json": json.dumps(rows).encode()}) / "t.json")
    # The features are x, and a value and an "is missing" flag for each of the 100 rare keys.
    assert len(source.items) == 300
    assert len(source.columns) == 201
    lines = [f"{n % 2},{n / 7}{',' * (n % 5)}" for n in range(300)]
    source = open_source(write(tmp_path, {"t.csv": "\n".join(["label,x", *lines]).encode()}) / "t.csv")
    assert len(source.items) == 300
    assert [name for name, _, _ in source.columns] == ["x"]


def test_empty_idx_file_is_refused(tmp_path: Path) -> None:
    labels = struct.pack(">II", 0x0801, 0)
    images = struct.pack(">III", 0x0802, 0, 4_000_000_000)
    write(tmp_path, {"train-labels-idx1-ubyte": labels, "train-images-idx2-ubyte": images})
    with pytest.raises(DataError, match=r"no images: an array of the shape \[0, 4000000000\]"):
        open_source(tmp_path)


@pytest.mark.parametrize(("name", "label"), [("cat_12", "cat"), ("cat (3)", "cat"), ("a1 - 7", "a1"), ("cat3", "cat")])
def test_label_is_the_file_name_without_its_trailing_number(name: str, label: str) -> None:
    names = [f"{name}.jpg", f"{name}.png", "dog_1.jpg", "dog_2.jpg"]
    assert {item.label for item in label_by_file_name(names, DataDiagnostics())} == {label, "dog"}
    assert not label_by_file_name([*names, "a" + "1 " * 30_000 + ".jpg"], DataDiagnostics())


def test_damaged_npy_header_raises_data_error(tmp_path: Path) -> None:
    """NumPy parses headers as Python source, so a damaged one can raise many kinds of exception."""
    stream = io.BytesIO()
    np.save(stream, PIXELS)
    for old, new in ((b"(12,", b"(9**"), (b"(12,", b"((((")):
        damaged = stream.getvalue().replace(old, new)
        path = write(tmp_path, {"a.npz": zipped({"images.npy": damaged, "labels.npy": damaged})}) / "a.npz"
        with pytest.raises(DataError, match=r"a\.npz: cannot be read"):
            open_source(path)
