"""Tests the results and models of the remaining members after a member with its own data leaves or crashes.

A class is *untested* if no remaining member has held-out samples of it. *Retention* keeps the model from forgetting a
class that no remaining member trains on.
"""

from collections.abc import Callable

import pytest
from own_data_swarm import CLASSES, HELD_OUT, OwnDataSwarm

from gossip.builtin.spec.members_data import serialise_shared_samples
from gossip.node.history import accuracy_note


def three_members(seed: int = 1, time_s: float = 30.0) -> OwnDataSwarm:
    swarm = OwnDataSwarm(seed, time_s)
    swarm.add_member("a", "cat", "owl")
    swarm.add_member("b", "dog")
    swarm.add_member("c", "fox", "dog")
    return swarm


@pytest.mark.slow
def test_result_lists_untested_classes() -> None:
    """The departed member held all fox samples and half of the dog samples. No member has wolf samples."""
    swarm = three_members(time_s=8.0)
    swarm.run(4.0)
    swarm.stop("c")
    swarm.run_to_the_end()
    # "accuracy_of" names the evaluated model: the average of all members ("common_model"), or their local models.
    for name in "ab":
        result = swarm.result(name)
        assert {*result["by_class"]} == {"cat", "dog", "owl"} and result["accuracy_of"] == "common_model"
        missing = {label: entry["samples"] for label, entry in result["untested"].items()}
        assert missing == {"dog": HELD_OUT, "fox": HELD_OUT, "wolf": 0}
        assert accuracy_note(result) == "not tested: fox, wolf; tested in part: dog"
    assert accuracy_note(swarm.result("c")) == "only this member's copy, on its own samples; not tested: cat, owl, wolf"
    assert {status["accuracy_of"] for status in swarm.nodes["a"].events_named("status")} == {"own_copies"}


def test_classes_of_early_crashed_member_are_reported_untested() -> None:
    """The crash comes before the first regular evaluation, which in a one-hour run is due after 90 seconds."""
    swarm = three_members(time_s=3600.0)
    swarm.run(3.0)
    swarm.kill("c")
    swarm.run(0.5)
    assert swarm.result("a")["untested"]["fox"]["samples"] == HELD_OUT


@pytest.mark.slow
def test_no_class_is_untested_if_all_members_stay() -> None:
    swarm = three_members(time_s=5.0)
    swarm.add_member("d", "wolf")
    swarm.run_to_the_end()
    # "looked_at" counts the evaluated held-out samples. The four members have six classes' worth between them.
    for name in "abcd":
        assert swarm.result(name)["looked_at"] == 6 * HELD_OUT and not accuracy_note(swarm.result(name))
        assert not swarm.nodes[name].events_named("classes_absent")


@pytest.mark.soak_except("stop")
@pytest.mark.parametrize(
    "depart",
    [
        OwnDataSwarm.stop,
        pytest.param(OwnDataSwarm.kill, marks=pytest.mark.slow),
        pytest.param(lambda swarm, name: swarm.pause(name, 1e4), marks=pytest.mark.slow, id="freeze"),
    ],
)
def test_model_keeps_the_class_of_a_departed_member(depart: Callable[[OwnDataSwarm, str], None]) -> None:
    """A member whose process hangs is detected only after seconds, when the model has already forgotten its class."""
    swarm = three_members(time_s=20.0)
    swarm.run(6.0)
    depart(swarm, "c")
    swarm.run(40.0)
    for name in "ab":
        assert swarm.nodes[name].events_named("classes_absent") == [{"labels": [CLASSES.index("fox")]}]
        assert swarm.class_accuracy(name, "fox") > 0.85
        assert min(swarm.class_accuracy(name, label) for label in ("cat", "dog", "owl")) > 0.9


@pytest.mark.slow
def test_newcomer_retains_absent_class_and_learns_its_own() -> None:
    swarm = OwnDataSwarm(time_s=24.0)
    for name, label in zip("abc", ("cat", "dog", "fox"), strict=True):
        swarm.add_member(name, label)
    swarm.run(6.0)
    swarm.stop("c")
    swarm.run(3.0)
    swarm.add_member("d", "owl")
    swarm.run_to_the_end()
    assert min(swarm.class_accuracy("d", label) for label in ("cat", "dog", "fox", "owl")) > 0.8


@pytest.mark.slow
def test_retention_ends_when_a_newcomer_has_the_absent_class() -> None:
    swarm = three_members()
    swarm.run(3.0)
    swarm.stop("c")
    swarm.run(1.0)
    assert swarm.trainers["a"].retention.labels.size
    swarm.add_member("d", "fox")
    swarm.run(3.0)
    assert not any(swarm.trainers[name].retention.labels.size for name in "abd")
    assert swarm.nodes["a"].events_named("classes_absent")[-1] == {"labels": []}


def test_retention_is_not_applied_to_class_with_shared_samples() -> None:
    """Retention removes a class from the softmax, which would give its shared samples a huge loss."""
    swarm = OwnDataSwarm()
    swarm.add_member("a", "cat")
    trainer = swarm.trainers["a"]
    fox = CLASSES.index("fox")
    owl = CLASSES.index("owl")
    trainer.retain((fox, owl))
    trainer.add_shared_samples(serialise_shared_samples(swarm.samples(["fox"], 1), 0.1)[0])
    assert trainer.retention.labels.tolist() == [owl]
