"""Stores the files of the checked-out version, when it is released: python -m tests.released.make

It writes the files of `files.py`, and records the answers that this version reads from them (see `readers.py`). Both
are named after the current commit. Beforehand, add the release's new formats to `files.py`. Afterwards, add the commit
to `archives.RELEASES`, and to the tests that resume runs. `interface/` holds what programs may rely on, so extend it
only together with that promise. It needs the packages of `make install-tests`.

Stored files are never made again. The code that made one is in the git history of this folder.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

from tests.released import archives, readers
from tests.released.make import files

NOT_STORED = ("*.svg", "*.log", "*lock", "*.pid", "process.json", "nodes", "kernels", "systemd", "backbones")
# A deployment's members, and those of the finished program with their output, which the board shows.
STORED_ANYWAY = ("/**/.gossip/**/nodes", "/**/runs/program/nodes", "/**/runs/program/**/output.log")
# Every file that matches one of these patterns is read. The folder of the match is {0.parent}.
QUESTIONS_BY_PATTERN = {
    "*.toml": "experiment {0}",
    "*.ticket": "ticket {0}",
    "*.pt": "saved_loop {0}",
    "runs/*/run.json": "run {0.parent}",
    "runs/*/checkpoints": "checkpoint {0.parent}",
    "runs/*/owner.key": "owner_key {0}",
    "runs/*/model.safetensors": "model {0}",
    "runs/*/thanks.json": "gossip thanks {0.parent}",
    "data/*.toml": "samples {0}",
    "*/*/odd.txt": "samples {0.parent}/recipe.toml",  # only prepared data have this file
}


def write_files(release: str, folder: Path) -> None:
    # Members would otherwise be called by this machine's name.
    with archives.working_in(folder), patch.dict(os.environ, GOSSIP_MEMBER_NAME="lab"):
        readers.output("warmup")
        files.make_all()
    for pattern in NOT_STORED:
        for path in list(folder.rglob(pattern)):
            if any(map(path.full_match, STORED_ANYWAY)):
                continue
            remove = shutil.rmtree if path.is_dir() and not path.is_symlink() else Path.unlink
            remove(path)
    for path in folder.rglob("run.json"):
        metadata = readers.read_json(path)
        metadata["machine"]["system"] = "Linux"  # drop the kernel version, which is specific to this machine
        text = json.dumps(metadata, indent=1)
        path.write_text(text.replace(sys.orig_argv[0], "python"))  # in the command of this process's loops
    archives.pack(folder, release)


def write_answers(release: str, folder: Path) -> None:
    with archives.unpacked(release, folder / "listed"):
        questions = [
            question.format(path)
            for pattern, question in QUESTIONS_BY_PATTERN.items()
            for path in sorted(Path().glob(pattern))
        ]
    lines = []
    for number, question in enumerate([*questions, *files.QUESTIONS]):
        with archives.unpacked(release, folder / str(number)):
            lines.append(f" {json.dumps(question)}: {json.dumps(readers.answer(question))}")
    (archives.STORED / f"{release}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def main() -> None:
    command = ["git", "rev-parse", "--short=8", "HEAD"]
    release = subprocess.check_output(command, cwd=archives.CHECKOUT, text=True).strip()
    if (archives.STORED / f"{release}.zip").exists():
        sys.exit(f"the files of {release} are already stored, and must not change")
    for write in write_files, write_answers:
        with tempfile.TemporaryDirectory() as temporary:
            write(release, Path(temporary).resolve())


if __name__ == "__main__":
    main()
