"""Somebody's own data in the form that their swarm shares."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from gossip.data.store import load_dataset
from gossip.errors import DataError, GossipError
from gossip.spec import Experiment, from_canonical
from gossip.spec.members_data import Own, begin_with, in_form, parcel


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def images(*classes: str, count: int = 10, side: int = 8, channels: int = 3) -> Own:
    """So many grey images of each class, all different."""
    pixels = np.random.default_rng(len(classes)).integers(0, 255, (count * len(classes), side, side, channels))
    return Own(data=(pixels.astype(np.uint8), np.repeat(classes, count)))


@pytest.fixture
def swarm() -> Experiment:
    return begin_with(images("cat", "dog"), ["fox", "Dogs"])


def test_what_members_are_told_is_a_form(swarm: Experiment) -> None:
    """No path, no number of samples, no file: nothing that could be fetched."""
    sent = from_canonical(swarm.canonical())
    assert sent.recipe.classes == ("cat", "dog", "fox"), "Dogs are dogs"
    assert (sent.recipe.files, sent.recipe.train_samples, sent.recipe.test_samples) == ((), 1, 1)
    assert b"cache" not in swarm.canonical()
    assert sent.hash == swarm.hash


def test_other_sizes_and_colours_are_converted(swarm: Experiment) -> None:
    """A phone's pictures and a scanner's grey ones meet in the first member's form."""
    prepared = in_form(images("Foxes", "wolf", side=20, channels=1), swarm.recipe)
    dataset = load_dataset(swarm.recipe, str(prepared.folder))
    assert dataset.train_images.shape[1:] == (8, 8, 3) and dataset.is_own
    assert len(dataset.train_labels) + len(dataset.test_labels) == 10
    assert {*dataset.train_labels.tolist(), *dataset.test_labels.tolist()} == {2}
    assert prepared.odd == ("left out, since the swarm does not have their class: 10 (wolf)",)


def test_the_first_member_s_own_data_are_not_prepared_twice(swarm: Experiment, tmp_path: Path) -> None:
    folder = Path(swarm.node.data_dir)
    assert in_form(Own(data=folder), swarm.recipe).folder == folder
    assert len([*(tmp_path / "cache").iterdir()]) == 1


def test_three_pictures_are_enough(swarm: Experiment) -> None:
    """One of them is held out; a single one cannot be both."""
    dataset = load_dataset(swarm.recipe, str(in_form(images("fox", count=3), swarm.recipe).folder))
    assert sorted([len(dataset.train_labels), len(dataset.test_labels)]) == [1, 2]
    with pytest.raises(DataError, match="only one sample"):
        in_form(images("fox", count=1), swarm.recipe)


def test_nobody_guesses_what_a_name_means(swarm: Experiment) -> None:
    """Where nobody can be asked, the error says how to answer."""
    with pytest.raises(DataError, match=r'is your class foxy what this swarm calls fox.*--as "foxy=fox"'):
        in_form(images("foxy"), swarm.recipe)
    with pytest.raises(DataError, match="no class that this swarm has; yours: wolf; the swarm's: cat, dog, fox"):
        in_form(images("wolf"), swarm.recipe)


def test_a_table_finds_the_form_s_columns(tmp_path: Path) -> None:
    """By name, whatever their order; the range is the first member's."""
    (tmp_path / "a.csv").write_text(
        "size,colour,kind\n" + "".join(f"{n},{'rg'[n % 2]},{'ab'[n % 2]}\n" for n in range(40))
    )
    (tmp_path / "b.csv").write_text("Kind;COLOUR;x;Size\n" + "".join(f"a;R;{n};{n + 20},0\n" for n in range(20)))
    swarm = begin_with(Own(data=tmp_path / "a.csv", label="kind"))
    names = [name for name, _, _ in swarm.recipe.columns or ()]
    dataset = load_dataset(swarm.recipe, str(in_form(Own(data=tmp_path / "b.csv"), swarm.recipe).folder))
    row = dict(zip(names, dataset.train_images[0].ravel().tolist(), strict=True))
    assert row["size"] > 0.5 and row["colour = r"] == 1 and row["colour = g"] == 0
    with pytest.raises(DataError, match="pictures, but this swarm trains on tables"):
        in_form(images("a"), swarm.recipe)


def test_what_was_trained_on_is_never_held_out_later(swarm: Experiment) -> None:
    """Members add pictures and start again: else the model would be tested on what it has learnt by heart."""
    pixels = np.random.default_rng(1).integers(0, 255, (90, 8, 8, 3)).astype(np.uint8)
    seen = []
    for count in (60, 90):
        own = Own(data=(pixels[:count], ["cat"] * count))
        dataset = load_dataset(swarm.recipe, str(in_form(own, swarm.recipe).folder))
        seen.append(({image.tobytes() for image in dataset.train_images}, {i.tobytes() for i in dataset.test_images}))
    assert not seen[0][0] & seen[1][1]
    assert 5 < len(seen[0][1]) < len(seen[1][1]) < 30


def test_others_see_no_word_that_tells_of_single_rows(tmp_path: Path) -> None:
    """A column of remarks is no category, though some are repeated; a rare word of a category is left out too."""
    rows = []
    for n in range(60):
        colour = "rg"[n % 2]
        remark = "see letter" if n % 4 else f"note {n}"
        rows.append(f"{n % 9},{colour},{'pale' if n < 3 else colour},{remark},{'ab'[n % 2]}")
    (tmp_path / "a.csv").write_text("\n".join(["size,colour,skin,remark,kind", *rows]))
    form = begin_with(Own(data=tmp_path / "a.csv", label="kind")).recipe
    assert [name for name, _, _ in form.columns or ()] == ["size", "colour = r", "colour = g", "skin = g", "skin = r"]


def test_another_unit_is_named(tmp_path: Path) -> None:
    """Else a clinic that measures in mg/dl would teach everybody nonsense."""
    for name, factor in (("a", 1), ("b", 39)):
        rows = "".join(f"{n % 9 * factor + 2 * factor},{'ab'[n % 2]}\n" for n in range(60))
        (tmp_path / f"{name}.csv").write_text(f"cholesterol,kind\n{rows}")
    swarm = begin_with(Own(data=tmp_path / "a.csv", label="kind"))
    odd = in_form(Own(data=tmp_path / "b.csv"), swarm.recipe).odd
    assert odd == (
        "columns unlike the swarm's; in another unit, or in other words?: 1 (cholesterol: the swarm's are 2 to 10)",
    )


def test_what_is_shared_has_something_of_every_class(swarm: Experiment) -> None:
    """1 % of ten pictures is none, and helps nobody."""
    dataset = load_dataset(swarm.recipe, swarm.node.data_dir)
    shared, count = parcel(dataset, 0.01)
    assert count == 2 and len(shared) == 2 * (8 * 8 * 3 + 2)
    assert parcel(dataset, 0.0) == (b"", 0)


def test_one_class_alone_is_no_swarm() -> None:
    with pytest.raises(GossipError, match="only the class cat; name those that others will bring"):
        begin_with(images("cat"), ["cats"])


def test_only_a_run_without_a_given_time_ends_early(swarm: Experiment, tmp_path: Path) -> None:
    """One that an earlier version has stored keeps its hash, and so can be resumed by the same command."""
    timed = begin_with(images("cat", "dog"), ["fox", "Dogs"], "10 min")
    assert from_canonical(swarm.canonical()).train.early_stop_after_s == 120
    assert b"early_stop" not in timed.canonical()
    for begun in (timed, swarm):
        (tmp_path / "spec.toml").write_text(begun.to_toml())
        assert swarm.as_begun(tmp_path / "spec.toml").hash == begun.hash
