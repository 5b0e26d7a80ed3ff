"""Tests for the warning that the averaged model does far worse on one member's samples than on the others'.

A score is (class index, correct predictions, samples).
"""

import random
from typing import Any

import numpy as np
import pytest

from gossip.builtin.runs.class_report import class_notes
from gossip.builtin.runs.own_errors import worse_on_own
from gossip.builtin.runs.pooled_accuracy import member_data_metrics
from gossip.swarm.protocol.interface.messages import Phase, Score, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.scores import Scores

CLASSES = ("sick", "well")


def member_result(own: tuple[Score, ...], others: tuple[Score, ...], *, are_final: bool = True) -> dict[str, Any]:
    """Return the accuracy fields of a member with the scores `own`, whose only peer reports the scores `others`."""
    membership = Membership(b"a" * 32, "h:1", random.Random(1))
    peer = b"b" * 32
    status = Status(sequence=1, phase=Phase.SETTLING, scores=others, has_last_scores=are_final)
    membership.on_updates(peer, (Update(peer, "h:2", 0, State.ALIVE, status),), 0.0)
    scores = Scores(membership)
    scores.on_evaluated(own, is_last=True)
    return member_data_metrics(scores, CLASSES, 0.0, {label for label, _, _ in own})


def test_only_the_member_with_swapped_labels_is_warned() -> None:
    swapped = ((0, 0, 8), (1, 0, 14))
    others = ((0, 160, 166), (1, 76, 77))
    fields = member_result(swapped, others)
    assert fields["worse_on_own"]["well"] == {"right": 0, "samples": 14, "others_right": 76, "others_samples": 77}
    counts, causes = class_notes(fields)[-2:]
    assert "sick (0 of 8 right, against 160 of 166)" in counts and "swapped" in causes
    assert not member_result(others, swapped)["worse_on_own"]
    # Scores that are not final come from each member's local model, so they cannot be compared.
    assert not member_result(swapped, others, are_final=False)["worse_on_own"]


@pytest.mark.parametrize(
    ("own", "others"),
    [
        (((0, 0, 40),), ((1, 99, 100),)),  # a class that nobody else has
        (((0, 0, 2),), ((0, 90, 100),)),  # too few samples to be significant
        (((0, 800, 1000),), ((0, 950, 1000),)),  # the difference is significant, but too small to report
    ],
)
def test_no_warning_without_a_large_and_significant_gap(own: tuple[Score, ...], others: tuple[Score, ...]) -> None:
    fields = member_result(own, others)
    assert not fields["worse_on_own"] and "your samples" not in "".join(class_notes(fields))


def test_false_alarm_rate_is_low_with_iid_data() -> None:
    # Draw 2,000 pairs of correct counts for 8 local and 100 other samples, both with a true accuracy of 70 %.
    draws = np.random.default_rng(1).binomial((8, 100), 0.7, (2000, 2)).tolist()
    assert sum(bool(worse_on_own({0: (a, 8)}, {0: (a + b, 108)}, CLASSES)) for a, b in draws) <= 4
