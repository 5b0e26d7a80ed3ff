"""Unpacks and divides the photos of Caltech-101, for the benchmarks of pretrained backbones and of privacy."""

import os
import random
import shutil
from pathlib import Path

from gossip.builtin.backbones.catalog import BACKBONES
from gossip.errors import DataError

# The catalog lists the most accurate backbone first, and the fastest last.
BEST_BACKBONE, *_, FAST_BACKBONE = BACKBONES


def unpack_caltech(folder: Path) -> Path:
    """Unpack Caltech-101 into `folder`, and return the folder that has one subfolder per class.

    Raises:
        DataError: If the archive is not in $GOSSIP_DATA.
    """
    archive = next(Path(os.environ.get("GOSSIP_DATA", "."), "caltech101-subset").glob("*.zip"), None)
    if archive is None:
        raise DataError("found no photos: expected GOSSIP_DATA/caltech101-subset/*.zip, with a folder for each class")
    shutil.unpack_archive(archive, folder / "data")
    return next((folder / "data").rglob("*.jpg")).parents[1]


def shuffled_classes(data: Path, seed: int) -> list[list[Path]]:
    """Return a list of photos for each class, with both the classes and their photos in random order."""
    rng = random.Random(seed)
    classes = [sorted(folder.iterdir()) for folder in sorted(data.iterdir()) if folder.is_dir()]
    return [rng.sample(photos, len(photos)) for photos in rng.sample(classes, len(classes))]


def copy_photos(classes: list[list[Path]], part: slice, folder: Path) -> Path:
    """Copy the slice `part` of each class's photos into a subfolder of `folder`, and return `folder`."""
    for photos in classes:
        (folder / photos[0].parent.name).mkdir(parents=True)
        for photo in photos[part]:
            shutil.copyfile(photo, folder / photo.parent.name / photo.name)
    return folder
