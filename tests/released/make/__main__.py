"""Makes the stored files of a release, by running that release's code: python -m tests.released.make COMMIT

Needs the git history and the packages of `make install-tests`; b17fee4 downloads both backbones. For a new release,
add a function to `releases.py` and its commit to `archives.RELEASES`, and add what is new to `interface/`.
Existing files are never made again to let a test pass.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.released.archives import CHECKOUT, RELEASES, extract_sources


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", choices=RELEASES)
    parser.add_argument("--keep", type=Path, help="folder that keeps sources, kernels and backbones for the next call")
    parser.add_argument("--answers-only", action="store_true", help="let the release read its existing files again")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        sources = (options.keep or Path(temporary)).resolve() / options.commit
        if not sources.exists():
            extract_sources(options.commit, sources)
        environment = os.environ | {"PYTHONPATH": f"{sources}{os.pathsep}{CHECKOUT}"}
        for stage in ["answers"] if options.answers_only else ["files", "answers"]:
            command = [sys.executable, "-m", "tests.released.make.stages", stage, options.commit]
            subprocess.run(command, cwd=sources, env=environment, check=True)


if __name__ == "__main__":
    main()
