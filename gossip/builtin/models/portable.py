"""Reads and writes a trained model as one safetensors file that describes itself.

Tensors have names such as "0.conv.weight". The file's metadata holds, as JSON, everything else that is needed to use
them: the layers, the size of an image, the classes and the normalisation. For a tabular model, it says how the columns
become features. For a model with a backbone (a frozen, pretrained feature extractor), it names the backbone. It also
holds the training settings (the experiment) for reference, and a digest of the metadata and tensors.

So a file can be loaded without its run folder, on another machine, or by a later version. An earlier version ignores
unknown fields of the description.
"""

import hashlib
import json
import math
import os
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO, Literal

import msgspec
import numpy as np
from msgspec import Meta

from gossip.builtin.models.calibration import UNCALIBRATED, Calibration
from gossip.builtin.models.layers import Layer, Shape, resolve_layers
from gossip.builtin.models.layout import Slot, named_parameters, parameter_layout
from gossip.errors import SpecError
from gossip.util.column_format import ColumnFormat, ColumnFormats

if TYPE_CHECKING:
    from gossip.builtin.models.model import Model

FORMAT = "gossip-"  # the metadata's "format" is this prefix followed by a version number
NEWEST_FORMAT_VERSION = 5  # the newest format version that this module reads
# A file is written with the lowest format version that can describe it. An older gossip then either reads the file
# correctly or rejects it. Otherwise it would clip float features as if they were pixels, or mistake a backbone's
# features for a table's columns.
FORMAT_OF_PIXELS = 2
FORMAT_OF_FEATURES = 3
FORMAT_WITH_BACKBONE = 4
FORMAT_WITH_COLUMN_FORMATS = 5  # an earlier version would read a missing-value code such as -999 as a number
HEADER_BYTES_MAX = 2**20  # 256 layers and 2,000 classes take 100 kB
FEATURES_MAX = 8192  # the maximum input width, which must fit a backbone's feature vector
_HEADER_LENGTH = struct.Struct("<Q")

Side = Annotated[int, Meta(ge=1, le=1024)]
Width = Annotated[int, Meta(ge=1, le=FEATURES_MAX)]
Numbers = Annotated[tuple[float, ...], Meta(min_length=1, max_length=4)]
Column = tuple[str, float, float]  # a table feature's name and typical range
Dtype = Literal["uint8", "float32"]


class Privacy(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model's differential privacy guarantee. It covers the data of the node that saved the model."""

    epsilon: float
    delta: float
    group: str = ""  # samples with the same value in this column are protected together; "" for single samples


class Description(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The model's metadata in the file.

    Attributes:
        mean, std: The normalisation for each channel, for pixels scaled to 0..1.
        columns: The features of a tabular model; () for images.
        label: The name of the table's label column.
        dtype: The type of the training samples: uint8 pixels or float32 features.
        backbone, backbone_sha256: The frozen feature extractor and the checksum of its weights, which are not in the
            file; "" for none.
        formats: How the raw values of a table's columns are parsed, such as which codes mean a missing value.
        calibration: How the logits become probabilities. It does not change the predicted class.
    """

    layers: Annotated[tuple[str, ...], Meta(min_length=1, max_length=256)]
    input: tuple[Side, Width, Annotated[int, Meta(ge=1, le=4)]]
    classes: Annotated[tuple[Annotated[str, Meta(max_length=64)], ...], Meta(min_length=2, max_length=65_536)]
    mean: Numbers
    std: Numbers
    columns: tuple[Column, ...] = ()
    label: str = ""
    dtype: Dtype = "uint8"
    backbone: Annotated[str, Meta(pattern=r"^[\w.-]{0,64}\Z")] = ""
    backbone_sha256: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    formats: ColumnFormats = ()
    privacy: Privacy | None = None
    calibration: Calibration = UNCALIBRATED

    def __post_init__(self) -> None:
        """Check what the types cannot express. msgspec turns the ValueError into its ValidationError."""
        if not len(self.mean) == len(self.std) == self.input[2]:
            raise ValueError(f"expected mean and std with one number per channel ({self.input[2]})")
        if not all(map(math.isfinite, (*self.mean, *self.std))) or min(self.std) <= 0:
            raise ValueError("expected a finite mean, and a std above 0")
        scale, offsets = self.calibration.scale, self.calibration.offsets
        if not (0 < scale < 1e3 and len(offsets) in (0, len(self.classes)) and all(abs(o) < 1e3 for o in offsets)):
            raise ValueError("expected a calibration with a scale above 0, and a finite offset for each class or none")
        if len(self.columns) > math.prod(self.input):
            raise ValueError(f"{len(self.columns)} columns, expected at most one for each of {math.prod(self.input)}")
        if not all(low < high and math.isfinite(high - low) for _, low, high in self.columns):
            raise ValueError("expected columns that each have a finite range")
        if (self.backbone or self.backbone_sha256) and not (
            self.backbone and self.backbone_sha256 and self.dtype == "float32" and not self.columns
        ):
            raise ValueError("expected backbone and backbone_sha256 together, with float32 features and no columns")


@dataclass(frozen=True, slots=True, eq=False)
class PortableModel:
    """A model read from a file. x: float32[dim], finite."""

    layers: tuple[Layer, ...]
    classes: tuple[str, ...]
    mean: tuple[float, ...]
    std: tuple[float, ...]
    x: np.ndarray
    spec: bytes  # the experiment's settings as JSON; b"" if the file does not contain it
    columns: tuple[Column, ...] = ()  # as in Description
    label: str = ""
    dtype: Dtype = "uint8"
    backbone: str = ""  # as in Description
    backbone_sha256: str = ""
    formats: tuple[ColumnFormat, ...] = ()
    privacy: Privacy | None = None
    calibration: Calibration = UNCALIBRATED

    @property
    def shape(self) -> Shape:
        """The first layer's input shape: (height, width, channels), or (1, features, 1) after a backbone."""
        return self.layers[0].input

    @property
    def parameters(self) -> dict[str, np.ndarray]:
        """Views into x, by name."""
        return named_parameters(self.x, parameter_layout(self.layers))

    @property
    def calibrated_parameters(self) -> dict[str, np.ndarray]:
        """`parameters`, with a last layer whose outputs have the calibrated probabilities as their softmax."""
        parameters = self.parameters
        if self.calibration == UNCALIBRATED:
            return parameters
        weight, bias = (f"{len(self.layers) - 1}.dense.{kind}" for kind in ("weight", "bias"))
        scale = np.float32(self.calibration.scale)
        offsets = np.asarray(self.calibration.offsets or 0.0, np.float32)
        return parameters | {weight: scale * parameters[weight], bias: scale * parameters[bias] + offsets}

    def build(self) -> Model:
        """Return the model, to be called with x."""
        from gossip.builtin.models.model import build_model

        return build_model(self.layers, self.mean, self.std, batch=32)  # for evaluation, so a small batch is enough


def pack(
    layers: Sequence[Layer],
    classes: Sequence[str],
    mean: Sequence[float],
    std: Sequence[float],
    x: np.ndarray,
    spec: bytes = b"",
    columns: Sequence[Column] = (),
    label: str = "",
    dtype: Dtype = "uint8",
    backbone: str = "",
    backbone_sha256: str = "",
    formats: Sequence[ColumnFormat] = (),
    privacy: Privacy | None = None,
    calibration: Calibration = UNCALIBRATED,
) -> bytes:
    """Serialise a model. `x` is the flat float32 parameter vector; `Description` documents the metadata arguments.

    If the columns do not fit into the header (about 20,000 do), they are omitted, and must be read from the cached
    training data instead.
    """
    description = Description(
        layers=tuple(layer.text for layer in layers),
        input=layers[0].input,
        classes=tuple(classes),
        mean=tuple(mean),
        std=tuple(std),
        columns=tuple(columns),
        label=label,
        dtype=dtype,
        backbone=backbone,
        backbone_sha256=backbone_sha256,
        formats=tuple(formats),
        privacy=privacy,
        calibration=calibration,
    )
    layout = parameter_layout(layers)
    end = list(layout.values())[-1].end
    content = np.ascontiguousarray(x[:end], "<f4").tobytes()
    texts = {"model": msgspec.json.encode(description).decode(), "spec": spec.decode()}
    if formats:
        version = FORMAT_WITH_COLUMN_FORMATS
    elif backbone:
        version = FORMAT_WITH_BACKBONE
    else:
        version = FORMAT_OF_PIXELS if dtype == "uint8" else FORMAT_OF_FEATURES
    metadata = {"format": f"{FORMAT}{version}", "digest": _digest(texts, named_parameters(x, layout)), **texts}
    metadata["model_digest"] = model_digest(x[:end])
    table: dict[str, Any] = {"__metadata__": metadata}
    for name, slot in layout.items():
        table[name] = {"dtype": "F32", "shape": list(slot.shape), "data_offsets": [4 * slot.start, 4 * slot.end]}
    header = json.dumps(table, separators=(",", ":"), ensure_ascii=False).encode()
    header += b" " * (-len(header) % 8)
    if len(header) > HEADER_BYTES_MAX and columns:
        return pack(layers, classes, mean, std, x, spec, (), label, dtype, "", "", formats, privacy, calibration)
    return _HEADER_LENGTH.pack(len(header)) + header + content


def model_digest(x: np.ndarray) -> str:
    """Return the digest by which members recognise the same parameters: 16 digits of their float32 bytes' SHA-256."""
    return hashlib.sha256(np.ascontiguousarray(x, "<f4").data).hexdigest()[:16]


def read(path: Path) -> PortableModel:
    """Read a model file. Raises SpecError with a one-line explanation if the file is missing or invalid."""
    try:
        if not path.is_file():
            raise SpecError(f"{path}: no such file; expected a model.safetensors, which a run writes when it ends")
        with path.open("rb") as file:
            header = _read_header(file.read(_HEADER_LENGTH.size), path, file)
            return _read_model(header, path, file)
    except OSError as error:
        raise SpecError(f"{path}: cannot be read ({error.strerror})") from error


# -- Reading, from the first byte to the last --------------------------------------------------------------


def _read_header(start: bytes, path: Path, file: BinaryIO) -> dict[str, Any]:
    """Return the JSON header, which says where each tensor is. Never reads more than HEADER_BYTES_MAX."""
    length = _HEADER_LENGTH.unpack(start)[0] if len(start) == _HEADER_LENGTH.size else 0
    head = file.read(min(length, HEADER_BYTES_MAX))
    if length < 2 or not head.startswith(b"{"):
        raise SpecError(f"{path}: not a safetensors file; expected the model.safetensors of a run")
    if length > HEADER_BYTES_MAX:
        raise SpecError(
            f"{path}: its header claims {length:,} bytes, expected at most {HEADER_BYTES_MAX:,}; copy the file again"
        )
    if len(head) < length:
        raise SpecError(f"{path}: truncated within its header; copy the file again")
    try:
        header = msgspec.json.decode(head)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise SpecError(f"{path}: damaged, its header is not JSON ({error}); copy the file again") from error
    if not isinstance(header, dict):
        raise SpecError(f"{path}: not a safetensors file; expected the model.safetensors of a run")
    return header


def _read_model(header: dict[str, Any], path: Path, file: BinaryIO) -> PortableModel:
    """Return the model, from the header and the tensors that follow it."""
    metadata = header.pop("__metadata__", None)
    metadata = metadata if isinstance(metadata, dict) else {}
    version = _parse_format_version(metadata, path)
    description = _parse_description(metadata, version, path)
    try:
        layers = resolve_layers(description.layers, description.input, len(description.classes))
    except SpecError as error:
        raise SpecError(f"{path}: its layers do not fit together: {error}") from error
    layout = parameter_layout(layers)
    if not layout:
        raise SpecError(f"{path}: its layers have no parameters")
    byte_ranges = _tensor_byte_ranges(header, layout, path)
    size = max(end for _, end in byte_ranges.values())
    missing = size - (os.fstat(file.fileno()).st_size - file.tell())
    if missing:
        problem = f"truncated, {missing:,} bytes are missing" if missing > 0 else "longer than its header says"
        raise SpecError(f"{path}: {problem}; copy the file again")
    content = file.read(size)
    texts = {key: str(metadata.get(key, "")) for key in ("model", "spec")}
    x = np.empty(list(layout.values())[-1].end, np.float32)
    tensors = named_parameters(x, layout)
    for name, tensor in tensors.items():
        start, end = byte_ranges[name]
        tensor[...] = np.frombuffer(content[start:end], "<f4").reshape(tensor.shape)
        if not np.isfinite(tensor).all():
            raise SpecError(f"{path}: {name} is not finite: its run diverged, or the file is damaged")
    if version > 1 and metadata.get("digest") != _digest(texts, tensors):
        raise SpecError(f"{path}: damaged, its contents do not match its digest; copy the file again")
    spec = texts["spec"].encode()
    return PortableModel(
        layers,
        description.classes,
        description.mean,
        description.std,
        x,
        spec,
        description.columns,
        description.label,
        description.dtype,
        description.backbone,
        description.backbone_sha256,
        description.formats,
        description.privacy,
        description.calibration,
    )


def _parse_format_version(metadata: Mapping[str, Any], path: Path) -> int:
    text = str(metadata.get("format", ""))
    digits = text.removeprefix(FORMAT)
    if not text.startswith(FORMAT) or not (digits.isascii() and digits.isdecimal()) or not 0 < len(digits) < 9:
        raise SpecError(
            f"{path}: a safetensors file, but not a model of gossip: its metadata does not say format = "
            f'"{FORMAT}{FORMAT_OF_PIXELS}"'
        )
    if (version := int(digits)) > NEWEST_FORMAT_VERSION:
        raise SpecError(
            f"{path}: written by a newer gossip in format {version}, "
            f"this one reads up to {NEWEST_FORMAT_VERSION}; update gossip"
        )
    return version


def _parse_description(metadata: Mapping[str, Any], version: int, path: Path) -> Description:
    try:
        if version > 1:
            return msgspec.json.decode(str(metadata["model"]), type=Description)
        spec = msgspec.json.decode(str(metadata["spec"]))  # the first format had the experiment and nothing else
        recipe = spec["recipe"]
        fields = {"layers": spec["layers"], "input": recipe["shape"]}
        return msgspec.convert(fields | {key: recipe[key] for key in ("classes", "mean", "std")}, Description)
    except (msgspec.DecodeError, KeyError, TypeError, RecursionError, UnicodeError) as error:
        raise SpecError(f"{path}: damaged, its model description cannot be read ({error})") from error


def _tensor_byte_ranges(
    header: Mapping[str, Any], layout: Mapping[str, Slot], path: Path
) -> dict[str, tuple[int, int]]:
    """Return (start, end) of each parameter's bytes after the header. They may have any order, but no gaps."""
    if missing_names := [name for name in layout if name not in header]:
        raise SpecError(f"{path}: its layers need {missing_names[0]}, which is not in it; the file is damaged")
    if unexpected_names := [name for name in header if name not in layout]:
        raise SpecError(f"{path}: holds {unexpected_names[0]!r}, which none of its layers has; the file is damaged")
    byte_ranges: dict[str, tuple[int, int]] = {}
    for name, slot in layout.items():
        entry = header[name] if isinstance(header[name], dict) else {}
        if entry.get("dtype") != "F32" or entry.get("shape") != list(slot.shape):
            actual = f"{entry.get('dtype')}{entry.get('shape')}"
            raise SpecError(f"{path}: {name} is declared as {actual}, its layer needs F32{list(slot.shape)}")
        match entry.get("data_offsets"):
            case [int(start), int(end)] if 0 <= start and end - start == 4 * (slot.end - slot.start):
                byte_ranges[name] = start, end
            case offsets:
                raise SpecError(f"{path}: {name} is not stored where its header says ({offsets}); the file is damaged")
    position = 0
    for start, end in sorted(byte_ranges.values()):
        if start != position:
            raise SpecError(f"{path}: its tensors overlap or leave gaps; the file is damaged")
        position = end
    return byte_ranges


def _digest(texts: Mapping[str, str], tensors: Mapping[str, np.ndarray]) -> str:
    """Hash the metadata and tensors with BLAKE2b. Sorting by name makes the hash independent of the tensor order."""
    digest = hashlib.blake2b(digest_size=16)
    contents = {name: tensor.astype("<f4", copy=False).tobytes() for name, tensor in tensors.items()}
    contents |= {key: text.encode(errors="surrogatepass") for key, text in texts.items()}
    for key, content in sorted(contents.items()):
        digest.update(f"{key}:{len(content)};".encode())
        digest.update(content)
    return digest.hexdigest()
