"""Creates a release's compatibility test files with that release's code: python -m tests.released.make COMMIT

Needs the git history and the packages of `make install-tests`; the release b17fee4 also downloads two pretrained
networks (backbones). For a new release, add a function to `releases.py` and its commit to `archives.RELEASES`, and add
its new commands, keys and events to the files in `interface/`. The stage "files" creates the test files, and the stage
"answers" records the values that the release reads from them. Never regenerate existing files to make a test pass.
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
    parser.add_argument("--answers-only", action="store_true", help="only record what the release reads from its files")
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
