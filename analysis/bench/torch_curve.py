"""How close to all-reduce's loss do methods come, and for how many bytes? Four copies of a transformer in one process.

    python analysis/bench/torch_curve.py [--json] [--text GOSSIP_DATA/text/tinyshakespeare.txt] [--steps 400]
        [--rates 0.001 0.002] [--split mixed parts] [--methods all-reduce-1 local-64 diloco-100 gossip-4-0.1 ...]
        [--beta2 0.999] [--nesterov 0]

Copies step in turn, so there is no delay and no network: torch_swarm.py has those. A method ends with its period in
steps: local-64 averages every 64. gossip-4-0.1 exchanges a tenth of the model with a random peer every 4. The loss is
the mean of the copies' own, on held-out text; MB are what a worker would send, without headers.

--nesterov tries an idea that gossip does not use: momentum on what a copy's own steps have moved between its exchanges.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from text_model import Averaged, Text, from_4_bits, mb_per_average, model_of, to_4_bits

from gossip.codec.answer import encode_answer
from gossip.codec.offer import encode_offer
from gossip.loop.external_trainer import ExternalTrainer
from gossip.torch.parameters import user_model
from gossip.torch.swarm import hook_steps

WORKERS = 4


class Copy:
    """One worker."""

    def __init__(self, number: int, rate: float, text: Text, beta2: float) -> None:
        self.model, self.text = model_of(1), text
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=rate, betas=(0.9, beta2))
        self.loop = ExternalTrainer(user_model(self.model, self.optimizer), number)
        self.moments_at = 0  # the step at which an offer last carried second moments
        self._velocity = np.zeros_like(self.loop.replica.x)

    def follow_rule(self, steps: int) -> None:
        """Apply the update rule in a run of so many steps. Only the pace is the method's."""
        self.loop.begin(0)
        self.loop.set_progress(0.0, 1 / steps)
        hook_steps(self.model, self.optimizer, self.loop.step_controls, self.loop.sync.count)

    def step(self) -> None:
        loss = self.text.loss(self.model)
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()

    def speed_up(self, momentum: float) -> None:
        """Nesterov's momentum on the steps since the last exchanges."""
        before = self.loop.replica.x.copy()
        self.loop.sync.sync_now()
        self.loop.poll()
        self._velocity = momentum * self._velocity + (self.loop.replica.x - before)
        self.loop.replica.x += momentum * self._velocity


def play(method: str, rate: float, split: str, given: argparse.Namespace) -> dict[str, Any]:
    name, period, *more = method.rsplit("-", 2 if method.startswith("gossip") else 1)
    copies = [Copy(number, rate, Text(given.text, split, number, WORKERS), given.beta2) for number in range(WORKERS)]
    sent, draw, size = 0.0, random.Random(1), sum(each.numel() for each in copies[0].model.parameters())
    averaged = [Averaged(name, copy.model) for copy in copies]
    for copy in copies if name == "gossip" else ():
        copy.follow_rule(given.steps)
    for step in range(1, given.steps + 1):
        for copy in copies:
            copy.step()
        if name != "gossip" and step % int(period) == 0:
            average(name, averaged)
            sent += mb_per_average(name, size, WORKERS)
        elif name == "gossip" and step % int(period) == 0:
            for copy in copies:
                copy.speed_up(given.nesterov)
            for copy in copies:
                sent += exchange(copy, draw.choice([each for each in copies if each is not copy]), float(more[0])) / 1e6
    found = statistics.fmean(copy.text.held_out_loss(copy.model) for copy in copies)
    mb = sent / WORKERS if name == "gossip" else sent
    return {"method": method, "rate": rate, "split": split, "loss": round(found, 3), "mb": round(mb, 2)}


def exchange(copy: Copy, peer: Copy, share: float) -> int:
    """One exchange, as nodes make it. Returns the bytes of both messages."""
    for each in (copy, peer):
        each.loop.sync.sync_now()
    ours, theirs = copy.loop.replica, peer.loop.replica
    with_moments = (copy.loop.steps - copy.moments_at) * ours.policy.controls.second_moments >= 1.0
    copy.moments_at = copy.loop.steps if with_moments else copy.moments_at
    offer = ours.offer(1, share, skip_in_flight=True, with_momentum=with_moments)
    assert offer is not None
    answer, _ = theirs.respond(offer)
    ours.apply(1, answer)
    for each in (copy, peer):
        each.loop.sync.sync_now()
    return len(encode_offer(offer, ours.mixer.n_blocks).body) + len(encode_answer(answer).body)


def average(method: str, averaged: Sequence[Averaged]) -> None:
    """All copies at once. With 4 bits, a worker rounds what it gives, and whoever adds it up rounds the mean."""
    given = [each.gives() for each in averaged]
    if method == "diloco4":
        given = [from_4_bits(*to_4_bits(vector), len(vector)) for vector in given]
    mean = torch.stack(given).mean(0)
    if method == "diloco4":
        mean = from_4_bits(*to_4_bits(mean), len(mean))
    for each in averaged:
        each.takes(mean.clone())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    default = Path(os.environ.get("GOSSIP_DATA", "."), "text", "tinyshakespeare.txt")
    parser.add_argument("--text", type=Path, default=default)
    parser.add_argument("--steps", type=int, default=400, help="of each copy")
    parser.add_argument("--rates", type=float, nargs="+", default=[0.001])
    parser.add_argument("--split", nargs="+", choices=["mixed", "parts"], default=["mixed"])
    methods = [
        "all-reduce-1",
        "local-64",
        "diloco-100",
        "diloco4-100",
        "gossip-4-0.2",
        "gossip-8-0.1",
        "gossip-16-0.05",
    ]
    parser.add_argument("--methods", nargs="+", default=methods)
    parser.add_argument("--beta2", type=float, default=0.999, help="of AdamW")
    parser.add_argument("--nesterov", type=float, default=0.0, help="coefficient of the momentum between exchanges")
    given = parser.parse_args()
    torch.set_num_threads(1)
    rows = []
    for split in given.split:
        for method in given.methods:
            for rate in given.rates:
                rows.append(play(method, rate, split, given))
                if not given.json:
                    print("  ".join(f"{name} {value}" for name, value in rows[-1].items()), flush=True)
    if given.json:
        print(json.dumps(rows))


if __name__ == "__main__":
    main()
