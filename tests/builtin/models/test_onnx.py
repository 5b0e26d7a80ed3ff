"""Tests that exported ONNX models give the same outputs in onnxruntime. Skipped if that is not installed.

The layer "mark NAME" saves an activation, and "add NAME" adds it back as a residual connection.
"""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from gossip.builtin.models.layers import Shape, resolve_layers
from gossip.builtin.models.layout import named_parameters, parameter_layout
from gossip.builtin.models.portable import PortableModel, pack
from gossip.builtin.models.presets import PRESETS
from gossip.commands.cli import cli
from gossip.data.recipes import Dtype
from gossip.data.sources.scaling import scale_rows, table_image_size
from gossip.errors import MissingExtraError, SpecError

IMAGE_COUNT = 3
ARCHITECTURES: dict[str, tuple[str, ...]] = {
    **PRESETS,
    "strides": ("conv 4 5x5 same stride 3", "relu", "conv 6 3x3 stride 2 nobias", "avgpool 5", "dense classes"),
    "norms": (
        *("conv 8 3x3", "groupnorm 4", "relu", "batchnorm", "maxpool 2"),
        *("dense 12", "groupnorm 3", "batchnorm", "relu", "dense classes"),
    ),
    "sums": (
        *("conv 4 3x3 same", "mark a", "conv 4 3x3 same", "add a", "relu", "mark b"),
        *("conv 10 3x3 same stride 2", "add b", "relu", "mark c", "dense 16", "add c", "dense 16", "mark d"),
        *("relu", "dense 20", "add d", "dense classes"),
    ),
}


def random_model(texts: tuple[str, ...], shape: Shape, classes: int = 10) -> PortableModel:
    """Return a model with random He-scaled weights. One running variance in each batchnorm is slightly negative."""
    rng = np.random.default_rng(len(texts))
    layers = resolve_layers(texts, shape, classes)
    layout = parameter_layout(layers)
    x = rng.standard_normal(list(layout.values())[-1].end, np.float32)
    for name, parameter in named_parameters(x, layout).items():
        if parameter.ndim > 1:
            parameter *= np.sqrt(2 / parameter[0].size)
        elif name.endswith("variance"):
            parameter[:] = 0.5 + np.abs(parameter)
            parameter[0] = -1e-4  # quantised averaging can produce this
    channels = shape[2]
    names = tuple(f"class {number}" for number in range(classes))
    return PortableModel(layers, names, (0.4, 0.5, 0.3)[:channels], (0.9, 0.5, 1.0)[:channels], x, b"")


def log_probabilities(portable: PortableModel, images: np.ndarray) -> np.ndarray:
    """Return our kernels' log-probabilities, float64[images, classes], computed from the loss of each label."""
    model = portable.build()
    labels = range(len(portable.classes))
    return np.array(
        [[-model.evaluate(portable.x, image[None], np.array([k], np.uint8)).loss for k in labels] for image in images]
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_onnxruntime_output_matches_our_kernels(name: str, tmp_path: Path) -> None:
    """Outputs agree within 1e-4 for any batch size. Non-square images would reveal swapped rows and columns."""
    runtime = pytest.importorskip("onnxruntime", reason="onnxruntime is not installed: the export is not checked")
    pytest.importorskip("onnx", reason="onnx is not installed: nothing can be exported")
    from gossip.builtin.models.onnx import save_onnx

    shapes = {"lenet": (28, 28, 1), "mlp": (9, 28, 1), "autograd-convnet": (28, 28, 1), "cifar": (16, 24, 3)}
    portable = random_model(ARCHITECTURES[name], shapes.get(name, (32, 32, 3)))
    save_onnx(portable, tmp_path / "model.onnx")
    session = runtime.InferenceSession(tmp_path / "model.onnx", providers=["CPUExecutionProvider"])
    images = np.random.default_rng(1).integers(0, 256, (IMAGE_COUNT, *portable.shape), np.uint8)
    (logits,) = session.run(["logits"], {"images": images})
    (single_logits,) = session.run(["logits"], {"images": images[:1]})
    actual = logits.astype(np.float64) - logits.max(1, keepdims=True)
    actual -= np.log(np.exp(actual).sum(1, keepdims=True))
    expected = log_probabilities(portable, images)
    assert actual == pytest.approx(expected, rel=1e-4, abs=1e-4)
    assert single_logits == pytest.approx(logits[:1], rel=1e-4, abs=1e-4)
    assert np.ptp(expected) > 0.1, "the outputs are nearly constant, so the comparison proves nothing"
    assert json.loads(session.get_modelmeta().custom_metadata_map["classes"]) == list(portable.classes)


@pytest.mark.slow
@pytest.mark.parametrize(("columns", "dtype"), [(5, "uint8"), (2047, "uint8"), (5, "float32"), (2047, "float32")])
def test_exported_graph_scales_table_columns(columns: int, dtype: Dtype, tmp_path: Path) -> None:
    """The input is raw rows, with missing and out-of-range values. 2,047 columns are folded into two image rows."""
    runtime = pytest.importorskip("onnxruntime", reason="onnxruntime is not installed: the export is not checked")
    pytest.importorskip("onnx", reason="onnx is not installed: nothing can be exported")
    from gossip.builtin.models.onnx import save_onnx

    rng = np.random.default_rng(columns)
    lows = rng.normal(size=columns) * 1000
    scales = tuple((f"column {n}", low, low + 10.0 ** (n % 5)) for n, low in enumerate(lows.tolist()))
    portable = random_model(("dense 8", "relu", "dense classes"), (*table_image_size(columns), 1), 3)
    save_onnx(replace(portable, columns=scales, label="sort", dtype=dtype), tmp_path / "model.onnx")
    session = runtime.InferenceSession(tmp_path / "model.onnx", providers=["CPUExecutionProvider"])
    highs = np.array([high for _, _, high in scales])
    levels = rng.integers(-20, 280, (IMAGE_COUNT, columns)) + 0.2  # in units of 1/255, away from rounding boundaries
    rows = (lows + levels / 255 * (highs - lows)).astype(np.float32)
    rows[0, :3], rows[1, :2] = np.nan, (1e30, -1e6)
    (logits,) = session.run(["logits"], {"rows": rows})
    actual = logits.astype(np.float64) - logits.max(1, keepdims=True)
    actual -= np.log(np.exp(actual).sum(1, keepdims=True))
    expected = log_probabilities(portable, scale_rows(rows.astype(np.float64), scales, dtype))
    assert actual == pytest.approx(expected, rel=1e-4, abs=1e-4) and np.ptp(expected) > 0.1
    metadata = session.get_modelmeta().custom_metadata_map
    assert [tuple(column) for column in json.loads(metadata["columns"])] == [*scales] and metadata["label"] == "sort"


@pytest.mark.slow
def test_bounds_of_clip_are_scalars() -> None:
    """The ONNX standard requires scalar bounds, and strict runtimes refuse bounds of the shape [1]."""
    pytest.importorskip("onnx", reason="onnx is not installed: nothing can be exported")
    from gossip.builtin.models.onnx import to_onnx

    graph = to_onnx(replace(random_model(("dense classes",), (1, 1, 1), 2), columns=(("age", 18.0, 40.0),))).graph
    bounds = {name for node in graph.node if node.op_type == "Clip" for name in node.input[1:]}
    assert bounds and {tuple(tensor.dims) for tensor in graph.initializer if tensor.name in bounds} == {()}


@pytest.mark.slow
def test_export_command_writes_file_and_reports_errors(tmp_path: Path) -> None:
    pytest.importorskip("onnx", reason="onnx is not installed: nothing can be exported")
    portable = random_model(("conv 2 3x3", "relu", "dense classes"), (8, 9, 1), 3)
    model, out = tmp_path / "model.safetensors", tmp_path / "out.onnx"
    model.write_bytes(pack(portable.layers, portable.classes, portable.mean, portable.std, portable.x))
    result = CliRunner().invoke(cli, ["export", "--onnx", str(model), str(out), "--json"])
    assert result.exit_code == 0, result
    summary = json.loads(result.output.splitlines()[-1])
    assert (summary["onnx"], summary["bytes"], summary["input"]) == (str(out), out.stat().st_size, ["n", 8, 9, 1])
    result = CliRunner().invoke(cli, ["export", "--onnx", str(model), str(tmp_path / "out.onnx" / "x.onnx")])
    assert isinstance(result.exception, SpecError) and "cannot be written" in str(result.exception)


def test_export_refuses_to_overwrite_the_model(tmp_path: Path) -> None:
    """Passing the model's path as the output must not destroy the model."""
    model = tmp_path / "model.safetensors"
    model.write_bytes(b"the only copy")
    result = CliRunner().invoke(cli, ["export", "--onnx", str(model), str(model)])
    assert isinstance(result.exception, SpecError) and "is not an .onnx file" in str(result.exception)
    assert model.read_bytes() == b"the only copy"


def test_missing_onnx_error_names_the_extra(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    from gossip.builtin.models.onnx import to_onnx

    monkeypatch.setitem(sys.modules, "onnx", None)
    with pytest.raises(MissingExtraError, match=r"pip install .gossip-sgd\[onnx\]."):
        to_onnx(random_model(("dense classes",), (2, 2, 1), 2))


@pytest.mark.slow
def test_importing_gossip_does_not_import_onnx() -> None:
    """onnx is an optional dependency, so the command line and the model code must load without it."""
    code = "import sys, gossip.commands.cli, gossip.commands.evaluate, gossip.builtin.models.onnx; "
    code += "sys.exit('onnx' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
