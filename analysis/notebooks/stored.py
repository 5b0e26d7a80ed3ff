"""Finds the notebooks whose stored outputs are older than the code that made them. It needs no Jupyter package."""

from __future__ import annotations

import json
from pathlib import Path

from harness.tables import rows
from harness.tables.catalog import SWARM_CODE, analysis_files

FOLDER = Path(__file__).parent
SOURCES = sorted(FOLDER.glob("[0-9]*.py"))
FINGERPRINT_KEY = "gossip_code"  # in a notebook's metadata

CURVES_CODE = ["gossip/runs/timeline.py"]
SEARCH_CODE = analysis_files("harness/tasks/time_to_accuracy")
# What a notebook's outputs depend on, apart from its own source and SWARM_CODE.
EXTRA_CODE = {
    "01_bandwidth_versus_convergence": [*CURVES_CODE, *SEARCH_CODE, *analysis_files("convergence", "traffic")],
    "02_scaling_and_speedup": [*SEARCH_CODE, *analysis_files("speedup")],
    "04_faults_and_churn": CURVES_CODE,
}


def fingerprint(source: Path) -> str:
    """Return a hash of a notebook's code and of the code that it measures. The notebook's prose does not count."""
    return rows.fingerprint([source, *rows.matching_files(SWARM_CODE + EXTRA_CODE.get(source.stem, []))])


def is_stale(source: Path) -> bool:
    """Return whether the .ipynb beside this source is missing, damaged, or was made by other code."""
    try:
        stored = json.loads(source.with_suffix(".ipynb").read_bytes())["metadata"][FINGERPRINT_KEY]
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return True
    return stored != fingerprint(source)


def stale_notebooks() -> list[Path]:
    """Return the .ipynb files that have to be run again."""
    return [source.with_suffix(".ipynb") for source in SOURCES if is_stale(source)]
