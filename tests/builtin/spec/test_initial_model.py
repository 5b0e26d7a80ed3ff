"""Tests for the fine-tuning settings model.init (a trained model file) and model.freeze (parameters to keep fixed).

The canonical form of an experiment is the JSON text of the settings that all nodes must share.
"""

import json
from pathlib import Path

import msgspec
import numpy as np
import pytest

from gossip.builtin.live.joining import settle_experiment
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.layout import named_parameters, parameter_layout
from gossip.builtin.models.portable import pack
from gossip.builtin.runs.folder import create_folder, read_experiment, write_spec
from gossip.builtin.spec import Experiment, from_canonical, initial_model, load
from gossip.builtin.training.building import build_experiment_model
from gossip.data.recipes import find_recipe
from gossip.errors import SpecError

RECIPE = find_recipe("glyphs")
LAYER_SPECS = ("conv 4 5x5 stride 2", "relu", "dense 16", "relu", "dense classes")


def write_model(path: Path, classes: int = 10, seed: int = 1) -> np.ndarray:
    layers = resolve_layers(LAYER_SPECS, RECIPE.shape, classes)
    x = np.random.default_rng(seed).standard_normal(list(parameter_layout(layers).values())[-1].end, np.float32)
    path.write_bytes(pack(layers, [f"class {n}" for n in range(classes)], (0.25,), (0.5,), x))
    return x


def write_experiment(
    folder: Path, extra: str = 'init = "trained.safetensors"', chain: tuple[str, ...] = LAYER_SPECS
) -> Path:
    path = folder / "again.toml"
    path.write_text(f'[data]\nrecipe = "glyphs"\n[model]\nlayers = {json.dumps(chain)}\n{extra}\n')
    return path


@pytest.fixture
def experiment(tmp_path: Path) -> Experiment:
    write_model(tmp_path / "trained.safetensors")
    return load(write_experiment(tmp_path))


def test_model_is_initialised_from_the_file(tmp_path: Path, experiment: Experiment) -> None:
    x = write_model(tmp_path / "trained.safetensors")
    assert build_experiment_model(experiment).init(5).tobytes() == x.tobytes()
    fields = initial_model.initial_model_event_fields(
        experiment.model, experiment.recipe, build_experiment_model(experiment)
    )
    # "fresh" lists the parameters that the file lacks, and "other" lists the metadata that differ from the file's.
    assert fields["fresh"] == [] and fields["frozen"] == 0 and fields["other"] == ["normalisation", "classes"]


def test_other_class_count_reinitialises_the_last_layer(tmp_path: Path) -> None:
    x = write_model(tmp_path / "trained.safetensors", classes=7)
    experiment = load(write_experiment(tmp_path, 'init = "trained.safetensors"\nfreeze = ["conv", "2.*"]'))
    model = build_experiment_model(experiment)
    fields = initial_model.initial_model_event_fields(experiment.model, experiment.recipe, model)
    assert fields["fresh"] == ["4.dense.weight", "4.dense.bias"]
    head_start = model.layout["4.dense.weight"].start
    assert fields["frozen"] == head_start and np.array_equal(model.init(1)[:head_start], x[:head_start])
    assert model.segments["start"].tolist() == [head_start]


def test_the_digest_is_shared_and_the_path_is_not(tmp_path: Path, experiment: Experiment) -> None:
    """The experiment's hash depends on the file's content, not on its location."""
    assert len(experiment.model.init_sha256) == 64 and str(tmp_path).encode() not in experiment.canonical()
    (tmp_path / "other").mkdir()
    write_model(tmp_path / "other" / "trained.safetensors")
    assert load(write_experiment(tmp_path / "other")).hash == experiment.hash
    write_model(tmp_path / "other" / "trained.safetensors", seed=2)
    assert load(tmp_path / "other" / "again.toml").hash != experiment.hash
    assert load(write_experiment(tmp_path, "")).hash != experiment.hash


def test_newcomer_without_the_file_reports_it_missing(experiment: Experiment) -> None:
    """A joining node does not need the file, because it downloads the model from its peers."""
    received = from_canonical(experiment.canonical())
    assert received.hash == experiment.hash and received.model.init == ""
    model = build_experiment_model(received)
    assert not model.has_initial_weights and build_experiment_model(experiment).has_initial_weights
    assert (
        "the file is not on this machine"
        in initial_model.initial_model_event_fields(received.model, received.recipe, model)["why"]
    )


def test_init_path_from_a_peer_is_rejected(experiment: Experiment) -> None:
    table = json.loads(experiment.canonical())
    table["model"]["init"] = "/etc/passwd"
    with pytest.raises(SpecError, match=r"model\.init = '/etc/passwd': a path of another machine"):
        from_canonical(json.dumps(table).encode())


def test_run_keeps_a_copy_of_the_initial_model(tmp_path: Path, experiment: Experiment) -> None:
    """Resuming does not need the original file, and detects a modified copy."""
    run = create_folder(experiment, tmp_path / "run")
    (tmp_path / "trained.safetensors").unlink()
    reloaded = load(run.path / "spec.toml")
    assert reloaded.hash == experiment.hash == read_experiment(run).hash
    assert reloaded.model.init == str(run.path / "init.safetensors")
    write_spec(run, reloaded)
    assert build_experiment_model(reloaded).has_initial_weights
    write_model(run.path / "init.safetensors", seed=2)
    with pytest.raises(SpecError, match="the file has changed"):
        load(run.path / "spec.toml")
    with pytest.raises(SpecError, match="has changed since"):
        build_experiment_model(reloaded)


def test_run_without_the_file_can_be_reloaded(tmp_path: Path, experiment: Experiment) -> None:
    received = from_canonical(experiment.canonical())
    run = create_folder(received, tmp_path / "run")
    assert load(run.path / "spec.toml").hash == experiment.hash
    assert not (run.path / "init.safetensors").exists()


@pytest.mark.parametrize(
    ("extra", "chain", "expected"),
    [
        (
            'init = "none.safetensors"',
            LAYER_SPECS,
            r"model\.init = '.*none\.safetensors': cannot be read \(No such file",
        ),
        ('init = "again.toml"', LAYER_SPECS, r"again\.toml: not a safetensors file"),
        ('init = "trained.safetensors"', ("dense classes",), "has different layers: 5 of them, expected 1"),
        (
            'init = "trained.safetensors"',
            (LAYER_SPECS[0], "relu", "dense 17", *LAYER_SPECS[3:]),
            'layer 3 is "dense 16", expected',
        ),
        ('init = "trained.safetensors"\ninit_sha256 = "' + "0" * 64 + '"', LAYER_SPECS, "the file has changed"),
        ('init_sha256 = "abc"', LAYER_SPECS, r"model\.init_sha256 = 'abc': expected 64 hex digits"),
        ('freeze = ["cnov*"]', LAYER_SPECS, r"model\.freeze = \['cnov\*'\]: 'cnov\*' matches no parameter; there are"),
        ('freeze = ["*"]', LAYER_SPECS, r"model\.freeze = .*leaves nothing to learn"),
        ("freeze = [1]", LAYER_SPECS, r"model\.freeze = \[1\]: expected a list of patterns"),
        ('freeze = "conv"', LAYER_SPECS, r"model\.freeze = 'conv': expected a list of patterns"),
    ],
)
def test_error_names_the_file_and_key(tmp_path: Path, extra: str, chain: tuple[str, ...], expected: str) -> None:
    write_model(tmp_path / "trained.safetensors")
    with pytest.raises(SpecError, match=expected) as caught:
        load(write_experiment(tmp_path, extra, chain))
    assert str(caught.value).startswith(f"{tmp_path / 'again.toml'}: ")


def test_starting_a_swarm_requires_the_file(tmp_path: Path, experiment: Experiment) -> None:
    without_file = msgspec.structs.replace(experiment, model=msgspec.structs.replace(experiment.model, init=""))
    with pytest.raises(SpecError, match=r"a model file that is not here: put its path into model\.init"):
        settle_experiment(without_file, pytest.fail, founds=True)


def test_frozen_layers_are_excluded_from_the_trained_segments(tmp_path: Path) -> None:
    experiment = load(write_experiment(tmp_path, 'freeze = ["conv"]'))
    model = build_experiment_model(experiment)
    frozen = named_parameters(np.arange(model.dim, dtype=np.float32), model.layout)
    assert model.segments["start"].tolist() == [frozen["2.dense.weight"].flat[0]]
