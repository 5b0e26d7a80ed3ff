"""Measures the wall time of `make demo` in a fresh clone: installing, compiling, generating the data and training.

The checkout from which `gossip` is imported is copied to a new folder, and no kernel or data set is kept
from before. pip keeps its own cache, so that downloads count as little as possible. Each line of output is shown with
its time.

    python analysis/bench/fresh_demo.py [--json]
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen

import _paths  # noqa: F401

import gossip
from harness.cli import ArgumentParser, log_progress, run_script

CHECKOUT = Path(gossip.__file__).parents[1]
UNSET_VARIABLES = ("PYTHONPATH", "NUMBA_CACHE_DIR", "GOSSIP_DATA", "OMP_NUM_THREADS")


def ignored_files(folder: str, names: list[str]) -> set[str]:
    """Return the names that `shutil.copytree` should skip, because a fresh clone would not have them."""
    output_folders = ("build", "runs") if Path(folder) == CHECKOUT else ()
    return shutil.ignore_patterns(".*", "__pycache__", "*-info", *output_folders)(folder, names)


def main() -> None:
    args = ArgumentParser(__doc__, json=False).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        clone = shutil.copytree(CHECKOUT, Path(folder, "clone"), symlinks=True, ignore=ignored_files)
        variables = {name: value for name, value in os.environ.items() if name not in UNSET_VARIABLES}
        variables |= {"XDG_CACHE_HOME": f"{folder}/cache", "PIP_CACHE_DIR": str(Path.home() / ".cache" / "pip")}
        command = ["make", "demo", f"PYTHON={Path(sys.executable).resolve()}"]
        start_time = time.monotonic()
        with Popen(command, cwd=clone, env=variables, stdout=PIPE, stderr=STDOUT) as make:
            for line in make.stdout or ():
                log_progress(f"{time.monotonic() - start_time:5.1f} s  {line.decode().rstrip()}")
        seconds = time.monotonic() - start_time
    if make.returncode:
        raise SystemExit("make demo failed")
    print(json.dumps({"seconds": seconds}) if args.json else f"make demo took {seconds:.0f} s")


if __name__ == "__main__":
    run_script(main)
