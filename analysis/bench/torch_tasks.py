"""What the PyTorch benchmarks share: tasks, a member that trains on one, and how it joins a swarm or a rival method."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from _paths import CHECKOUT
from baselines.packing import FP32, INT4
from baselines.rounds import OUTER, Outer, round_bytes, rounded
from baselines.sparse_loco import SPARSE, with_feedback
from baselines.task import Vector
from live_swarm import PATIENCE_S
from processes import wait_until
from torch import Tensor, distributed, nn
from torch.optim import Optimizer

import gossip.torch
from gossip.errors import SpecError
from gossip.torch import Swarm
from gossip.util.atomic_files import write_atomically

sys.path.append(str(CHECKOUT / "examples"))
from text import LENGTH, LETTERS, Writer

PACKINGS = {"all-reduce": FP32, "local": FP32, "diloco": FP32, "diloco4": INT4, "sparse": SPARSE}
Samples = tuple[Tensor, Tensor]  # inputs and labels


class Task(NamedTuple):
    model: Callable[[], nn.Module]
    shards: Sequence[Samples]  # one for each member
    held_out: Samples
    batch: int


def letters_of(text: str) -> tuple[Tensor, Tensor]:
    """The codes of nine tenths of a text, and of the held-out rest."""
    codes = torch.tensor([min(ord(letter), LETTERS - 1) for letter in text])
    return codes.tensor_split([int(0.9 * len(codes))])


def text_task(shards: Sequence[Tensor], held_out: Sequence[Tensor], pieces: int, **shape: int) -> Task:
    """A transformer predicts the next letter. pieces: drawn from each held-out text. shape: `width` and `layers`."""
    fixed = torch.Generator().manual_seed(7)
    own, tests = ([codes[:-1].unfold(0, LENGTH + 1, 1) for codes in texts] for texts in (shards, held_out))
    test = torch.cat([each[torch.randint(len(each), (pieces,), generator=fixed)] for each in tests])
    *train, test = [(each[:, :-1], each[:, 1:]) for each in (*own, test)]
    return Task(partial(Writer, **shape), train, test, batch=8)


def one_text(path: Path, split: str, members: int) -> Task:
    """With a million parameters. split: "mixed" gives each member the whole text, "parts" a part of it."""
    train, held_out = letters_of(path.read_text(encoding="utf-8"))
    shards = train.tensor_split(members) if split == "parts" else [train] * members
    return text_task(shards, [held_out], 64, width=144, layers=4)


class Member:
    """A model and its AdamW, on one thread. Members with the same seed begin with the same model."""

    def __init__(self, task: Task, shards: Sequence[int], rate: float, seed: int = 1, beta2: float = 0.999) -> None:
        """shards: each step takes a batch of each of these. With all of them, that is a step of all-reduce."""
        torch.set_num_threads(1)
        torch.manual_seed(seed)
        self.task, self.model = task, task.model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=rate, betas=(0.9, beta2))
        self._shards = [(*task.shards[n], torch.Generator().manual_seed(100 * seed + n)) for n in shards]

    def step(self) -> None:
        self.optimizer.zero_grad()
        for inputs, labels, draw in self._shards:
            chosen = torch.randint(len(labels), (self.task.batch,), generator=draw)
            loss = nn.functional.cross_entropy(self.model(inputs[chosen]).movedim(-1, 1), labels[chosen])
            (loss / len(self._shards)).backward()
        self.optimizer.step()

    @torch.no_grad()
    def loss(self) -> float:
        """On the held-out samples."""
        inputs, labels = self.task.held_out
        logits = self.model.eval()(inputs).movedim(-1, 1)
        self.model.train()
        return float(nn.functional.cross_entropy(logits, labels))


def join(model: nn.Module, optimizer: Optimizer, ticket: str = "", ip: str = "127.0.0.1", **options: Any) -> Swarm:
    """`gossip.torch.join` with these options, at any free port. Without `steps` the run never ends."""
    return gossip.torch.join(model, optimizer, ticket, listen=f"tcp://{ip}:0", **{"steps": 10**9} | options)


@contextlib.contextmanager
def join_all(
    model: nn.Module, optimizer: Optimizer, number: int, members: int, folder: Path, **options: Any
) -> Iterator[Swarm]:
    """`join` the other members' processes, and wait for all. They meet through files in the folder."""
    file, run = folder / "ticket", folder / f"run{number}"
    wait_until(lambda: number == 0 or file.exists(), PATIENCE_S, "a ticket")
    with join(model, optimizer, file.read_text() if number else "", folder=run, **options) as swarm:
        if number == 0:
            write_atomically(file, swarm.ticket.encode())
        (folder / f"{number}.joined").touch()
        wait_until(lambda: len(list(folder.glob("*.joined"))) == members, PATIENCE_S, "all join")
        yield swarm


class Rival:
    """One member's side of a method that trains in rounds. method: a key of PACKINGS and a period, as in local-64."""

    def __init__(self, method: str, model: nn.Module) -> None:
        name, _, period = method.rpartition("-")
        if name not in PACKINGS or not period.isdigit() or int(period) == 0:
            raise SpecError(f"{method}: expected one of {', '.join(PACKINGS)} and a period in steps, such as local-64")
        self.period, self.packing, self._parameters = int(period), PACKINGS[name], list(model.parameters())
        self._outer = Outer(self._read(), *OUTER["diloco" if name.startswith("diloco") else "local"])
        self._unsent = np.zeros_like(self._outer.x)

    def update(self) -> Vector:
        """What this member contributes to the round's mean."""
        update = self._read() - self._outer.x
        return with_feedback(update, self._unsent) if self.packing is SPARSE else update

    def apply(self, mean: Vector) -> None:
        nn.utils.vector_to_parameters(torch.tensor(self._outer.step(mean)), self._parameters)

    def round_over_gloo(self) -> None:
        """Sparse updates go to everybody. With 4 bits, each member averages one part, and sends that to everybody."""
        update, members, (pack, unpack) = self.update(), distributed.get_world_size(), self.packing
        if self.packing is FP32:
            distributed.all_reduce(torch.from_numpy(update))
            self.apply(update / members)
        elif self.packing is SPARSE:
            self.apply(np.mean([unpack(body, update.size) for body in _all_to_all([pack(update)] * members)], 0))
        else:
            parts = np.pad(update, (0, -update.size % members)).reshape(members, -1)
            own = np.mean([unpack(body, parts.shape[1]) for body in _all_to_all([pack(part) for part in parts])], 0)
            means = [unpack(body, own.size) for body in _all_to_all([pack(own)] * members)]
            self.apply(np.concatenate(means)[: update.size])

    def _read(self) -> Vector:
        return nn.utils.parameters_to_vector(self._parameters).detach().numpy()


def round_in_process(rivals: Sequence[Rival]) -> float:
    """The same round without a network. Returns the bytes that a member would send."""
    packing, members = rivals[0].packing, len(rivals)
    mean = np.mean([rounded(rival.update(), packing) for rival in rivals], 0)
    for rival in rivals:
        rival.apply(mean if packing is SPARSE else rounded(mean, packing))
    return (members - 1) * len(packing.pack(mean)) if packing is SPARSE else round_bytes(mean.size, members, packing)


def _all_to_all(bodies: Sequence[bytes]) -> list[bytes]:
    """Send bodies[i] to member i, and return what each has sent to us. All have one length."""
    sent = torch.frombuffer(bytearray().join(bodies), dtype=torch.uint8).view(len(bodies), -1)
    distributed.all_to_all_single(received := torch.empty_like(sent), sent)
    return [row.tobytes() for row in received.numpy()]
