"""Members with data of their own leave or crash: what the others' result says, and what their model still knows."""

from __future__ import annotations

from own_data_swarm import HELD_OUT, OwnDataSwarm

from gossip.history import accuracy_note


def three_members(seed: int = 1, time_s: float = 30.0) -> OwnDataSwarm:
    swarm = OwnDataSwarm(seed, time_s)
    swarm.bring("a", "cat", "owl")
    swarm.bring("b", "dog")
    swarm.bring("c", "fox", "dog")
    return swarm


def test_a_result_names_what_it_could_not_test() -> None:
    """The only foxes and half of the dogs have left, and nobody ever had a wolf."""
    swarm = three_members(time_s=8.0)
    swarm.run(4.0)
    swarm.stop("c")
    swarm.run_to_the_end()
    for name in "ab":
        result = swarm.result(name)
        assert {*result["by_class"]} == {"cat", "dog", "owl"} and result["accuracy_of"] == "common_model"
        missing = {label: each["samples"] for label, each in result["untested"].items()}
        assert missing == {"dog": HELD_OUT, "fox": HELD_OUT, "wolf": 0}
        assert accuracy_note(result) == "not tested: fox, wolf; tested in part: dog"
    assert accuracy_note(swarm.result("c")) == "only this member's copy, on its own samples; not tested: cat, owl, wolf"
    assert {status["accuracy_of"] for status in swarm.nodes["a"].said("status")} == {"own_copies"}


def test_a_member_that_crashes_after_its_first_steps_is_known_to_be_missing() -> None:
    """The first regular evaluation of an hour's run is due after 90 seconds."""
    swarm = three_members(time_s=3600.0)
    swarm.run(3.0)
    swarm.kill("c")
    swarm.run(0.5)
    assert swarm.result("a")["untested"]["fox"]["samples"] == HELD_OUT


def test_nothing_is_missing_where_all_stay() -> None:
    swarm = three_members(time_s=5.0)
    swarm.bring("d", "wolf")
    swarm.run_to_the_end()
    for name in "abcd":
        assert swarm.result(name)["looked_at"] == 6 * HELD_OUT and not accuracy_note(swarm.result(name))
