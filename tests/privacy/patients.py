"""A made-up table with numbers, words, dates and gaps."""

from __future__ import annotations

import random
from pathlib import Path


def write_patients(name: str, rows: int = 600, seed: int = 0, more: str = "") -> Path:
    chance, lines = random.Random(seed), ["age,fever,ward,seen,label"]
    for _ in range(rows):
        age = f"{chance.uniform(21, 79):.1f}" if chance.random() < 0.8 else ""
        fever, ward = chance.uniform(36, 40), chance.choice(["north", "south"])
        label = "ill" if fever > (37.5 if ward == "north" else 38.5) else "well"
        lines.append(f"{age},{fever:.3f},{ward},2026-{chance.randint(1, 12):02}-{chance.randint(10, 28)},{label}")
    Path(name).write_text("\n".join([*lines, more]))
    return Path(name)
