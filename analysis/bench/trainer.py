"""Times a training step of the built-in trainer and of PyTorch: forward, backward, momentum and weight decay.

    python analysis/bench/trainer.py --json [--quick] [--models cifar resnet20] [--batches 32 128] [--threads 1 2]

harness/tasks/trainer_speed.py describes the method, and the check of the gradients that comes first.

A machine's speed drifts between rows, so "samples_per_s" of two rows cannot be compared. "batch_speedup" can: it is the
samples per second at the row's batch size divided by the samples per second at a batch size of 32, and the two sizes
are timed alternately.

One thread is timed by its CPU time. Several threads are timed by the wall clock, and need idle cores. "gflops" counts
the products of plain convolution, so Winograd's transforms can exceed "peak_gflops", which is what the micro-kernel
reaches with data in the L1 cache.
"""

import itertools

from harness.cli import ArgumentParser, Option, report, run_script, subset_option
from harness.tasks.trainer_speed import (
    SHAPES,
    measure,
)


def main() -> None:
    options = ArgumentParser(
        __doc__,
        models=subset_option(SHAPES),
        batches=[32, 128],
        threads=[1],
        winograd=Option(4, "tile size m of Winograd's F(m x m, 3 x 3); 0 for direct convolution", choices=(0, 2, 4)),
        rounds=Option(31, "turns of each side"),
        quick=Option(False, "7 rounds, and no torch.compile"),
        json=False,
    ).parse_args()
    common = options.winograd, 7 if options.quick else options.rounds, not options.quick
    cases = itertools.product(options.threads, options.models, options.batches)
    report((measure(name, batch, threads, *common) for threads, name, batch in cases), options.json)


if __name__ == "__main__":
    run_script(main)
