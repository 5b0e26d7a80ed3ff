"""Generates typical user inputs: pictures, tables and experiments."""

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from PIL import Image

from tests.released.archives import ANY_PORT

CLASSES = ("top", "middle", "bottom")
MLP = ["dense 6", "relu", "dense 6", "relu", "dense classes"]


def images(count: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return noisy 8 x 8 images and their labels.

    The class is the position of a horizontal band. The band is faint, so that predicted probabilities do not saturate.
    """
    labels = np.arange(count, dtype=np.uint8) % 3
    bands = np.arange(8)[None, :, None] // 3 == labels[:, None, None]
    return (np.random.default_rng(seed).integers(200, size=(count, 8, 8)) + 40 * bands).astype(np.uint8), labels


def pictures(folder: str) -> None:
    for number, (pixels, label) in enumerate(zip(*images(24, seed=0), strict=True)):
        path = Path(folder, CLASSES[label], f"{number}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(path)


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


def experiment(name: str, recipe: str, samples: int) -> str:
    """Write an experiment that trains a small MLP, and return its path."""
    sections: dict[str, dict[str, Any]] = {
        "data": {"recipe": recipe, "shards": 1},
        "model": {"layers": MLP},
        "train": {"samples": samples, "batch": 16, "learning_rate": 0.003, "warmup": 0.0},
        "exchange": {"every_steps": 10},
        "node": {"listen": ANY_PORT, "threads": 1, "data_dir": str(Path(recipe).parent)},
    }
    tables = [f"[{section}]\n" + _toml(**keys) for section, keys in sections.items()]
    Path(f"{name}.toml").write_text("\n".join([_toml(name=name, seed=5), *tables]))
    return f"{name}.toml"


def _toml(**values: Any) -> str:
    return "".join(f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in values.items())
