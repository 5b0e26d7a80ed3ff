"""Tests for the warnings about class imbalance and about models that do not beat the majority baseline.

The input of `class_report` maps each class to (correct predictions, held-out samples). "Skewed" means imbalanced.
"""

import numpy as np

from gossip.builtin.runs.class_report import class_lines, class_notes, class_report, score_to_rank
from gossip.builtin.runs.pooled_accuracy import pooled_accuracy_fields


def test_majority_predictor_is_reported() -> None:
    result = class_report({"ill": (0, 30), "well": (570, 570)})
    assert result["balanced_accuracy"] == 0.5
    assert class_lines(result) == [
        "classes  balanced accuracy 50.0%, the mean over the classes; the lowest is ill (0 of 30)",
        "         the model is not measurably better than always answering well (95.0%)",
        "         never predicted correctly: ill (0 of 30)",
    ]


def test_one_correct_rare_sample_does_not_beat_the_majority_baseline() -> None:
    report = class_report({"ill": (1, 30), "well": (570, 570)})["class_report"]
    assert report["beats_majority"] is False and report["never_predicted"] == []


def test_model_that_finds_rare_class_beats_majority_baseline_despite_lower_accuracy() -> None:
    result = class_report({"ill": (21, 30), "well": (399, 570)})
    assert result["class_report"]["beats_majority"] is True
    assert "always answering well has an accuracy of 95.0%, and a balanced accuracy of 50.0%" in class_notes(result)[1]


def test_chance_accuracy_and_missed_classes_are_reported_without_skew() -> None:
    assert class_notes(class_report({"a": (52, 100), "b": (51, 100)})) == [
        "the model is not measurably better than always answering a (50.0%)"
    ]
    assert class_notes(class_report({"a": (99, 100), "b": (98, 100), "c": (0, 90)})) == [
        "never predicted correctly: c (0 of 90)"
    ]


def test_ordinary_results_have_no_warnings() -> None:
    """This includes mild skew, a tiny test set, and a test set with a single class."""
    assert not class_notes(class_report({"died": (95, 110), "survived": (45, 68)}))
    assert not class_notes(class_report({"a": (2, 2), "b": (2, 2), "c": (0, 2), "d": (2, 2)}))
    assert not class_notes(class_report({"cat": (40, 40)}))
    assert class_report({}) == {} and not class_notes({})


def test_a_class_without_held_out_samples_is_named() -> None:
    result = class_report({"ill": (0, 0), "well": (570, 570)})
    assert class_notes(result) == ["not tested, since no held-out sample has the class: ill"]


def test_pooled_accuracy_includes_a_class_report() -> None:
    result = pooled_accuracy_fields({0: (0, 30), 1: (570, 570)}, ("ill", "well"), own_accuracy=1.0)
    assert result["balanced_accuracy"] == 0.5 and result["class_report"]["never_predicted"] == ["ill"]


def test_models_are_ranked_by_balanced_accuracy_if_classes_are_skewed() -> None:
    """A result from an older version has no class report, and is ranked by its plain accuracy."""
    majority = {"accuracy": 0.95, **class_report({"ill": (0, 30), "well": (570, 570)})}
    useful = {"accuracy": 0.7, **class_report({"ill": (21, 30), "well": (399, 570)})}
    assert score_to_rank(majority) < score_to_rank(useful) < score_to_rank({"accuracy": 0.8})


def test_sampling_noise_is_not_reported_as_skew() -> None:
    """Balanced classes get unequal test counts, because each sample is held out at random with probability 0.2."""

    def is_skewed(*samples: int) -> bool:
        return class_report({str(n): (count, count) for n, count in enumerate(samples)})["class_report"]["is_skewed"]

    for classes in (2, 10, 100):
        runs = np.random.RandomState(0).binomial(20, 0.2, (200, classes)).clip(1).tolist()
        assert sum(is_skewed(*counts) for counts in runs) <= 4
    assert is_skewed(1, 19) and is_skewed(500, 9500), "5 % positive rows"
    assert is_skewed(5, *[60] * 99), "one rare class among many"
