"""Builds a wheel from the local copy of gossip, and finds its dependencies' wheels, for installation on hosts."""

import base64
import hashlib
import importlib.metadata
import shlex
import zipfile
from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from gossip.errors import GossipError, SpecError
from gossip.util.name_lists import join_first_names
from gossip.util.shipped import PACKAGE, experiment_folder, recipe_folder

DISTRIBUTION = "gossip-sgd"
NAMES_SHOWN = 3
WHEEL_METADATA = "Wheel-Version: 1.0\nGenerator: gossip deploy\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
ZIP_EPOCH = (1980, 1, 1, 0, 0, 0)  # fixed timestamp, so that the same sources give the same wheel


def make_wheel(output_dir: Path) -> Path:
    """Build gossip's wheel in `output_dir`, delete other wheels there, and return its path.

    This works from both an installed package and a source checkout. The wheel is written directly, following the binary
    distribution format (packaging.python.org): pure Python needs no build step, and nothing is downloaded.

    Raises:
        GossipError: If gossip is not installed.
        OSError: If the wheel cannot be written.
    """
    distribution = _distribution()
    output_dir.mkdir(parents=True, exist_ok=True)
    for old in output_dir.glob("*.whl"):
        old.unlink()
    name = f"{DISTRIBUTION.replace('-', '_')}-{distribution.version}"
    dist_info = f"{name}.dist-info"
    record = []  # the lines of the wheel's RECORD file, which lists every file's hash and size
    path = output_dir / f"{name}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for archive_path, content in [
            *_package_files(),
            *_metadata_files(distribution, dist_info),
            (f"{dist_info}/WHEEL", WHEEL_METADATA.encode()),
        ]:
            archive.writestr(zipfile.ZipInfo(archive_path, ZIP_EPOCH), content, zipfile.ZIP_DEFLATED)
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
            record.append(f"{archive_path},sha256={digest},{len(content)}\n")
        archive.writestr(
            zipfile.ZipInfo(f"{dist_info}/RECORD", ZIP_EPOCH), "".join([*record, f"{dist_info}/RECORD,,\n"])
        )
    return path


def fingerprint(wheel: Path) -> str:
    """Return a hash of the sources in a wheel.

    The wheel's metadata is excluded, because it differs between a source checkout and an installed package.
    """
    digest = hashlib.sha256()
    with zipfile.ZipFile(wheel) as archive:
        for name in sorted(name for name in archive.namelist() if name.startswith("gossip/")):
            content = archive.read(name)
            digest.update(f"{name}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()[:16]


def dependency_wheels(folder: Path, *, needs_all: bool) -> list[Path]:
    """Return the wheels in a folder, except gossip's own.

    Raises SpecError if there are none or, with `needs_all`, if a package that gossip requires is not among them.
    """
    wheels = [path for path in sorted(folder.glob("*.whl")) if not path.name.startswith("gossip_sgd-")]
    names = {canonicalize_name(path.name.partition("-")[0]) for path in wheels}
    required = [each for each in map(Requirement, _distribution().requires or ()) if each.marker is None]
    missing = [each.name for each in required if canonicalize_name(each.name) not in names]
    if not wheels or (needs_all and missing):
        command = shlex.join(["pip", "download", "-d", str(folder), "--only-binary=:all:", *map(str, required)])
        raise SpecError(
            f"{folder}: has no wheels of {join_first_names(missing, NAMES_SHOWN)}, which gossip needs. Fetch them with "
            f"this command; for hosts unlike this machine, add --python-version and --platform:\n{command}"
        )
    return wheels


def _distribution() -> importlib.metadata.Distribution:
    try:
        return importlib.metadata.distribution(DISTRIBUTION)
    except importlib.metadata.PackageNotFoundError as error:
        raise GossipError(
            f"{PACKAGE} is not installed, so what it depends on is not known; pip install it, then try again"
        ) from error


def _package_files() -> Iterator[tuple[str, bytes]]:
    """Yield (path in the wheel, content) of the sources, and of the shipped recipes and experiments."""
    for path in sorted([*PACKAGE.rglob("*.py"), PACKAGE / "py.typed"]):
        yield f"gossip/{path.relative_to(PACKAGE).as_posix()}", path.read_bytes()
    for name, folder in (("_datasets", recipe_folder()), ("_experiments", experiment_folder())):
        for path in sorted(folder.glob("*.toml")):
            yield f"gossip/{name}/{path.name}", path.read_bytes()


def _metadata_files(distribution: importlib.metadata.Distribution, dist_info: str) -> Iterator[tuple[str, bytes]]:
    """Yield (path in the wheel, content) of the metadata that pip reads: version, dependencies, commands, licences."""
    licences = [f"licenses/{name}" for name in distribution.metadata.get_all("License-File") or ()]
    for name, *fallbacks in (("METADATA", "PKG-INFO"), ("entry_points.txt",), *((licence,) for licence in licences)):
        # A checkout has PKG-INFO instead of METADATA.
        if text := next(filter(None, map(distribution.read_text, (name, *fallbacks))), None):
            yield f"{dist_info}/{name}", text.encode()
