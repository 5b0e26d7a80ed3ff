"""What training costs whose data is not there yet, or does not fit into memory: the parts of data.py on MNIST.

Each part is a function that returns its figures. They use network namespaces and control groups, so root is needed.
"""

from __future__ import annotations

import contextlib
import hashlib
import http.server
import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from netlab import Machine, machines

from gossip.data.chunks import MANIFEST, RECIPE, Chunk, Manifest, chunk_name, parse_manifest
from gossip.data.recipes import read_recipe
from gossip.data.sources.opening import open_source
from gossip.data.sources.preparing import ImageOptions, plan, prepare, recipe_of
from gossip.observe import read_events
from gossip.spec.experiment import recipe_to_toml

LINK, LINK_BYTES_PER_S = "10mbit", 1_250_000
SWARM, SWARM_LINE = 8, "50mbit"
PORT = 8000
GOSSIP = [sys.executable, "-m", "gossip"]
MEMORY_LIMIT, TIMED_S = 600 << 20, 10.0
SPEC = """name = "arrival"
[data]
recipe = "{recipe}"
shards = 1
[model]
preset = "mlp"
[train]
samples = {samples}
learning_rate = 0.02
[node]
threads = 1
"""


def arrival(source: Path, samples: int = 5_000_000) -> dict[str, Any]:
    """One node behind 10 mbit/s: its data comes from a web server, or is there from the start."""
    with _served(source, 2, LINK) as (folder, (origin, node)):
        size = _bytes_in(folder / "data")
        local = _run(node, folder, "local", folder / "data" / RECIPE, samples, "--data-dir", folder / "data")
        arriving = _run(node, folder, "arriving", _recipe_of(folder, origin), samples)
    slower_s = max(size / LINK_BYTES_PER_S, local["seconds"])
    return {
        "first_step_share": round(arriving["bytes_at_first_step"] / size, 4),
        "accuracy_from_the_start": local["accuracy"],
        "accuracy_arriving": arriving["accuracy"],
        "download_s": round(size / LINK_BYTES_PER_S, 1),
        "training_s": round(local["seconds"], 1),
        "arriving_s": round(arriving["seconds"], 1),
        "total_ratio": round(arriving["seconds"] / slower_s, 3),
    }


def swarm(source: Path) -> dict[str, Any]:
    """Eight nodes that all want all of it, and a web server that is gone once every chunk was asked for."""
    with _served(source, SWARM + 1, SWARM_LINE) as (folder, (origin, *nodes)):
        size, count = _bytes_in(folder / "data"), len(list((folder / "data" / "chunks").iterdir()))
        recipe, caches = _recipe_of(folder, origin), [folder / f"n{number}.cache" for number in range(SWARM)]
        first = _start(nodes[0], folder, "n0", _spec(folder, recipe, 10**9), "--listen", f"tcp://{nodes[0].ip}:7700")
        ticket = _wait(lambda: _ticket(folder / "n0.out"), "the first node's ticket")
        others = [_start(node, folder, f"n{i}", "--join", ticket) for i, node in enumerate(nodes[1:], 1)]

        def held() -> list[set[str]]:
            return [{path.name for path in cache.rglob("chunks/[0-9]*.bin")} for cache in caches]

        _wait(lambda: len(set.union(*held())) == count, "a whole copy is out")
        sent = origin.tcp_bytes()["sent"]
        _stop_server(origin)
        began = time.monotonic()
        _wait(lambda: all(len(names) == count for names in held()), "all have all")
        for process in (first, *others):
            process.terminate()
        return {
            "origin_copies": round(sent / size, 3),
            "all_have_all": True,
            "without_origin_s": round(time.monotonic() - began, 1),
        }


def memory() -> dict[str, Any]:
    """Steps per second with a quarter of the data's size as the limit, relative to those with all of it in memory."""
    with tempfile.TemporaryDirectory() as text:
        folder = Path(text)
        _write_large(folder, 4 * MEMORY_LIMIT)
        code = Path(__file__).with_name("chunk_trainer.py")
        pairs = []
        for _ in range(3):
            whole = _output([sys.executable, str(code), str(folder), str(TIMED_S), "inf"])
            limited = _output(_limited([sys.executable, str(code), str(folder), str(TIMED_S), str(MEMORY_LIMIT // 8)]))
            pairs.append((limited / whole, limited, whole))
        ratio, limited, whole = sorted(pairs)[1]
        return {
            "steps_per_s_in_memory": round(whole),
            "steps_per_s_limited": round(limited),
            "memory": round(ratio, 3),
        }


def kills(source: Path, count: int, seed: int = 1) -> dict[str, Any]:
    """A process that downloads all chunks is killed again and again: what is sent more than once?"""
    draw = random.Random(seed)
    with tempfile.TemporaryDirectory() as text:
        folder = Path(text)
        recipe = _prepared(source, folder / "data")
        chunks = parse_manifest((folder / "data" / MANIFEST).read_bytes(), MANIFEST).chunks
        size, largest = sum(chunk.bytes for chunk in chunks), max(chunk.bytes for chunk in chunks)
        sent, rounds = 0, 0
        with _slow_server(folder / "data") as server:
            url = f"http://127.0.0.1:{server.server_port}/{MANIFEST}"
            (folder / "web.toml").write_text(recipe_to_toml(recipe) + f'urls = ["{url}"]\n')
            for number in itertools.count():
                words = [sys.executable, str(Path(__file__).with_name("chunk_downloader.py")), str(folder / "web.toml")]
                process = subprocess.Popen(words, env=os.environ | {"GOSSIP_CACHE": str(folder / f"cache{rounds}")})
                try:
                    process.wait(draw.uniform(0.4, 1.5) if number < count else None)
                    if process.returncode:
                        raise SystemExit(f"the downloading process failed: {process.returncode}")
                    rounds += 1  # it had them all: the next begins anew
                    if number >= count:
                        break
                except subprocess.TimeoutExpired:
                    process.kill()
                    process.wait()
            sent = server.sent
        digests = {tuple((folder / f"cache{each}").rglob("*.bin")) != () for each in range(rounds)}
        again = (sent - rounds * size) / count
    return {"download_kills": count, "chunks_again_per_kill": round(again / largest, 3), "whole": digests == {True}}


# -- The parts' helpers ------------------------------------------------------------------------------------------------


def _prepared(source: Path, folder: Path) -> Any:
    recipe = prepare(plan(open_source(source), ImageOptions()), folder, "arrival")
    (folder / RECIPE).write_text(recipe_to_toml(recipe))
    return recipe


@contextlib.contextmanager
def _served(source: Path, count: int, rate: str) -> Iterator[tuple[Path, Sequence[Machine]]]:
    """A prepared data set in a folder, which the first of these machines serves, and their links' rate."""
    with tempfile.TemporaryDirectory() as text, machines(count) as found:
        folder = Path(text)
        _prepared(source, folder / "data")
        found.slow_down(rate, "20kb")
        words = [*found[0].prefix, sys.executable, "-m", "http.server", str(PORT), "--directory", str(folder / "data")]
        with (folder / "http.log").open("wb") as log:
            subprocess.Popen(words, stdout=log, stderr=log)
        yield folder, found


def _stop_server(origin: Machine) -> None:
    pids = subprocess.run(["ip", "netns", "pids", origin.name], check=True, capture_output=True, text=True).stdout
    for pid in pids.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), 9)


def _recipe_of(folder: Path, origin: Machine) -> Path:
    recipe = read_recipe(folder / "data" / RECIPE)
    path = folder / "web.toml"
    path.write_text(recipe_to_toml(recipe) + f'urls = ["http://{origin.ip}:{PORT}/{MANIFEST}"]\n')
    return path


def _spec(folder: Path, recipe: Path, samples: int) -> Path:
    path = folder / f"{recipe.stem}-{samples}.toml"
    path.write_text(SPEC.format(recipe=recipe, samples=samples))
    return path


def _start(machine: Machine, folder: Path, name: str, *words: str | Path) -> subprocess.Popen[bytes]:
    run = [*GOSSIP, "node", "--json", "--run-dir", str(folder / name), *map(str, words)]
    with (folder / f"{name}.out").open("wb") as out:
        own = {"GOSSIP_CACHE": str(folder / f"{name}.cache"), "GOSSIP_DATA": ""}
        return subprocess.Popen([*machine.prefix, *run], stdout=out, stderr=out, env=os.environ | own)


def _run(machine: Machine, folder: Path, name: str, recipe: Path, samples: int, *words: str | Path) -> dict[str, Any]:
    """A node's run from its first byte to the end of training."""
    began = time.time()
    process = _start(machine, folder, name, _spec(folder, recipe, samples), *words)
    first = folder / name / "events.jsonl"
    _wait(lambda: first.exists() and any(read_events(first, names=("training",))), "it trains")
    there = _bytes_in(folder / f"{name}.cache")
    process.wait()
    ended = next(event["t"] for event in read_events(first, names=("settling",)))
    result = json.loads((folder / f"{name}.out").read_text().splitlines()[-1])
    return {"seconds": ended - began, "bytes_at_first_step": there, "accuracy": result["accuracy"]}


def _ticket(path: Path) -> str:
    lines = path.read_text().splitlines() if path.exists() else []
    return next((line.split()[-1] for line in lines if line.startswith("gossip node --join ")), "")


def _wait(is_true: Any, what: str, within_s: float = 150.0) -> Any:
    deadline = time.monotonic() + within_s
    while not (found := is_true()):
        if time.monotonic() > deadline:
            raise SystemExit(f"not within {within_s:.0f} s: {what}")
        time.sleep(0.02)
    return found


def _bytes_in(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()) if folder.exists() else 0


def _write_large(folder: Path, size: int) -> None:
    """A prepared data set of grey noise, as large as that."""
    rng, (side, samples) = np.random.default_rng(1), (28, 5_000)
    (folder / "chunks").mkdir()
    chunks = []
    for number in range(size // (samples * side * side) + 2):
        content = rng.bytes(samples * side * side) + rng.integers(0, 10, samples, np.uint16).tobytes()
        (folder / chunk_name(number)).write_bytes(content)
        digest = hashlib.sha256(content).hexdigest()
        chunks.append(Chunk(part="train", samples=samples, bytes=len(content), sha256=digest))
    chunks[-1] = Chunk(part="test", samples=samples, bytes=chunks[-1].bytes, sha256=chunks[-1].sha256)
    counts = {"train": (0,) * 10, "test": (0,) * 10}
    manifest = Manifest(
        shape=(side, side, 1), classes=tuple("0123456789"), counts=counts, mean=(0.5,), std=(0.5,), chunks=tuple(chunks)
    )
    content = msgspec.json.encode(manifest)
    (folder / MANIFEST).write_bytes(content)
    (folder / RECIPE).write_text(recipe_to_toml(recipe_of(manifest, content, "large", ImageOptions())))


def _limited(words: list[str]) -> list[str]:
    """The command in a control group of MEMORY_LIMIT bytes, file cache included (version 1 or 2)."""
    root, old = Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/memory")
    group = (old if old.is_dir() else root) / f"gossip-bench-{os.getpid()}"
    group.mkdir(exist_ok=True)
    (group / ("memory.limit_in_bytes" if old.is_dir() else "memory.max")).write_text(str(MEMORY_LIMIT))
    return ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(group), *words]


def _output(words: list[str]) -> float:
    return float(subprocess.run(words, check=True, capture_output=True, text=True).stdout)


@contextlib.contextmanager
def _slow_server(folder: Path) -> Iterator[Any]:
    """Serves a folder at 20 MB/s, so that a process is killed in the middle of something, and counts the bytes."""

    class Handler(http.server.SimpleHTTPRequestHandler):
        def __init__(self, *words: Any) -> None:
            super().__init__(*words, directory=str(folder))

        def do_GET(self) -> None:
            content = (folder / self.path.lstrip("/")).read_bytes()
            begin = int(self.headers.get("Range", "bytes=0-")[6:-1])
            self.send_response(206 if begin else 200)
            if begin:
                self.send_header("Content-Range", f"bytes {begin}-{len(content) - 1}/{len(content)}")
            self.send_header("Content-Length", str(len(content) - begin))
            self.end_headers()
            with contextlib.suppress(OSError):
                for first in range(begin, len(content), 1 << 16):
                    part = content[first : first + (1 << 16)]
                    self.wfile.write(part)
                    server.sent += len(part)
                    time.sleep(len(part) / 20e6)

        def log_message(self, *words: Any) -> None:
            pass

    server: Any = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.sent = 0
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()
