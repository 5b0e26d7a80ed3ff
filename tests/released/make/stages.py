"""The two stages that run with a release's code: write its files, then record the values that it reads from them.

A question is a query such as "checkpoint runs/first": the name of a function in readers.py, and its arguments. The
answer is the function's result, which the compatibility tests later compare with the current version's result.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from pathlib import Path

import gossip
from tests.released import archives, readers
from tests.released.make import releases

SOURCES = Path(gossip.__file__).parents[1]
NOT_STORED = ("*.svg", "*.log", "*lock", "*.pid", "process.json", "nodes", "kernels", "systemd", "backbones")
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
    (SOURCES / "backbones").mkdir(exist_ok=True)
    (folder / "cache").mkdir()
    (folder / "cache" / "backbones").symlink_to(SOURCES / "backbones")
    with archives.working_in(folder):
        readers.output("warmup")
        getattr(releases, f"make_{release}")()
    for pattern in NOT_STORED:
        for path in list(folder.rglob(pattern)):
            if path.name == "nodes" and ".gossip" in path.parts:  # a deployment's members
                continue
            remove = shutil.rmtree if path.is_dir() and not path.is_symlink() else Path.unlink
            remove(path)
    for path in folder.rglob("run.json"):
        metadata = readers.read_json(path)
        metadata["machine"]["system"] = "Linux"  # drop the kernel version, which is specific to this machine
        path.write_text(json.dumps(metadata, indent=1))
    archives.pack(folder, release)


def write_answers(release: str, folder: Path) -> None:
    with archives.unpacked(release, folder / "listed"):
        questions = [
            question.format(path)
            for pattern, question in QUESTIONS_BY_PATTERN.items()
            for path in sorted(Path().glob(pattern))
        ]
    lines = []
    for number, question in enumerate([*questions, *releases.QUESTIONS[release]]):
        with archives.unpacked(release, folder / str(number)):
            lines.append(f" {json.dumps(question)}: {json.dumps(readers.answer(question))}")
    (archives.STORED / f"{release}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    stage, commit = sys.argv[1:]
    assert SOURCES.name == commit, f"gossip was imported from {SOURCES}, not from the release"
    with tempfile.TemporaryDirectory() as temporary:
        {"files": write_files, "answers": write_answers}[stage](commit, Path(temporary).resolve())
