"""Tests that a table's model gives true probabilities, and that `--init` continues it. Trains without a network."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.result import mean_model
from gossip.builtin.runs.trained_model import TrainedModel, open_model
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.builtin.training.building import single_node_trainer
from gossip.commands.data import suggest_experiment
from gossip.data.store import load_dataset
from gossip.errors import DataError
from gossip.swarm.protocol.interface.events import SetSwarmClasses

pytestmark = pytest.mark.slow
STEPS = 2_000


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def patients(name: str, rows: int, seed: int, offset: float = 0.0, *, with_fever: bool = False) -> np.ndarray:
    """Write a table whose risk follows from three of eight columns, and return its labels."""
    rng = np.random.default_rng(seed)
    values = rng.normal(size=(rows, 8))
    risks = 1 / (1 + np.exp(-offset - 1.2 * values[:, :3].sum(1)))
    labels = np.where(rng.random(rows) < risks, "ill", "well").astype(object)
    if with_fever:
        values[::4, 0] += 6
        labels[::4] = "fever"
    lines = (",".join([*(f"{value:.2f}" for value in row), label]) for row, label in zip(values, labels, strict=True))
    Path(name).write_text("\n".join(["a,b,c,d,e,f,g,h,outcome", *lines]))
    return labels


def train(table: str, init: str = "") -> tuple[TrainedModel, dict[str, Any]]:
    experiment = suggest_experiment(Path(table), 1, "", init, {})
    dataset = load_dataset(experiment.recipe, experiment.node.data_dir)
    trainer = single_node_trainer(experiment, dataset, np.arange(len(dataset.train_labels)))
    for step in range(STEPS):
        trainer.progress = step / STEPS
        trainer.step()
    run = create_folder(experiment, Path(table).with_suffix(""))
    result = mean_model(experiment, run, [trainer.x], trainer.model, dataset)
    return open_model(run.path), result


def accuracy(model: TrainedModel, labels: np.ndarray) -> float:
    return float(np.mean(np.array(model.predict("next.csv", warn=False)[0]) == labels))


def test_small_table_gets_nearly_the_true_probabilities() -> None:
    """The true risks have a log loss of 0.45."""
    patients("small.csv", 400, 1)
    labels = patients("next.csv", 3_000, 2)
    model, result = train("small.csv")
    assert model.evaluate("next.csv", labels == "well").loss < 0.5
    assert 0.35 < result["log_loss"] < 0.6 and 0.75 < result["auc"] < 0.95


def test_rare_class_is_found_at_its_real_risk_also_after_more_training() -> None:
    patients("old.csv", 4_000, 1, offset=-5)
    assert np.sum(patients("new.csv", 80, 4, offset=-5) == "ill") < 5
    is_ill = patients("next.csv", 5_000, 2, offset=-5) == "ill"
    for model in (train("old.csv")[0], train("new.csv", "old")[0]):
        answers, probabilities = model.predict("next.csv", warn=False)
        assert probabilities[:, 0].mean() == pytest.approx(is_ill.mean(), rel=0.3)
        assert np.mean(np.array(answers)[is_ill] == "ill") > 0.6


def test_few_new_rows_erase_nothing_and_a_new_class_is_added(capsys: Any) -> None:
    patients("old.csv", 3_000, 1)
    patients("new.csv", 100, 2)
    labels = patients("next.csv", 3_000, 3)
    old, new = train("old.csv")[0], train("new.csv", "old")[0]
    assert accuracy(new, labels) > accuracy(old, labels) - 0.01 and new.columns == old.columns

    patients("third.csv", 160, 5, with_fever=True)
    third = train("third.csv", "new")[0]
    assert third.classes == ("ill", "well", "fever") and "added to the model: fever" in capsys.readouterr().out
    assert accuracy(third, patients("next.csv", 3_000, 3, with_fever=True)) > accuracy(old, labels) - 0.02

    Path("wide.csv").write_text(
        Path("new.csv").read_text().replace("\n", ",7\n").replace("outcome,7", "outcome,bmi") + ",8"
    )
    suggest_experiment(Path("wide.csv"), 1, "", "old", {})
    assert "columns that the model does not use, left out: 1 (bmi)" in capsys.readouterr().out

    Path("one.csv").write_text(Path("new.csv").read_text().replace("ill", "flu").replace("well", "flu"))
    with pytest.raises(DataError, match="only the class flu, which the model does not know"):
        train("one.csv", "old")


def diseases(name: str, counts: list[int], seed: int) -> np.ndarray:
    """Write a table with so many rows of four overlapping classes, and return its labels."""
    rng = np.random.default_rng(seed)
    classes = rng.permutation(np.repeat(range(4), counts))
    values = 1.9 * np.eye(4, 6)[classes] + rng.normal(size=(len(classes), 6))
    labels = np.array(["asthma", "cold", "flu", "measles"])[classes]
    lines = (",".join([*(f"{value:.2f}" for value in row), label]) for row, label in zip(values, labels, strict=True))
    Path(name).write_text("\n".join(["a,b,c,d,e,f,outcome", *lines]))
    return labels


@pytest.mark.soak_except("300", "4000")
@pytest.mark.parametrize("added", [300, 2_000, 4_000])
def test_added_class_with_most_rows_leaves_room_for_the_old_ones(added: int, capsys: Any) -> None:
    """The best possible accuracy is 80 % in each class."""
    diseases("old.csv", [1_000, 1_000, 1_000, 0], 1)
    diseases("new.csv", [10, 10, 10, added], 2)
    labels = diseases("next.csv", [500] * 4, 3)
    train("old.csv")
    is_right = np.array(train("new.csv", "old")[0].predict("next.csv", warn=False)[0]) == labels
    assert is_right[labels != "measles"].mean() > 0.7 and is_right[labels == "measles"].mean() > 0.65
    said = capsys.readouterr().out
    assert "few samples of asthma (10), cold (10), flu (10)" in said and "keeps what it has learnt" not in said

    diseases("ample.csv", [40, 40, 40, added], 4)
    suggest_experiment(Path("ample.csv"), 1, "", "old", {})
    said = capsys.readouterr().out
    assert "keeps what it has learnt" in said and "few samples" not in said

    diseases("lacking.csv", [40, 40, 0, added], 4)
    suggest_experiment(Path("lacking.csv"), 1, "", "old", {})
    said = capsys.readouterr().out
    assert "lack flu, so the model cannot learn how that differs" in said and "keeps what it has learnt" not in said


def test_members_decay_follows_the_rows_of_all_and_reveals_none() -> None:
    patients("own.csv", 500, 1)
    experiment = begin_with(Own(data=Path("own.csv")))
    dataset = load_dataset(experiment.recipe, experiment.node.data_dir)
    trainer = single_node_trainer(experiment, dataset, np.arange(len(dataset.train_labels)))
    assert experiment.train.weight_decay == 0.003
    assert trainer.optimizer.extra_decay + 0.003 == pytest.approx(9 / 400, rel=0.1)
    trainer.set_swarm_classes(SetSwarmClasses({0: 200, 1: 200}, {0: 0.5, 1: 0.5}, 4.0, 400.0))
    assert trainer.optimizer.extra_decay + 0.003 == pytest.approx(9 / 1600, rel=0.1)
