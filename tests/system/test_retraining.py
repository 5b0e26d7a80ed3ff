"""Tests retraining a model's last layer in a swarm in which one member lacks the initial model file."""

from pathlib import Path

import numpy as np
import pytest
from node_inputs import Start, WriteSpec

from gossip.builtin.models.portable import read

LAYERS = ["conv 8 5x5", "relu", "maxpool 2", "dense 64", "relu", "dense classes"]
FROZEN = ["0.conv.weight", "0.conv.bias", "3.dense.weight", "3.dense.bias"]


@pytest.mark.soak
def test_last_layer_is_retrained_and_nothing_else(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path
) -> None:
    """Nodes that have the initial model file keep the frozen layers exactly.

    The node without the file downloads those layers from its peers, quantized to 8 bits, and logs that it did so.
    """
    layers = {"model_preset": "", "model_layers": LAYERS, "data_shards": 3}
    assert start_node(write_spec(train_samples=30_000, **layers), name="teacher", prefix=()).wait(60) == 0
    pretrained = read(tmp_path / "teacher" / "model.safetensors")
    retraining = layers | {"model_init": "teacher/model.safetensors", "model_freeze": ["conv", "3.*"]}
    spec = write_spec("again.toml", train_warmup=0.0, **retraining)
    first = start_node(spec, "--shard", 0, name="first")
    first.wait_for("status", 40.0, lambda event: event["step"] > 0)
    second = start_node(spec, "--join", first.ticket(), "--shard", 1, name="second")
    newcomer = start_node("--join", first.ticket(), "--shard", 2, name="newcomer")
    init_event = newcomer.wait_for("started_from", 40.0)
    assert init_event["file"] == "" and "other members send" in init_event["why"] and init_event["frozen"] > 70_000
    assert second.wait_for("started_from", 40.0)["fresh"] == []  # nothing was initialized randomly
    for node in (second, newcomer):
        node.wait_for("status", 40.0, lambda event: event["step"] > 300 and event["members"] == 3)
    for node in (newcomer, second, first):
        node.interrupt()
        assert node.wait() == 0, node.diagnostics()
    final_models = {node.run.name: read(node.run / "model.safetensors") for node in (first, second, newcomer)}
    for name in FROZEN:
        original = pretrained.parameters[name]
        assert np.array_equal(final_models["first"].parameters[name], original), name
        assert np.array_equal(final_models["second"].parameters[name], original), name
        assert final_models["newcomer"].parameters[name] == pytest.approx(original, abs=0.01), name
    assert not np.array_equal(
        final_models["first"].parameters["5.dense.weight"], pretrained.parameters["5.dense.weight"]
    )
    for name in final_models:  # evaluate the model file without its run folder
        assert start("eval", tmp_path / name / "model.safetensors", "--json").result()["accuracy"] > 0.9, name
