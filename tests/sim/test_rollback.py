"""Tests the owner's rollback command, which returns a swarm to an earlier checkpoint."""

from __future__ import annotations

import pytest

from gossip.protocol.interface.messages import Command, Phase
from gossip.sim.swarm import SWARM, SimNode, SimSwarm, SwarmSettings

SEED = 31
CLIENT = b"c" * 32  # key of the owner's client, which connects but is not a member
AGAIN_S = 20.0  # time allowed for all nodes to resume training


def swarm_of(count: int, seed: int = SEED) -> SimSwarm:
    """Start a swarm whose nodes save a checkpoint every five seconds and keep all of them."""
    swarm = SimSwarm(seed, SwarmSettings(every_steps=100))
    for number in range(count):
        swarm.add(f"n{number}", ("n0",) if number else ()).disk.earlier = []
    assert swarm.run(60, lambda: swarm.views_agree() and are_training(swarm))
    return swarm


def are_training(swarm: SimSwarm) -> bool:
    return all(node.node.phase == Phase.TRAINING for node in swarm.alive())


def roll_back(swarm: SimSwarm, to: float, at: str = "n0") -> Command:
    """Send node `via` the command to roll back to the virtual time `target_s`, and return the command."""
    command = swarm.owner.command(SWARM, int(swarm.world.now() * 1000), "rollback", str(int(to)))
    swarm.tell(at, command, CLIENT)
    return command


def is_back(swarm: SimSwarm, count: int, command: Command) -> bool:
    """Return whether exactly `count` nodes are training and have all applied this rollback."""
    nodes = swarm.alive()
    return (
        len(nodes) == count
        and are_training(swarm)
        and all(n.node.membership.rolled_back == command.sequence for n in nodes)
    )


def clock_of(node: SimNode) -> float:
    return node.node.progress.reading[0]


@pytest.mark.slow
def test_all_members_go_back_with_the_swarms_clock() -> None:
    """Each member restores its own checkpoint. Progress, which otherwise never decreases, must follow."""
    swarm = swarm_of(6)
    swarm.run(20)
    to, then = swarm.world.now(), [clock_of(node) for node in swarm.alive()]
    swarm.run(70)
    late = max(clock_of(node) for node in swarm.alive())
    command = roll_back(swarm, to)
    assert swarm.run(AGAIN_S, lambda: is_back(swarm, 6, command) and swarm.views_agree())
    after_s = swarm.world.now() - command.sequence / 1000
    per_s = (late - min(then)) / 70
    for node in swarm.alive():
        assert min(then) - 6 * per_s <= clock_of(node) <= max(then) + after_s * per_s < late / 2
    swarm.run(20)
    assert are_training(swarm) and swarm.views_agree()
    assert max(clock_of(node) for node in swarm.alive()) < late / 2 + 20 * per_s


@pytest.mark.slow
def test_a_member_that_was_away_does_not_bring_the_bad_state_back() -> None:
    """Its checkpoint is ahead of the rolled-back swarm, and would normally be preferred."""
    swarm = swarm_of(5)
    swarm.run(10)
    to = swarm.world.now()
    swarm.run(90)
    swarm.kill("n4")
    worst = swarm.nodes["n4"].disk.steps
    command = roll_back(swarm, to)
    assert swarm.run(AGAIN_S, lambda: is_back(swarm, 4, command))
    swarm.run(10)
    swarm.restart("n4")
    assert swarm.run(AGAIN_S, lambda: is_back(swarm, 5, command) and swarm.views_agree())
    swarm.run(10)
    assert all(node.node.life.done.steps < worst / 2 for node in swarm.alive())
    assert all(node.node.membership.rolled_back == command.sequence for node in swarm.alive())


def test_a_member_without_a_checkpoint_that_old_gets_the_state_from_others() -> None:
    """One member joins after the rollback's target time, and another right after the rollback."""
    swarm = swarm_of(4)
    swarm.run(10)
    to = swarm.world.now()
    swarm.run(15)
    swarm.add("late", ("n1",)).disk.earlier = []
    assert swarm.run(20, lambda: are_training(swarm))
    swarm.run(15)
    command = roll_back(swarm, to, at="late")
    assert swarm.run(AGAIN_S, lambda: is_back(swarm, 5, command))
    assert swarm.nodes["late"].said("state_received")
    swarm.add("later", ("n2",))
    assert swarm.run(AGAIN_S, lambda: is_back(swarm, 6, command) and swarm.views_agree())
    assert not swarm.nodes["later"].said("rolled_back")


@pytest.mark.slow
def test_two_halves_of_a_split_go_back_one_after_the_other() -> None:
    """The side that hears of the rollback late is ahead, but its model must not be preferred."""
    swarm = swarm_of(6)
    swarm.run(10)
    to = swarm.world.now()
    swarm.run(40)
    swarm.cut(("n0", "n1", "n2"), ("n3", "n4", "n5"))
    swarm.run(20)
    command = roll_back(swarm, to)
    swarm.run(30)
    ahead = min(clock_of(swarm.nodes[name]) for name in ("n3", "n4", "n5"))
    swarm.network.heal()
    assert swarm.run(60, lambda: is_back(swarm, 6, command) and swarm.views_agree())
    assert all(clock_of(node) < 0.8 * ahead for node in swarm.alive())


def test_a_checkpoint_that_either_of_two_rollbacks_undoes_is_never_used() -> None:
    """The member is offline for both rollbacks. Only the first one undoes its newest checkpoint."""
    swarm = swarm_of(4)
    swarm.run(10)
    first_to = swarm.world.now()
    swarm.run(20)
    swarm.kill("n3")  # its newest checkpoint is from the stretch that the first rollback undoes
    roll_back(swarm, first_to)
    swarm.run(20)
    second_to = swarm.world.now()
    swarm.run(20)
    command = roll_back(swarm, second_to)
    assert swarm.run(AGAIN_S, lambda: is_back(swarm, 3, command))
    back = swarm.restart("n3")
    assert swarm.run(AGAIN_S, lambda: is_back(swarm, 4, command))
    assert back.said("rolled_back") and all(
        old.saved_at <= first_to or old.saved_at > second_to for old in swarm.nodes["n3"].disk.earlier
    )
