"""Tests the owner's rollback command, which returns a swarm to an earlier checkpoint.

A node's *progress* is its estimate of the samples that all members have trained on.
"""

import pytest

from gossip.sim.swarm import SWARM, SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface.messages import Command, Phase

SEED = 31
CLIENT = b"c" * 32  # key of the owner's client, which connects but is not a member
RESUME_TIMEOUT_S = 20.0  # time allowed for all nodes to resume training


def start_swarm(count: int, seed: int = SEED) -> SimSwarm:
    """Start a swarm whose nodes save a checkpoint every five seconds and keep all of them."""
    swarm = SimSwarm(seed, SwarmSettings(every_steps=100))
    for number in range(count):
        swarm.add(f"n{number}", ("n0",) if number else ()).disk.checkpoints = []
    assert swarm.run(60, lambda: swarm.views_agree() and are_training(swarm))
    return swarm


def are_training(swarm: SimSwarm) -> bool:
    return all(node.node.phase == Phase.TRAINING for node in swarm.alive())


def roll_back(swarm: SimSwarm, target_s: float, via: str = "n0") -> Command:
    """Send node `via` the command to roll back to the virtual time `target_s`, and return the command."""
    command = swarm.owner.command(SWARM, int(swarm.world.now() * 1000), "rollback", str(int(target_s)))
    swarm.deliver_message(via, command, CLIENT)
    return command


def has_rolled_back(swarm: SimSwarm, count: int, command: Command) -> bool:
    """Return whether exactly `count` nodes are training and have all applied this rollback."""
    nodes = swarm.alive()
    return (
        len(nodes) == count
        and are_training(swarm)
        and all(n.node.membership.rolled_back == command.sequence for n in nodes)
    )


def progress_samples(node: SimNode) -> float:
    return node.node.progress.estimated_progress[0]


@pytest.mark.slow
def test_rollback_rewinds_progress_on_all_members() -> None:
    """Each member restores its own checkpoint. Progress, which otherwise never decreases, must be rewound too."""
    swarm = start_swarm(6)
    swarm.run(20)
    target_s = swarm.world.now()
    target_samples = [progress_samples(node) for node in swarm.alive()]
    swarm.run(70)
    peak_samples = max(progress_samples(node) for node in swarm.alive())
    command = roll_back(swarm, target_s)
    assert swarm.run(RESUME_TIMEOUT_S, lambda: has_rolled_back(swarm, 6, command) and swarm.views_agree())
    # The command's sequence number is its time in milliseconds.
    seconds_since_rollback = swarm.world.now() - command.sequence / 1000
    samples_per_s = (peak_samples - min(target_samples)) / 70
    for node in swarm.alive():
        assert (
            min(target_samples) - 6 * samples_per_s
            <= progress_samples(node)
            <= max(target_samples) + seconds_since_rollback * samples_per_s
            < peak_samples / 2
        )
    swarm.run(20)
    assert are_training(swarm) and swarm.views_agree()
    assert max(progress_samples(node) for node in swarm.alive()) < peak_samples / 2 + 20 * samples_per_s


@pytest.mark.soak
def test_offline_member_does_not_undo_rollback() -> None:
    """The offline member's checkpoint is ahead of the rolled-back swarm, so it would normally be preferred."""
    swarm = start_swarm(5)
    swarm.run(10)
    target_s = swarm.world.now()
    swarm.run(90)
    swarm.kill("n4")
    undone_steps = swarm.nodes["n4"].disk.steps
    command = roll_back(swarm, target_s)
    assert swarm.run(RESUME_TIMEOUT_S, lambda: has_rolled_back(swarm, 4, command))
    swarm.run(10)
    swarm.restart("n4")
    assert swarm.run(RESUME_TIMEOUT_S, lambda: has_rolled_back(swarm, 5, command) and swarm.views_agree())
    swarm.run(10)
    assert all(node.node.lifecycle.last_report.steps < undone_steps / 2 for node in swarm.alive())
    assert all(node.node.membership.rolled_back == command.sequence for node in swarm.alive())


@pytest.mark.slow
def test_member_without_old_checkpoint_downloads_model() -> None:
    """One member joins after the rollback's target time, and another right after the rollback."""
    swarm = start_swarm(4)
    swarm.run(10)
    target_s = swarm.world.now()
    swarm.run(15)
    swarm.add("late", ("n1",)).disk.checkpoints = []
    assert swarm.run(20, lambda: are_training(swarm))
    swarm.run(15)
    command = roll_back(swarm, target_s, via="late")
    assert swarm.run(RESUME_TIMEOUT_S, lambda: has_rolled_back(swarm, 5, command))
    assert swarm.nodes["late"].events_named("state_received")
    swarm.add("later", ("n2",))
    assert swarm.run(RESUME_TIMEOUT_S, lambda: has_rolled_back(swarm, 6, command) and swarm.views_agree())
    assert not swarm.nodes["later"].events_named("rolled_back")


@pytest.mark.slow
def test_rollback_reaches_other_side_of_partition() -> None:
    """The side that hears of the rollback late is ahead, but its model must not be preferred."""
    swarm = start_swarm(6)
    swarm.run(10)
    target_s = swarm.world.now()
    swarm.run(40)
    swarm.cut(("n0", "n1", "n2"), ("n3", "n4", "n5"))
    swarm.run(20)
    command = roll_back(swarm, target_s)
    swarm.run(30)
    leading_samples = min(progress_samples(swarm.nodes[name]) for name in ("n3", "n4", "n5"))
    swarm.network.heal()
    assert swarm.run(60, lambda: has_rolled_back(swarm, 6, command) and swarm.views_agree())
    assert all(progress_samples(node) < 0.8 * leading_samples for node in swarm.alive())


@pytest.mark.slow
def test_checkpoint_that_either_of_two_rollbacks_undoes_is_never_used() -> None:
    """The member is offline for both rollbacks. Only the first rollback undoes its newest checkpoint."""
    swarm = start_swarm(4)
    swarm.run(10)
    first_target_s = swarm.world.now()
    swarm.run(20)
    swarm.kill("n3")  # its newest checkpoint is from the period that the first rollback undoes
    roll_back(swarm, first_target_s)
    swarm.run(20)
    second_target_s = swarm.world.now()
    swarm.run(20)
    command = roll_back(swarm, second_target_s)
    assert swarm.run(RESUME_TIMEOUT_S, lambda: has_rolled_back(swarm, 3, command))
    restarted_node = swarm.restart("n3")
    assert swarm.run(RESUME_TIMEOUT_S, lambda: has_rolled_back(swarm, 4, command))
    assert restarted_node.events_named("rolled_back") and all(
        checkpoint.saved_at <= first_target_s or checkpoint.saved_at > second_target_s
        for checkpoint in swarm.nodes["n3"].disk.checkpoints
    )
