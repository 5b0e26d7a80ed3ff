"""Compares this checkout with an earlier commit, by running a script of analysis/ alternately with both.

The script is called with --json. Each commit runs its own version of the script, or the current version if it has none.
Both use this Python and its libraries, and compile their kernels before the first round. The output has the medians of
the metrics named by --keys, and the ratio of current to earlier. --by names the JSON keys that identify a row. Relative
paths in the script's arguments refer to each commit's own files.

    python analysis/bench/pairs.py 8b88276 --rounds 3 --keys events_per_s --by nodes -- bench/simulator.py --nodes 300
"""

import json
import os
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import _paths  # noqa: F401

from harness.cli import Argument, ArgumentParser, Option, run_script

CHECKOUT = Path(__file__).resolve().parents[2]

Metrics = dict[str, list[float]]  # one value per round, by the metric's name


def extract_commit(commit: str) -> Path:
    """Extract a commit into build/, and return its folder. The folder is kept, along with its compiled kernels."""
    revision = subprocess.run(
        ["git", "rev-parse", "--verify", "-q", commit], cwd=CHECKOUT, capture_output=True, text=True
    )
    if revision.returncode:
        raise SystemExit(f"{commit}: expected a commit of this repository; git log lists them")
    folder = CHECKOUT / "build" / "commits" / revision.stdout[:12]
    if not (folder / "gossip").is_dir():
        folder.mkdir(parents=True, exist_ok=True)
        archive = subprocess.run(["git", "archive", commit], cwd=CHECKOUT, capture_output=True, check=True)
        subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


def run_python(checkout: Path, *arguments: str) -> str:
    """Run Python with the checkout's `gossip` package, and return its output. Raises SystemExit if it fails."""
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    process = subprocess.run(
        [sys.executable, *arguments], cwd=checkout, env=environment, stdout=subprocess.PIPE, text=True
    )
    if process.returncode:
        raise SystemExit(f"{' '.join(arguments)} failed in {checkout}")
    return process.stdout


def measure(checkout: Path, script: str, arguments: Sequence[str]) -> object:
    """Run the script in a checkout, and return the JSON at the end of its output."""
    script_path = checkout / "analysis" / script
    lines = run_python(
        checkout, str(script_path if script_path.exists() else CHECKOUT / "analysis" / script), *arguments, "--json"
    ).splitlines()
    first = next((number for number, line in enumerate(lines) if line.startswith(("{", "["))), 0)
    return json.loads("\n".join(lines[first:]))


def extract_metrics(
    value: object, keys: Sequence[str], by: Sequence[str], row: str = ""
) -> Iterator[tuple[str, float]]:
    """Yield (name, number) for each of `keys` at any depth of a JSON value. The keys in `by` make up the names."""
    if isinstance(value, list):
        for item in value:
            yield from extract_metrics(item, keys, by, row)
    elif isinstance(value, dict):
        row += "".join(f"{key} {value[key]}, " for key in by if isinstance(value.get(key), str | int | float))
        for key, item in value.items():
            if key in keys and isinstance(item, int | float):
                yield row + key, item
            else:
                yield from extract_metrics(item, keys, by, f"{row}{key}, " if key in by else row)


def table(current: Metrics, earlier: Metrics, commit: str) -> str:
    """Return a Markdown table of both commits' medians. Metrics of the same name, as from several nodes, are pooled."""
    lines = [f"| | now | {commit} | ratio |", "|---|---|---|---|"]
    for name in current | earlier:
        now, before = (statistics.median(side[name]) if name in side else None for side in (current, earlier))
        ratio = f"{now / before:.2f}" if now is not None and before else ""
        lines.append(f"| {name} | {_format_value(now)} | {_format_value(before)} | {ratio} |")
    return "\n".join(lines)


def _format_value(metric: float | None) -> str:
    if metric is None:
        return ""
    return f"{metric:,.0f}" if abs(metric) >= 1000 else f"{metric:.4g}"


def main() -> None:

    options = ArgumentParser(
        __doc__,
        commit=Argument(),
        script=Argument(text="after --: its path in analysis/, and its arguments", nargs="+"),
        keys=Option(nargs="+", required=True),
        by=[],
        rounds=3,
    ).parse_args()
    sides: list[tuple[Path, Metrics]] = [
        (CHECKOUT, defaultdict(list)),
        (extract_commit(options.commit), defaultdict(list)),
    ]
    for checkout, _ in sides:
        run_python(checkout, "-m", "gossip", "warmup")
    for number in range(options.rounds):
        order = sides[::-1] if number % 2 else sides  # alternate which commit runs first
        for checkout, metrics in order:
            print(f"round {number + 1} of {options.rounds}: {checkout}", file=sys.stderr, flush=True)
            output = measure(checkout, options.script[0], options.script[1:])
            for name, metric in extract_metrics(output, options.keys, options.by):
                metrics[name].append(metric)
    if not any(metrics for _, metrics in sides):
        raise SystemExit(f"the script's JSON has no number under {', '.join(options.keys)}: run it with --json to see")
    print(table(sides[0][1], sides[1][1], options.commit))


if __name__ == "__main__":
    run_script(main)
