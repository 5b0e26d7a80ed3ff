"""Tests of encoding a joining member's table with the columns of the first member's table.

Each member has its own table. The swarm's recipe describes the columns and ranges that all members use.
"""

from pathlib import Path

import msgspec
import numpy as np
import pytest

from gossip.builtin.spec import Experiment
from gossip.builtin.spec.members_data import Own, begin_with, in_form, serialise_shared_samples
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset, load_dataset


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def write_clinic(path: Path, age_max: int, seed: int, wards: tuple[str, ...] = ("north", "south")) -> Own:
    """Write a table of patients aged 18 to `age_max`, in which those over 60 have the label "high"."""
    rng = np.random.default_rng(seed)
    ages = rng.uniform(18, age_max, 300)
    rows = [f"{age:.1f},{rng.normal(70, 8):.1f},{rng.choice(wards)},{'high' if age > 60 else 'low'}" for age in ages]
    path.write_text("\n".join(["age,pulse,ward,label", *rows]))
    return Own(data=path)


@pytest.fixture
def swarm(tmp_path: Path) -> Experiment:
    return begin_with(write_clinic(tmp_path / "young.csv", 40, 1), ["high"])


def load_as_member(swarm: Experiment, member_data: Own) -> Dataset:
    return load_dataset(swarm.recipe, str(in_form(member_data, swarm.recipe).folder))


def test_a_class_beyond_the_first_members_range_is_learnt(swarm: Experiment, tmp_path: Path) -> None:
    """If ages were clipped to 40, those from 41 to 90 would be equal, and 3 in 10 rows would be misclassified."""
    data = load_as_member(swarm, write_clinic(tmp_path / "all.csv", 90, 2))
    model = build_experiment_model(swarm)
    x = model.init(1)
    gradient = np.zeros(model.dim, np.float32)
    for _ in range(400):
        model.loss_and_grad(x, data.train_images, data.train_labels, gradient)
        x -= 0.05 * gradient
    assert model.evaluate(x, data.test_images, data.test_labels).accuracy > 0.92


def test_compatible_table_gives_no_warnings(swarm: Experiment, tmp_path: Path) -> None:
    """The second table has only one ward. That constant column causes no warning, because the swarm's model uses it."""
    assert in_form(write_clinic(tmp_path / "same.csv", 40, 3), swarm.recipe).warning_lines == ()
    assert in_form(write_clinic(tmp_path / "older.csv", 90, 4, ("south",)), swarm.recipe).warning_lines == ()


def test_warnings_count_every_lost_cell_and_column(swarm: Experiment, tmp_path: Path) -> None:
    ages = ["old"] * 8 + [""] * 3 + [str(20 + n % 9) for n in range(11, 40)]
    rows = [f"{ages[n]},{70 + n % 7},{'east' if n < 4 else 'north'},{n % 5},low" for n in range(40)]
    (tmp_path / "b.csv").write_text("\n".join(["age,pulse,ward,weight,label", *rows]))
    assert in_form(Own(data=tmp_path / "b.csv"), swarm.recipe).warning_lines == (
        "cells of age that are not a number, treated as missing: 8 (old), 20 % of the rows",
        "missing cells of age, of which the swarm's first table had few or none: 3 (empty), 7.5 % of the rows",
        "cells of ward with a word that the swarm does not know, all treated alike: 4 (east), 10 % of the rows",
        "columns that the swarm does not use, left out: 1 (weight)",
    )


def test_legacy_recipe_encodes_as_uint8_and_reports_clipping(swarm: Experiment, tmp_path: Path) -> None:
    uint8_recipe = msgspec.structs.replace(swarm.recipe, format="own")
    member_data = write_clinic(tmp_path / "all.csv", 90, 2)
    load_as_member(swarm, member_data)  # the cache must not confuse the float32 and uint8 versions
    prepared = in_form(member_data, uint8_recipe)
    assert load_dataset(uint8_recipe, str(prepared.folder)).train_images.dtype == np.uint8
    assert len(prepared.warning_lines) == 1 and prepared.warning_lines[0].startswith(
        "cells of age that are clipped to 18 to 40"
    )


def test_trainer_accepts_shared_features_unless_nan_or_huge(swarm: Experiment, tmp_path: Path) -> None:
    """Features from a peer are floats and may be NaN or huge. Training on such values would make the model diverge."""
    local_data = load_dataset(swarm.recipe, swarm.node.data_dir)
    peer_data = load_as_member(swarm, write_clinic(tmp_path / "all.csv", 90, 2))
    trainer = Trainer(
        swarm.train, 1, build_experiment_model(swarm), local_data, np.arange(len(local_data.train_labels)), order_seed=1
    )
    content, count = serialise_shared_samples(peer_data, 0.1)
    for payload in (np.float32("nan").tobytes() + content[4:], np.float32(1e9).tobytes() + content[4:], content):
        trainer.add_shared_samples(payload)
    accepted_rows = trainer._dataset.train_images[len(local_data.train_labels) :]
    assert len(accepted_rows) == count and {row.tobytes() for row in accepted_rows} <= {
        row.tobytes() for row in peer_data.train_images
    }
