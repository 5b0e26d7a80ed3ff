"""Tests of the swarm's accuracy, combined from each member's results on its own held-out samples.

A *score* is a tuple (class, correct predictions, samples), and is gossiped in a member's *status*. During training,
each member evaluates its local model. The *final evaluation* (`is_last`) uses the average of all models.
"""

import json
import random

from gossip.swarm.protocol.ending.final_eval import WAIT_S, FinalEvaluation
from gossip.swarm.protocol.interface.messages import SCORES_MAX, Phase, Score, State, Status, Update
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.run_state.scores import Scores

A, B, C = (letter * 32 for letter in (b"a", b"b", b"c"))


def receive_scores(
    membership: Membership, peer: bytes, scores: tuple[Score, ...], sequence: int = 1, **fields: object
) -> None:
    """Deliver a status of `peer` with these per-class results."""
    status = Status(sequence=sequence, phase=Phase.SETTLING, scores=scores, **fields)  # type: ignore[arg-type]
    state = State.LEFT if status.phase == Phase.DONE else State.ALIVE
    membership.on_updates(peer, (Update(peer, "h:1", incarnation=0, state=state, status=status),), now=0.0)


def test_accuracy_weights_all_members_samples_equally() -> None:
    """Each sample counts once, however often it is reported."""
    membership = Membership(A, "h:1", random.Random(1))
    scores = Scores(membership)
    assert scores.accuracy() is None
    scores.on_evaluated(((0, 8, 10),), is_last=False)
    for sequence in (1, 2):
        receive_scores(membership, B, ((0, 5, 10), (2, 3, 20)), sequence)
    assert scores.by_class() == {0: (13, 20), 2: (3, 20)}
    assert scores.accuracy() == 16 / 40


def test_many_classes_are_reported_in_rotation() -> None:
    """A status holds only a few classes, so the receiver collects them over several statuses."""
    sender = Membership(A, "h:1", random.Random(1))
    receiver = Membership(B, "h:2", random.Random(2))
    sender_scores = Scores(sender)
    receiver_scores = Scores(receiver)
    rows = tuple((label, label % 3, 3) for label in range(3 * SCORES_MAX - 5))
    sender_scores.on_evaluated(rows, is_last=False)
    for sequence in range(3):
        receive_scores(receiver, A, sender.status.scores, sequence)
        receiver_scores.by_class()
        sender_scores.publish()
    assert (
        receiver_scores.by_class()
        == sender_scores.by_class()
        == {label: (correct, samples) for label, correct, samples in rows}
    )


def test_scores_of_member_that_left_early_are_excluded() -> None:
    """Such scores belong to an outdated model. A member that left after the final evaluation still counts."""
    membership = Membership(A, "h:1", random.Random(1))
    scores = Scores(membership)
    receive_scores(membership, B, ((0, 1, 9),))
    receive_scores(membership, C, ((1, 8, 9),))
    assert scores.accuracy() == 9 / 18
    for peer, is_last in ((B, False), (C, True)):
        status = Status(sequence=5, phase=Phase.DONE, scores=((1, 8, 9),), has_last_scores=is_last)
        membership.on_updates(peer, (Update(peer, "h:1", incarnation=0, state=State.LEFT, status=status),), now=1.0)
    assert scores.by_class() == {1: (8, 9)}


def test_final_evaluation_waits_for_all_scores_until_timeout() -> None:
    """Waiting lets all members report the same accuracy. A member that hangs delays its peers by at most WAIT_S."""
    membership = Membership(A, "h:1", random.Random(1))
    evaluation = FinalEvaluation(membership)
    scores = Scores(membership)
    receive_scores(membership, B, ((0, 1, 9),))
    evaluation.begin(100.0)
    assert not evaluation.is_over(100.5)
    scores.on_evaluated(((0, 8, 10),), is_last=True)
    assert not evaluation.is_over(101.0)
    assert evaluation.is_over(100.0 + WAIT_S)
    receive_scores(membership, B, ((0, 2, 9),), sequence=2, has_last_scores=True)
    assert evaluation.is_over(102.0)


def test_final_result_excludes_scores_of_local_models() -> None:
    """A member that misses the final evaluation has only its local model's scores, which look perfect."""
    membership = Membership(A, "h:1", random.Random(1))
    scores = Scores(membership)
    receive_scores(membership, B, ((0, 5, 5), (1, 9, 9)))
    receive_scores(membership, C, ((2, 3, 4),), has_last_scores=True)
    scores.on_evaluated(((0, 8, 10),), is_last=True)
    assert scores.final_counts() == {0: (8, 10), 2: (3, 4)}
    assert scores.missing() == {0: (5, 5), 1: (9, 9)}


def test_the_final_evaluation_waits_for_all_classes_of_a_member_that_has_many() -> None:
    """The first final status holds only some classes. The stored scores of the rest still refer to the local model."""
    sender = Membership(A, "h:1", random.Random(1))
    receiver = Membership(B, "h:2", random.Random(2))
    sender_scores = Scores(sender)
    receiver_scores = Scores(receiver)
    evaluation = FinalEvaluation(receiver)
    sender.set_status(phase=Phase.SETTLING)
    labels = range(2 * SCORES_MAX + 1)
    sender_scores.on_evaluated([(label, 3, 3) for label in labels], is_last=False)
    for send in sender_scores.send_remaining([B]):
        receiver.on_updates(A, send.message.updates, now=0.0)
    sender_scores.on_evaluated([(label, 1, 3) for label in labels], is_last=True)
    receiver_scores.on_evaluated((), is_last=True)
    evaluation.begin(0.0)
    for send in sender_scores.send_remaining([B]):
        assert not evaluation.is_over(0.1) and receiver_scores.missing()
        receiver.on_updates(A, send.message.updates, now=0.1)
    assert evaluation.is_over(0.2) and sender_scores.has_sent_all
    assert receiver_scores.final_counts() == dict.fromkeys(labels, (1, 3)) and not receiver_scores.missing()


def test_scores_of_departed_members_survive_restart() -> None:
    before, after = (Membership(A, "h:1", random.Random(1)) for _ in range(2))
    receive_scores(before, B, ((1, 8, 9),))
    receive_scores(before, C, ((2, 3, 4),))
    scores = Scores(after)
    scores.restore(json.loads(json.dumps(Scores(before).state_dict())))
    receive_scores(after, C, ((2, 2, 4),), has_last_scores=True)
    scores.on_evaluated(((0, 8, 10),), is_last=True)
    assert scores.missing() == {1: (8, 9)}
