"""Tests class weighting on imbalanced data, from the automatically suggested settings to the reported result.

`is_own` marks a member's private data, as opposed to a data set that all members share.
"""

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from numpy.typing import NDArray

import gossip
from gossip.apps.sweep.trial import TrialEvaluation, run_trial
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.result import mean_model, save_best_if_diverged
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.builtin.spec.own_data import experiment_for
from gossip.builtin.training.audit import Claims, Judge
from gossip.builtin.training.batches import Batches
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.codec.work import Work
from gossip.commands.evaluate import evaluate_run
from gossip.data.augmentation import Augmentation
from gossip.data.store import Dataset, load_dataset
from gossip.node.folder import RunFolder

KEY = b"\x01" * 32


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))


def patient_table(every: int = 20) -> tuple[NDArray[np.float64], list[str]]:
    """Return a table in which one row in `every` is "ill". Ill rows have higher values, but the classes overlap."""
    is_ill = np.arange(2_000) % every == 0
    rows = np.random.RandomState(1).normal(0.7 * is_ill[:, None], 1.0, (len(is_ill), 2))
    return rows, ["ill" if ill else "well" for ill in is_ill]


def train(experiment: Experiment, steps: int) -> Trainer:
    dataset = load_dataset(experiment.recipe)
    rows = experiment.indices_of(0, dataset.train_labels)
    order_seed = int.from_bytes(KEY[:4], "big")
    trainer = Trainer(
        experiment.train, experiment.seed, build_experiment_model(experiment), dataset, rows, order_seed=order_seed
    )
    for step in range(steps):
        trainer.progress = step / steps
        trainer.step()
    return trainer


def make_dataset(*samples: int, is_own: bool = False) -> Dataset:
    """Return a data set with these sample counts per class. Each image is its row index, modulo 256."""
    labels = np.repeat(np.arange(len(samples)), samples).astype(np.uint16)
    images = np.arange(len(labels)).astype(np.uint8).reshape(-1, 1, 1, 1)
    return Dataset(images, labels, images, labels, is_own=is_own)


def make_batches(dataset: Dataset, class_weights: str, rows: Any = None) -> Batches:
    rows = np.arange(len(dataset.train_labels)) if rows is None else rows
    return Batches(
        dataset, rows, batch_max=2_000, order_seed=3, augmentation=Augmentation(), class_weights=class_weights
    )


def test_an_epoch_has_equally_many_samples_of_each_class() -> None:
    """A class with only two samples is assumed to be mislabelled, and is not weighted.

    Every sample of the class with ten samples must appear in the epoch.
    """
    images, labels = make_batches(make_dataset(10, 900, 88, 2), "balanced").next(1_000, 0)
    assert np.bincount(labels, minlength=4) == pytest.approx([333, 333, 333, 1], abs=1)
    assert set(images[labels == 0].ravel().tolist()) == set(range(10))


def test_a_shard_is_weighted_by_the_whole_data_set() -> None:
    """The whole data set is balanced, so other shards make up for this shard's skew."""
    _, labels = make_batches(make_dataset(500, 500), "balanced", np.arange(510)).next(510, 0)
    assert np.bincount(labels).tolist() == [500, 10]


@pytest.mark.parametrize("samples", [(200, 0, 0), (0, 120, 80), (200, 200, 2)])
def test_member_with_balanced_classes_trains_as_without_weights(samples: tuple[int, ...]) -> None:
    """The few shared samples of other classes are not repeated either, since the model would memorise them."""
    dataset = make_dataset(*samples, is_own=True)
    grown = dataset.with_extra_samples(np.zeros((6, 1, 1, 1), np.uint8), np.array([0, 0, 1, 1, 2, 2], np.uint16))
    weighted, plain = make_batches(dataset, "auto"), make_batches(dataset, "none")
    for batches in (weighted, plain):
        batches.take(grown, 6)
    assert np.array_equal(weighted.next(2_000, 0)[0], plain.next(2_000, 0)[0])


def test_by_default_only_a_members_own_data_are_weighted() -> None:
    minority_shares = [
        make_batches(make_dataset(950, 50, is_own=is_own), "auto").next(1_000, 0)[1].mean() for is_own in (True, False)
    ]
    assert minority_shares == pytest.approx([0.5, 0.05], abs=0.01)


@pytest.mark.parametrize(
    ("swarm_counts", "share"), [({0: 900, 1: 800}, 0.05), ({0: 800, 1: 200}, 0.174), ({0: 999, 1: 9}, 0.5)]
)
def test_class_is_oversampled_only_to_the_extent_that_it_is_rare_across_members(
    swarm_counts: dict[int, int], share: float
) -> None:
    batches = make_batches(make_dataset(950, 50, is_own=True), "auto")
    batches.on_swarm_classes(swarm_counts)
    batches.next(1_000, 0)  # finish the current epoch, since new weights apply from the next epoch
    assert batches.next(1_000, 1)[1].mean() == pytest.approx(share, abs=0.002)


def test_periodic_evaluation_includes_a_very_rare_class() -> None:
    labels = (np.arange(5_000) % 1_000 == 1).astype(np.uint16)
    rows = np.zeros((len(labels), 1, 2, 1), np.uint8)
    experiment = begin_with(Own(data=patient_table()))
    dataset = Dataset(rows, labels, rows, labels, is_own=True)
    evaluation = Trainer(
        experiment.train, 1, build_experiment_model(experiment), dataset, np.arange(len(labels)), order_seed=1
    ).evaluate(full=False)
    assert [samples for _, _, samples in evaluation.scores] == [4_995, 5] and evaluation.balanced == 0.5
    assert evaluation.common is not None and evaluation.common[0] == 0.5, "early stopping watches the balanced accuracy"


def test_hyperparameter_sweep_ranks_by_balanced_accuracy() -> None:
    def score(class_weights: str) -> float:
        evaluations: list[TrialEvaluation] = []
        trainer = train(experiment_for(*patient_table(), nodes=1, changes={"train.class_weights": class_weights}), 0)
        run_trial(trainer, 10_000, evaluations.append, lambda: False, is_balanced=True)
        return evaluations[-1].accuracy

    assert score("balanced") > score("none") + 0.1


def test_class_weights_are_suggested_and_hashed_only_for_skewed_data() -> None:
    """Version 0.3.0 refuses an experiment with an unknown setting, so `class_weights` is included only if needed."""
    pictures = np.random.RandomState(1).randint(0, 256, (60, 10, 10, 3), np.uint8)
    assert experiment_for(pictures, np.arange(60) < 6).train.class_weights == "balanced"
    assert b'"class_weights":"balanced"' in experiment_for(*patient_table()).canonical()
    mild = experiment_for(*patient_table(every=3))
    assert b"class_weights" not in mild.canonical() and mild.train.weight_decay == round(9 / 1_600, 4)
    assert b"class_weights" not in begin_with(Own(data=patient_table())).canonical()


@pytest.mark.parametrize("is_own", [False, True])
def test_run_started_without_class_weights_keeps_its_settings_when_resumed(tmp_path: Path, is_own: bool) -> None:
    rows = np.random.RandomState(1).normal(size=(200, 4)), np.arange(200) < 20
    current = begin_with(Own(data=rows)) if is_own else experiment_for(*rows)
    old = msgspec.structs.replace(
        current,
        train=msgspec.structs.replace(current.train, class_weights="auto", weight_decay=0.003, prior_precision=0.0),
    )
    stored = tmp_path / "spec.toml"
    stored.write_text(old.to_toml().replace('class_weights = "auto"\n', "").replace("prior_precision = 0.0\n", ""))
    assert current.hash != old.hash == current.as_begun(stored).hash
    stored.write_text(current.to_toml())
    assert current.as_begun(stored) == current


def test_training_with_class_weights_can_be_verified_by_an_audit() -> None:
    experiment = experiment_for(*patient_table(), nodes=1)
    work = train(experiment, 600).collect_audit_evidence(5)
    assert isinstance(work, Work)
    judge = Judge(
        experiment, build_experiment_model(experiment), load_dataset(experiment.recipe), np.random.default_rng(1)
    )
    verdict = judge.judge(KEY, work, 5, Claims(progress=1.0))
    assert verdict.outcome == "sound", verdict


def test_eval_reports_missed_rare_class_and_model_with_best_balanced_accuracy_is_saved(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An averaged model that always predicts the majority class has the highest accuracy, but must not be saved."""
    experiment = experiment_for(*patient_table(), nodes=1)
    unweighted = experiment_for(*patient_table(), nodes=1, changes={"train.class_weights": "none"})
    good, majority = train(experiment, 400), train(unweighted, 400)
    model = good.model
    dataset = load_dataset(experiment.recipe)
    run = create_folder(experiment, tmp_path / "run")

    result = mean_model(experiment, run, [majority.x[: model.dim]], model, dataset)
    report = evaluate_run(str(run.path), "")
    assert report["accuracy"] == 0.95 and report["class_report"] == result["class_report"]
    assert "never predicted correctly: ill (0 of 20)" in capsys.readouterr().out

    result["nodes"] = [{"id": "n0", "accuracy": good.evaluate_probe().accuracy}]
    result |= save_best_if_diverged(result, experiment, run, {"n0": good.x[: model.dim]}, model, dataset)
    assert result["balanced_accuracy"] == evaluate_run(str(run.path), "")["balanced_accuracy"] > 0.6
    assert result["class_report"]["never_predicted"] == []


@pytest.mark.slow
def test_live_run_learns_rare_class_and_reports_balanced_accuracy(tmp_path: Path) -> None:
    run = gossip.train(patient_table(), {"train.samples": 30_000}, nodes=2, folder=tmp_path / "run")
    assert run.balanced_accuracy is not None and run.balanced_accuracy > 0.6
    assert "the lowest is" in run.class_notes[0]
    for node in run.nodes:
        assert RunFolder(run.folder / "nodes" / node["id"]).notes()["result"]["class_report"]["is_skewed"]


def test_one_small_class_is_weighted_only_in_a_large_enough_data_set() -> None:
    labels = np.repeat(np.arange(4), [70, 70, 30, 10])
    rows = np.random.RandomState(1).normal(size=(len(labels), 4))
    assert experiment_for(rows, labels).train.class_weights == "auto"
    assert experiment_for(np.tile(rows, (4, 1)), np.tile(labels, 4)).train.class_weights == "balanced"
