"""Tests for writing and reading a run's folder, including errors for damaged files.

`note` and `notes` write and read the fields of run.json.
"""

import errno
import json
import math
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import numpy as np
import pytest

from gossip.builtin.models.model import build_model
from gossip.builtin.runs.folder import create_folder, read_experiment
from gossip.builtin.runs.model_file import load_parameters, save_model
from gossip.builtin.spec import from_canonical, from_table, load, recipe_to_toml
from gossip.data.recipes import find_recipe
from gossip.errors import SpecError
from gossip.node.folder import RunFolder
from gossip.node.history import RunHistory
from gossip.util.strict_json import strict_json

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return create_folder(EXPERIMENT, tmp_path / "run")


def test_repeated_runs_get_numbered_folders(tmp_path: Path) -> None:
    names = [create_folder(EXPERIMENT, under=tmp_path).path.name for _ in range(3)]
    assert names == ["two-machines", "two-machines-2", "two-machines-3"]


def test_create_records_the_experiment_and_environment(run: RunFolder) -> None:
    metadata = run.notes()
    assert {"gossip", "commit", "machine", "versions", "spec"} <= metadata.keys()
    assert metadata["versions"]["numpy"] == np.__version__
    assert read_experiment(run).hash == EXPERIMENT.hash
    assert load(run.path / "spec.toml").hash == EXPERIMENT.hash


def test_metadata_updates_accumulate(run: RunFolder) -> None:
    run.note(result={"steps": 3})
    run.note(nodes=[1, 2])
    assert (run.notes()["result"], run.notes()["nodes"]) == ({"steps": 3}, [1, 2])
    assert not [path.name for path in run.path.iterdir() if path.name.startswith(".")], "a temporary file was left"


def test_model_round_trip_is_exact(run: RunFolder) -> None:
    model = build_model(EXPERIMENT.layers, EXPERIMENT.recipe.mean, EXPERIMENT.recipe.std)
    x = model.init(3)
    save_model(run, model, x, EXPERIMENT)
    assert load_parameters(run.model, model).tobytes() == x.tobytes()


def test_a_damaged_or_foreign_model_is_refused(run: RunFolder) -> None:
    """The cases are a missing file, NaN, truncation and another architecture."""
    model = build_model(EXPERIMENT.layers, EXPERIMENT.recipe.mean, EXPERIMENT.recipe.std)
    with pytest.raises(SpecError, match=r"no such file; expected a model\.safetensors"):
        load_parameters(run.model, model)
    x = model.init(3)
    x[5] = np.nan
    save_model(run, model, x, EXPERIMENT)
    with pytest.raises(SpecError, match=r"0\.conv\.weight is not finite"):
        load_parameters(run.model, model)
    run.model.write_bytes(run.model.read_bytes()[:-10])
    with pytest.raises(SpecError, match="truncated, 10 bytes are missing"):
        load_parameters(run.model, model)
    other = load(Path(__file__).parents[2] / "deploy" / "experiments" / "mnist-mlp.toml")
    other_model = build_model(other.layers, other.recipe.mean, other.recipe.std)
    save_model(run, other_model, other_model.init(1), other)
    with pytest.raises(SpecError, match="another architecture"):
        load_parameters(run.model, model)


def test_a_run_is_found_by_its_name_and_by_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    create_folder(EXPERIMENT)
    assert RunFolder.open("two-machines").path == RunFolder.open("runs/two-machines").path
    with pytest.raises(SpecError, match="no run there; expected a folder with"):
        RunFolder.open("other")


@pytest.mark.parametrize("text", ["{", "[]", "{}", '{"spec": 3}', '{"spec": {"layers": []}}', "\xff"])
def test_damaged_run_json_raises_spec_error(run: RunFolder, text: str) -> None:
    (run.path / "run.json").write_text(text, encoding="latin-1")
    with pytest.raises(SpecError):
        read_experiment(run)


def test_create_reports_an_unwritable_folder(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(SpecError, match="cannot make the run's folder"):
        create_folder(EXPERIMENT, tmp_path / "file" / "run")


def test_create_does_not_overwrite_a_run(tmp_path: Path) -> None:
    """An existing folder without a run is accepted, because `gossip train` creates its nodes' folders first."""
    (tmp_path / "nodes" / "n0").mkdir(parents=True)
    create_folder(EXPERIMENT, tmp_path / "nodes" / "n0").note(result=3)
    with pytest.raises(SpecError, match="holds a run already; choose another --run-dir or remove it"):
        create_folder(EXPERIMENT, tmp_path / "nodes" / "n0")
    assert RunFolder.open(tmp_path / "nodes" / "n0").notes()["result"] == 3


def test_concurrent_starts_get_separate_folders(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        runs = list(pool.map(lambda _: create_folder(EXPERIMENT, under=tmp_path), range(8)))
    assert len({run.path for run in runs}) == 8


def test_full_disk_raises_spec_error(run: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_disk_full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("gossip.node.folder.write_atomically", raise_disk_full)
    model = build_model(EXPERIMENT.layers, EXPERIMENT.recipe.mean, EXPERIMENT.recipe.std)
    for name, save in {
        "model.safetensors": lambda: save_model(run, model, model.init(1), EXPERIMENT),
        "accuracy.svg": lambda: run.save_picture("<svg/>"),
        "run.json": lambda: run.note(a=1),
    }.items():
        with pytest.raises(SpecError, match=f"{name}: cannot be written .No space left on device.; make room"):
            save()


CUSTOM_CLASSES = ("0", "[/x]", '"', "\\", "\x7f", "\x1b", "🐢", "a\nb", "#", "'")


def test_custom_recipe_is_stored_with_the_run(tmp_path: Path) -> None:
    """This holds both for the recipe's author and for a node that received the recipe from a peer."""
    recipe = msgspec.structs.replace(find_recipe("glyphs"), name="mine", classes=CUSTOM_CLASSES)
    folder = tmp_path / "🐢 \x7f"
    folder.mkdir()
    (folder / "mine.toml").write_text(recipe_to_toml(recipe), encoding="utf-8")
    (folder / "spec.toml").write_text('[data]\nrecipe = "mine.toml"\n[model]\npreset = "mlp"\n', encoding="utf-8")
    original = load(folder / "spec.toml")
    assert original.recipe == recipe
    for experiment in (original, from_canonical(original.canonical())):
        run = create_folder(experiment, under=tmp_path / "runs")
        assert load(run.path / "spec.toml").hash == original.hash
        node_run = create_folder(load(run.path / "spec.toml"), run.path / "nodes" / "n0")
        assert load(node_run.path / "spec.toml").hash == original.hash


def test_modified_built_in_recipe_is_stored(tmp_path: Path) -> None:
    recipe = msgspec.structs.replace(find_recipe("glyphs"), seed=77)
    experiment = msgspec.structs.replace(EXPERIMENT, recipe=recipe)
    run = create_folder(experiment, tmp_path / "run")
    assert load(run.path / "spec.toml").hash == experiment.hash
    assert not (create_folder(EXPERIMENT, tmp_path / "other").path / "recipe.toml").exists()


@pytest.mark.parametrize("name", ["glyphs", "mnist"])
def test_recipe_survives_a_toml_round_trip(tmp_path: Path, name: str) -> None:
    (tmp_path / "copy.toml").write_text(recipe_to_toml(find_recipe(name)), encoding="utf-8")
    assert find_recipe("copy.toml", tmp_path) == find_recipe(name)


def test_non_finite_numbers_become_null(run: RunFolder) -> None:
    assert strict_json({"a": [math.nan, 1.5], "b": (math.inf,)}) == '{"a":[null,1.5],"b":[null]}'
    run.note(loss=math.nan)
    assert run.notes()["loss"] is None


def test_run_json_is_plain_json(run: RunFolder) -> None:
    """Other programs read the file, and standard JSON has no NaN."""
    json.loads((run.path / "run.json").read_text(), parse_constant=pytest.fail)


def test_data_folder_is_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`gossip eval RUN` needs the data folder to find the user's files."""
    monkeypatch.chdir(tmp_path)
    experiment = from_table({"data": {"recipe": "glyphs"}, "model": {"preset": "mlp"}, "node": {"data_dir": "mine"}})
    for data_dir, expected in (("", tmp_path / "mine"), ("other", tmp_path / "other")):
        for run in (
            create_folder(experiment.on_this_machine(data_dir=data_dir)),
            create_folder(experiment, data_dir=data_dir),
        ):
            assert run.notes()["data_dir"] == str(expected)


def test_history_skips_malformed_events(tmp_path: Path) -> None:
    """A job can write anything to its log, such as non-numeric times or lists as names."""
    lines = [
        {"t": t, "node": node, "event": "status"} for t, node in (("x", "a"), (10**400, "a"), (1, ["a"]), (2, "b"))
    ]
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines) + "[" * 90_000 + "\n")
    log = RunHistory(tmp_path / "events.jsonl")
    assert log.update() and list(log.nodes) == ["b"] and log.last == 2
