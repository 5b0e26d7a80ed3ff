"""How long does `make demo` take in a fresh clone? Installing, compiling, drawing the data and training, by the clock.

The files of the checkout whose package Python imports are copied to a new folder, and no kernel or data set is kept
from before. pip keeps its own cache, so that downloads count as little as possible. Each line of output is shown with
its time.

    python analysis/bench/fresh_demo.py [--json]
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import gossip

MADE = ("build", "runs")  # folders of a checkout that are no part of a clone
NOT_PASSED_ON = ("PYTHONPATH", "NUMBA_CACHE_DIR", "GOSSIP_DATA", "OMP_NUM_THREADS")


def seconds_of_demo(checkout: Path) -> float:
    """Raises SystemExit where it fails."""

    def left_out(folder: str, names: list[str]) -> list[str]:
        made = MADE if Path(folder) == checkout else ()
        return [name for name in names if name in (*made, "__pycache__") or name[0] == "." or name.endswith("-info")]

    with tempfile.TemporaryDirectory() as folder:
        clone = Path(folder, "clone")
        shutil.copytree(checkout, clone, symlinks=True, ignore=left_out)
        environment = {name: value for name, value in os.environ.items() if name not in NOT_PASSED_ON}
        environment |= {"XDG_CACHE_HOME": f"{folder}/cache", "PIP_CACHE_DIR": str(Path.home() / ".cache" / "pip")}
        words, began = ["make", "demo", f"PYTHON={Path(sys.executable).resolve()}"], time.monotonic()
        pipe = subprocess.PIPE
        with subprocess.Popen(words, cwd=clone, env=environment, stdout=pipe, stderr=subprocess.STDOUT) as make:
            for line in make.stdout or ():
                print(f"{time.monotonic() - began:5.1f} s  {line.decode().rstrip()}", file=sys.stderr, flush=True)
        if make.returncode:
            raise SystemExit("make demo failed")
        return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    seconds = seconds_of_demo(Path(gossip.__file__).parents[1])
    print(json.dumps({"seconds": seconds}) if options.json else f"make demo took {seconds:.0f} s")


if __name__ == "__main__":
    main()
