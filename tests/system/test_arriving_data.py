"""Tests nodes that download their data from other members or a web server while they train.

A node logs "chunks_dealt" when it is assigned its share of the chunks.
"""

import functools
import http.server
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from node_inputs import Start, WriteSpec

from gossip.builtin.spec.experiment import recipe_to_toml
from gossip.data.recipes import find_recipe, read_recipe
from gossip.data.store import load_dataset
from harness.live.processes import GossipProcess, wait_until

pytestmark = pytest.mark.slow
# A run that outlasts these tests, evaluates every 3 s, and begins at its full learning rate.
LONG_RUN = {"train_time": "120 s", "train_samples": 10**9, "train_warmup": 0.0}
FAST_STEPS = {"PACED_STEP_S": "0.004"}


def wait_until_accurate(*nodes: GossipProcess) -> None:
    """Wait until each node's accuracy exceeds 0.9."""
    for node in nodes:
        node.wait_for("evaluated", 60.0, lambda event: event["accuracy"] > 0.9)


@pytest.fixture
def data_dir(start: Start, tmp_path: Path) -> Path:
    """Six thousand drawn digits as a prepared data set."""
    digits = load_dataset(find_recipe("glyphs"))
    subsets = slice(0, 5_000), slice(0, 1_000)
    np.savez(
        tmp_path / "digits.npz",
        x_train=digits.train_images[subsets[0]],
        y_train=digits.train_labels[subsets[0]],
        x_test=digits.test_images[subsets[1]],
        y_test=digits.test_labels[subsets[1]],
    )
    start("data", "prepare", "digits.npz", "--out", "data").wait(60.0)
    return tmp_path / "data"


class Server(http.server.ThreadingHTTPServer):
    """Serves a folder on loopback, and counts the chunks it sends."""

    def __init__(self, folder: Path) -> None:
        self.sent: list[str] = []
        outer = self

        class Handler(http.server.SimpleHTTPRequestHandler):
            def log_request(self, *args: object) -> None:
                if self.path.endswith(".bin"):
                    outer.sent.append(self.path)

        super().__init__(("127.0.0.1", 0), functools.partial(Handler, directory=str(folder)))


@pytest.fixture
def server(data_dir: Path) -> Iterator[Server]:
    with Server(data_dir) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_newcomer_downloads_its_data_from_a_member(
    start_node: Start, write_spec: WriteSpec, data_dir: Path, tmp_path: Path
) -> None:
    """The joining node starts without data. It downloads its assigned chunks and all held-out samples."""
    spec = write_spec(data_recipe=str(data_dir / "recipe.toml"), data_shards=2, **LONG_RUN)
    first = start_node(
        spec, "--json", "--data-dir", data_dir, name="first", GOSSIP_CACHE=str(tmp_path / "one"), **FAST_STEPS
    )
    joiner = start_node(
        "--json", "--join", first.ticket(), name="joiner", GOSSIP_CACHE=str(tmp_path / "two"), **FAST_STEPS
    )
    joiner.wait_for("chunks_dealt", 40.0)
    train_chunk_count = (data_dir / "manifest.json").read_text().count('"part": "train"')

    def assigned_chunk_count() -> int:
        return sum(node.all("chunks_dealt")[-1]["chunks"] for node in (first, joiner))

    wait_until(lambda: assigned_chunk_count() == train_chunk_count, 40.0, "each chunk has one reader")
    wait_until_accurate(first, joiner)
    total_chunk_count = len(list((data_dir / "chunks").iterdir()))
    expected_chunks = joiner.all("chunks_dealt")[-1]["chunks"] + total_chunk_count - train_chunk_count
    wait_until(
        lambda: len(list((tmp_path / "two").rglob("*.bin"))) >= expected_chunks, 40.0, "the newcomer has its chunks"
    )
    assert len(list((tmp_path / "two").rglob("*.bin"))) < 0.9 * total_chunk_count
    assert not list((tmp_path / "one").rglob("*.bin")), "files in --data-dir must not be copied"


def test_nodes_download_about_one_copy_from_a_web_server(
    start_node: Start, write_spec: WriteSpec, data_dir: Path, server: Server, tmp_path: Path
) -> None:
    """Three nodes need all chunks, and share their downloads. They keep learning once the server's files are gone."""
    recipe = read_recipe(data_dir / "recipe.toml")
    text = recipe_to_toml(recipe) + f'urls = ["http://127.0.0.1:{server.server_port}/manifest.json"]\n'
    (tmp_path / "web.toml").write_text(text)
    spec = write_spec(data_recipe=str(tmp_path / "web.toml"), data_shards=1, **LONG_RUN)
    nodes = [start_node("--json", spec, name="n0", GOSSIP_CACHE=str(tmp_path / "cache0"), **FAST_STEPS)]
    nodes += [
        start_node(
            "--json",
            "--join",
            nodes[0].ticket(),
            name=f"n{number}",
            GOSSIP_CACHE=str(tmp_path / f"cache{number}"),
            **FAST_STEPS,
        )
        for number in (1, 2)
    ]
    count = len(list((data_dir / "chunks").iterdir()))
    caches = [tmp_path / f"cache{number}" for number in range(3)]
    wait_until(
        lambda: all(len(list(cache.rglob("*.bin"))) == count for cache in caches), 60.0, "every node has every chunk"
    )
    print(f"{len(server.sent)} of {count} chunks sent")
    assert count <= len(server.sent) <= 1.5 * count
    shutil.rmtree(data_dir)
    wait_until_accurate(*nodes)
