"""Measures the response time of `gossip directory`, the server that lists public runs, with many entries.

The entries are signed files, and each request opens a new connection.
"""

import json
import random
import statistics
import time
import urllib.request
from pathlib import Path

import _paths  # noqa: F401

from gossip.apps.directory.client import trainings
from gossip.apps.directory.entry import Entry, signed
from gossip.identity.owner import OwnerKey
from gossip.spec import load
from harness.cli import ArgumentParser, main_of
from harness.live.lab import Lab

# Together, the requests last long enough to overlap several of the server's rescans of its folder.
REQUESTS = 300
BETWEEN_S = 0.03


def fill(folder: Path, count: int, draw: random.Random) -> None:
    folder.mkdir()
    experiment = json.loads(load("mnist-mlp").canonical())
    now = time.time()
    for number in range(count):
        entry = Entry(
            id="",
            title=f"Training {number}",
            description="",
            ticket="A" * 200,
            memory_bytes=draw.randrange(16 * 10**9),
            disk_bytes=draw.randrange(40 * 10**9),
            members=draw.randint(1, 100),
            until=now + draw.uniform(600, 1e6),
            made=now,
            expires=now + 3600,
            curve=tuple((60.0 * point, round(draw.random(), 4)) for point in range(60)),
        )
        (folder / f"{number}.json").write_bytes(signed(entry, experiment, OwnerKey(draw.randbytes(32))))


def answer_ms(url: str) -> float:
    time.sleep(BETWEEN_S)
    began = time.perf_counter()
    with urllib.request.urlopen(url) as answer:
        answer.read()
    return 1000 * (time.perf_counter() - began)


def main() -> None:
    given = ArgumentParser(__doc__, entries=10_000).parse_args()
    with Lab() as lab:
        fill(lab.folder / "public", given.entries, random.Random(1))
        began = time.monotonic()
        address = lab.serve()
        answer_ms(f"{address}openapi.json")
        print(f"serves after {time.monotonic() - began:.1f} s")
        took = [answer_ms(f"{address}default?memory=4GB&disk=10GB&hours=2") for _ in range(REQUESTS)]
        parts = statistics.quantiles(took, n=100)
        print(f"/default: median {parts[49]:.1f} ms, 99th percentile {parts[98]:.1f} ms, slowest {max(took):.1f} ms")
        began = time.monotonic()
        print(f"a volunteer reads and checks {len(trainings(address)):,} entries in {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    main_of(main)
