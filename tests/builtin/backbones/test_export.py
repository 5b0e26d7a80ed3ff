"""Tests the ONNX export of a classifier and its pretrained backbone as one graph, from pixels to logits."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import tiny_backbone
from click.testing import CliRunner, Result
from PIL import Image, ImageOps
from real_weights import real_weights as real_weights

import gossip
from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import BACKBONES, Backbone
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import parameter_layout
from gossip.builtin.models.portable import pack
from gossip.commands.cli import cli
from gossip.errors import GossipError

CLASSES = ("red", "green", "blue")

pytestmark = pytest.mark.slow  # make test installs no ONNX


@pytest.fixture(autouse=True)
def needs_onnx() -> None:
    pytest.importorskip("onnx", reason="onnx is not installed: nothing can be exported")


def export(backbone: Backbone, folder: Path) -> Result:
    """Write model.safetensors with a random head, whose logits are of the order of 1, and export it to model.onnx."""
    layers = resolve_layers(("dense classes",), (1, backbone.features, 1), len(CLASSES))
    x = np.random.default_rng(0).standard_normal(list(parameter_layout(layers).values())[-1].end, np.float32) / 4
    backbone_fields = {"backbone": backbone.name, "backbone_sha256": backbone.sha256}
    model = folder / "model.safetensors"
    model.write_bytes(pack(layers, CLASSES, (0.0,), (0.25,), x, dtype="float32", **backbone_fields))
    return CliRunner().invoke(cli, ["export", "--onnx", str(model), str(folder / "model.onnx"), "--json"])


def check_against_predict(backbone: Backbone, folder: Path) -> None:
    """Check that onnxruntime and `predict` agree on non-square photos, cropped as the manual describes."""
    runtime = pytest.importorskip("onnxruntime", reason="onnxruntime is not installed: the export is not checked")
    result = export(backbone, folder)
    assert result.exit_code == 0, result
    assert json.loads(result.output.splitlines()[-1])["input"] == ["n", *backbone.shape]
    photos = sorted(tiny_backbone.write_photos(folder / "photos", count=1).glob("*/*.jpg"))
    size = backbone.side, backbone.side
    images = np.stack([ImageOps.fit(Image.open(photo), size, Image.Resampling.BICUBIC) for photo in photos])
    options = runtime.SessionOptions()
    options.intra_op_num_threads = 1
    session = runtime.InferenceSession(folder / "model.onnx", options, providers=["CPUExecutionProvider"])
    (logits,) = session.run(["logits"], {"images": images})
    onnx_probabilities = np.exp(logits) / np.exp(logits).sum(1, keepdims=True)
    _, expected = gossip.load_model(folder / "model.safetensors").predict(photos)
    assert onnx_probabilities == pytest.approx(expected, abs=2e-3)
    assert np.ptp(expected, axis=0).max() > 0.05, "the predictions are too similar for a meaningful test"
    metadata = session.get_modelmeta().custom_metadata_map
    assert (metadata["backbone"], metadata["backbone_sha256"]) == (backbone.name, backbone.sha256)
    assert (
        f"{backbone.side}x{backbone.side}" in metadata["preprocessing"] and metadata["preprocessing"] in result.output
    )


def test_onnxruntime_agrees_with_predict(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    check_against_predict(tiny_backbone.install(monkeypatch, tmp_path), tmp_path)


@pytest.mark.parametrize("name", BACKBONES)
def test_onnxruntime_agrees_with_predict_on_real_weights(
    name: str, real_weights: Callable[[str], Backbone], tmp_path: Path
) -> None:
    check_against_predict(real_weights(name), tmp_path)


@pytest.mark.parametrize(
    ("changes", "message"),
    [({"name": "newer"}, "upgrade"), ({"sha256": "0" * 64}, "checksum"), ({"features": 7}, "gives 24 features")],
)
def test_export_refuses_mismatched_backbone(
    changes: dict, message: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    result = export(replace(tiny_backbone.install(monkeypatch, tmp_path), **changes), tmp_path)
    assert isinstance(result.exception, GossipError) and message in str(result.exception)


def test_export_refuses_backbone_without_onnx_graph(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    backbone = replace(tiny_backbone.install(monkeypatch, tmp_path), module="gossip.builtin.backbones.without_graph")
    monkeypatch.setitem(BACKBONES, backbone.name, backbone)
    result = export(backbone, tmp_path)
    assert isinstance(result.exception, GossipError) and "no ONNX graph" in str(result.exception)


def test_export_without_weights_writes_no_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    backbone = tiny_backbone.install(monkeypatch, tmp_path)
    weights.cache_file(backbone).unlink()
    assert isinstance(export(backbone, tmp_path).exception, weights.WeightsError)
    assert not (tmp_path / "model.onnx").exists()
