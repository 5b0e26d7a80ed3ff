"""Gives a deployment's hosts the features that a backbone has computed on this machine.

So hosts need neither the photos nor the weights. They could not compute the same features: processors differ in the
last bits, and the recipe pins a checksum. The photos' names and previews stay here.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from gossip.data.chunks import MANIFEST, chunk_files, parse_manifest
from gossip.data.store import find_here
from gossip.deploy.ssh.connection import Upload
from gossip.spec import Experiment


def features_here(experiment: Experiment) -> Path | None:
    """Return the local folder with the experiment's features, or None if it has none or they are incomplete."""
    recipe = experiment.recipe
    found = find_here(recipe, recipe.files[0], experiment.node.data_dir) if recipe.backbone and recipe.files else None
    if found is None or found[1].name != MANIFEST:
        return None
    folder = found[1].parent
    chunks = chunk_files(recipe, parse_manifest(*found))
    return folder if all((folder / chunk.name).is_file() for chunk in chunks) else None


def keep_features(experiment: Experiment, kept: Path) -> None:
    """Copy the features into a deployment's folder, so that hosts can be added after the cache was emptied.

    Raises OSError.
    """
    if not (kept / MANIFEST).is_file() and (folder := features_here(experiment)):
        shutil.copytree(folder / "chunks", kept / "chunks", dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*"))
        shutil.copyfile(folder / MANIFEST, kept / f".{MANIFEST}")
        (kept / f".{MANIFEST}").rename(kept / MANIFEST)


def features_to_send(kept: Path, there: list[str]) -> list[Upload]:
    """Return the feature files to upload to a host, or [] if there are none or it already has them.

    Args:
        features_dir: The deployment's copy of the features.
        host_checksums: The checksum of the host's manifest, or [] if it has none.
    """
    if not (kept / MANIFEST).is_file():
        return []
    manifest = Upload.of(kept / MANIFEST, kept.parent)
    if manifest.sha256 in there:
        return []
    chunks = [Upload.of(path, kept.parent) for path in sorted((kept / "chunks").iterdir())]
    return [*chunks, manifest]  # the manifest goes last, and marks the upload as complete
