"""Measures how often two live members average a large model at a GPU's pace, and what that costs their loops.

    python analysis/bench/gpu_pace.py [--millions 25 124 500] [--optimizer sgd adam] [--device cpu|cuda|mps]
        [--line unlimited 100mbit 1000mbit] [--method gossip local] [--step-s SECONDS] [--seconds 20] [--json]

Nothing is learnt. A step is a random update, and other work. It takes 0.1, 0.4 and 1.5 s at 25, 124 and 500 million
parameters, and in proportion between them.
On a GPU that work is matrix products, and the loop waits for their result, as one that prints its loss does. Two
members share one GPU if there is no second. On the CPU it is a sleep, and Adam updates a quarter of the tensors in each
step, so that the cores stay about as free as beside a GPU. The members need 25 bytes of memory for each parameter with
Adam, and 9 with SGD. A --line other than unlimited needs Linux and root.

    period          the steps in which each value is averaged once, without blocks that failed
    step_over_plain the mean step, over that of the same processes before they joined; `longest` is the longest step
    loop_share      the share of the time in which the loop's thread copies and adds blocks
    cores           the further CPU time of one member, for each second
    bytes_per_value the growth of one member's peak memory, for each parameter, with buffers of a fixed size
    mbit_per_s      what one member sends, in socket bytes
    join_s          how long the second member's `join` takes
    limit           what keeps the members from exchanging more

`local` is PyTorch's local SGD: a blocking all-reduce in float16. Its period is the one at which it would lose as much
of the steps' time as gossip did in the row before, or otherwise a tenth.
"""

import platform
from collections.abc import Iterator
from itertools import product
from typing import Any

from gossip.errors import GossipError
from gossip.swarm.protocol.interface.messages import Limit
from harness.cli import ArgumentParser, Option, log_progress, report, run_script
from harness.tasks import gpu_pace


def describe_machine(device: str) -> dict[str, Any]:
    """Return what we need to know of a machine. Raises GossipError if it lacks the device."""
    import torch

    import gossip
    from harness.tables.rows import machine

    if device != "cpu" and not (torch.cuda if device == "cuda" else torch.backends.mps).is_available():
        raise GossipError(f"--device {device}: PyTorch {torch.__version__} finds no such device here; expected cpu")
    gpus = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())] if device == "cuda" else []
    versions = {"gossip": gossip.__version__, "torch": torch.__version__, "python": platform.python_version()}
    return {"device": ", ".join(gpus) or device, "cpu": machine(), "system": platform.platform(terse=True), **versions}


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        millions=Option([25, 124], "of parameters"),
        optimizer=Option(["sgd", "adam"], choices=["sgd", "adam"]),
        device=Option("cpu", choices=["cpu", "cuda", "mps"]),
        line=Option(["unlimited"], "the bandwidth of each member's link, in tc's syntax"),
        method=Option(["gossip"], choices=["gossip", "local"]),
        step_s=Option(None, "instead of the time that goes with the size", type=float),
        seconds=Option(20.0, "of measurement in each row"),
        json=False,
    )
    args = parser.parse_args()
    for name, value in ("millions", min(args.millions)), ("seconds", args.seconds), ("step-s", args.step_s):
        if value is not None and not value > 0:
            parser.error(f"--{name} {value}: expected a number above 0")
    machine = describe_machine(args.device)
    log_progress(", ".join(f"{name} {value}" for name, value in machine.items()))

    def rows() -> Iterator[dict[str, Any]]:
        for millions, optimizer, line in product(args.millions, args.optimizer, args.line):
            lost_share = 0.1
            for method in args.method:
                log_progress(f"measuring {method}: {millions} million parameters, {optimizer}, {line}")
                figures = gpu_pace.figures(
                    0, millions, optimizer, line, method, args.device, args.step_s, args.seconds, lost_share
                )
                if method == "gossip":
                    lost_share = max(0.01, figures["step_over_plain"] - 1)
                    figures["limit"] = Limit(figures["limit"]).name.lower()
                yield {"millions": millions, "optimizer": optimizer, "line": line, "method": method} | figures

    report(rows(), args.json, machine=machine)


if __name__ == "__main__":
    run_script(main)
