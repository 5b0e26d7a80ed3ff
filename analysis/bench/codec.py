"""How fast are an exchange's kernels compared with memcpy, and what does a whole exchange cost each side?

    python analysis/bench/codec.py [--json]

Speeds are GB/s of float32 that a kernel reads, in CPU time of one thread, with the whole model offered. *encode*
measures drifts, rounds to the lattice and packs the symbols. *decode* unpacks them, reads them and moves the
parameters. *encode_answer* packs the displacements into bit planes. *apply* unpacks these and moves the parameters.
memcpy copies 40 MB, in turns with the kernels. Ratios are medians.

With 10 million parameters, on two shared cores of an AMD EPYC (memcpy 7 GB/s), encode runs at 0.38 of memcpy's speed,
decode at 0.34 and apply at 0.33. A whole exchange of 101,770 parameters, Python included, takes 0.48 ms on the node
that offers and 0.35 ms on the one that answers.

The ratios are lower where memcpy is faster, because the kernels are bound by arithmetic. Half of decode is the lattice
in float64, eight numbers at a time, which float32 could not do exactly. memcpy within the caches (*copy*) is two to
three times as fast as that of 40 MB.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from gossip.codec.answer import decode_answer, encode_answer
from gossip.codec.offer import decode_offer, encode_offer, offer_blocks_max
from gossip.kernels import bit_packing, exchange
from gossip.kernels.blocks import BLOCK
from gossip.mixing.mixer import Mixer

SIZES = (100_000, 1_000_000, 10_000_000)
EXCHANGE_PARAMETERS = 101_770  # the MNIST MLP 784-128-10
FRACTIONS = (1.0, 0.5, 0.1)
COPIED = 10_000_000  # numbers, more than the caches hold
ROUNDS = 15
BITS = 4  # per parameter, the default of exchanges
RANGE_RMS = 8.0  # in runs a block's range is about this many times the rms difference of two nodes


class Stage(NamedTuple):
    """A piece of work that is timed, and what restores its arrays, so that it can be done again."""

    work: Callable[[], object]
    undo: Callable[[], object] = lambda: None


class Offer:
    """The arrays of one exchange, for both messages."""

    def __init__(self, blocks: np.ndarray) -> None:
        self.blocks, self.size = blocks, blocks.size * BLOCK
        self.codes, self.answer_codes = np.empty((2, blocks.size), np.uint8)
        self.checks, self.failed = np.empty(blocks.size, np.uint16), np.empty(blocks.size, np.bool_)
        self.symbols, self.levels = np.empty(self.size // 2, np.uint8), np.empty(self.size, np.int8)
        self.planes, self.signs = np.empty((BITS - 1, self.size // 8), np.uint8), np.empty(self.size // 8, np.uint8)


def two_nodes(parameters: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """(x, y, ranges): a layer's weights, a peer's after some steps of its own, and ranges that fit. Tails are heavy."""
    rng = np.random.default_rng(1)
    size = -(-parameters // BLOCK) * BLOCK
    x = 0.05 * rng.standard_normal(size, np.float32)
    gap = (1e-3 * rng.standard_t(6, size)).astype(np.float32)
    return x, x + gap, np.full(size // BLOCK, RANGE_RMS * gap.std(), np.float32)


def stages(parameters: int) -> dict[str, Stage]:
    """The kernels of exchanges that offer every block, and memcpy. Arrays are allocated once, as in a running node."""
    x, y, ranges = two_nodes(parameters)
    x_before, y_before, y_ref, ranges_before = x.copy(), y.copy(), y.copy(), ranges.copy()
    x_ref, median = x - np.float32(1e-4), float(ranges[0])
    drift, source, target = np.empty_like(ranges), *np.ones((2, COPIED), np.float32)
    most = offer_blocks_max(BITS, False)
    offers = [
        Offer(np.arange(first, min(ranges.size, first + most), dtype=np.int32)) for first in range(0, ranges.size, most)
    ]
    symbols, every = np.empty(offers[0].blocks.size * BLOCK, np.uint8), np.arange(ranges.size, dtype=np.int32)
    moved = symbols.view(np.int8).copy()

    def encode() -> None:
        exchange.measure(x, x_ref, ranges, drift, every)
        for offer in offers:
            given = symbols[: offer.size]
            exchange.encode(x, ranges, BITS, offer.blocks, offer.codes, offer.checks, given)
            bit_packing.pack_nibbles(given, offer.symbols)

    def decode() -> None:
        for offer in offers:
            given = symbols[: offer.size]
            bit_packing.unpack_nibbles(offer.symbols, given)
            exchange.answer(
                y, y_ref, ranges, median, BITS, offer.blocks, offer.codes, offer.checks, given,
                np.zeros(offer.blocks.size, np.bool_), offer.levels, offer.answer_codes, offer.failed,
            )  # fmt: skip

    def encode_answer() -> None:
        for offer in offers:
            bit_packing.pack(offer.levels, offer.planes, offer.signs)

    def apply() -> None:
        for offer in offers:
            taken = moved[: offer.size]
            bit_packing.unpack(offer.planes, offer.signs, taken)
            exchange.apply(
                x, x_ref, ranges, median, BITS, offer.blocks, offer.codes, taken, offer.answer_codes, offer.failed
            )

    def undo() -> None:
        """Set both models apart again, or the next rounds would have nothing to mix."""
        x[:], y[:], ranges[:] = x_before, y_before, ranges_before
        np.subtract(x, np.float32(1e-4), out=x_ref)
        y_ref[:] = y

    return {
        "memcpy": Stage(lambda: np.copyto(target, source)),
        "copy": Stage(lambda: np.copyto(x_ref, x), undo),
        "encode": Stage(encode, undo),
        "decode": Stage(decode, undo),
        "encode_answer": Stage(encode_answer),
        "apply": Stage(apply, undo),
    }


def cpu_s(stage: Stage, repeats: int = 1) -> float:
    """CPU seconds of this thread."""
    total = 0.0
    for _ in range(repeats):
        stage.undo()
        began = time.thread_time()
        stage.work()
        total += time.thread_time() - began
    return total / repeats


def kernels(parameters: int) -> dict[str, Any]:
    """GB/s of float32 that each stage takes in, and its speed as a share of memcpy's: medians, of pairs."""
    by_name = stages(parameters)
    for stage in by_name.values():  # compiles or loads the kernels; each stage reads what the one before it wrote
        cpu_s(stage)
    repeats = max(1, SIZES[-1] // parameters // 5)  # so that what memcpy left in the caches hardly counts
    speeds: dict[str, list[float]] = {name: [] for name in by_name}
    for _ in range(ROUNDS):
        speeds["memcpy"].append(4e-9 * COPIED / cpu_s(by_name["memcpy"]))
        for name in [*by_name][1:]:
            speeds[name].append(4e-9 * parameters / cpu_s(by_name[name], repeats))
    row: dict[str, Any] = {"parameters": parameters}
    for name, found in speeds.items():
        row[f"{name}_gb_s"] = round(statistics.median(found), 2)
        if name not in ("memcpy", "copy"):
            pairs = zip(found, speeds["memcpy"], strict=True)
            row[f"{name}_ratio"] = round(statistics.median(own / copying for own, copying in pairs), 3)
    return row


def whole_exchange(fraction: float, rounds: int = 300) -> dict[str, Any]:
    """CPU ms of each side, from the arrays to the bytes and back, Python included."""
    x, y, _ = two_nodes(EXCHANGE_PARAMETERS)
    drift = (1e-3 * np.random.default_rng(2).standard_normal((2, x.size))).astype(np.float32)
    i, j = Mixer(x, 1), Mixer(y, 2)
    sides: list[tuple[float, float]] = []
    for number in range(rounds + 50):  # ranges settle at first
        x += drift[number % 2]
        y -= drift[number % 2]
        began = time.thread_time()
        request = i.offer(x, fraction, skip_in_flight=True)
        assert request is not None
        offer = encode_offer(request, i.n_blocks).body
        offered = time.thread_time()
        answer, _ = j.respond(y, decode_offer(offer, j.n_blocks))
        reply = encode_answer(answer).body
        answered = time.thread_time()
        i.apply(x, request.offered, decode_answer(reply, request.offered))
        sides.append((offered - began + time.thread_time() - answered, answered - offered))
    asking, answering = (1e3 * statistics.median(side) for side in zip(*sides[50:], strict=True))
    failed = i.statistics().failed_share_recent
    return {
        "fraction": fraction,
        "asking_ms": round(asking, 3),
        "answering_ms": round(answering, 3),
        "failed_share": round(failed, 3),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rows, exchanges = [kernels(size) for size in SIZES], [whole_exchange(fraction) for fraction in FRACTIONS]
    if options.json:
        print(json.dumps({"kernels": rows, "exchanges": exchanges}))
        return
    for row in rows:
        shown = ", ".join(
            f"{name} {row[f'{name}_gb_s']} GB/s ({row[f'{name}_ratio']:.2f}x)"
            for name in ("encode", "decode", "encode_answer", "apply")
        )
        print(f"{row['parameters']:10,} parameters: memcpy {row['memcpy_gb_s']} GB/s, {shown}")
    for row in exchanges:
        print(
            f"{EXCHANGE_PARAMETERS:,} parameters, {row['fraction']:.0%} offered: "
            f"{row['asking_ms']} ms CPU for who asks, {row['answering_ms']} ms for who answers"
        )


if __name__ == "__main__":
    main()
