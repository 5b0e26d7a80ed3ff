"""Uploads precomputed features (a frozen backbone's outputs for each photo) to a deployment's hosts.

The hosts then need neither the photos nor the backbone's weights. Hosts could not recompute the features themselves:
floating-point results differ slightly between processors, and the data set's description (the recipe) requires an exact
checksum. The photos' file names and previews are not uploaded.
"""

import shutil
from pathlib import Path

from gossip.builtin.spec import Experiment
from gossip.data.chunks import MANIFEST, chunk_files, parse_manifest
from gossip.data.store import find_local_file
from gossip.deploy.ssh.connection import Upload


def local_features_folder(experiment: Experiment) -> Path | None:
    """Return the local folder with the experiment's features, or None if it has none or they are incomplete."""
    recipe = experiment.recipe
    # The manifest, which lists the data set's chunk files, as (content, path).
    manifest = (
        find_local_file(recipe, recipe.files[0], experiment.node.data_dir) if recipe.backbone and recipe.files else None
    )
    if manifest is None or manifest[1].name != MANIFEST:
        return None
    folder = manifest[1].parent
    chunks = chunk_files(recipe, parse_manifest(*manifest))
    return folder if all((folder / chunk.name).is_file() for chunk in chunks) else None


def copy_features(experiment: Experiment, features_dir: Path) -> None:
    """Copy the features into a deployment's folder, so that hosts can be added after the cache was emptied.

    Raises OSError.
    """
    if not (features_dir / MANIFEST).is_file() and (folder := local_features_folder(experiment)):
        shutil.copytree(
            folder / "chunks", features_dir / "chunks", dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*")
        )
        # The manifest marks the copy as complete, so it is written last, and atomically.
        shutil.copyfile(folder / MANIFEST, features_dir / f".{MANIFEST}")
        (features_dir / f".{MANIFEST}").rename(features_dir / MANIFEST)


def features_to_send(features_dir: Path, host_checksums: list[str]) -> list[Upload]:
    """Return the feature files to upload to a host, or [] if there are none or it already has them.

    Args:
        features_dir: The deployment's copy of the features.
        host_checksums: A list with the checksum of the host's manifest, or [] if the host has no manifest.
    """
    if not (features_dir / MANIFEST).is_file():
        return []
    manifest = Upload.of(features_dir / MANIFEST, features_dir.parent)
    if manifest.sha256 in host_checksums:
        return []
    chunks = [Upload.of(path, features_dir.parent) for path in sorted((features_dir / "chunks").iterdir())]
    return [*chunks, manifest]  # the manifest goes last, and marks the upload as complete
