"""Tests nodes that download their data from other members or a web server while they train."""

from __future__ import annotations

import functools
import http.server
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from processes import GossipProcess, Start, WriteSpec, wait_until

from gossip.data.recipes import find_recipe, read_recipe
from gossip.data.store import load_dataset
from gossip.spec.experiment import recipe_to_toml

pytestmark = pytest.mark.slow
LONG = {
    "train_time": "120 s",
    "train_samples": 10**9,
}  # longer than a test waits; an evaluation every 3 s
QUICK = {"PACED_STEP_S": "0.004"}


def wait_until_good(*nodes: GossipProcess) -> None:
    """Wait until each node's accuracy exceeds 0.9."""
    for node in nodes:
        node.wait_for("evaluated", 60.0, lambda event: event["accuracy"] > 0.9)


@pytest.fixture
def prepared(start: Start, tmp_path: Path) -> Path:
    """Six thousand drawn digits as a prepared data set."""
    digits = load_dataset(find_recipe("glyphs"))
    few = slice(0, 5_000), slice(0, 1_000)
    np.savez(
        tmp_path / "digits.npz",
        x_train=digits.train_images[few[0]],
        y_train=digits.train_labels[few[0]],
        x_test=digits.test_images[few[1]],
        y_test=digits.test_labels[few[1]],
    )
    start("data", "prepare", "digits.npz", "--out", "data").wait(60.0)
    return tmp_path / "data"


class Server(http.server.ThreadingHTTPServer):
    """Serves a folder on loopback, and counts the chunks it sends."""

    def __init__(self, folder: Path) -> None:
        self.sent: list[str] = []
        outer = self

        class Handler(http.server.SimpleHTTPRequestHandler):
            def log_request(self, *words: object) -> None:
                if self.path.endswith(".bin"):
                    outer.sent.append(self.path)

        super().__init__(("127.0.0.1", 0), functools.partial(Handler, directory=str(folder)))


@pytest.fixture
def server(prepared: Path) -> Iterator[Server]:
    with Server(prepared) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_a_newcomer_needs_nothing_but_a_ticket(
    start_node: Start, write_spec: WriteSpec, prepared: Path, tmp_path: Path
) -> None:
    """It has only a ticket, and receives its assigned chunks and all held-out samples."""
    spec = write_spec(data_recipe=str(prepared / "recipe.toml"), data_shards=2, **LONG)
    first = start_node(
        spec, "--json", "--data-dir", prepared, name="first", GOSSIP_CACHE=str(tmp_path / "one"), **QUICK
    )
    joiner = start_node("--json", "--join", first.ticket(), name="joiner", GOSSIP_CACHE=str(tmp_path / "two"), **QUICK)
    joiner.wait_for("chunks_dealt", 40.0)
    count = (prepared / "manifest.json").read_text().count('"part": "train"')

    def assigned() -> int:
        return sum(node.all("chunks_dealt")[-1]["chunks"] for node in (first, joiner))

    wait_until(lambda: assigned() == count, 40.0, "each chunk has one reader")
    wait_until_good(first, joiner)
    chunks = len(list((prepared / "chunks").iterdir()))
    mine = joiner.all("chunks_dealt")[-1]["chunks"] + chunks - count
    wait_until(lambda: len(list((tmp_path / "two").rglob("*.bin"))) >= mine, 40.0, "the newcomer has its chunks")
    assert len(list((tmp_path / "two").rglob("*.bin"))) < 0.9 * chunks
    assert not list((tmp_path / "one").rglob("*.bin")), "files in --data-dir must not be copied"


def test_a_web_server_sends_one_copy(
    start_node: Start, write_spec: WriteSpec, prepared: Path, server: Server, tmp_path: Path
) -> None:
    """Three nodes need all chunks, and share their downloads. They keep learning once the server's files are gone."""
    recipe = read_recipe(prepared / "recipe.toml")
    text = recipe_to_toml(recipe) + f'urls = ["http://127.0.0.1:{server.server_port}/manifest.json"]\n'
    (tmp_path / "web.toml").write_text(text)
    spec = write_spec(data_recipe=str(tmp_path / "web.toml"), data_shards=1, **LONG)
    nodes = [start_node("--json", spec, name="n0", GOSSIP_CACHE=str(tmp_path / "cache0"), **QUICK)]
    nodes += [
        start_node(
            "--json",
            "--join",
            nodes[0].ticket(),
            name=f"n{number}",
            GOSSIP_CACHE=str(tmp_path / f"cache{number}"),
            **QUICK,
        )
        for number in (1, 2)
    ]
    count = len(list((prepared / "chunks").iterdir()))
    caches = [tmp_path / f"cache{number}" for number in range(3)]
    wait_until(
        lambda: all(len(list(cache.rglob("*.bin"))) == count for cache in caches), 60.0, "every node has every chunk"
    )
    print(f"{len(server.sent)} of {count} chunks sent")
    assert count <= len(server.sent) <= 1.5 * count
    shutil.rmtree(prepared)
    wait_until_good(*nodes)
