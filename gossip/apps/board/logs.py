"""Reads the end of what a run has printed. No ticket or token leaves this module."""

import os
from collections.abc import Sequence
from pathlib import Path

from gossip.node.run_row import JOB_LOG, PROGRAM_LOG
from gossip.util.masking import masked_text
from gossip.util.terminal_text import as_displayed

# After those: the logs of a background node, and of a node started by `gossip train`.
LOGS = (JOB_LOG, PROGRAM_LOG, "node.log", "stderr.log")
LOGS_MAX = 64
TAIL_BYTES = 64 << 10
ALL_TAILS_BYTES = 256 << 10  # masking takes about a second for a megabyte


def log_tails(folders: Sequence[Path]) -> dict[str, str]:
    """Return the end of each log in a run's folders, by its path. That path names the folder if several have logs."""
    logs = [
        (folder, path)
        for folder in folders
        if folder.parent.name != "nodes" or folder.parent.parent not in folders
        for place in (folder, *sorted(folder.glob("nodes/*")))
        for name in LOGS
        if (path := place / name).is_file() and path.stat().st_size
    ][:LOGS_MAX]
    if not logs:
        return {}
    base = os.path.commonpath([folder for folder, _ in logs])
    bytes_max = min(TAIL_BYTES, ALL_TAILS_BYTES // len(logs))
    return {path.relative_to(base).as_posix(): _tail(path, bytes_max) for _, path in logs}


def _tail(path: Path, bytes_max: int) -> str:
    with path.open("rb") as file:
        start = file.seek(max(0, file.seek(0, os.SEEK_END) - bytes_max))
        text = file.read(bytes_max).decode(errors="replace")
    if start:  # the end of a secret would not be recognised as one
        text = text[min((at for at in (text.find("\n"), text.find("\r")) if at >= 0), default=len(text)) + 1 :]
    return masked_text(as_displayed(text))
