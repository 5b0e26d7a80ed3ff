"""Tests picture labelling from tables, file names and folders. No picture is decoded."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from gossip.data.sources.opening import open_source
from gossip.errors import DataError

NAMES = [f"{number:04}.jpg" for number in range(12)]
CLASSES = ["dog" if number % 3 else "cat" for number in range(12)]
LABELS = dict(zip(NAMES, CLASSES, strict=True))
LINES = "".join(f"{name},{label}\n" for name, label in LABELS.items())


def write(root: Path, files: dict[str, str]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content, encoding="utf-8")
    return root


def pictures(folder: str = "") -> dict[str, str]:
    return {f"{folder}{name}": "x" for name in NAMES}


def labels(path: Path, label_option: str = "") -> dict[str, str]:
    return {item.name: item.label for item in open_source(path, label_option).items}


# In this COCO file, a picture's class is the parity of its index times the length of its name in CLASSES.
COCO: dict[str, Any] = {
    "images": [{"id": number, "file_name": name} for number, name in enumerate(NAMES)],
    "annotations": [{"image_id": n, "category_id": len(label * n) % 2} for n, label in enumerate(CLASSES)],
    "categories": [{"id": 0, "name": "even"}, {"id": 1, "name": "odd"}],
}
JSON_LAYOUTS = {
    "one object": LABELS,
    "pairs": list(LABELS.items()),
    "an object for each name": {name: {"label": label, "seen": True} for name, label in LABELS.items()},
    "the names of each class": {label: [n for n in NAMES if LABELS[n] == label] for label in ("cat", "dog")},
    "columns": {"file": NAMES, "label": CLASSES},
    "pandas' columns": {"file": dict(enumerate(NAMES)), "label": dict(enumerate(CLASSES))},
    "inside an object": {"version": 1, "data": [{"file": name, "label": label} for name, label in LABELS.items()]},
}


@pytest.mark.parametrize("form", JSON_LAYOUTS)
@pytest.mark.parametrize("indent", [None, 1])
def test_labels_are_read_from_common_json_layouts(tmp_path: Path, form: str, indent: int | None) -> None:
    root = write(tmp_path, pictures() | {"a.json": json.dumps(JSON_LAYOUTS[form], indent=indent)})
    assert labels(root) == labels(root / "a.json") == LABELS


def test_coco_json_requires_one_class_per_picture(tmp_path: Path) -> None:
    root = write(tmp_path, pictures("images/") | {"annotations/a.json": json.dumps(COCO)})
    expected = {f"images/{name}": "odd" if len(CLASSES[n] * n) % 2 else "even" for n, name in enumerate(NAMES)}
    assert labels(root) == expected
    annotations = [{"image_id": number, "category_id": category} for number in range(12) for category in (0, 1)]
    write(root, {"annotations/a.json": json.dumps(COCO | {"annotations": annotations})})
    with pytest.raises(DataError, match="several classes for most pictures"):
        open_source(root)


@pytest.mark.parametrize(
    "text",
    [
        LINES.replace(",", " "),
        f"file,label,weight\n,,kg\n{LINES}",
        f"file,label\nlost.jpg,cat\n{LINES}",
        "file,label\n" + LINES.replace("0001.jpg,dog", "0001.jpg,DOG").replace("0002.jpg,dog", "0002.jpg,dog. "),
        f"file,label\n{LINES}{LINES}",
    ],
    ids=["space-delimited", "row of units", "first file missing", "inconsistent spellings", "duplicate rows"],
)
def test_untidy_label_tables_are_read(tmp_path: Path, text: str) -> None:
    root = write(tmp_path, pictures() | {"list.txt": text})
    assert labels(root / "list.txt") == labels(root) == LABELS
    assert len(open_source(root).items) == len(NAMES)


def test_accents_written_in_two_ways_are_one_class(tmp_path: Path) -> None:
    root = write(tmp_path, pictures() | {"a.csv": LINES.replace("dog", "e\u0301lan", 4).replace("dog", "élan")})
    assert {*labels(root).values()} == {"cat", "élan"}


def test_single_letter_labels_are_case_sensitive(tmp_path: Path) -> None:
    root = write(tmp_path, pictures() | {"a.csv": LINES.replace("dog", "A").replace("cat", "a")})
    assert {*labels(root).values()} == {"a", "A"}


def test_sample_submission_is_ignored(tmp_path: Path) -> None:
    """A Kaggle-style sample submission gives every picture one label, and its file names also occur in train/."""
    example = "file,label\n" + "".join(f"{name},cat\n" for name in NAMES)
    tables = {"a sample.csv": example, "train.csv": f"file,label\n{LINES}"}
    root = write(tmp_path, pictures("train/") | pictures("test/") | tables)
    expected = {f"train/{name}": label for name, label in LABELS.items()}
    assert labels(root) == labels(root / "train.csv") == expected
    assert open_source(root).diagnostics.counts() == {"pictures that no table names, left out": len(NAMES)}


@pytest.mark.parametrize("names", [("train.csv", "val.csv"), ("train/metadata.csv", "val/metadata.csv")])
def test_per_split_tables_determine_held_out_items(tmp_path: Path, names: tuple[str, str]) -> None:
    text = f"file_name,label\n{LINES}"
    source = open_source(write(tmp_path, pictures("train/") | pictures("val/") | dict.fromkeys(names, text)))
    assert len(source.items) == 2 * len(NAMES)
    assert all(item.is_held_out == item.name.startswith("val/") for item in source.items)


def test_empty_label_column_is_refused(tmp_path: Path) -> None:
    root = write(tmp_path, pictures() | {"a.csv": "file,label\n" + "".join(f"{name},\n" for name in NAMES)})
    for path in (root, root / "a.csv"):
        with pytest.raises(DataError, match="its column of labels is empty"):
            open_source(path)


@pytest.mark.parametrize("name", ["{}_{}.jpg", "{} ({}).jpg", "{}-{}.jpg", "{}{}.jpg"])
def test_labels_are_read_from_numbered_file_names(tmp_path: Path, name: str) -> None:
    files = {name.format(label, number): label for number, label in enumerate(CLASSES)}
    assert labels(write(tmp_path / "pets", dict.fromkeys(files, "x"))) == files
    devices = {name.format("IMG" if number % 2 else "DSC", number): "x" for number in range(12)}
    with pytest.raises(DataError, match="without a class"):
        open_source(write(tmp_path / "camera", devices))


@pytest.mark.posix("file names that are bytes")
def test_non_utf8_folder_names_are_decoded(tmp_path: Path) -> None:
    """Older systems wrote file names in encodings such as cp1252."""
    root = write(tmp_path, pictures("dog/") | pictures("old/"))
    try:
        (root / "old").rename(root / os.fsdecode(b"\xe9lan"))
    except OSError:
        pytest.skip("this file system accepts only UTF-8 names")
    assert {*labels(root).values()} == {"dog", "élan"}


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("a/1.heic", "export them as JPEG"),
        ("a.7z", "unpack it first"),
        ("cat/1", "called .jpg, .png or the like"),
    ],
)
def test_error_gives_advice_when_no_picture_is_readable(tmp_path: Path, name: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        open_source(write(tmp_path, {name: "x"}))
