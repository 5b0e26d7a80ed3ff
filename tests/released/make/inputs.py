"""Generates typical user inputs: pictures, tables, recipes, experiments and a hostfile."""

from __future__ import annotations

import gzip
import hashlib
import shutil
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from PIL import Image

from tests.released.archives import ANY_PORT

CLASSES = ("top", "middle", "bottom")
MLP = ["dense 6", "relu", "dense 6", "relu", "dense classes"]
ALL_LAYERS = [
    *("conv 4 3x3 same nobias", "batchnorm", "relu", "mark skip", "conv 4 3x3 same", "groupnorm 2", "add skip"),
    *("maxpool 2", "avgpool 2", "dense classes"),
]
HOSTFILE = """\
one.invalid slots=2 listen=7800 price=0.25
user@two.invalid advertise=192.0.2.2
aws:eu-west-1 count=2 type=c7a.large spot hours=3
gcp:us-east1-b count=1 type=e2-small hours=3
azure:northeurope count=1 type=Standard_B2s hours=3 closed
slurm:three.invalid count=4 partition=short cpus=2 hours=1
pbs:four.invalid count=2 queue=batch ppn=2 hours=1
"""
GPU_HOSTFILES = {
    "rented": "gcp:europe-west4-a count=2 type=g2-standard-4 disk=300 hours=2\n",
    "jobs": "slurm:three.invalid count=2 gpus=a100:1 hours=1\n",
}
# Between them, the schemas use every key of docs/schema.md in 0.6.0, except a spreadsheet's `sheet`.
SCHEMAS = {
    "visits": """\
classes = ["ill", "well"]

[dialect]
delimiter = ";"

[columns]
home = { role = "group" }
weight = { type = "number", decimal = ",", unit = "kg", missing = ["-999"] }
marker = { type = "number", marks = true }
bill = { type = "number", grouping = "indian" }
ward = { type = "category" }
seen = { type = "date", order = "day/month" }
remarks = { role = "ignore" }
diagnosis = { role = "label" }
""",
    "readings": """\
classes = ["high", "low"]

[dialect]
format = "csv"
encoding = "cp1251"
delimiter = "|"
quote = "'"
header = false
multiline = true

[columns]
town = { role = "feature", type = "category" }
day = { type = "date", order = "month/day" }
note = { role = "ignore" }
part = { role = "split" }
level = { role = "label" }
""",
    "album": """\
classes = ["bottom", "top"]

[photos]
label = "folder:2"
split = true
""",
    "listed": """\
classes = ["bottom", "middle", "top"]

[columns]
photo = { role = "file" }
camera = { role = "group" }
band = { role = "label" }
""",
}


def images(count: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return noisy 8 x 8 images and their labels.

    The class is the position of a horizontal band. The band is faint, so that predicted probabilities do not saturate.
    """
    labels = np.arange(count, dtype=np.uint8) % 3
    bands = np.arange(8)[None, :, None] // 3 == labels[:, None, None]
    return (np.random.default_rng(seed).integers(200, size=(count, 8, 8)) + 40 * bands).astype(np.uint8), labels


def pictures(folder: str, count: int = 24, seed: int = 0, size: tuple[int, int] = (8, 8)) -> None:
    for number, (pixels, label) in enumerate(zip(*images(count, seed), strict=True)):
        path = Path(folder, CLASSES[label], f"{number}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).resize(size, Image.Resampling.NEAREST).save(path)


def table(path: str, seed: int = 0, *, only_numbers: bool = False) -> None:
    """Write a table of postal shipments with a long-tailed column.

    Unless `only_numbers`, add missing values, categories and dates.
    """
    rng = np.random.default_rng(seed)
    rows = []
    for number in range(36):
        label = number % 3
        row = {"length": f"{rng.normal(30 + 5 * label, 6):.1f}", "value": f"{rng.lognormal(3 + label, 2):.2f}"}
        if not only_numbers:
            row |= {"depot": rng.choice(["east", "west"]), "sent": str(np.datetime64("2021-01-01") + rng.integers(365))}
            row |= {"length": ""} if number % 10 == 9 else {}
        rows.append(row | {"label": ("letter", "box", "crate")[label]})
    Path(path).write_text("".join(",".join(cells) + "\n" for cells in [rows[0], *map(dict.values, rows)]))


def visits(path: str, homes: range, visits_each: int, *, needs_schema: bool = True) -> None:
    """Write a table for the schema "visits", whose numbers have units, marks and codes for missing values.

    gossip does not detect the group column by itself. If `needs_schema`, some weights lack a unit, and days could be
    months.
    """
    rng = np.random.default_rng(homes.start)
    days = (1, 13) if needs_schema else (13, 29)
    lines = ["home;weight;marker;bill;ward;seen;remarks;diagnosis"]
    for number, home in enumerate(np.repeat(homes, visits_each)):
        is_ill = home % 2
        kilograms = rng.normal(80 - 8 * is_ill, 6)
        bare = f"{kilograms:.1f}".replace(".", ",")
        weights = (bare if needs_schema else f"{bare} kg", f"{bare} kg", f"{1000 * kilograms:.0f} g", "-999")
        marker = "<5" if number % 7 == 0 else f"{rng.uniform(5, 20) + 5 * is_ill:.1f}"
        bill = f"{rng.integers(1, 10)},{rng.integers(10, 100)},000"
        seen = f"{rng.integers(*days):02}/{rng.integers(1, 13):02}/2026"
        ward = rng.integers(1, 4)
        cells = home, rng.choice(weights), marker, bill, ward, seen, number, ("well", "ill")[is_ill]
        lines.append(";".join(map(str, cells)))
    Path(path).write_text("\n".join(lines) + "\n")


def survey(path: str, *, is_recoded: bool = False) -> None:
    """Write a table of answers, which has no column that identifies its rows.

    If `is_recoded`, the same people's answers have other words and column names, so only the columns' patterns remain.
    """
    titles, words, classes = ("abcd", "uvw", ("no", "yes")) if is_recoded else ("pqrs", "xyz", ("ill", "well"))
    answers = np.random.default_rng(0).integers(3, size=(240, len(titles)))
    rows = [[*(words[answer] for answer in row), classes[int(row[0] + row[1] > 1)]] for row in answers]
    Path(path).write_text("".join(",".join(cells) + "\n" for cells in [[*titles, "label"], *rows]))


def schemas() -> None:
    """Write the files of SCHEMAS, and the data for all of them but "visits"."""
    Path("schemas").mkdir()
    for name, text in SCHEMAS.items():
        Path("schemas", f"{name}.toml").write_text(text)
    readings = [
        f"{('Омск', 'Тула', 'Уфа')[row % 3]}|{row % 12 + 1:02}/03/2026|'one|two\nthree'|"
        f"{'test' if row < 6 else 'train'}|{('high', 'low')[row % 2]}\n"
        for row in range(24)
    ]
    Path("readings.csv").write_bytes("".join(readings).encode("cp1251"))
    pictures("album/train", 12)
    pictures("album/test", 6, seed=1)
    photos = [
        f"{path.as_posix()},C{number // 2},{path.parent.name}\n"
        for number, path in enumerate(sorted(Path("album").rglob("*.png")))
    ]
    Path("listed.csv").write_text("".join(["photo,camera,band\n", *photos]))


def recipes() -> None:
    """Write data/idx.toml and data/zips.toml, with their data files."""
    Path("data").mkdir()
    idx, zips = {}, {}
    for seed, (part, count) in enumerate([("train", 120), ("test", 30)]):
        for kind, array in zip(("images", "labels"), images(count, seed), strict=True):
            header = np.array([2048 + array.ndim, *array.shape], ">u4")  # the IDX magic number for uint8, and the shape
            idx[f"{part}_{kind}"] = path = Path("data", f"{part}-{kind}.gz")
            path.write_bytes(gzip.compress(header.tobytes() + array.tobytes()))
        pictures(part, count, seed)
        zips[f"{part}_images"] = Path(shutil.make_archive(f"data/{part}", "zip", base_dir=part))
        shutil.rmtree(part)
    for name, files in (("idx", idx), ("zips", zips)):
        text = _toml(name=name, format=name, shape=[8, 8, 1], classes=CLASSES, mean=[0.45], std=[0.25])
        text += _toml(train_samples=120, test_samples=30)
        for role, path in files.items():
            digest = hashlib.sha256(path.read_bytes()).hexdigest()
            text += "[[files]]\n" + _toml(role=role, name=path.name, bytes=path.stat().st_size, sha256=digest)
        Path("data", f"{name}.toml").write_text(text)


def experiment(name: str, recipe: str = "data/idx.toml", **changes: dict[str, Any]) -> str:
    """Write an experiment that trains a small MLP until it is stopped, and return its path.

    Each keyword in `changes` names a section of the file, and holds overrides for that section.
    """
    sections = {
        "data": {"recipe": recipe, "shards": 1},
        "model": {} if "model" in changes else {"layers": MLP},
        "train": {"samples": 10**9, "batch": 16, "learning_rate": 0.003, "warmup": 0.0},
        "exchange": {"every_steps": 10},
        "node": {"listen": ANY_PORT, "threads": 1, "data_dir": str(Path(recipe).parent)},
    }
    tables = [f"[{section}]\n" + _toml(**keys | changes.get(section, {})) for section, keys in sections.items()]
    Path(f"{name}.toml").write_text("\n".join([_toml(name=name, seed=5), *tables]))
    return f"{name}.toml"


def _toml(**values: Any) -> str:
    return "".join(f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in values.items())
