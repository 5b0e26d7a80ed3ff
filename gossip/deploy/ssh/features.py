"""Gives a deployment's hosts the features that a backbone has computed on this machine.

So hosts need neither the photos nor the weights. They could not compute the same features: processors differ in the
last bits, and the recipe pins a checksum. The photos' names and previews stay here.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from gossip.data.chunks import MANIFEST, chunk_files, parse_manifest
from gossip.data.store import find_here
from gossip.deploy.ssh.connection import News, Upload
from gossip.deploy.ssh.hostfile import Host
from gossip.spec import Experiment


def features_here(experiment: Experiment) -> Path | None:
    """The folder with all of the experiment's features; None where it has none, or this machine lacks some."""
    recipe = experiment.recipe
    found = find_here(recipe, recipe.files[0], experiment.node.data_dir) if recipe.backbone and recipe.files else None
    if found is None or found[1].name != MANIFEST:
        return None
    folder, chunks = found[1].parent, chunk_files(recipe, parse_manifest(*found))
    return folder if all((folder / chunk.name).is_file() for chunk in chunks) else None


def keep_features(experiment: Experiment, kept: Path) -> None:
    """Copy its features into a deployment's folder, so that hosts can be added after the cache was emptied.

    Raises OSError.
    """
    if not (kept / MANIFEST).is_file() and (folder := features_here(experiment)):
        shutil.copytree(folder / "chunks", kept / "chunks", dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*"))
        shutil.copyfile(folder / MANIFEST, kept / f".{MANIFEST}")
        (kept / f".{MANIFEST}").rename(kept / MANIFEST)


def send_features(kept: Path, there: list[str], call: Callable[..., object], news: News) -> None:
    """Send the kept features, if there are any, to a host that lacks them. Raises HostError.

    there: the checksum of the host's manifest, if it has one. call: `Calls.call` for that host.
    """
    if not (kept / MANIFEST).is_file() or (manifest := Upload.of(kept / MANIFEST)).sha256 in there:
        return
    uploads = [*map(Upload.of, sorted((kept / "chunks").iterdir())), manifest]  # the manifest says that all have come
    files = [[each.path.relative_to(kept).as_posix(), *each.header()[1:]] for each in uploads]
    news(f"sending {sum(each.path.stat().st_size for each in uploads) / 1e6:,.1f} MB of features")
    call("features", uploads, files=files)


def data_dir_of(host: Host, deployment: str, kept: Path) -> str:
    """The folder on a host with the features that were sent; without any, that of its line in the hostfile."""
    return f"~/.gossip/{deployment}/{host.label}/features" if (kept / MANIFEST).is_file() else host.data
