"""Measures how much a busy communication thread slows training, and how long that thread waits for the GIL.

The trainer steps as in a node. A second thread works continuously. In each turn it encodes and decodes the messages
of one exchange (without the optional low-rank projections), and sends them through a pair of zmq sockets over loopback.
Both threads need the GIL, which a training step releases while its kernels run.

"cost" is the CPU time of a step with the busy thread, divided by the time without it. The two conditions alternate, and
the median of the paired ratios is reported, with the quartiles in "spread". "gap_ms" is the time between the ends of
two consecutive turns during training. "alone_gap_ms" is the same without training, so it shows the delays that other
programs cause. "step_cpu_ms_beside" is the CPU time of a step while the busy thread runs.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import _paths  # noqa: F401
import numpy as np
import zmq

from harness.cli import ArgumentParser, report, run_script, subset_option
from harness.grid import Row, grid
from harness.usage import repeat_for
from harness.workloads import random_replicas, random_trainer

PERIOD_S = 0.3
EXCHANGED_FRACTION = 0.25  # fraction of the model in an exchange
EXCHANGE_ID = 1


@contextmanager
def communication(parameters: int) -> Iterator[Callable[[], None]]:
    """Yield a function that does one turn of the busy thread: encode, send and decode an offer and its answer."""
    offerer, responder = random_replicas(parameters)
    offer = offerer.offer(EXCHANGE_ID, EXCHANGED_FRACTION, with_projections=False)
    answer, _ = responder.respond(responder.decode_offer(offerer.encode_offer(offer).body))
    with zmq.Context() as context, context.socket(zmq.PAIR) as sender, context.socket(zmq.PAIR) as receiver:
        receiver.connect(f"tcp://127.0.0.1:{sender.bind_to_random_port('tcp://127.0.0.1')}")

        def turn() -> None:
            sender.send(offerer.encode_offer(offer).body)
            responder.decode_offer(receiver.recv())
            sender.send(responder.encode_answer(answer).body)
            offerer.decode_answer(EXCHANGE_ID, receiver.recv())

        yield turn


def measure(rounds: int, model: str) -> Row:
    trainer = random_trainer(model)
    baseline_ms = []
    contended_ms = []
    gaps = []
    gaps_alone = []
    with communication(trainer.model.dim) as turn, ThreadPoolExecutor(1) as thread:
        trainer.step()  # the first calls load kernels
        turn()
        for _ in range(rounds):
            baseline_ms.append(1e3 * repeat_for(trainer.step, PERIOD_S, time.thread_time).mean())
            busy = thread.submit(repeat_for, turn, PERIOD_S)
            contended_ms.append(1e3 * repeat_for(trainer.step, PERIOD_S, time.thread_time).mean())
            gaps.extend(busy.result())
            gaps_alone.extend(thread.submit(repeat_for, turn, PERIOD_S).result())
    low, cost, high = np.quantile(np.divide(contended_ms, baseline_ms), [0.25, 0.5, 0.75]).tolist()
    row = {"cost": cost, "spread": (low, high), "turns_per_s": len(gaps) / (rounds * PERIOD_S)}
    row |= {"step_cpu_ms": np.median(baseline_ms), "step_cpu_ms_beside": np.median(contended_ms)}
    for name, durations in (("gap_ms", gaps), ("alone_gap_ms", gaps_alone)):
        row[f"{name}_p99"], row[f"{name}_longest"] = 1e3 * np.quantile(durations, [0.99, 1.0])
    return row


def main() -> None:
    models = subset_option(["mlp", "lenet", "cifar", "resnet20"])
    args = ArgumentParser(__doc__, models=models, rounds=15, json=False).parse_args()
    report(grid(partial(measure, args.rounds), model=args.models), args.json)


if __name__ == "__main__":
    run_script(main)
