"""Tests of what a private release contains, and of how the ledger detects a second release of the same data.

Making a release spends privacy budget. The ledger is the on-disk record of all releases. Two releases at epsilon 8
compose to a total of 12.2.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format.
"""

import shutil
from pathlib import Path

import numpy as np
import pytest

from gossip.builtin.privacy import ledger
from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.privacy.head import head_from_sums
from gossip.builtin.spec.members_data import Own, begin_with, in_form, prepare_founder_data
from gossip.builtin.spec.private_data import read_guarantee
from gossip.builtin.training.building import build_experiment_model, single_node_trainer
from gossip.data.store import load_dataset
from gossip.errors import DataError
from gossip.platforms.files import is_private
from gossip.swarm.protocol.chunks.shared_samples import SharedSamples, parcel_digest
from gossip.swarm.protocol.interface.messages import SharedList
from tests.builtin.backbones.tiny_backbone import write_photos
from tests.builtin.privacy.patients import write_patients

BUDGET = Budget(8)


def epsilon_after_release(path: Path, budget: Budget = BUDGET, label: str = "") -> float:
    """Release the data, and return the total epsilon spent on them so far."""
    prepared = prepare_founder_data(Own(data=path, budget=budget, label=label))
    return read_guarantee(prepared.recipe, prepared.folder).epsilon


@pytest.mark.slow
def test_model_trained_on_synthetic_rows_classifies_real_rows() -> None:
    path = write_patients("t.csv", 1500, extra_rows="\n".join(["50,37,Isolation,2026-01-10,ill"] * 6))
    experiment = begin_with(Own(data=path, budget=BUDGET))
    ranges = {name: (low, high) for name, low, high in experiment.recipe.columns}
    assert [name for name in ranges if "ward" in name] == ["ward = north", "ward = south"]
    assert ranges["fever"] == pytest.approx((36, 40), abs=1)
    assert "age is missing" in ranges
    data = load_dataset(experiment.recipe, experiment.node.data_dir)
    trainer = single_node_trainer(experiment, data, np.arange(len(data.train_labels)))
    trainer.set_progress(0.0, 1 / 500)
    for _ in range(500):
        trainer.step()
    real = read_guarantee(experiment.recipe, experiment.node.data_dir).held_out()
    assert trainer.model.evaluate(trainer.x, real.test_images, real.test_labels).accuracy > 0.9


def test_a_table_is_released_once_whatever_its_name_order_and_separator() -> None:
    member_data = Own(data=write_patients("t.csv"), budget=BUDGET)
    experiment = begin_with(member_data)
    assert str(in_form(member_data, experiment.recipe).folder) == experiment.node.data_dir
    header, *rows = member_data.data.read_text().splitlines()
    Path("copy.csv").write_text("\r\n".join(";".join(line.split(",")[::-1]) for line in [header, *rows[::-1]]))
    shutil.rmtree("cache")
    assert begin_with(Own(data=Path("copy.csv"), budget=BUDGET)).hash == experiment.hash
    assert len([*ledger.releases()]) == 1


def test_swarms_with_different_classes_reuse_one_release_of_the_same_photos() -> None:
    member_data = Own(data=write_photos(Path("p")), budget=BUDGET)
    assert "amber" in begin_with(member_data, ["amber"]).recipe.classes
    assert epsilon_after_release(shutil.copytree(member_data.data, Path("copy"))) == 8
    assert len([*ledger.releases()]) == 1


@pytest.mark.slow
def test_second_release_requires_sufficient_total_epsilon() -> None:
    assert (
        epsilon_after_release(write_patients("t.csv"))
        == epsilon_after_release(write_patients("others.csv", seed=1))
        == 8
    )
    Path("narrow.csv").write_text("\n".join(line.partition(",")[2] for line in Path("t.csv").read_text().splitlines()))
    fewer_rows = write_patients("part.csv", 100)
    fewer_columns = Path("narrow.csv")
    copy = write_patients("copy.csv")
    for arguments in (
        (fewer_rows,),
        (fewer_columns,),
        (fewer_rows, Budget(8, total=12)),
        (copy, BUDGET, "ward"),
        (copy, Budget(2)),
    ):
        with pytest.raises(DataError, match=r"epsilon 8 is spent.*add --epsilon \d --total-epsilon (12\.2|8\.4\d)$"):
            epsilon_after_release(*arguments)
    assert epsilon_after_release(fewer_rows, Budget(8, total=12.2)) == epsilon_after_release(Path("t.csv")) == 12.2


def test_ledger_detects_export_with_other_rows_and_columns() -> None:
    epsilon_after_release(write_patients("t.csv"))
    lines = write_patients("later.csv", 700).read_text().splitlines()
    Path("later.csv").write_text("\n".join(line.rpartition(",")[0] for line in lines))
    with pytest.raises(DataError, match="--total-epsilon"):
        epsilon_after_release(Path("later.csv"), label="ward")


def test_class_or_column_name_from_single_row_is_refused() -> None:
    with pytest.raises(DataError, match="fewer than 5 samples: rabies"):
        epsilon_after_release(write_patients("t.csv", extra_rows="30,39,north,2026-01-10,rabies"))
    rows = (f"P{n},1961-04-{10 + n % 9},{'FM'[n % 2]},{('ill', 'well')[n % 3 > 0]}" for n in range(60))
    Path("bare.csv").write_text("\n".join(["Eve,1950-01-02,X,ill", *rows]))
    with pytest.raises(DataError, match="look like a row's values"):
        epsilon_after_release(Path("bare.csv"), label="4")
    assert not [*ledger.releases()]


@pytest.mark.slow
@pytest.mark.parametrize("cell", ["", "7", "2026-03-01", "yes"])
def test_column_with_single_value_is_not_published(cell: str) -> None:
    header, first, *rest = write_patients("t.csv").read_text().splitlines()
    Path("t.csv").write_text("\n".join([f"{header},died", f"{first},{cell}", *(f"{row}," for row in rest)]))
    assert b"died" not in begin_with(Own(data=Path("t.csv"), budget=BUDGET)).canonical()


def test_ledger_detects_overlap_of_one_photo() -> None:
    epsilon_after_release(write_photos(Path("p")))
    shutil.copy("p/red/0-0.jpg", write_photos(Path("q"), seed=1) / "blue")
    with pytest.raises(DataError, match="--total-epsilon"):
        epsilon_after_release(Path("q"))


def test_release_is_refused_if_ledger_is_damaged_or_unwritable(monkeypatch: pytest.MonkeyPatch) -> None:
    epsilon_after_release(write_photos(Path("p")))
    (file,) = ledger.ledger_folder().glob("*.release")
    assert is_private(file)
    file.write_bytes(file.read_bytes()[:100])
    with pytest.raises(DataError, match="budget is unknown"):
        epsilon_after_release(Path("p"))
    monkeypatch.setenv("XDG_STATE_HOME", str(file))
    with pytest.raises(DataError, match="nothing is released"):
        epsilon_after_release(Path("p"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "count", "epsilon", "warnings"),
    [("photos", 30, 8, 0), ("photos", 5, 0.001, 1), ("table", 1200, 8, 0), ("table", 24, 0.01, 1), ("table", 60, 8, 1)],
)
def test_few_samples_get_a_warning_before_the_release(kind: str, count: int, epsilon: float, warnings: int) -> None:
    path = write_photos(Path("p"), count=count) if kind == "photos" else write_patients("t.csv", count)
    messages = []
    begin_with(Own(data=path, budget=Budget(epsilon), say=lambda line: messages.append((line, [*ledger.releases()]))))
    # The ledger must still be empty when each warning is printed.
    assert [releases for line, releases in messages if "points of accuracy" in line] == [[]] * warnings


def test_head_from_sums_resists_one_dishonest_member() -> None:
    """Three members each send one class's feature sum. A fourth sends sums 60 times as large, with wrong labels.

    The last argument of `head_from_sums` is the number of members. A result of None means "keep the trained head".
    """
    experiment = begin_with(Own(data=write_photos(Path("p"))))
    model = build_experiment_model(experiment)
    recipe = experiment.recipe
    means = np.eye(3, 24, dtype="<f4")
    labels = np.arange(3, dtype="<u2")
    honest_sums = [means[n].tobytes() + labels[n].tobytes() for n in range(3)]
    forged_sums = (60 * means).tobytes() + np.roll(labels, 1).tobytes()
    accurate_head = head_from_sums(model, recipe, model.init(0), [*honest_sums, forged_sums], 4)
    assert model.evaluate(accurate_head, means.reshape(3, *recipe.shape), labels).accuracy == 1
    assert head_from_sums(model, recipe, accurate_head, honest_sums, 4) is None, "an accurate trained head is kept"
    assert head_from_sums(model, recipe, -accurate_head, [*honest_sums, b"x"], 4) is not None
    assert head_from_sums(model, recipe, accurate_head, [forged_sums], 2) is None


def test_class_sums_count_once_per_member() -> None:
    """Only a peer's latest sums count. A copy of the local sums and the sums of a banned peer are ignored."""
    shared = SharedSamples([b"ours", b"first", b"second"], 0, is_private=True)
    for peer, payload in ((b"a", b"first"), (b"a", b"second"), (b"b", b"ours"), (b"banned", b"first")):
        shared.on_list(peer, SharedList((), parcel_digest(payload)), 0.0)
    assert sorted(shared.class_sums([b"a", b"b"])) == [b"ours", b"second"]


def test_ledger_lock_does_not_translate_unrelated_os_errors() -> None:
    """Printing a warning to a closed pipe must not be reported as an unwritable ledger."""
    with pytest.raises(BrokenPipeError), ledger.locked():
        raise BrokenPipeError


def test_failures_to_write_and_to_read_the_ledger_have_different_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_write(*args: object, **kwargs: object) -> None:
        raise OSError("disk full")

    monkeypatch.setattr(ledger, "write_atomically", fail_to_write)
    with pytest.raises(DataError, match="cannot be recorded"):
        epsilon_after_release(write_patients("t.csv"))
    (ledger.ledger_folder() / "folder.release").mkdir()
    with pytest.raises(DataError, match=r"folder\.release: cannot be read"):
        epsilon_after_release(Path("t.csv"))
