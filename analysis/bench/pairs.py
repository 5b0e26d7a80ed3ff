"""Is this checkout better than an earlier commit? Runs a script of analysis/ with both in turn, and compares figures.

The script is given --json. Each commit runs its own version of it; one that has none runs ours with its package. Both
use this Python and its libraries, and compile their kernels before the first round. Printed are the medians of the
figures named by --keys, and ours over theirs; --by names the keys that say which row a figure is of. Relative paths
among the script's arguments begin in each commit's own files.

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

from harness.cli import Argument, ArgumentParser, Option, main_of

HERE = Path(__file__).resolve().parents[2]

Figures = dict[str, list[float]]  # by row and key, a value of each round


def checkout_of(commit: str) -> Path:
    """The commit's files, in build/. They stay there, with their compiled kernels."""
    found = subprocess.run(["git", "rev-parse", "--verify", "-q", commit], cwd=HERE, capture_output=True, text=True)
    if found.returncode:
        raise SystemExit(f"{commit}: expected a commit of this repository; git log lists them")
    folder = HERE / "build" / "commits" / found.stdout[:12]
    if not (folder / "gossip").is_dir():
        folder.mkdir(parents=True, exist_ok=True)
        archive = subprocess.run(["git", "archive", commit], cwd=HERE, capture_output=True, check=True)
        subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


def python_in(checkout: Path, *words: str) -> str:
    """What Python prints for these arguments with the checkout's package. Raises SystemExit where it fails."""
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    done = subprocess.run([sys.executable, *words], cwd=checkout, env=environment, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        raise SystemExit(f"{' '.join(words)} failed in {checkout}")
    return done.stdout


def measure(checkout: Path, script: str, words: Sequence[str]) -> object:
    """The script's JSON, which may follow other lines."""
    own = checkout / "analysis" / script
    lines = python_in(checkout, str(own if own.exists() else HERE / "analysis" / script), *words, "--json").splitlines()
    first = next((number for number, line in enumerate(lines) if line.startswith(("{", "["))), 0)
    return json.loads("\n".join(lines[first:]))


def figures_in(value: object, keys: Sequence[str], by: Sequence[str], row: str = "") -> Iterator[tuple[str, float]]:
    """(name, figure) of all numbers under one of `keys`, at any depth."""
    if isinstance(value, list):
        for item in value:
            yield from figures_in(item, keys, by, row)
    elif isinstance(value, dict):
        row += "".join(f"{key} {value[key]}, " for key in by if isinstance(value.get(key), str | int | float))
        for key, item in value.items():
            if key in keys and isinstance(item, int | float):
                yield row + key, item
            else:
                yield from figures_in(item, keys, by, f"{row}{key}, " if key in by else row)


def table(ours: Figures, theirs: Figures, commit: str) -> str:
    """In Markdown. Figures of the same name, such as those of several nodes, share a median."""
    lines = [f"| | now | {commit} | ratio |", "|---|---|---|---|"]
    for name in ours | theirs:
        now, before = (statistics.median(side[name]) if name in side else None for side in (ours, theirs))
        ratio = f"{now / before:.2f}" if now is not None and before else ""
        lines.append(f"| {name} | {_text(now)} | {_text(before)} | {ratio} |")
    return "\n".join(lines)


def _text(figure: float | None) -> str:
    return "" if figure is None else f"{figure:,.0f}" if abs(figure) >= 1000 else f"{figure:.4g}"


def main() -> None:

    options = ArgumentParser(
        __doc__,
        commit=Argument(),
        script=Argument(text="after --: its path in analysis/, and its arguments", nargs="+"),
        keys=Option(nargs="+", required=True),
        by=[],
        rounds=3,
    ).parse_args()
    sides: list[tuple[Path, Figures]] = [(HERE, defaultdict(list)), (checkout_of(options.commit), defaultdict(list))]
    for checkout, _ in sides:
        python_in(checkout, "-m", "gossip", "warmup")
    for number in range(options.rounds):
        for checkout, figures in sides[:: -1 if number % 2 else 1]:
            print(f"round {number + 1} of {options.rounds}: {checkout}", file=sys.stderr, flush=True)
            found = measure(checkout, options.script[0], options.script[1:])
            for name, figure in figures_in(found, options.keys, options.by):
                figures[name].append(figure)
    if not any(figures for _, figures in sides):
        raise SystemExit(f"the script's JSON has no number under {', '.join(options.keys)}: run it with --json to see")
    print(table(sides[0][1], sides[1][1], options.commit))


if __name__ == "__main__":
    main_of(main)
