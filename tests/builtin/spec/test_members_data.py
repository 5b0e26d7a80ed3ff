"""Tests of converting a member's own data to the classes and input format of its swarm.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format. The swarm's recipe describes that format, and all members
see it.
"""

from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.spec import Experiment, from_canonical
from gossip.builtin.spec.members_data import Own, begin_with, in_form, serialise_shared_samples
from gossip.data.store import load_dataset
from gossip.errors import DataError, GossipError


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def images(*classes: str, count: int = 10, side: int = 8, channels: int = 3) -> Own:
    """Return `count` random images of each class."""
    pixels = np.random.default_rng(len(classes)).integers(0, 255, (count * len(classes), side, side, channels))
    return Own(data=(pixels.astype(np.uint8), np.repeat(classes, count)))


@pytest.fixture
def swarm() -> Experiment:
    return begin_with(images("cat", "dog"), ["fox", "Dogs"])


def test_shared_experiment_has_no_paths_or_sample_counts(swarm: Experiment) -> None:
    """Other members must learn nothing with which they could fetch the data."""
    public_experiment = from_canonical(swarm.canonical())
    assert public_experiment.recipe.classes == ("cat", "dog", "fox"), "'Dogs' is matched to 'dog'"
    assert (
        public_experiment.recipe.files,
        public_experiment.recipe.train_samples,
        public_experiment.recipe.test_samples,
    ) == ((), 1, 1)
    assert b"cache" not in swarm.canonical()
    assert public_experiment.hash == swarm.hash


def test_other_sizes_and_colours_are_converted(swarm: Experiment) -> None:
    """Larger, grey images are converted to the size and colours of the first member's images."""
    prepared = in_form(images("Foxes", "wolf", side=20, channels=1), swarm.recipe)
    dataset = load_dataset(swarm.recipe, str(prepared.folder))
    assert dataset.train_images.shape[1:] == (8, 8, 3)
    assert dataset.is_own
    assert len(dataset.train_labels) + len(dataset.test_labels) == 10
    assert {*dataset.train_labels.tolist(), *dataset.test_labels.tolist()} == {2}
    assert prepared.warning_lines == ("left out, since the swarm does not have their class: 10 (wolf)",)


def test_prepared_folder_is_not_prepared_again(swarm: Experiment, tmp_path: Path) -> None:
    folder = Path(swarm.node.data_dir)
    assert in_form(Own(data=folder), swarm.recipe).folder == folder
    assert len([*(tmp_path / "cache").iterdir()]) == 1


def test_member_can_join_with_three_pictures_but_not_one(swarm: Experiment) -> None:
    """One picture is held out. A single picture cannot serve for both training and testing."""
    dataset = load_dataset(swarm.recipe, str(in_form(images("fox", count=3), swarm.recipe).folder))
    assert sorted([len(dataset.train_labels), len(dataset.test_labels)]) == [1, 2]
    with pytest.raises(DataError, match="only one sample"):
        in_form(images("fox", count=1), swarm.recipe)


def test_ambiguous_or_unknown_class_name_raises(swarm: Experiment) -> None:
    """Without an interactive user, the error names the option that maps the class."""
    with pytest.raises(DataError, match=r'is your class foxy what this swarm calls fox.*--as "foxy=fox"'):
        in_form(images("foxy"), swarm.recipe)
    with pytest.raises(DataError, match="no class that this swarm has; yours: wolf; the swarm's: cat, dog, fox"):
        in_form(images("wolf"), swarm.recipe)


def test_table_columns_are_matched_by_name(tmp_path: Path) -> None:
    """The order of the columns does not matter, and values are scaled by the first member's range."""
    (tmp_path / "a.csv").write_text(
        "size,colour,kind\n" + "".join(f"{n},{'rg'[n % 2]},{'ab'[n % 2]}\n" for n in range(40))
    )
    (tmp_path / "b.csv").write_text("Kind;COLOUR;x;Size\n" + "".join(f"a;R;{n};{n + 20},0\n" for n in range(20)))
    swarm = begin_with(Own(data=tmp_path / "a.csv", label="kind"))
    names = [name for name, _, _ in swarm.recipe.columns or ()]
    dataset = load_dataset(swarm.recipe, str(in_form(Own(data=tmp_path / "b.csv"), swarm.recipe).folder))
    row = dict(zip(names, dataset.train_images[0].ravel().tolist(), strict=True))
    assert row["size"] > 0.5
    assert row["colour = r"] == 1
    assert row["colour = g"] == 0
    with pytest.raises(DataError, match="pictures, but this swarm trains on tables"):
        in_form(images("a"), swarm.recipe)


def test_training_samples_are_not_held_out_after_data_grow(swarm: Experiment) -> None:
    """Members add pictures and restart. The model must not then be tested on samples that it has memorised."""
    pixels = np.random.default_rng(1).integers(0, 255, (90, 8, 8, 3)).astype(np.uint8)
    train_sets = []
    test_sets = []
    for count in (60, 90):
        member_data = Own(data=(pixels[:count], ["cat"] * count))
        dataset = load_dataset(swarm.recipe, str(in_form(member_data, swarm.recipe).folder))
        train_sets.append({image.tobytes() for image in dataset.train_images})
        test_sets.append({image.tobytes() for image in dataset.test_images})
    assert not train_sets[0] & test_sets[1]
    assert 5 < len(test_sets[0]) < len(test_sets[1]) < 30


def test_recipe_omits_values_that_could_identify_rows(tmp_path: Path) -> None:
    """A column of remarks is dropped even if some remarks repeat, and so is a rare value of a categorical column."""
    rows = []
    for n in range(60):
        colour = "rg"[n % 2]
        remark = "see letter" if n % 4 else f"note {n}"
        rows.append(f"{n % 9},{colour},{'pale' if n < 3 else colour},{remark},{'ab'[n % 2]}")
    (tmp_path / "a.csv").write_text("\n".join(["size,colour,skin,remark,kind", *rows]))
    recipe = begin_with(Own(data=tmp_path / "a.csv", label="kind")).recipe
    assert [name for name, _, _ in recipe.columns or ()] == ["size", "colour = r", "colour = g", "skin = g", "skin = r"]


def test_column_in_another_unit_is_reported(tmp_path: Path) -> None:
    """Otherwise a clinic that measures in mg/dl would corrupt the common model unnoticed."""
    for name, factor in (("a", 1), ("b", 39)):
        rows = "".join(f"{n % 9 * factor + 2 * factor},{'ab'[n % 2]}\n" for n in range(60))
        (tmp_path / f"{name}.csv").write_text(f"cholesterol,kind\n{rows}")
    swarm = begin_with(Own(data=tmp_path / "a.csv", label="kind"))
    warnings = in_form(Own(data=tmp_path / "b.csv"), swarm.recipe).warning_lines
    assert warnings == (
        "columns whose values differ from the swarm's, perhaps in their unit or category names: "
        "1 (cholesterol: the swarm's are 2 to 10)",
    )


def test_shared_samples_include_every_class(swarm: Experiment) -> None:
    """The count is rounded up, since 1 % of ten pictures would be none."""
    dataset = load_dataset(swarm.recipe, swarm.node.data_dir)
    payload, count = serialise_shared_samples(dataset, 0.01)
    # One sample per class, each with 8 x 8 x 3 pixel values and a two-byte label.
    assert count == 2
    assert len(payload) == 2 * (8 * 8 * 3 + 2)
    assert serialise_shared_samples(dataset, 0.0) == (b"", 0)


def test_founding_a_swarm_with_one_class_raises() -> None:
    with pytest.raises(GossipError, match="only the class cat; list the classes that other members will add"):
        begin_with(images("cat"), ["cats"])


def test_early_stopping_is_enabled_only_without_an_explicit_duration(swarm: Experiment, tmp_path: Path) -> None:
    """Experiments saved by earlier versions have no early stopping, and must keep their hash to be resumable."""
    timed_experiment = begin_with(images("cat", "dog"), ["fox", "Dogs"], "10 min")
    assert from_canonical(swarm.canonical()).train.early_stop_after_s == 120
    assert b"early_stop" not in timed_experiment.canonical()
    for stored_experiment in (timed_experiment, swarm):
        (tmp_path / "spec.toml").write_text(stored_experiment.to_toml())
        assert swarm.as_begun(tmp_path / "spec.toml").hash == stored_experiment.hash
