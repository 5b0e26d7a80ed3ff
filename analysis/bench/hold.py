"""Pauses a swarm as soon as its first node answers, so that this node does not train ahead of those still to come.

Does what `gossip pause --run RUN` does, but is started before RUN exists, so that its imports take no time then. Runs
on the node's machine.

    python analysis/bench/hold.py RUN
"""

from __future__ import annotations

import contextlib
import sys
import time
from pathlib import Path

from gossip.commands.owner import tell_swarm
from gossip.errors import NetworkError

PATIENCE_S = 120.0  # for the node to answer: its kernels may have to be compiled


def main() -> None:
    run, deadline = Path(sys.argv[1]), time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        if not (run / "swarm.json").exists():
            time.sleep(0.01)
            continue
        with contextlib.suppress(NetworkError):  # it does not answer yet
            return tell_swarm("pause", "", str(run), None, as_json=False)
    sys.exit(f"{run}: no node answers after {PATIENCE_S:g} s")


if __name__ == "__main__":
    main()
