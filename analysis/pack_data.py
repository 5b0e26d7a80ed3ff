"""Packs public pictures into the zip files that the benchmarks and the recipe `cifar10-jpg` read.

    python analysis/pack_data.py OUT --cifar10 CIFAR-10-images --caltech101 101_ObjectCategories

Each zip file is checked against the SHA-256 of the one behind the published results, before it is written.
analysis/README.md says where to download the pictures.
"""

import hashlib
import io
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from zipfile import ZipFile, ZipInfo

from gossip.data.recipes import find_recipe
from gossip.errors import DataError
from gossip.util.atomic_files import write_atomically
from harness.cli import Argument, ArgumentParser, Option, log_progress, run_script

CALTECH101_SHA256 = "7aa5204b1f93ee6f29598c9651f9e2eb6366833c62b40aba5a1e499da0de752d"
CALTECH101_PHOTOS_PER_CLASS = 30
ZIP_SYSTEM_UNIX = 3
ZIP_FILE_MODE = 0o644 << 16


@dataclass(frozen=True)
class Archive:
    """A zip file to make."""

    name: str  # its path in the output folder
    sha256: str
    source: Path  # the folder with its pictures
    example: str  # the path of one picture within `source`
    pictures: dict[str, Path]  # by their names in the zip file


def cifar10_archives(clone: Path) -> Iterator[Archive]:
    """Yield an archive for each split and class, from a folder with train/dog/0000.jpg and so on."""
    recipe = find_recipe("cifar10-jpg")
    for file in recipe.files:
        subfolder = file.name.removesuffix(".zip")
        pictures = {f"{subfolder}/{path.name}": path for path in (clone / subfolder).glob("[0-9]*.jpg")}
        yield Archive(f"{recipe.name}/{file.name}", file.sha256, clone / subfolder, "0000.jpg", pictures)


def caltech101_archive(classes: Path) -> Archive:
    """Return the archive of each class's first photos, from a folder with accordion/image_0001.jpg and so on."""
    pictures = {
        f"101_ObjectCategories/{path.parent.name}/{path.name}": path
        for number in range(1, CALTECH101_PHOTOS_PER_CLASS + 1)
        for path in classes.glob(f"*/image_{number:04}.jpg")
    }
    name = "caltech101-subset/101_ObjectCategories-first30.zip"
    return Archive(name, CALTECH101_SHA256, classes, "accordion/image_0001.jpg", pictures)


def zip_bytes(files: dict[str, Path]) -> bytes:
    """Return an uncompressed zip file whose bytes do not depend on the system, or on the files' dates and modes."""
    buffer = io.BytesIO()
    with ZipFile(buffer, "w") as archive:
        for name in sorted(files):
            entry = ZipInfo(name)
            entry.create_system, entry.external_attr = ZIP_SYSTEM_UNIX, ZIP_FILE_MODE
            archive.writestr(entry, files[name].read_bytes())
    return buffer.getvalue()


def pack(archive: Archive, out: Path) -> None:
    """Write the archive below `out`. Raises DataError, and writes nothing, if its pictures are missing or differ."""
    advice = f"download them for {archive.name} as analysis/README.md says"
    if not archive.pictures:
        raise DataError(f"{archive.source}: found no pictures such as {archive.example}; check the path, or {advice}")
    content = zip_bytes(archive.pictures)
    if hashlib.sha256(content).hexdigest() != archive.sha256:
        raise DataError(f"{archive.source}: its pictures differ from the expected ones; {advice}")
    path = out / archive.name
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, content)
    log_progress(f"{path}: {len(archive.pictures):,} pictures")


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        out=Argument(None, "the folder that GOSSIP_DATA will name", type=Path, metavar="OUT"),
        cifar10=Option(None, "the folder with CIFAR-10's train/ and test/", type=Path, metavar="FOLDER"),
        caltech101=Option(None, "the folder with Caltech-101's 102 class folders", type=Path, metavar="FOLDER"),
    )
    options = parser.parse_args()
    if options.out.is_file():
        parser.error(f"{options.out} is a file: expected a folder for the zip files")
    archives = list(cifar10_archives(options.cifar10)) if options.cifar10 else []
    if options.caltech101:
        archives.append(caltech101_archive(options.caltech101))
    if not archives:
        parser.error("nothing to pack: expected --cifar10 or --caltech101")
    for archive in archives:
        pack(archive, options.out)


if __name__ == "__main__":
    run_script(main)
