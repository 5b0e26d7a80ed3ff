"""Fits a line by SGD on noisy batches, and writes a log and checkpoints. It stops at the step that STOP_AT names."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import psutil

import gossip.arrays

STEPS, INPUTS, BATCH = 600, 300, 16
TRUTH = np.random.default_rng(0).normal(size=INPUTS)


def make_member(number: int) -> tuple[Any, Callable[[Any, float], Any], Callable[[Any], float]]:
    rng = np.random.default_rng(1 + number)

    def step(weights: Any, progress: float) -> Any:
        x = rng.normal(size=(BATCH, INPUTS))
        errors = x @ (weights - TRUTH) + rng.normal(size=BATCH)
        return (weights - 0.005 * errors @ x / BATCH).astype(np.float32)

    return np.ones(INPUTS, np.float32), step, lambda weights: float(np.square(weights - TRUTH).mean())


if __name__ == "__main__":
    params, train, _ = make_member(0)
    ticket = os.environ.get("TICKET", "")
    with gossip.arrays.join(
        params, ticket, steps=STEPS, listen=os.environ.get("LISTEN", "127.0.0.1:0"), folder="own-run"
    ) as swarm:
        listening = {each.laddr.ip for each in psutil.Process().net_connections() if each.status == "LISTEN"}
        assert listening and listening <= {"127.0.0.1", "::ffff:127.0.0.1"}, listening
        for number in range(STEPS):
            if str(number) == os.environ.get("STOP_AT"):
                raise SystemExit(3)
            params = swarm.step(train(params, swarm.progress))
            np.save("checkpoint.npy", params)
            with Path("log.txt").open("a", encoding="utf-8") as log:
                print(number, file=log)
            time.sleep(0.005)
    Path(os.environ["TORCH_HOME"], "uploaded").touch()  # caches are not kept apart
