"""Tests that calibration recovers known probabilities, and that pooled summaries agree with pooled samples."""

import math

import numpy as np
import pytest

from gossip.builtin.models.calibration import UNCALIBRATED, Summary, fit, pooled_auc, probability_metrics
from gossip.swarm.protocol.interface.messages import SUMMARY_BYTES_MAX

OFFSETS = np.array([0.0, -math.log(20)])


def overconfident(samples: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the logits of a model that is three times too sure, and takes a rare class for a common one."""
    rng = np.random.default_rng(0)
    margins = rng.normal(0, 1.5, samples)
    labels = (rng.random(samples) < 1 / (1 + np.exp(-margins - OFFSETS[1]))).astype(np.uint16)
    return np.column_stack([np.zeros(samples), 3 * margins]), labels


def test_fit_recovers_the_temperature_and_the_real_shares() -> None:
    logits, labels = overconfident(20_000)
    calibration, loss = fit([Summary.of(logits, labels, OFFSETS, is_weighted=True)], OFFSETS)
    assert (calibration.scale, calibration.offsets[1]) == pytest.approx((1 / 3, OFFSETS[1]), rel=0.05)
    assert np.exp(calibration.log_probabilities(logits))[:, 1].mean() == pytest.approx(labels.mean(), rel=0.03)
    assert loss == pytest.approx(probability_metrics(logits, labels, calibration)["log_loss"], abs=0.003)


def test_members_summaries_give_what_their_pooled_samples_would() -> None:
    """Each member has one class, so none has an AUC of its own."""
    logits, labels = overconfident(3_000)
    parts = [Summary.of(logits[labels == n], labels[labels == n], OFFSETS, is_weighted=True).encode() for n in (0, 1)]
    summaries = list(map(Summary.decode, parts))
    together, _ = fit(summaries, OFFSETS)
    pooled, _ = fit([Summary.of(logits, labels, OFFSETS, is_weighted=True)], OFFSETS)
    assert (together.scale, *together.offsets) == pytest.approx((pooled.scale, *pooled.offsets), rel=0.03)
    assert pooled_auc(summaries) == pytest.approx(probability_metrics(logits, labels, together)["auc"], abs=0.005)
    assert pooled_auc(summaries[:1]) is None and len(parts[0]) <= SUMMARY_BYTES_MAX


def test_few_samples_change_little_and_an_unweighted_model_gets_no_offsets() -> None:
    logits, labels = np.array([[3.0, 0.0]] * 8 + [[0.0, 3.0]]), np.array([0] * 8 + [1])
    calibration, _ = fit([Summary.of(logits, labels, OFFSETS, is_weighted=False)], OFFSETS)
    assert 1 <= calibration.scale < 1.2 and calibration.offsets == ()


def test_metrics_match_a_calculation_by_hand() -> None:
    logits = np.column_stack([np.zeros(4), [-1.0, 0.0, 0.0, 1.0]])
    metrics = probability_metrics(logits, np.array([0, 0, 1, 1]), UNCALIBRATED)
    assert metrics == pytest.approx({"log_loss": (math.log(2) + math.log(1 + 1 / math.e)) / 2, "auc": 3.5 / 4})
    assert probability_metrics(logits * np.nan, np.array([0, 0, 1, 1]), UNCALIBRATED) == {}


def test_damaged_summaries_are_skipped() -> None:
    good = Summary.of(*overconfident(50), OFFSETS, is_weighted=True).encode()
    assert not any(map(Summary.decode, (b"", good[:-1], bytes(4) + good[4:])))
