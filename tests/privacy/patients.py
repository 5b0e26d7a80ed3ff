"""Writes a made-up table of patients with numbers, categories, dates and missing values."""

from __future__ import annotations

import random
from pathlib import Path


def write_patients(name: str, rows: int = 600, seed: int = 0, more: str = "") -> Path:
    """Write a CSV file of random patients, followed by the text `more`, and return its path."""
    chance = random.Random(seed)
    lines = ["age,fever,ward,seen,label"]
    for _ in range(rows):
        age = f"{chance.uniform(21, 79):.1f}" if chance.random() < 0.8 else ""
        fever = chance.uniform(36, 40)
        ward = chance.choice(["north", "south"])
        threshold = 37.5 if ward == "north" else 38.5
        label = "ill" if fever > threshold else "well"
        lines.append(f"{age},{fever:.3f},{ward},2026-{chance.randint(1, 12):02}-{chance.randint(10, 28)},{label}")
    Path(name).write_text("\n".join([*lines, more]))
    return Path(name)
