"""Checks that preparing and downloading a data set survive being killed repeatedly, for bench/data.py."""

import contextlib
import hashlib
import http.server
import random
import subprocess
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from gossip.data.chunk_files import ChunkFiles
from gossip.data.chunks import parse_manifest
from gossip.data.recipes import read_recipe
from gossip.data.store import find_or_download, recipe_cache_folder
from harness.grid import Row
from harness.live.lab import TIMEOUT_S, GossipProcess, Lab, function_command
from harness.tasks.data.arrival import publish


def run_with_kills(start: Callable[[int], GossipProcess], kills: int, lifetime_s: tuple[float, float]) -> int:
    """Run jobs one after another, killing and restarting each at random times until it completes.

    Args:
        start: Starts or restarts the job with the given number.
        kills: The total number of kills. No new job starts after the last kill.
        lifetime_s: The range from which the time until a kill is drawn.

    Returns:
        The number of completed jobs.
    """
    rng = random.Random(1)
    job = 0
    while True:
        with contextlib.closing(start(job)) as child:
            try:
                if child.process.wait(rng.uniform(*lifetime_s) if kills > 0 else None):
                    raise SystemExit(child.diagnostics())
            except subprocess.TimeoutExpired:
                child.process.kill()
                kills -= 1
                continue
        job += 1
        if kills <= 0:
            return job


def digests(folder: Path, pattern: str = "*") -> set[tuple[str, bytes]]:
    return {(path.name, hashlib.sha256(path.read_bytes()).digest()) for path in folder.rglob(pattern) if path.is_file()}


def measure_preparation(source: Path, image_size: int, kills: int) -> Row:
    """Kill `gossip data prepare` repeatedly, and report the files that differ from an undisturbed run's."""
    args = ("data", "prepare", source, "--size", image_size, "--out")
    with Lab() as lab:
        lab.run(*args, "undisturbed")
        jobs = run_with_kills(lambda job: lab.start("killed", *args, job), kills, (0.5, 4.0))  # start-up takes 1 s
        expected = digests(lab.folder / "undisturbed")
        differing_files = {name for job in range(jobs) for name, _ in expected ^ digests(lab.folder / str(job))}
    return {"kills": kills, "data_sets": jobs, "differ": sorted(differing_files)}


class SlowHandler(http.server.SimpleHTTPRequestHandler):
    """Sends 20 MB/s, so that a process is killed in the middle of a chunk, and counts the bytes in `server.sent`."""

    def do_GET(self) -> None:
        content = Path(self.translate_path(self.path)).read_bytes()
        offset = int(self.headers.get("Range", "bytes=0-")[6:-1])
        self.send_response(206 if offset else 200)
        if offset:
            self.send_header("Content-Range", f"bytes {offset}-{len(content) - 1}/{len(content)}")
        self.send_header("Content-Length", str(len(content) - offset))
        self.end_headers()
        with contextlib.suppress(OSError):
            for first in range(offset, len(content), 1 << 16):
                part = content[first : first + (1 << 16)]
                self.wfile.write(part)
                self.server.sent += len(part)
                time.sleep(len(part) / 20e6)

    def log_message(self, *args: object) -> None:
        pass


def download_all() -> None:
    recipe = read_recipe(Path("web.toml"))
    content, path = find_or_download(recipe, recipe.files[0], "")
    manifest = parse_manifest(content, path)
    files = ChunkFiles(recipe, manifest, content, [recipe_cache_folder(recipe)])
    print("downloading", flush=True)
    for number in range(len(manifest.chunks)):
        files.download(number)


def measure_download(source: Path, kills: int) -> Row:
    """Kill a download repeatedly, and report how much was sent twice and whether all chunks arrived intact.

    The result's keys for these are "chunks_again_per_kill" and "whole".
    """

    def start(job: int) -> GossipProcess:
        child = lab.start("killed", program=function_command(download_all), GOSSIP_CACHE=str(lab.folder / str(job)))
        child.wait_for_text("downloading", TIMEOUT_S)
        return child

    with Lab() as lab:
        handler = partial(SlowHandler, directory=lab.folder / "data")
        server = lab.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler))
        server.sent = 0
        threading.Thread(target=server.serve_forever, daemon=True).start()
        lab.callback(server.shutdown)
        chunks = publish(source, lab.folder, f"127.0.0.1:{server.server_port}")
        jobs = run_with_kills(start, kills, (0.0, 1.0))
        served_digests = digests(lab.folder / "data", "*.bin")
        is_intact = all(digests(lab.folder / str(job), "*.bin") == served_digests for job in range(jobs))
    resent_chunks = (server.sent - jobs * sum(chunks)) / max(chunks)
    return {"download_kills": kills, "chunks_again_per_kill": resent_chunks / kills, "whole": is_intact}
