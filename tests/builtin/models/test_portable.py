"""Tests the self-describing model file: round trips, compatibility, and errors for damaged files."""

import itertools
import json
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gossip.builtin.models.layers import preset_layers, resolve_layers
from gossip.builtin.models.layout import parameter_layout
from gossip.builtin.models.model import build_model
from gossip.builtin.models.portable import HEADER_BYTES_MAX, PortableModel, pack, read
from gossip.builtin.models.presets import PRESETS
from gossip.errors import SpecError

CLASSES = ("left", "right", "neither")
LAYERS = resolve_layers(("conv 2 3x3", "relu", "batchnorm", "dense classes"), (5, 5, 2), 3)
DIM = list(parameter_layout(LAYERS).values())[-1].end
X = np.abs(np.random.default_rng(1).standard_normal(DIM, np.float32))  # non-negative, as it includes variances
# A valid model file. The two tuples are the input's mean and standard deviation for each channel.
FILE = pack(LAYERS, CLASSES, (0.4, 0.5), (0.2, 1.0), X, b'{"name":"bars"}')


def write_and_read(path: Path, data: bytes) -> PortableModel:
    path.write_bytes(data)
    return read(path)


def with_changed_header(change: Callable[[dict[str, Any]], object], data: bytes = FILE) -> bytes:
    """Return the file's bytes after applying `change` to its JSON header."""
    (length,) = struct.unpack_from("<Q", data)
    header = json.loads(data[8 : 8 + length])
    change(header)
    text = json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + data[8 + length :]


@pytest.mark.parametrize("preset", PRESETS)
def test_every_preset_round_trips(tmp_path: Path, preset: str) -> None:
    """The file alone restores the layers, classes, normalisation and parameters."""
    layers = resolve_layers(preset_layers(preset), (32, 32, 3), 10)
    x = build_model(layers, (0.4,) * 3, (1,) * 3).init(3)
    classes = [f"class {number}" for number in range(10)]
    loaded_model = write_and_read(tmp_path / "model", pack(layers, classes, (0.4, 0.1, 0.3), (1, 0.5, 0.7), x))
    assert loaded_model.layers == layers and loaded_model.classes == tuple(classes)
    assert (loaded_model.mean, loaded_model.std, loaded_model.spec) == ((0.4, 0.1, 0.3), (1, 0.5, 0.7), b"")
    assert loaded_model.x.tobytes() == x.tobytes()


def test_format_version_rises_only_for_newer_features(tmp_path: Path) -> None:
    layers = resolve_layers(("dense classes",), (1, 1280, 1), 3)
    classifier_arguments = layers, CLASSES, (0,), (0.05,), np.ones(1281 * 3, np.float32)
    backbone_file = pack(*classifier_arguments, dtype="float32", backbone="tiny", backbone_sha256="ab" * 32)
    loaded_model = write_and_read(tmp_path / "model", backbone_file)
    assert (loaded_model.backbone, loaded_model.backbone_sha256, loaded_model.shape) == (
        "tiny",
        "ab" * 32,
        (1, 1280, 1),
    )
    assert (
        b'"gossip-4"' in backbone_file
        and b'"gossip-3"' in pack(*classifier_arguments, dtype="float32")
        and b'"gossip-2"' in FILE
    )
    assert b"backbone" not in FILE + pack(*classifier_arguments, dtype="float32")


def test_loaded_model_gives_same_predictions(tmp_path: Path) -> None:
    images = np.random.default_rng(2).integers(0, 256, (40, 5, 5, 2), np.uint8)
    labels = np.zeros(40, np.uint8)
    before = build_model(LAYERS, (0.4, 0.5), (0.2, 1.0)).evaluate(X, images, labels)
    loaded_model = write_and_read(tmp_path / "model", FILE)
    after = loaded_model.build().evaluate(loaded_model.x, images, labels)
    assert after.loss == before.loss and np.array_equal(after.predictions, before.predictions)


def test_file_is_compatible_with_safetensors_library(tmp_path: Path) -> None:
    """Other tools can read the tensors by name, and rewrite them in any order if they keep our metadata."""
    tensors = safetensors.numpy.load(FILE)
    assert {name: tensor.shape for name, tensor in tensors.items()} == {
        name: slot.shape for name, slot in parameter_layout(LAYERS).items()
    }
    metadata = json.loads(FILE[8 : 8 + struct.unpack_from("<Q", FILE)[0]])["__metadata__"]
    resaved_file = safetensors.numpy.save(dict(sorted(tensors.items(), reverse=True)), metadata)
    assert write_and_read(tmp_path / "model", resaved_file).x.tobytes() == X.tobytes()


def test_table_columns_round_trip_unless_too_many(tmp_path: Path) -> None:
    """Columns that would exceed the header's size limit are left out, so that the file stays readable."""
    columns = (("log(price)", -1.5, 0.1 + 0.2), ('größe = "L"', 0.0, 1.0))
    file_bytes = pack(LAYERS, CLASSES, (0.4, 0.5), (0.2, 1.0), X, columns=columns, label="sort")
    loaded_model = write_and_read(tmp_path / "model", file_bytes)
    assert (loaded_model.columns, loaded_model.label) == (columns, "sort")
    layers = resolve_layers(("dense classes",), (40, 1000, 1), 2)
    x = np.zeros(2 * 40_000 + 2, np.float32)
    too_many_columns = [(f"gene {number}", 0.1 + 0.2, 1 / 0.3) for number in range(40_000)]
    assert (
        write_and_read(tmp_path / "model", pack(layers, "ab", (0.5,), (1,), x, columns=too_many_columns)).columns == ()
    )
    fitting_columns = tuple(too_many_columns[:9000])
    assert (
        write_and_read(tmp_path / "model", pack(layers, "ab", (0.5,), (1,), x, columns=fitting_columns)).columns
        == fitting_columns
    )


def test_format_1_is_still_readable(tmp_path: Path) -> None:
    """Format 1 describes the model only through the JSON of the training settings, and has no digest."""
    recipe = {"shape": [5, 5, 2], "classes": CLASSES, "mean": [0.4, 0.5], "std": [0.2, 1.0], "name": "bars"}
    spec = json.dumps({"layers": [layer.text for layer in LAYERS], "recipe": recipe, "seed": 1})
    data = safetensors.numpy.save(safetensors.numpy.load(FILE), {"format": "gossip-1", "spec": spec})
    loaded_model = write_and_read(tmp_path / "model", data)
    assert loaded_model.layers == LAYERS and loaded_model.x.tobytes() == X.tobytes() and loaded_model.std == (0.2, 1.0)


def _header_setter(path: str, value: Any) -> Callable[[dict[str, Any]], None]:
    def change(header: dict[str, Any]) -> None:
        *parents, last = path.split("/")
        for key in parents:
            header = header[key]
        header[last] = value

    return change


def _with_description(**overrides: Any) -> bytes:
    description = json.loads(json.loads(FILE[8 : 8 + struct.unpack_from("<Q", FILE)[0]])["__metadata__"]["model"])
    return with_changed_header(_header_setter("__metadata__/model", json.dumps(description | overrides)))


DATA_OFFSET = 8 + struct.unpack_from("<Q", FILE)[0]
# Each case is (the file's content, a pattern for the expected error message).
BAD_FILES = {
    "empty": (b"", "not a safetensors file"),
    "a picture": (b"\x89PNG\r\n\x1a\n" + bytes(100), "not a safetensors file"),
    "a list": (struct.pack("<Q", 2) + b"[]", "not a safetensors file"),
    "cut in its header": (FILE[:100], "truncated within its header"),
    "cut in its tensors": (FILE[:-7], "truncated, 7 bytes are missing"),
    "trailing bytes": (FILE + b"x", "longer than its header says"),
    "huge header": (struct.pack("<Q", 2**60) + FILE[8:], "its header claims 1,152,921,504,606,846,976 bytes"),
    "deep header": (struct.pack("<Q", 2 * 10**5) + b'{"a":' + b"[" * 2 * 10**5, "its header is not JSON"),
    "no metadata": (safetensors.numpy.save({"a": X}), "not a model of gossip"),
    "newer": (
        with_changed_header(_header_setter("__metadata__/format", "gossip-6")),
        "written by a newer gossip in format 6.*update gossip",
    ),
    "strange format": (with_changed_header(_header_setter("__metadata__/format", "gossip-²")), "not a model of gossip"),
    "wrong shape": (
        with_changed_header(_header_setter("0.conv.weight/shape", [2, 3, 3, 3])),
        r"0.conv.weight is declared as F32\[2, 3, 3, 3\], its layer needs F32\[2, 3, 3, 2\]",
    ),
    "wrong dtype": (
        with_changed_header(_header_setter("0.conv.bias/dtype", "F64")),
        r"0.conv.bias is declared as F64\[2\]",
    ),
    "no entry": (with_changed_header(lambda header: header.pop("0.conv.bias")), "its layers need 0.conv.bias"),
    "extra tensor": (
        with_changed_header(_header_setter("9.conv.bias", {})),
        "'9.conv.bias', which none of its layers has",
    ),
    "wrong entry": (with_changed_header(_header_setter("0.conv.bias", [])), "0.conv.bias is declared as"),
    "wrong offsets": (
        with_changed_header(_header_setter("0.conv.bias/data_offsets", [0, 2**62])),
        "0.conv.bias is not stored where",
    ),
    "overlap": (with_changed_header(_header_setter("0.conv.bias/data_offsets", [0, 8])), "overlap or leave gaps"),
    "larger layers": (
        _with_description(layers=["dense 16000000", "dense classes"], input=[1, 1, 2]),
        "need 0.dense.weight",
    ),
    "no such layers": (
        _with_description(layers=["convolve"]),
        'do not fit together: layer 1 "convolve": unknown layer',
    ),
    "no parameters": (_with_description(layers=["relu", "maxpool 5"]), "do not fit together"),
    "no classes": (_with_description(classes=["one"]), "cannot be read"),
    "zero std": (_with_description(std=[0, 1]), "a std above 0"),
    "no range": (_with_description(columns=[["a", 1, 1]]), "columns that each have a finite range"),
    "more columns than pixels": (
        _with_description(columns=[["a", 0, 1]] * 51),
        "51 columns, expected at most one for each",
    ),
    "a backbone without its checksum": (_with_description(backbone="tiny"), "backbone and backbone_sha256 together"),
    "mean with too few channels": (_with_description(mean=[0.5]), "one number per channel"),
    "modified metadata": (_with_description(mean=[0.5, 0.5]), "do not match its digest"),
    "modified parameter": (FILE[:-4] + struct.pack("<f", 3.25), "do not match its digest"),
    "not a number": (FILE[:-4] + struct.pack("<f", np.nan), "2.batchnorm.variance is not finite"),
    "infinite": (
        FILE[:DATA_OFFSET] + struct.pack("<f", np.inf) + FILE[DATA_OFFSET + 4 :],
        "0.conv.weight is not finite",
    ),
}


@pytest.mark.parametrize("name", BAD_FILES)
def test_bad_file_raises_one_line_error(tmp_path: Path, name: str) -> None:
    """The error names the file and the problem, before any memory is allocated for sizes that the file claims."""
    data, expected = BAD_FILES[name]
    with pytest.raises(SpecError, match=expected) as caught:
        write_and_read(tmp_path / "model", data)
    assert str(caught.value).startswith(f"{tmp_path / 'model'}: ") and "\n" not in str(caught.value)


def test_read_refuses_paths_that_are_not_regular_files(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "none", Path("/dev/zero")):
        with pytest.raises(SpecError, match="no such file"):
            read(path)


@pytest.mark.posix("sparse files")
def test_oversized_header_is_refused_without_reading_the_file(tmp_path: Path) -> None:
    """A sparse file of a terabyte is refused immediately."""
    path = tmp_path / "model"
    with path.open("wb") as file:
        file.write(struct.pack("<Q", HEADER_BYTES_MAX + 1) + b"{")
        file.truncate(2**40)
    with pytest.raises(SpecError, match="its header claims"):
        read(path)


def is_harmless(path: Path, data: bytes) -> bool:
    """Return whether reading `data` either raises SpecError or gives the original model."""
    try:
        loaded_model = write_and_read(path, data)
    except SpecError:
        return True
    return loaded_model.x.tobytes() == X.tobytes() and (loaded_model.layers, loaded_model.classes) == (LAYERS, CLASSES)


@pytest.mark.slow
def test_single_byte_corruption_never_loads_a_different_model(tmp_path: Path) -> None:
    """Flips bits in each byte in turn, and truncates the file at every position."""
    path = tmp_path / "model"
    for position, bits in zip(range(len(FILE)), itertools.cycle((1, 128, 1, 255)), strict=False):
        assert is_harmless(path, FILE[:position] + bytes([FILE[position] ^ bits]) + FILE[position + 1 :]), (
            position,
            bits,
        )
    for end in range(len(FILE)):
        with pytest.raises(SpecError):
            write_and_read(path, FILE[:end])


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.data())
def test_random_corruption_never_loads_a_different_model(tmp_path: Path, data: st.DataObject) -> None:
    """Random ranges of the file are removed, duplicated, moved or overwritten."""
    damaged = FILE
    for _ in range(data.draw(st.integers(1, 3))):
        start, end, position = sorted(data.draw(st.tuples(*[st.integers(0, len(damaged))] * 3)))
        piece = data.draw(st.binary(max_size=20) | st.sampled_from([damaged[start:end], b"0", b"}", b'"', b"]"]))
        damaged = damaged[:start] + piece + damaged[data.draw(st.sampled_from([start, end, position])) :]
    assert is_harmless(tmp_path / "model", damaged)
