"""Creates a release's test files in the current folder: stopped and finished runs, and examples of its new formats.

A format that an earlier release has stored, and that has not changed, need not be stored again.
"""

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tests.released.archives import CHECKOUT
from tests.released.make import inputs
from tests.released.make.processes import (
    finished_run,
    stopped_pair,
)
from tests.released.readers import gossip
from tests.released.waiting import wait_until

# The questions (see readers.py) whose answers are recorded, in addition to those of `QUESTIONS_BY_PATTERN`.
QUESTIONS = [
    "gossip eval runs/finished",
    "gossip predict runs/finished pictures/top/0.png",
    "gossip status runs/finished",
    "final_model_layout final/final.pt",
    "numpy_loop final/final.npz",
    "program_deployment birds",
    "gossip status runs/program",
    "record runs/program",
    "first_members_record runs/program",
    "record runs/stopped-program",
    "drawn runs/program",
    "board_page program",
]


def make_all() -> None:
    built_in_runs()
    saved_loop()
    final_models()
    stopped_program()
    local_programs()


def built_in_runs() -> None:
    inputs.pictures("pictures")
    gossip("data", "prepare", "pictures", "--size", "8", "--out", "prepared/pictures")
    recipe = "prepared/pictures/recipe.toml"
    finished_run("finished", inputs.experiment("short", recipe, samples=3000))
    stopped_pair("stopped", [inputs.experiment("endless", recipe, samples=10**9)], [])


def saved_loop() -> None:
    from tests.released.torch_loop import SAVED_STEPS, Loop

    loop = Loop()
    with killed_at_the_end(loop, "loops/run") as swarm:
        loop.train(SAVED_STEPS)
        loop.save("loop.pt", swarm)


@contextlib.contextmanager
def killed_at_the_end(loop: Any, folder: str, **options: Any) -> Iterator[Any]:
    """Start a swarm, and leave its folder as if the process had been killed at the end of the block."""
    from tests.released.torch_loop import RUN_STEPS

    with loop.join(steps=RUN_STEPS, folder=folder, **options) as swarm:
        yield swarm
        shutil.copytree(folder, "as-saved")
    shutil.rmtree(folder)
    Path("as-saved").rename(folder)


def final_models() -> None:
    """Keep final.pt and final.npz. The NumPy loop's first member has a secret, and its finished run folder stays."""
    from tests.released.array_loop import NumpyLoop
    from tests.released.plain_loop import finish_pair
    from tests.released.torch_loop import SAVED_STEPS

    def train_to_the_end(loop: NumpyLoop) -> None:
        with loop.swarm:
            while not loop.swarm.is_over:
                loop.train(1)

    finish_pair("pair")
    Path("swarm.secret").write_text(os.urandom(32).hex())
    Path("swarm.secret").chmod(0o600)
    first, second = NumpyLoop(), NumpyLoop()
    with patch.dict(os.environ, GOSSIP_SECRET_FILE="swarm.secret"):
        first.join(steps=SAVED_STEPS)
    second.join(first.swarm.ticket, folder="pair/numpy")
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train_to_the_end, (first, second)))
    Path("final").mkdir()
    for path in "pair/first/final.pt", "pair/numpy/final.npz":
        shutil.move(path, "final")
    shutil.rmtree("pair")


def plan_program(name: str, hosts: str) -> None:
    """Write the state of a program's deployment. No host or cloud is contacted."""
    from gossip.deploy.ssh.deployment import Options, StateFolder
    from gossip.deploy.ssh.hostfile import read_hostfile
    from gossip.deploy.ssh.program import Program
    from tests.released.deployed_program import COMMAND, VARIABLES

    (hostfile := Path(f"{name}.hosts")).write_text(hosts)
    state = StateFolder(Path("deployments"), name)
    state.path.mkdir(parents=True)
    program = Program(command=COMMAND, folder=str(Path.cwd()), included=(".settings",), variables=tuple(VARIABLES))
    deployment = state.build_plan(program, Options(), read_hostfile(hostfile))
    deployment.mark_reached(deployment.unreached)
    deployment.has_begun = True
    state.save(deployment)


def stopped_program() -> None:
    """Put a project on a stand-in for a host, and let the supervisor run it and stop it mid-run."""
    from gossip.deploy.ssh.remote.folders import Home
    from tests.released import deployed_program as program

    plan_program(program.NAME, f"{program.HOST}\n")
    home = Home(str(program.HOST_FOLDER))
    home.project.mkdir(parents=True)
    (home.project / "train.py").write_text(program.SCRIPT)
    home.manifest.write_text(json.dumps({"train.py": [hashlib.sha256(program.SCRIPT.encode()).hexdigest(), False]}))
    home.variables.write_text(json.dumps(program.VARIABLES))
    (member := home.node("n0")).path.mkdir(parents=True)
    with program.supervised(PAUSE_S="0.05"):
        wait_until(member.ticket)
    assert member.has_saved_model() and not member.is_run_over()


def local_programs() -> None:
    """Run a PyTorch program with two members twice: until both are interrupted, and to its end."""
    from tests.released.run_program import AT_STOP, SCRIPT

    Path("train.py").write_text(SCRIPT)
    # The stored command says "python", since the interpreter's path belongs to this machine.
    search_path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": search_path, "PYTHONPATH": str(CHECKOUT)}
    for name, mode in ("stopped-program", "stop"), ("program", "finish"):
        command = f"-m gossip run --nodes 2 --name {name} -- python train.py {mode}"
        subprocess.run([sys.executable, *command.split()], env=environment, check=mode == "finish")
    assert Path("runs/stopped-program/member.optimizer").exists() and Path("runs/stopped-program", AT_STOP).exists()
