"""What a swarm costs the loop of a PyTorch user: steps per second compared with the same loop alone.

    python analysis/bench/torch_loop.py [--json] [--models small text] [--rounds 5] [--seconds 4]

Another process trains the same model all the time, each with one thread. In turn, again and again, this one trains
alone, as the only member of a swarm (idle), with the other one (thread), and with the other one where a process of its
own does the exchanges (process): there the loop only copies its model. *longest* is the longest step over the median
one, in the median round. *copies* is what the process grows by when it joins, over the size of the parameters.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

import gossip.torch as gossip
from gossip.loop.external_trainer import ExternalTrainer
from gossip.loop.member import LoopMember
from gossip.loop.node import LoopOptions
from gossip.loop.user_model import UserModel
from gossip.torch.parameters import user_model

STEPS = 10**9  # no run ends here
HOME = "tcp://127.0.0.1:0"


def begin(kind: str) -> tuple[nn.Module, Any, Callable[[], Any]]:
    """A model, its optimizer, and what returns the loss of a step."""
    torch.manual_seed(1)
    if kind == "text":
        sys.path.append(str(Path(__file__).parents[2] / "examples"))
        from text import LETTERS, Writer

        writer, codes = Writer(), torch.randint(LETTERS, (16, 65))
        model: nn.Module = writer
        loss = lambda: nn.functional.cross_entropy(writer(codes[:, :-1]).transpose(1, 2), codes[:, 1:])  # noqa: E731
    else:
        model, x, y = nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10)), torch.rand(32, 784), 3
        loss = lambda: nn.functional.cross_entropy(model(x), torch.full((32,), y))  # noqa: E731
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4), loss


def steps_in(seconds: float, optimizer: Any, loss: Callable[[], Any], after: Callable[[], None]) -> list[float]:
    """How long each step took."""
    taken, now = [], time.perf_counter()
    end = now + seconds
    while now < end:
        loss().backward()
        optimizer.step()
        optimizer.zero_grad()
        after()
        began, now = now, time.perf_counter()
        taken.append(now - began)
    return taken


@contextlib.contextmanager
def joined(way: str, model: nn.Module, optimizer: Any, ticket: str, folder: Path) -> Iterator[Callable[[], None]]:
    """The loop's part in a swarm; returns what the loop calls after a step."""
    if way == "alone":
        yield lambda: None
    elif way in ("idle", "thread"):
        invitation = "" if way == "idle" else ticket
        with gossip.join(model, optimizer, invitation, steps=STEPS, listen=HOME, folder=folder) as swarm:
            while way == "thread" and swarm.members < 2:
                time.sleep(0.01)
            yield lambda: None
    else:
        theirs = user_model(model, optimizer)
        own = ExternalTrainer(theirs, 1)
        own.sync.is_alone = False
        own.sync.may_step.set()
        words = [sys.executable, __file__, "--node", ticket, str(folder), str(theirs.tensors.size), *theirs.names]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
            assert node.stdout is not None and node.stdin is not None
            node.stdout.readline()
            optimizer_hook = optimizer.register_step_post_hook(lambda *_: own.sync.on_step())
            yield lambda: None
            optimizer_hook.remove()
            node.stdin.close()


def measure(kind: str, given: argparse.Namespace) -> list[dict[str, Any]]:
    """All ways to train a model of this kind."""
    model, optimizer, loss = begin(kind)
    speeds: dict[str, list[float]] = {way: [] for way in ("alone", "idle", "thread", "process")}
    longest: dict[str, list[float]] = {way: [] for way in speeds}
    with tempfile.TemporaryDirectory() as text:
        words = [sys.executable, __file__, "--peer", kind, text]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as peer:
            assert peer.stdout is not None and peer.stdin is not None
            ticket = peer.stdout.readline().decode().strip()
            for number in range(given.rounds):
                for way in speeds:
                    folder = Path(text, f"{way}{number}")
                    with joined(way, model, optimizer, ticket, folder) as after:
                        steps_in(1.0, optimizer, loss, after)
                        taken = steps_in(given.seconds, optimizer, loss, after)
                    speeds[way].append(len(taken) / sum(taken))
                    longest[way].append(max(taken) / statistics.median(taken))
            peer.stdin.close()
    return [
        {
            "model": kind,
            "way": way,
            "steps_per_s": round(statistics.median(speeds[way]), 1),
            "of_alone": round(statistics.median(a / b for a, b in zip(speeds[way], speeds["alone"], strict=True)), 3),
            "longest": round(statistics.median(longest[way]), 1),
        }
        for way in speeds
    ]


def copies(millions: int) -> float:
    """Memory that joining takes, over the parameters' own."""
    model = nn.Linear(1000, 1000 * millions, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tempfile.TemporaryDirectory() as text:
        tiny = nn.Linear(2, 2)
        with gossip.join(tiny, torch.optim.SGD(tiny.parameters()), steps=9, listen=HOME, folder=Path(text, "a")):
            pass  # whatever is loaded once
        before = resident()
        with gossip.join(model, optimizer, steps=STEPS, listen=HOME, folder=Path(text, "b")):
            for _ in range(3):
                optimizer.step()
            return round((resident() - before) / (4e6 * millions), 2)


def resident() -> int:
    """Bytes of memory in use by this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


# -- The other processes ---------------------------------------------------------------------------------------


def be_peer(kind: str, folder: str) -> None:
    """Train in a swarm until standard input ends."""
    model, optimizer, loss = begin(kind)
    with gossip.join(model, optimizer, steps=STEPS, listen=HOME, folder=Path(folder, "peer")) as swarm:
        print(swarm.ticket, flush=True)
        os.set_blocking(0, False)
        while sys.stdin.buffer.read(1) is None:
            steps_in(0.5, optimizer, loss, lambda: None)
    os._exit(0)


class Silent:
    """The numbers of a model that is somewhere else."""

    def __init__(self, size: int) -> None:
        self.size, self.pieces = size, [slice(0, size)]
        self._numbers = np.zeros(size, np.float32)

    def check(self) -> None: ...
    def is_ready(self, piece: int) -> bool:
        return True

    def begin(self, piece: int, change: Any) -> None:
        self._numbers += change

    def end(self, piece: int, exact: Any, rounded: Any) -> None:
        exact[:] = rounded[:] = self._numbers

    def write(self, piece: int, exact: Any, rounded: Any) -> None:
        self._numbers[:] = rounded[:] = exact


def be_node(ticket: str, folder: str, size: int, *names: str) -> None:
    """Exchange for a loop in another process, until standard input ends."""
    model = UserModel(names=names, tensors=Silent(size))
    options = LoopOptions(ticket=ticket, listen=HOME, run_dir=Path(folder))
    with LoopMember(model, options, 0, "bench") as member:
        print("ready", flush=True)
        os.set_blocking(0, False)
        while sys.stdin.buffer.read(1) is None:
            member.step()
            time.sleep(0.001)
    os._exit(0)


def main() -> None:
    torch.set_num_threads(1)
    if sys.argv[1:2] == ["--peer"]:
        be_peer(*sys.argv[2:])
    if sys.argv[1:2] == ["--node"]:
        be_node(sys.argv[2], sys.argv[3], int(sys.argv[4]), *sys.argv[5:])
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--models", nargs="+", choices=["small", "text"], default=["small", "text"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4.0)
    given = parser.parse_args()
    rows = [row for kind in given.models for row in measure(kind, given)]
    rows.append({"copies": copies(50)})
    if given.json:
        print(json.dumps(rows))
    else:
        print("\n".join("  ".join(f"{name} {value}" for name, value in row.items()) for row in rows))


if __name__ == "__main__":
    main()
