"""Installs the minimum supported dependency versions, and checks that training and the web dashboard work.

PyTorch is left out because it is too large to install here.
"""

import http.cookiejar
import os
import re
import socket
import subprocess
import sys
import tomllib
import urllib.request
from pathlib import Path

import pytest
from node_inputs import spec_text

from gossip.node.observe import read_events

CHECKOUT = Path(__file__).parents[1]


def minimum_requirements() -> list[str]:
    """Return pip requirements that pin each dependency to its minimum version."""
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    lines = (CHECKOUT / "requirements.txt").read_text().splitlines()
    requirements = [line for line in lines if line and not line.startswith("#")]
    requirements += project["optional-dependencies"]["board"]
    assert all(re.fullmatch(r"[a-z0-9-]+>=[0-9.]+", requirement) for requirement in requirements)
    return [requirement.replace(">=", "==") for requirement in requirements]


@pytest.fixture
def python(tmp_path: Path) -> Path:
    """The interpreter of a fresh virtual environment that has only the minimum versions installed."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True)
    python = tmp_path / "env" / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check", "install", "--quiet"]
    result = subprocess.run(
        [*pip, "--no-compile", "--retries", "1", "--only-binary", ":all:", *minimum_requirements()],
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    if "(from versions: none)" in result.stderr:
        pytest.skip("needs a package registry that pip reaches")
    assert result.returncode == 0, result.stderr
    return python


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_minimum_versions_can_train_and_serve_board(python: Path, tmp_path: Path) -> None:
    """The request accepts gzip as browsers do, because live updates must not get stuck in a compression buffer."""
    (tmp_path / "small.toml").write_text(spec_text(train_samples=20_000, data_shards=1))
    environment = os.environ | {"PYTHONPATH": str(CHECKOUT), "NUMBA_CACHE_DIR": str(tmp_path / "kernels")}
    gossip = [python, "-P", "-m", "gossip"]
    train = [*gossip, "train", "small.toml", "--nodes", "1", "--alone-steps", "0", "--run-dir", "runs/one"]
    result = subprocess.run(train, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr[-2000:]
    assert any(event["event"] == "finished" for event in read_events(tmp_path / "runs/one/nodes/n0/events.jsonl"))

    with socket.create_server(("127.0.0.1", 0)) as free_socket:
        port = free_socket.getsockname()[1]
    board = subprocess.Popen(
        [*gossip, "board", "runs", "--port", str(port)],
        cwd=tmp_path,
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert board.stdout is not None
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()))
        browser.open(board.stdout.readline().strip(), timeout=60).close()
        url = f"http://localhost:{port}/api/live?id=one"
        request = urllib.request.Request(url, headers={"Accept-Encoding": "gzip"})
        with browser.open(request, timeout=30) as stream:
            assert stream.readline().startswith(b"id: ") and stream.readline().startswith(b"data: {")
    finally:
        board.terminate()
        board.wait()
