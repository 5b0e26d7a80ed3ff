"""Keeps the fetched results of different runs apart. A folder's marker names the run whose files it holds."""

import itertools
import re
from pathlib import Path

from gossip.deploy.ssh.deployment import Deployment
from gossip.deploy.ssh.project import COLLECTED_MARKER
from gossip.errors import writing_to


def run_in(folder: Path) -> str | None:
    """Return the `run_id` of a folder's results: None if it has none, and "" if version 0.8.0 has fetched them."""
    try:
        return (folder / COLLECTED_MARKER).read_text(encoding="utf-8").strip()
    except OSError:
        return None


def claim(folder: Path, deployment: Deployment) -> Path | None:
    """Make `folder` that of the deployment's run. If it holds another run's files, move them, and return where to.

    Raises:
        SpecError: If the folder cannot be written.
    """
    held, earlier = run_in(folder), None
    is_own = held in (None, deployment.run_id) or not (held or deployment.earlier_runs)
    with writing_to(folder, "make room or choose another folder"):
        folder.mkdir(parents=True, exist_ok=True)
        if not is_own and (members := [path for path in folder.iterdir() if re.fullmatch(r"n[0-9]+", path.name)]):
            earlier = next(path for n in itertools.count(1) if not (path := folder / f"earlier-{n}").exists())
            earlier.mkdir()
            for path in (*members, folder / COLLECTED_MARKER):
                path.rename(earlier / path.name)
        (folder / COLLECTED_MARKER).write_text(deployment.run_id, encoding="utf-8")
    return earlier
