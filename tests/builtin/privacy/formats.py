"""Writes a data set without and with an unusual extra sample, in each format and container that has a schema."""

import bz2
import csv
import gzip
import io
import json
import lzma
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import parquet
from xlsx_file import xlsx

from tests.data.written_files import tarred, write, zipped

Record = dict[str, Any]
Files = dict[str, bytes]

EXTRA_PATIENT = "999"
SCHEMA = """classes = ["ill", "well"]
[columns]
patient = { role = "ignore" }
mass = { type = "number", unit = "kg" }
cost = { type = "number", decimal = "," }
ward = { type = "category" }
codes = { type = "category" }
seen = { type = "date" }
"bp 1" = { type = "number" }
"bp 2" = { type = "number" }
"home.town" = { type = "category" }
label = { role = "label" }
"""
UNUSUAL_VALUES = {
    "mass": [None, float("inf"), 1e308, "9 lb", "mass", [1.0, 2.0]],
    "cost": [None, "4,5", 10**18, 0.5],
    "ward": [None, 2**62, 1.5, "north", "\x01", "a = 1", True],
    "codes": [None, [], ["I10", "E11"], [None], "label", '"'],
    "seen": [None, "01/24/2026", "[seen]", 7],
    "bp": [None, [], [1.0], [1.0, 2.0, 3.0], [None, 2.0], "120/80", 5],
    "home": [None, {}, {"town": None}, {"Town": "x", "street": "y"}, {"town": {"a": 1}}, "{"],
    "label": [None, "rabies", "ILL."],
}


def ordinary_record(rng: random.Random, patient: int) -> Record:
    return {
        "patient": patient,
        "mass": rng.uniform(50, 99),
        "cost": rng.randint(1, 9),
        "ward": rng.randint(1, 2),
        "codes": [rng.choice(["I10", "E11"])],
        "seen": f"2026-0{rng.randint(1, 9)}-15",
        "bp": [rng.uniform(100, 150), rng.uniform(60, 90)],
        "home": {"town": rng.choice(["Zürich", "Bern"])},
        "label": rng.choice(["ill", "well"]),
    }


def unusual_record(rng: random.Random) -> Record:
    """Return a record of EXTRA_PATIENT with unusual values. It may also have other keys."""
    record = ordinary_record(rng, int(EXTRA_PATIENT))
    record |= {key: rng.choice(UNUSUAL_VALUES[key]) for key in rng.sample(sorted(UNUSUAL_VALUES), 6)}
    return record | rng.choice([{}, {"bp 1": 3}, {"Mass": 1, "photo": "a.jpg"}])


def _rows(records: list[Record]) -> list[tuple[Any, ...]]:
    """Return the header, and the records' values with lists and objects as JSON."""

    def cell(value: Any) -> Any:
        return value if type(value) in (int, str) else "" if value is None else json.dumps(value)

    return [("patient", *UNUSUAL_VALUES), *(tuple(map(cell, record.values())) for record in records)]


def _csv(records: list[Record], encoding: str = "utf-8") -> bytes:
    text = io.StringIO()
    csv.writer(text).writerows(_rows(records))
    return text.getvalue().encode(encoding)


def _arff(records: list[Record]) -> bytes:
    attributes = "".join(f"@attribute {title} string\n" for title in _rows([])[0])
    lines = (",".join(json.dumps(str(cell), ensure_ascii=False) for cell in row) for row in _rows(records)[1:])
    return (f"@relation t\n{attributes}@data\n" + "\n".join(lines)).encode()


def _xlsx(records: list[Record]) -> bytes:
    """Return a workbook whose second sheet is the larger one, unless there are extra rows. Those stick out."""
    rows = [
        tuple(cell.replace("\x01", "") if isinstance(cell, str) else cell for cell in row) for row in _rows(records)
    ]
    ordinary_count = sum(str(row[0]) != EXTRA_PATIENT for row in rows)
    data = [("note" if str(row[0]) == EXTRA_PATIENT else "", *row) for row in rows]
    return xlsx({"Data": data, "Columns": [("label", "the diagnosis")] * ordinary_count + [("mass", "in kg")]})


def _parquet(records: list[Record]) -> bytes:
    """Return a Parquet file. A value that does not fit its column's type is null, or widens that type."""
    columns = {}
    for key in _rows([])[0] if len(records) > 1 else records[0]:
        values = [record[key] if str(record["patient"]) != EXTRA_PATIENT else None for record in records]
        for row, record in enumerate(records):
            with suppress(pa.ArrowException):
                if values[row] is None and record[key] != {}:
                    pa.array([*values[:row], record[key], *values[row + 1 :]])
                    values[row] = record[key]
        columns[key] = values
    stream = io.BytesIO()
    parquet.write_table(pa.table(columns), stream)
    return stream.getvalue()


def _partitions(records: list[Record]) -> Files:
    """Return a file of the ordinary records, and one for each extra record, which sorts first."""
    extra = [record for record in records if str(record["patient"]) == EXTRA_PATIENT]
    files = {f"t/site=a/{number}.parquet": _parquet([record]) for number, record in enumerate(extra)}
    return files | {"t/site=b/000000_0": _parquet([record for record in records if record not in extra])}


# Each layout's [dialect], and its files. The first component of their paths is what the user names.
TABLE_LAYOUTS: dict[str, tuple[str, Callable[[list[Record]], Files]]] = {
    "csv": ("", lambda records: {"t.csv": _csv(records)}),
    "utf-16": ('encoding = "utf-16"', lambda records: {"t.txt": _csv(records, encoding="utf-16")}),
    "no suffix": ("", lambda records: {"t.data": _csv(records)}),
    "gzip": ("", lambda records: {"t.csv.gz": gzip.compress(_csv(records))}),
    "bzip2": ("", lambda records: {"t.csv.bz2": bz2.compress(_csv(records))}),
    "xz": ("", lambda records: {"t.csv.xz": lzma.compress(_csv(records), preset=0)}),
    "zip": ("", lambda records: {"t.zip": zipped({"t.data": _csv(records)})}),
    "folder": ("", lambda records: {"t/t.data": _csv(records)}),
    "arff": ('format = "arff"', lambda records: {"t.arff": _arff(records)}),
    "json": ('format = "json"', lambda records: {"t.json": json.dumps(records).encode()}),
    "jsonl": ('format = "jsonl"', lambda records: {"t.jsonl": "\n".join(map(json.dumps, records)).encode()}),
    "xlsx": ('format = "spreadsheet"', lambda records: {"t.xlsx": _xlsx(records)}),
    "parquet": ('format = "parquet"', lambda records: {"t.parquet": _parquet(records)}),
    "partitions": ('format = "parquet"', _partitions),
}


def write_neighbouring_tables(layout: str, rng: random.Random, rows: int, extra_rows: int) -> tuple[list[Path], str]:
    """Write a table without and with the rows of EXTRA_PATIENT. Return both paths, and the schema."""
    dialect, files_of = TABLE_LAYOUTS[layout]
    records = [ordinary_record(rng, patient) for patient in range(rows)]
    position = rng.choice([0, rows // 2, rows])
    extended = [*records[:position], *(unusual_record(rng) for _ in range(extra_rows)), *records[position:]]
    paths = [_write(Path("without"), files_of(records)), _write(Path("with"), files_of(extended))]
    return paths, f"{SCHEMA}[dialect]\n{dialect}"


def _write(folder: Path, files: Files) -> Path:
    return write(folder, files) / next(iter(files)).partition("/")[0]


def _legacy_zip(photos: Files) -> Files:
    """Return a zip file whose names do not state their encoding. They are UTF-8, except for those with an ß."""
    names = {name: name.encode("cp437" if "ß" in name else "utf-8") for name in photos}
    placeholders = {name: f"{number:x>{len(names[name])}}" for number, name in enumerate(photos)}
    content = zipped({placeholders[name]: photo for name, photo in photos.items()})
    for name, placeholder in placeholders.items():
        content = content.replace(placeholder.encode(), names[name])
    return {"p.zip": content}


def _shards(photos: Files) -> Files:
    """Return a folder of archives, in which the extra photo has the name of a photo in a later archive."""
    ordinary = dict([*photos.items()][:8])
    extra = {next(iter(ordinary)): photo for name, photo in photos.items() if name not in ordinary}
    return {"p/a.zip": zipped(extra), "p/b.zip": zipped(ordinary)}


def _listed(photos: Files, container: Callable[[Files], Files]) -> Files:
    records = [{"file": name, "label": name.partition("/")[0]} for name in photos]
    files = container(photos)
    return files | {"p/labels.json": json.dumps(records).encode()}


def _folder(photos: Files) -> Files:
    return {f"p/{name}": photo for name, photo in photos.items()}


_LISTED = 'dialect.format = "json"\n[columns]\nfile.role = "file"\nlabel.role = "label"'
PHOTO_LAYOUTS: dict[str, tuple[str, Callable[[Files], Files]]] = {
    "folder": ("", _folder),
    "zip": ("", _legacy_zip),
    "tar": ("", lambda photos: {"p.tgz": tarred(Path("p.tgz"), "w:gz", photos).read_bytes()}),
    "nested": ("", lambda photos: {"p.zip": zipped({"inner.zip": zipped(photos)})}),
    "shards": ('photos.label = "filename"', _shards),
    "table": (_LISTED, partial(_listed, container=_folder)),
    "table and shards": (_LISTED, partial(_listed, container=_shards)),
}


def write_neighbouring_photos(layout: str, rng: random.Random) -> tuple[list[Path], str]:
    """Write eight files that begin like photos, without and with another. Return both paths, and the schema."""
    settings, files_of = PHOTO_LAYOUTS[layout]
    labels = ["red", "grün"] * 4
    photos = {f"{label}/{label}_{n}.jpg": b"\xff\xd8\xff" + rng.randbytes(50) for n, label in enumerate(labels)}
    names = ["labels.jpg", "red/groß_1.jpg", "test/red/red_0.jpg", "red/red_0_mask.png", "Trash/red_9.jpg"]
    name = {"zip": names[1], "table": names[0]}.get(layout) if rng.random() < 0.9 else None
    extra = {name or rng.choice(names): rng.choice([b"", b"\xff\xd8\xff new", *[*photos.values()][:2]])}
    paths = [_write(Path("without"), files_of(photos)), _write(Path("with"), files_of(photos | extra))]
    return paths, f'classes = ["red", "grün"]\n{settings}'
