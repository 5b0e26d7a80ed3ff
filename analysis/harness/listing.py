"""Lists everything that analysis/ can measure: `python analysis/run.py --list`."""

import ast
from pathlib import Path

from harness import ANALYSIS
from harness.tables.catalog import BENCHMARKS

USER_SCRIPTS = ("convergence.py", "traffic.py", "compare_runs.py", "speedup.py")


def bench_scripts() -> list[Path]:
    """Return the scripts of analysis/bench/."""
    return sorted(path for path in (ANALYSIS / "bench").glob("*.py") if path.name != "harness.py")


def summary(script: Path) -> str:
    """Return the first line of a script's docstring. The script is not imported, since it may need PyTorch."""
    return (ast.get_docstring(ast.parse(script.read_text(encoding="utf-8"))) or "").partition("\n")[0]


def listing() -> str:
    """Return the names and purposes of all tables and scripts, in groups that each begin with their command."""
    groups = {
        "Your own results: python analysis/SCRIPT --help": {name: summary(ANALYSIS / name) for name in USER_SCRIPTS},
        "A change to the algorithm: python analysis/run.py quick --help": {
            "quick": summary(ANALYSIS / "harness" / "quick" / "command.py")
        },
        "The tables of RESULTS.md: python analysis/run.py NAME": {
            name: table.summary for name, table in BENCHMARKS.items()
        },
        "Other measurements: python analysis/bench/SCRIPT --help": {
            path.name: summary(path) for path in bench_scripts()
        },
    }
    width = max(len(name) for entries in groups.values() for name in entries)
    return "\n\n".join(
        "\n".join([title, *(f"  {name:{width}}  {text}" for name, text in entries.items())])
        for title, entries in groups.items()
    )
