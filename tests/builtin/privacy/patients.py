"""Writes a made-up table of patients with numbers, categories, dates and missing values."""

import random
from pathlib import Path


def write_patients(name: str, rows: int = 600, seed: int = 0, extra_rows: str = "") -> Path:
    """Write a CSV file of random patients, followed by the text `extra_rows`, and return its path."""
    rng = random.Random(seed)
    lines = ["age,fever,ward,seen,label"]
    for _ in range(rows):
        age = f"{rng.uniform(21, 79):.1f}" if rng.random() < 0.8 else ""
        fever = rng.uniform(36, 40)
        ward = rng.choice(["north", "south"])
        threshold = 37.5 if ward == "north" else 38.5
        label = "ill" if fever > threshold else "well"
        lines.append(f"{age},{fever:.3f},{ward},2026-{rng.randint(1, 12):02}-{rng.randint(10, 28)},{label}")
    Path(name).write_text("\n".join([*lines, extra_rows]))
    return Path(name)
