"""Reads and checks recipes. A recipe is a small TOML file that describes a data set and says where its files come from.

A recipe has only metadata: names, shapes, classes, hashes and URLs. This module avoids importing numpy, because every
`gossip` command reads a recipe. A node that joins a run receives the recipe from a peer as JSON, within the
experiment's settings. All limits are therefore declared in the types, so that a received recipe is validated like a
local file.
"""

import difflib
import re
from math import prod
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec
from msgspec import UNSET, Meta, UnsetType

from gossip.errors import SpecError
from gossip.util.column_format import ColumnFormats
from gossip.util.shipped import recipe_folder
from gossip.util.text import decode, normalised
from gossip.util.toml import parse_toml

# \Z, not $: `$` would also accept a line feed at the end of a file name.
# A file name may have up to two folders before it. No part begins with a dot. \w matches letters and digits of every
# script, and no punctuation but "_".
FILE_NAME = r"^([^\W_][\w .()+-]{0,63}/){0,2}[^\W_][\w .()+-]{0,127}\Z"
RECIPE_NAME = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z"
URL = r"^https?://[!-~]{1,500}\Z"
SHA256 = r"^[0-9a-f]{64}\Z"
PATTERN_DESCRIPTIONS = {
    FILE_NAME: "a file name of letters, digits, spaces and . _ - ( ) +, in two folders at most, with / between them",
    RECIPE_NAME: "up to 64 letters, digits, '.', '_', '-'",
    URL: "a url that begins with http:// or https://, without spaces",
    SHA256: "64 hex digits, as sha256sum prints them",
}
FileName = Annotated[str, Meta(pattern=FILE_NAME)]
RecipeName = Annotated[str, Meta(pattern=RECIPE_NAME)]
Url = Annotated[str, Meta(pattern=URL)]
Sha256 = Annotated[str, Meta(pattern=SHA256)]
SIDE_MAX = 1024
Side = Annotated[int, Meta(ge=1, le=SIDE_MAX)]
Width = Annotated[int, Meta(ge=1, le=8192)]  # above SIDE_MAX only for the features of a backbone
Channels = Annotated[int, Meta(ge=1, le=4)]
Share = Annotated[float, Meta(ge=0, le=1)]
Samples = Annotated[int, Meta(ge=1, le=10_000_000)]
COLUMN_CHARS_MAX = 256
ColumnName = Annotated[str, Meta(min_length=1, max_length=COLUMN_CHARS_MAX)]
Columns = Annotated[tuple[tuple[ColumnName, float, float], ...], Meta(max_length=4096)]
ClassName = Annotated[str, Meta(min_length=1, max_length=64)]
Role = Literal["train_images", "train_labels", "test_images", "test_labels", "manifest"]
# The values of a recipe's `format`, some of which have a prefix:
# "cropped-": pictures were cropped to size instead of padded. This is not a separate key, because a recipe is part of
# its experiment's hash, which stored runs must keep.
# "own": there are no files. Each member trains on its own data, in the shape that the recipe describes.
# "float-": samples are float32 features instead of pixels.
Format = Literal["glyphs", "idx", "zips", "chunks", "cropped-chunks", "own", "cropped-own", "float-chunks", "float-own"]
Dtype = Literal["uint8", "float32"]  # uint8 for pixels, float32 for features
VALUE_BYTES: dict[Dtype, int] = {"uint8": 1, "float32": 4}

ROLES: tuple[Role, ...] = get_args(Role)[:4]  # the four files of an MNIST-style (idx) data set
FORMATS: tuple[Format, ...] = get_args(Format)
FILES_MAX = 48  # limited because the whole list is sent to joining nodes
ZIP_ROLES = {"train_images", "test_images"}
RECIPE_BYTES_MAX = 1 << 20
PIXEL_BYTES_MAX = 1 << 34  # 16 GiB: more is probably an error in the recipe, and too much for this loader
# SHA-256 of each gzipped MNIST file -> size and SHA-256 of its decompressed content. This is not a key of the recipe,
# because another key would change the hash of stored runs.
UNZIPPED_SIZE_AND_SHA256 = {
    "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609": (
        47_040_016,
        "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
    ),
    "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c": (
        60_008,
        "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5",
    ),
    "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6": (
        7_840_016,
        "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
    ),
    "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6": (
        10_008,
        "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
    ),
}


class RecipeFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One file of a data set: what it contains, its size and hash, and where to download it."""

    role: Role
    name: FileName
    bytes: Annotated[int, Meta(ge=1, le=1 << 34)]
    sha256: Sha256
    urls: Annotated[tuple[Url, ...], Meta(max_length=8)] = ()

    @property
    def contents(self) -> dict[int, str]:
        """Size in bytes -> SHA-256, of the file itself and, where it is known, of its decompressed content."""
        return {self.bytes: self.sha256} | dict(
            [UNZIPPED_SIZE_AND_SHA256[self.sha256]] if self.sha256 in UNZIPPED_SIZE_AND_SHA256 else []
        )


class Recipe(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A data set of labelled images. shape: (height, width, channels). A label is an index into `classes`."""

    name: RecipeName
    format: Format
    shape: tuple[Side, Width, Channels]
    classes: Annotated[tuple[ClassName, ...], Meta(min_length=2, max_length=65_536)]  # a label is one uint16
    # The normalisation per channel, for pixels scaled to 0..1. The recipes of grey digits set std = 1. Dividing by the
    # measured std would make the inputs too large for the built-in models at learning rates of 0.05 and above
    # (datasets/README.md).
    mean: Annotated[tuple[Share, ...], Meta(min_length=1, max_length=4)]
    std: Annotated[tuple[Annotated[float, Meta(gt=0, le=1)], ...], Meta(min_length=1, max_length=4)]
    train_samples: Samples
    test_samples: Samples
    seed: Annotated[int, Meta(ge=0, lt=2**32)] = 0  # for drawing images, or for shuffling
    files: Annotated[tuple[RecipeFile, ...], Meta(max_length=FILES_MAX)] = ()
    # Set only if members train on their own tables: each feature's name and typical range, and the label column. Other
    # recipes omit these keys, so that stored runs keep their hash.
    columns: Columns | UnsetType = UNSET
    label: Annotated[str, Meta(max_length=COLUMN_CHARS_MAX)] | UnsetType = UNSET
    formats: ColumnFormats | UnsetType = UNSET  # columns' units and missing-value codes
    # Set if the samples are features of photos: the backbone that computed them, and the checksum of its weights.
    backbone: RecipeName | UnsetType = UNSET
    backbone_sha256: Sha256 | UnsetType = UNSET

    @property
    def is_own(self) -> bool:
        """Whether each member trains on its own local data. The recipe then gives shape and classes, but no files."""
        return self.format.endswith("own")

    @property
    def dtype(self) -> Dtype:
        """The data type of a sample's values."""
        return "float32" if self.format.startswith("float") else "uint8"

    @property
    def image_bytes(self) -> int:
        """Size of one image, or of one sample's features."""
        return prod(self.shape) * VALUE_BYTES[self.dtype]

    @property
    def pixel_bytes(self) -> int:
        """Size of all images."""
        return (self.train_samples + self.test_samples) * self.image_bytes

    @property
    def is_chunked(self) -> bool:
        """Whether the samples are stored in the chunk files that `gossip.data.chunks` reads."""
        return self.format.endswith("chunks")

    @property
    def fit(self) -> Literal["pad", "crop"]:
        """How pictures of another aspect ratio are resized: see `gossip.data.images.read_image`."""
        return "crop" if self.format.startswith("cropped") else "pad"

    def __post_init__(self) -> None:
        """Checks that involve several fields. msgspec turns the ValueError into its ValidationError."""
        channels = self.shape[2]
        if self.shape[1] > SIDE_MAX and not self.backbone:
            raise ValueError(f"shape[1]: expected int <= {SIDE_MAX}")
        if not len(self.mean) == len(self.std) == channels:
            raise ValueError(f"expected mean and std with one number per channel ({channels})")
        if len(set(self.classes)) != len(self.classes):
            raise ValueError("expected every class once in classes")
        # A chunked data set needs only its held-out split in memory at once.
        in_memory = self.test_samples * self.image_bytes if self.is_chunked else self.pixel_bytes
        if in_memory > PIXEL_BYTES_MAX:
            raise ValueError(f"expected at most {PIXEL_BYTES_MAX} bytes of pixels in memory")
        if not (self.is_chunked or self.is_own) and len(self.classes) > 256:
            raise ValueError("expected at most 256 classes in this format; for more, run gossip data prepare")
        if self.format == "glyphs" and (self.files or self.shape != (28, 28, 1) or len(self.classes) != 10):
            raise ValueError(
                "format glyphs expects shape [28, 28, 1], ten classes and no files: its images are generated"
            )
        if self.format == "idx" and sorted(file.role for file in self.files) != sorted(ROLES):
            raise ValueError(f"format idx expects four files, one per role: {', '.join(ROLES)}")
        if self.is_chunked and [file.role for file in self.files] != ["manifest"]:
            raise ValueError("format chunks expects one file, of the role manifest; run gossip data prepare to make it")
        if self.format == "zips" and ({file.role for file in self.files} != ZIP_ROLES or channels not in (1, 3)):
            raise ValueError(f"format zips expects files of the roles {', '.join(sorted(ZIP_ROLES))}; 1 or 3 channels")
        if self.is_own and self.files:
            raise ValueError("format own expects no files: each member brings its own data")
        if (self.columns or self.label) and not self.is_own:
            raise ValueError("expected columns and label only in format own")
        if (self.backbone or self.backbone_sha256) and not (
            self.backbone and self.backbone_sha256 and self.dtype == "float32" and not self.columns
        ):
            raise ValueError("expected backbone and backbone_sha256 together, with float32 features and no columns")
        if any(not low < high for _, low, high in self.columns or ()):
            raise ValueError("expected columns with two numbers for each range, the lower one first")
        train_hashes = {file.sha256 for file in self.files if file.role == "train_images"}
        for file in self.files:
            if self.format == "zips" and file.role == "test_images" and file.sha256 in train_hashes:
                raise ValueError(f"expected different files for training and testing, but {file.name} is used for both")


def find_recipe(name_or_path: str, beside: Path | None = None) -> Recipe:
    """Load a built-in recipe or a recipe file.

    Args:
        name_or_path: The name of a built-in recipe, or the path of a .toml file.
        beside: The folder against which a relative path is resolved. Default: the working directory.

    Raises:
        SpecError: If the recipe does not exist or cannot be read.
    """
    if name_or_path.lower().endswith(".toml"):
        return read_recipe((beside or Path()) / name_or_path)
    built_in = {path.stem: path for path in sorted(recipe_folder().glob("*.toml"))}
    if name_or_path.lower() in built_in:  # people write MNIST
        return read_recipe(built_in[name_or_path.lower()])
    matches = difflib.get_close_matches(name_or_path.lower(), built_in, n=1, cutoff=0.5)
    hint = f"did you mean {matches[0]}? " if matches else ""
    raise SpecError(f"no such recipe; {hint}expected one of {', '.join(built_in)}, or the path of a .toml file")


def read_recipe(path: Path) -> Recipe:
    """Read and check one recipe file. Raises SpecError naming the file, the key and what was expected."""
    try:
        if path.stat().st_size > RECIPE_BYTES_MAX:
            raise SpecError(f"{path}: expected a recipe of at most {RECIPE_BYTES_MAX:,} bytes")
        table = parse_toml(decode(path.read_bytes()))
    except OSError as error:
        raise SpecError(f"{path}: cannot read the recipe ({error.strerror}); expected a TOML file") from error
    except ValueError as error:
        raise SpecError(f"{path}: not valid TOML: {error}") from error
    try:
        return msgspec.convert(_normalise_files(table), Recipe)
    except msgspec.ValidationError as error:
        raise SpecError(f"{path}: {_explain(str(error))}") from error


def _normalise_files(table: dict[str, Any]) -> dict[str, Any]:
    """Return the table with hashes in lower case and file names in Unicode's composed form (NFC).

    PowerShell prints a SHA-256 in capitals. Macs store an accent as a character of its own, after its letter.
    """
    files = table.get("files")
    for file in files if isinstance(files, list) else []:
        if isinstance(file, dict) and isinstance(file.get("sha256"), str):
            file["sha256"] = file["sha256"].lower()
        if isinstance(file, dict) and isinstance(file.get("name"), str):
            file["name"] = normalised("NFC", file["name"])
    return table


def _explain(text: str) -> str:
    """Rewrite a msgspec error for users, with the key first: "files[0].bytes: expected int, got str"."""
    problem, _, location = text.replace("`", "").partition(" - at $")
    location = location.lstrip(".")
    for pattern, words in PATTERN_DESCRIPTIONS.items():
        problem = problem.replace(f"str matching regex {pattern!r}", words)
    if problem.startswith("Invalid enum value"):
        problem += f"; expected one of {', '.join(ROLES if location.endswith('role') else FORMATS)}"
    unknown = re.fullmatch(r"Object contains unknown field (\S+)", problem)
    if unknown:
        key = f"{location}.{unknown[1]}" if location else unknown[1]
        valid_keys = (RecipeFile if location.startswith("files") else Recipe).__struct_fields__
        return f"{key}: unknown key; expected one of {', '.join(valid_keys)}"
    missing = re.fullmatch(r"Object missing required field (\S+)", problem)
    if missing:
        return f"{location}.{missing[1]}: missing".lstrip(".") + "; expected this key"
    problem = problem[:1].lower() + problem[1:]
    return f"{location}: {problem}" if location else problem
