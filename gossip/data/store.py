"""Loads a data set: finds its files, downloads missing files, or generates the images.

All data from disk or the network is checked against the recipe's sizes and hashes before it is used. Nothing is ever
unpickled.

The search order is `data_dir`, $GOSSIP_DATA, the cache, and the temporary folder that replaces an unwritable cache. In
each of these folders, the subfolder with the recipe's name is searched too. If no file has the expected name, files
with other names are compared by size and hash.
"""

import hashlib
import io
import math
import os
import sys
import zipfile
from collections.abc import Collection, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import PIL
from numpy.typing import NDArray

from gossip.data.chunk_files import ChunkFiles
from gossip.data.chunks import (
    PARTS,
    RECIPE,
    Inputs,
    Manifest,
    chunk_files,
    concatenate_chunks,
    parse_manifest,
    read_held_out_names,
)
from gossip.data.download import Progress, download, progress_bar
from gossip.data.finding import recognise, search
from gossip.data.glyphs import GENERATOR_VERSION, draw_glyphs
from gossip.data.idx import parse_idx
from gossip.data.recipes import Recipe, RecipeFile, read_recipe
from gossip.data.zips import read_zip
from gossip.errors import DataError
from gossip.platforms import shell
from gossip.platforms.files import NOWHERE, local_name
from gossip.platforms.folders import user_cache, user_temporary
from gossip.util.atomic_files import write_atomically

SET_CACHE_COMMAND = shell.set_variable("GOSSIP_CACHE", "FOLDER")
# The version of the code that reads zipped pictures. Increase it when zips.py changes the resulting pixels.
DECODER_VERSION = 2


@dataclass(frozen=True, slots=True, eq=False)
class Dataset:
    """Read-only, C-contiguous arrays: images [n, height, width, channels] of uint8 or float32, labels uint16[n].

    Attributes:
        mean: The mean colour, 0 to 1 by channel, used to pad shifted images; () for black.
        test_names: The original name of each held-out sample; () if unknown.
        is_own: Whether the training and held-out samples are this member's own data, which no other member has.
        is_given: Whether the samples are synthetic or donated by peers. The swarm's accuracy excludes such samples.
    """

    train_images: Inputs
    train_labels: NDArray[np.uint16]
    test_images: Inputs
    test_labels: NDArray[np.uint16]
    mean: tuple[float, ...] = ()
    test_names: tuple[str, ...] = ()
    is_own: bool = False
    is_given: bool = False

    def __post_init__(self) -> None:
        """Convert labels of any integer type to uint16."""
        for name in ("train_labels", "test_labels"):
            object.__setattr__(self, name, getattr(self, name).astype(np.uint16, copy=False))

    def with_extra_samples(self, images: Inputs, labels: NDArray[np.uint16]) -> Dataset:
        """Return a copy with additional training samples appended."""
        joined = np.concatenate([self.train_images, images]), np.concatenate([self.train_labels, labels])
        return replace(self, train_images=joined[0], train_labels=joined[1])

    @property
    def nbytes(self) -> int:
        return sum(array.nbytes for array in (self.train_images, self.train_labels, self.test_images, self.test_labels))


def load_dataset(
    recipe: Recipe,
    data_dir: str = "",
    progress: Progress | None = None,
    *,
    parts: Collection[str] = PARTS,
    local_chunks_only: bool = False,
) -> Dataset:
    """Load a recipe's samples from disk, downloading or generating them if necessary.

    Args:
        recipe: The description of the data set.
        data_dir: The folder to search first; "" for none.
        progress: Called during a download. By default, a bar is shown on standard error.
        parts: The splits to load, for a chunked data set.
        local_chunks_only: Whether to skip chunks that are not on this machine instead of downloading them.

    Raises:
        DataError: If a file is missing or does not match the recipe.
    """
    if recipe.is_own:
        return _load_member_data(recipe, data_dir, parts)
    if recipe.is_chunked:
        return _load_chunks(recipe, data_dir, progress, parts, local_chunks_only=local_chunks_only)
    if recipe.format != "idx":
        return _load_cached(recipe, data_dir, progress)
    files = {file.role: file for file in recipe.files}
    arrays: dict[str, Any] = {}
    for role, file in files.items():
        content, path = find_or_download(recipe, file, data_dir, progress)
        samples = recipe.train_samples if role.startswith("train") else recipe.test_samples
        height, width, channels = recipe.shape
        pixels = (height, width) if channels == 1 else recipe.shape
        try:
            array = parse_idx(content, (samples, *pixels) if role.endswith("images") else (samples,))
            if role.endswith("labels") and array.max() >= len(recipe.classes):
                raise DataError(f"holds the label {array.max()}, expected 0 to {len(recipe.classes) - 1}")
        except DataError as error:
            raise DataError(f"{recipe.name}: {path} {error}") from error
        arrays[role] = array.reshape(samples, *recipe.shape) if role.endswith("images") else array
    return Dataset(**arrays, mean=recipe.mean)


def _load_member_data(recipe: Recipe, data_dir: str, parts: Collection[str]) -> Dataset:
    """Load this member's own data, which `spec/members_data.py` has converted to the swarm's format."""
    folder = _expand_home(data_dir) if data_dir else NOWHERE
    if not (folder / RECIPE).is_file():
        raise DataError(
            f"{recipe.name}: each member of this swarm trains on data of its own, and "
            + (f"{data_dir} holds no prepared data" if data_dir else "no such data are on this machine")
            + "; pass the folder of your data with --data-dir"
        )
    local = read_recipe(folder / RECIPE)
    if any(getattr(local, key) != getattr(recipe, key) for key in ("shape", "classes", "dtype", "backbone_sha256")):
        raise DataError(f"{folder}: its images are not those of the recipe {recipe.name}")
    return replace(_load_chunks(local, str(folder), None, parts, local_chunks_only=True), is_own=True)


def _load_chunks(
    recipe: Recipe, data_dir: str, progress: Progress | None, parts: Collection[str], *, local_chunks_only: bool
) -> Dataset:
    """Load a prepared data set from local chunks, and download missing ones unless `local_chunks_only` is set."""
    content, path = find_or_download(recipe, recipe.files[0], data_dir, progress)
    manifest = parse_manifest(content, path)
    if (manifest.shape, manifest.classes, manifest.dtype) != (recipe.shape, recipe.classes, recipe.dtype):
        raise DataError(f"{path}: its images are not those of the recipe {recipe.name}")
    files = ChunkFiles(recipe, manifest, content, [recipe_cache_folder(recipe), path.parent])
    available = set(files.available_chunks())
    recipe_files = chunk_files(recipe, manifest)

    def read(number: int) -> bytes | None:
        chunk = files.read(number) if number in available else None
        if chunk is not None or local_chunks_only:
            return chunk
        return find_or_download(recipe, recipe_files[number], data_dir, progress)[0]

    (train, labels), (test, test_labels) = (
        concatenate_chunks(manifest, part, read if part in parts else None) for part in PARTS
    )
    names = read_held_out_names(path, content) if len(test) else ()
    return Dataset(train, labels, test, test_labels, recipe.mean, names if len(names) == len(test) else ())


def recipe_cache_folder(recipe: Recipe) -> Path:
    """Return the recipe's folder in the cache, or in the temporary folder if the cache is not writable."""
    folder = cache_folder() / local_name(recipe.name)
    existing_parent = next(candidate for candidate in (folder, *folder.parents) if candidate.exists())
    return folder if os.access(existing_parent, os.W_OK) else fallback_cache_folder() / local_name(recipe.name)


def cache_folder() -> Path:
    """Return the folder for downloads: $GOSSIP_CACHE, else datasets/ in the user's cache. It may not exist yet."""
    try:
        return Path(os.environ.get("GOSSIP_CACHE") or user_cache() / "datasets").expanduser()
    except RuntimeError:  # no home folder
        return NOWHERE


def _expand_home(text: str) -> Path:
    try:
        return Path(text).expanduser()
    except RuntimeError:  # the user has no home folder, as in many containers
        return NOWHERE


# -- Files ----------------------------------------------------------------------------------------------


def find_local_file(recipe: Recipe, file: RecipeFile, data_dir: str = "") -> tuple[bytes, Path] | None:
    """Return a file's verified content and path, or None if this machine does not have it."""
    results = (search(folder, file.contents) for folder in _folders(data_dir))
    return _find_by_name(recipe, file, data_dir) or next(filter(None, results), None)


def _find_by_name(recipe: Recipe, file: RecipeFile, data_dir: str) -> tuple[bytes, Path] | None:
    for folder in _folders(data_dir):
        for path in _standard_paths(folder, recipe, file):
            with suppress(OSError):
                if path.stat().st_size in file.contents and (verified := recognise(path.read_bytes(), file.contents)):
                    return verified, path
    return None


def find_local_manifest(recipe: Recipe, data_dir: str = "") -> Manifest | None:
    """Return the manifest of a prepared data set if it is at one of the standard paths, else None."""
    if recipe.is_chunked and (local_file := _find_by_name(recipe, recipe.files[0], data_dir)):
        with suppress(DataError):
            return parse_manifest(*local_file)
    return None


def find_or_download(
    recipe: Recipe, file: RecipeFile, data_dir: str, progress: Progress | None = None
) -> tuple[bytes, Path]:
    """Return a file's verified content and path, downloading it if necessary. Raises DataError on failure."""
    if data_dir and not _expand_home(data_dir).exists():
        _warn_once(f"{data_dir}: no such folder, so data files are looked for elsewhere")
    local_file = find_local_file(recipe, file, data_dir)
    is_outside_data_dir = not local_file[1].is_relative_to(_expand_home(data_dir)) if local_file else bool(file.urls)
    if data_dir and is_outside_data_dir and any(_rejection_reasons(_expand_home(data_dir), recipe, file)):
        _warn_once(
            f"{recipe.name}: ignored the files in {data_dir} that have the right names, but the wrong "
            "content: they are damaged, or another data set; for images of your own write a recipe: "
            "datasets/README.md"
        )
    if local_file is not None:
        return local_file
    folders = _folders(data_dir)
    problems = [text for folder in folders for text in _rejection_reasons(folder, recipe, file)]
    if file.urls:
        target = cache_folder() / local_name(recipe.name) / file.name
        try:
            with nullcontext(progress) if progress else progress_bar() as report:
                content = download(file, target.with_name(f".{target.name}.part"), report)
            return content, _save_download(content, recipe, file)
        except DataError as error:
            problems.append(str(error))
    searched_folders = ", ".join(map(str, folders))
    reason = f" ({'; '.join(problems)})" if problems else ""
    origin = f"get it from {file.urls[0]}" if file.urls else "its recipe names no url, so ask its author"
    raise DataError(
        f"{recipe.name}: {file.name} with the recipe's sha256 is not in {searched_folders}{reason}; "
        f"{origin} and pass its folder with --data-dir"
    )


def _folders(data_dir: str) -> list[Path]:
    configured = [_expand_home(text) for text in (data_dir, os.environ.get("GOSSIP_DATA")) if text]
    fallback = fallback_cache_folder()
    return [*configured, cache_folder(), *([fallback] if fallback.is_dir() else [])]


def fallback_cache_folder() -> Path:
    """Return the folder for downloads if the cache cannot be written.

    Other users may be able to write there too; this is safe, because every file is verified by its hash.
    """
    try:
        return user_temporary("gossip-datasets")
    except FileNotFoundError:  # no temporary folder can be written
        return NOWHERE


def _standard_paths(folder: Path, recipe: Recipe, file: RecipeFile) -> tuple[Path, Path]:
    return folder / file.name, folder / local_name(recipe.name) / file.name


def _rejection_reasons(folder: Path, recipe: Recipe, file: RecipeFile) -> Iterator[str]:
    """Yield, for an error message, the reason why each file with the expected name was not used."""
    *_, unzipped_bytes = file.contents  # the keys are the accepted sizes; the uncompressed size comes last
    for path in _standard_paths(folder, recipe, file):
        for candidate, expected in {path.with_suffix(""): unzipped_bytes, path: file.bytes}.items():
            try:
                if candidate != path and len(file.contents) == 1 and candidate.exists():
                    yield f"{candidate} is there, but is not used: only the packed {path.name} can be verified"
                elif candidate.is_file() and (size := candidate.stat().st_size) != expected:
                    yield f"{candidate} has the right name, but {size:,} bytes and not {expected:,}"
                elif candidate.is_file():
                    with candidate.open("rb") as opened:
                        digest = hashlib.file_digest(opened, "sha256").hexdigest()
                    yield f"{candidate} has the right size and another sha256: {digest}"
            except OSError as error:
                yield f"{candidate} cannot be read ({error.strerror})"


def _save_download(content: bytes, recipe: Recipe, file: RecipeFile) -> Path:
    """Save a download in the cache, or in the temporary folder if that fails. Return the file's path."""
    name = file.name if len(content) == file.bytes else file.name.removesuffix(".gz")
    path, fallback = (folder / local_name(recipe.name) / name for folder in (cache_folder(), fallback_cache_folder()))
    try:
        write_atomically(path, content, durable=False)
        return path
    except OSError as error:
        reason = f"{cache_folder()} cannot be written ({error.strerror})"
    try:
        write_atomically(fallback, content, durable=False)
        consequence = f"so downloads are kept in {fallback_cache_folder()}, until that folder is emptied"
    except OSError:
        consequence = "so the next start downloads again"
    _warn_once(f"{recipe.name}: {reason}, {consequence}; to keep them elsewhere: {SET_CACHE_COMMAND}")
    return fallback


@cache
def _warn_once(text: str) -> None:
    print(text, file=sys.stderr)


# -- Cached images that are slow to generate or decode -------------------------------------------------------------


def _load_cached(recipe: Recipe, data_dir: str, progress: Progress | None) -> Dataset:
    """Load generated or unzipped images through a cache file, which holds pixels, labels and their SHA-256."""
    samples = recipe.train_samples + recipe.test_samples
    train_count = recipe.train_samples
    size = samples * (math.prod(recipe.shape) + 1)  # one extra byte per sample for its label
    path = cache_folder() / f"{recipe.name}-{_cache_key(recipe)}.bin"
    content = _read_verified(path, size)
    if content is None:
        if recipe.format == "glyphs":
            images, labels = draw_glyphs(recipe)
        else:
            images, labels, train_count = _unzip(recipe, data_dir, progress)
        content = images.tobytes() + labels.astype(np.uint8).tobytes()
        samples = len(labels)
        # If the recipe's sample counts are wrong, skip the cache, so that the warning is repeated at every start.
        if len(content) == size:
            with suppress(OSError):  # the cache only saves a few seconds per start
                write_atomically(path, content + hashlib.sha256(content).digest(), durable=False)
    values = np.frombuffer(content, dtype=np.uint8)
    images = values[:-samples].reshape(-1, *recipe.shape)
    classes = values[-samples:].astype(np.uint16)
    return Dataset(
        images[:train_count], classes[:train_count], images[train_count:], classes[train_count:], recipe.mean
    )


def _unzip(recipe: Recipe, data_dir: str, progress: Progress | None) -> tuple[Inputs, NDArray[Any], int]:
    """Decode all zip files into (images, labels, number of training samples). Raises DataError.

    Training and test samples are shuffled separately, because zip files hold one class after the other.
    """
    images = []
    labels = []
    for role, expected in (("train_images", recipe.train_samples), ("test_images", recipe.test_samples)):
        parts = []  # (images, labels) of each zip file
        image_count = 0
        zip_entry_count = 0
        for file in (file for file in recipe.files if file.role == role):
            content, path = find_or_download(recipe, file, data_dir, progress)
            try:
                parts.append(read_zip(content, recipe.classes, recipe.shape, expected - image_count))
            except DataError as error:
                raise DataError(f"{recipe.name}: {path} {error}") from error
            image_count += len(parts[-1][1])
            with zipfile.ZipFile(io.BytesIO(content)) as archive:
                zip_entry_count += len(archive.infolist())
        if image_count < expected:
            missing = f"{recipe.name}: {expected - image_count:,} of {expected:,} {role.replace('_', ' ')} are missing"
            if not image_count or expected > zip_entry_count:
                raise DataError(f"{missing} in its zip files; does the recipe name them all?")
            # The hashes match, so the recipe's author must have counted folders, .DS_Store and the like as samples.
            corrected_setting = f"{role.replace('images', 'samples')} = {image_count}"
            _warn_once(
                f"{missing}: the recipe seems to count other files, too; continuing with {corrected_setting}: write "
                "this setting into the recipe"
            )
        # RandomState's stream is frozen (NEP 19): the order is the same on every machine.
        order = np.random.RandomState(recipe.seed).permutation(image_count)
        images.append(np.concatenate([part[0] for part in parts])[order])
        labels.append(np.concatenate([part[1] for part in parts])[order])
    return np.concatenate(images), np.concatenate(labels), len(labels[0])


def _read_verified(path: Path, size: int) -> bytes | None:
    """Read a cache file of `size` bytes followed by their SHA-256. Return None if it is missing or damaged."""
    try:
        content = path.read_bytes() if path.stat().st_size == size + 32 else b""
    except OSError:
        return None
    body = content[:size]
    checksum = content[size:]
    return body if hashlib.sha256(body).digest() == checksum else None


def _cache_key(recipe: Recipe) -> str:
    """Hash everything that determines the pixels: the recipe, and the versions of this code and of Pillow."""
    versions = (
        (GENERATOR_VERSION, PIL.__version__)
        if recipe.format == "glyphs"
        else (GENERATOR_VERSION, PIL.__version__, DECODER_VERSION)
    )
    return hashlib.sha256(msgspec.json.encode((recipe, *versions))).hexdigest()[:16]
