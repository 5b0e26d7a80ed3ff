"""An example program that `gossip deploy` runs, which 6c86a28d stops and the current version continues."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from tests.released.archives import CHECKOUT
from tests.released.array_loop import NumpyLoop

STEPS = 200
NAME, HOST = "birds", "one.invalid"
COMMAND = ("python", "train.py")
SCRIPT = "from tests.released.deployed_program import main\n\nmain()\n"
VARIABLES = {"REGION": "north"}  # passed with --env
HOST_FOLDER = Path(".gossip", NAME, HOST)  # the working folder stands in for the host's home
MEMBER_FOLDER = HOST_FOLDER / "nodes/n0"


def main() -> None:
    """Train without a checkpoint of its own, and write the state after joining to start.json."""
    loop = NumpyLoop()
    with loop.join(steps=STEPS) as swarm:
        start = {"progress": swarm.progress, "scales_rate": swarm.scales_rate, "region": os.environ["REGION"]}
        Path("start.json").write_text(json.dumps(start | {"state": loop.state()}))
        while not swarm.is_over:
            loop.train(1)
            time.sleep(float(os.environ.get("PAUSE_S", "0")))


@contextlib.contextmanager
def supervised(**variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start the program as `gossip deploy up` does on its host, and stop it as `down` does if it still runs."""
    from gossip.deploy.ssh.deployment import StateFolder

    state = StateFolder(Path("deployments"), NAME)
    program = state.load().program
    assert program is not None
    member = {"root": str(HOST_FOLDER.absolute()), "node": "n0", "command": program.command, "owner": state.owner()}
    search_path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(CHECKOUT)]))
    environment = os.environ | variables | {"PYTHONPATH": search_path}
    command = [sys.executable, "-P", "-m", "gossip.deploy.supervisor"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=environment) as process:
        assert process.stdin is not None
        with process.stdin:
            process.stdin.write(json.dumps(member | {"port": 0}).encode())
        try:
            yield process
        finally:
            process.terminate()
