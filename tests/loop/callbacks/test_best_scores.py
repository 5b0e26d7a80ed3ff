"""Tests that saved checkpoints keep their rank when the members behind a pooled loss change."""

import pytest

from gossip.loop.callbacks.best_scores import ScoreHistory
from gossip.swarm.protocol.run_state.metrics import Reading


def history_of(*evaluations: dict[str, float], has_same_data: bool = True) -> ScoreHistory:
    history = ScoreHistory()
    for losses in evaluations:
        history.add([Reading(name.encode(), loss, 100) for name, loss in losses.items()], has_same_data)
    return history


def test_a_member_with_hard_data_leaves_without_making_a_worse_model_look_better() -> None:
    history = history_of({"a": 1.0, "b": 5.0}, {"a": 2.0})
    assert history.restated(3.0) == 1.0 and history.restated(7.0) == 7.0


def test_a_member_that_returns_gets_its_earlier_values_back() -> None:
    assert history_of({"a": 1.0, "b": 5.0}, {"a": 2.0}, {"a": 2.0, "b": 9.0}).restated(1.0) == 3.0


@pytest.mark.parametrize(("has_same_data", "best"), [(True, 2.0), (False, 2.5)])
def test_a_newcomer_does_not_reset_the_best_score(has_same_data: bool, best: float) -> None:
    assert history_of({"a": 1.0}, {"a": 2.0, "b": 4.0}, has_same_data=has_same_data).restated(1.0) == best


def test_only_scores_that_others_can_compare_are_proposed() -> None:
    """With own data, the first model does not know the newcomer's. With the same data, our own value is exact."""
    history = ScoreHistory()
    history.add([Reading(b"a", 1.0, 10)], has_same_data=False)
    history.add([Reading(b"a", 2.0, 10), Reading(b"b", 4.0, 10)], has_same_data=False)
    assert history.comparable(history.restated(1.0), has_same_data=False) is None
    assert history.comparable(3.0, has_same_data=False) == 3.0
    assert history.comparable(3.0, has_same_data=True) == 2.0
