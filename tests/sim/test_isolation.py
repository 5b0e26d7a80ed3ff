"""Tests that a node which loses all its links reports being cut off, and counts only its own progress.

`cut_off_from` is the number of members that an isolated node cannot reach, and 0 otherwise.
"""

import pytest
from test_swarm import all_train, describe_swarm, start_swarm

from gossip.node.result import node_result
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.ending.stopping import ENDED_BY_MAJORITY
from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.isolation import CUT_OFF_DELAY_S, END_WITH_PEERS_AFTER_S
from gossip.swarm.protocol.newcomers.joining import RUN_ENDED_DURING_DOWNLOAD

# Nodes average their models rarely, to keep the tests fast.
RARE_EXCHANGES = SwarmSettings(every_steps=400, checkpoint_every_s=1.0)


def star_swarm(leaf_count: int, settings: SwarmSettings = RARE_EXCHANGES) -> SimSwarm:
    """Start a swarm of one reachable hub and `leaf_count` nodes that can link only to the hub."""
    swarm = SimSwarm(4, settings)
    swarm.add("hub")
    names = [f"h{number}" for number in range(leaf_count)]
    for number, name in enumerate(names):
        swarm.addresses[name] = ""
        swarm.add(name, ("hub",))
        swarm.cut((name,), tuple(names[:number]))  # prevents hole punching between leaves
    assert swarm.run(20, lambda: swarm.views_agree() and all_train(swarm)), describe_swarm(swarm)
    swarm.run(3)
    return swarm


def make_result(node: SimNode, outcome: str) -> dict[str, object]:
    metrics = {"samples": 0, "accuracy": 0.0, "looked_at": 10, "longest_gap_s": 0.0, "failed_share": 0.0}
    return node_result(
        "n", node.node, node.ledger, outcome=outcome, why="", steps=node.node.lifecycle.last_report.steps, **metrics
    )


def cut_off_nodes(swarm: SimSwarm) -> list[str]:
    return [
        node.name for node in swarm.nodes.values() if node.events_named("cut_off") or node.node.membership.cut_off_from
    ]


@pytest.mark.parametrize("departure", ["kill", "stop"])
def test_losing_the_hub_cuts_off_every_leaf(departure: str) -> None:
    swarm = star_swarm(6)
    getattr(swarm, departure)("hub")
    swarm.run(CUT_OFF_DELAY_S + 0.5)
    lost_members = 6 if departure == "kill" else 5
    assert [node.events_named("cut_off") for node in swarm.alive()] == [[{"members": lost_members}]] * 6
    swarm.run(1.5)
    leaf = swarm.nodes["h0"]
    before = leaf.events_named("status")[-1]
    swarm.run(10)
    after = leaf.events_named("status")[-1]
    assert (before["members"], after["members"], after["cut_off_from"]) == (1, 1, lost_members)
    assert after["swarm_samples"] - before["swarm_samples"] <= 1.1 * (after["samples"] - before["samples"])
    assert leaf.node.progress.training_members == 1
    expected_deaths = 1 if departure == "kill" else 0
    assert len(leaf.events_named("member_dead")) == expected_deaths, "only the hub may be declared dead"


def test_node_reports_its_reconnection_and_counts_peers_again() -> None:
    swarm = start_swarm(3, settings=RARE_EXCHANGES)
    swarm.cut(("n2",), ("n0", "n1"))
    isolated_node = swarm.nodes["n2"]
    assert swarm.run(10, lambda: bool(isolated_node.events_named("cut_off"))), describe_swarm(swarm)
    assert isolated_node.events_named("cut_off") == [{"members": 2}] and cut_off_nodes(swarm) == ["n2"]
    swarm.network.heal()
    assert swarm.run(20, swarm.views_agree), describe_swarm(swarm)
    swarm.run(2)
    assert len(isolated_node.events_named("reconnected")) == 1
    assert isolated_node.events_named("status")[-1]["members"] == 3
    assert isolated_node.node.membership.status.cut_off_from == 0


def test_cut_off_state_survives_restart_and_appears_in_result() -> None:
    swarm = star_swarm(2, SwarmSettings(every_steps=400, checkpoint_every_s=1.0, time_s=20.0))
    swarm.kill("hub")
    swarm.run(4)
    swarm.stop("h1")
    swarm.restart("h1")
    assert swarm.run(60, lambda: not swarm.alive()), describe_swarm(swarm)
    for name in ("h0", "h1"):
        node = swarm.nodes[name].node
        assert node.ending.has_begun and node.membership.cut_off_from == 2
        assert make_result(swarm.nodes[name], "finished")["outcome"] == "cut off"


def test_founder_is_not_cut_off_after_peers_leave_cleanly() -> None:
    swarm = star_swarm(2)
    swarm.stop("h0")
    swarm.stop("h1")
    swarm.run(5)
    assert not cut_off_nodes(swarm)
    swarm.stop("hub")
    swarm.restart("hub")
    swarm.run(20)
    assert swarm.nodes["hub"].node.phase == Phase.TRAINING and not cut_off_nodes(swarm)


def test_founder_is_not_cut_off_by_a_crashing_newcomer() -> None:
    swarm = SimSwarm(4, RARE_EXCHANGES)
    founder = swarm.add("n0")
    swarm.run(5)
    swarm.add("n1", ("n0",))
    assert swarm.run(5, lambda: bool(founder.events_named("member_alive")))
    swarm.kill("n1")
    swarm.run(10)
    assert founder.events_named("member_dead") and not cut_off_nodes(swarm)


def test_members_that_end_one_after_the_other_are_not_cut_off() -> None:
    """Losing links at the normal end of a run must not count as being cut off.

    This holds even if a member never learns that its peers have finished, or if one peer crashes shortly before the
    end.
    """
    swarm = star_swarm(6, SwarmSettings(every_steps=400, time_s=12.0))
    swarm.run(20, lambda: swarm.nodes["hub"].node.progress.run_s > 9.0)
    swarm.kill("h5")
    assert swarm.run(30, lambda: not swarm.alive()), describe_swarm(swarm)
    assert not cut_off_nodes(swarm)


def end_run_on_node(swarm: SimSwarm, name: str) -> None:
    """Make one node consider the run complete, while the others' progress lags far behind."""
    swarm.nodes[name].node.progress.samples_total = 1


def test_lagging_members_end_the_run_when_their_only_neighbour_ends_it() -> None:
    """When the hub ends the run, the leaves must end too.

    Otherwise each leaf would do all the remaining training alone.
    """
    swarm = star_swarm(3)
    end_run_on_node(swarm, "hub")
    assert swarm.run(20, lambda: not swarm.alive()), describe_swarm(swarm)
    assert not cut_off_nodes(swarm) and ENDED_BY_MAJORITY in swarm.nodes["h0"].events_named("leaving")[0]["why"]


def test_newcomer_gives_up_when_its_last_neighbour_has_ended_the_run() -> None:
    """The newcomer knows other members that hold a model, but cannot reach any of them."""
    swarm = star_swarm(2)
    # Exhaust the hub's upload allowance, so that it cannot send the model to the newcomer.
    swarm.nodes["hub"].node.pacing.bucket.is_in_debt = lambda *_, **__: True  # type: ignore[method-assign]
    swarm.addresses["late"] = ""
    newcomer = swarm.add("late", ("hub",))
    swarm.cut(("late",), ("h0", "h1"))
    end_run_on_node(swarm, "hub")
    assert swarm.run(20, lambda: not newcomer.alive), describe_swarm(swarm)
    assert newcomer.events_named("leaving")[0]["why"] == RUN_ENDED_DURING_DOWNLOAD
    assert make_result(newcomer, "left")["accuracy"] is None


def test_single_peer_cannot_end_the_founders_run() -> None:
    swarm = star_swarm(1)
    end_run_on_node(swarm, "h0")
    assert swarm.run(15, lambda: not swarm.nodes["h0"].alive), describe_swarm(swarm)
    swarm.run(END_WITH_PEERS_AFTER_S + 2)
    assert swarm.nodes["hub"].node.phase == Phase.TRAINING


def test_nodes_that_are_stopped_together_are_not_cut_off() -> None:
    swarm = star_swarm(3)
    for name in list(swarm.nodes):
        swarm.stop(name)
        swarm.run(CUT_OFF_DELAY_S / 4)
    assert not cut_off_nodes(swarm)
