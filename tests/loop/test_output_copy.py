"""Tests the copy of a program's output that the board shows."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.loop.launch.output_copy import COPY_BYTES_MAX
from gossip.node.run_row import PROGRAM_LOG
from gossip.platforms.files import is_private

PROGRAM = """
import logging, pathlib, sys
from gossip.loop.launch.output_copy import COPY_BYTES_MAX, show_on_board

logging.basicConfig(format="%(message)s")
stream = sys.stdout
show_on_board(pathlib.Path(), copies_output=True)
for _ in range(3):
    logging.error("x" * (COPY_BYTES_MAX // 2))
logging.error("by an earlier handler, with open sesame")
print(sys.stdout is stream, sys.stdout.isatty())
"""


@pytest.mark.posix("a pseudo-terminal")
def test_program_keeps_its_terminal_and_the_copy_is_private_and_bounded(tmp_path: Path) -> None:
    screen, terminal = os.openpty()
    command = [sys.executable, "-c", PROGRAM]
    variables = os.environ | {"MY_TOKEN": "open sesame"}
    subprocess.run(command, cwd=tmp_path, env=variables, stdout=terminal, stderr=subprocess.DEVNULL, check=True)
    assert os.read(screen, 100).strip() == b"True True"
    for fd in (screen, terminal):
        os.close(fd)
    copy = (tmp_path / PROGRAM_LOG).read_bytes()
    assert copy.endswith(b"x\nby an earlier handler, with YOUR_MY_TOKEN\nTrue True\n") and len(copy) <= COPY_BYTES_MAX
    assert is_private(tmp_path / PROGRAM_LOG)
