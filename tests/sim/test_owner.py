"""Tests that the owner's commands spread from one node to the whole swarm, and that forgeries are rejected."""

from dataclasses import replace

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SWARM, SimSwarm, SwarmSettings
from gossip.swarm.engine import Workers
from gossip.swarm.identity.owner import OwnerKey, SwarmName
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Command, Phase
from gossip.swarm.protocol.run_state.commands import BANNED, STOPPED

SEED = 11
CLIENT = b"c" * 32  # key of the owner's client, which connects but is not a member


class RecordingWorkers(IdleWorkers):
    """Idle workers that record their StartTraining and SetLearningRate effects."""

    effect_types: list[type]

    def submit(self, effect: ev.Effect) -> None:
        self.effect_types = getattr(self, "effect_types", [])
        if isinstance(effect, ev.StartTraining | ev.SetLearningRate):
            self.effect_types.append(type(effect))
        super().submit(effect)


def start_swarm(count: int, seed: int = SEED, network: NetworkModel | None = None) -> SimSwarm:
    swarm = SimSwarm(seed, SwarmSettings(every_steps=100), network)
    for number in range(count):
        swarm.add(f"n{number}", ("n0",) if number else ())
    assert swarm.run(60, lambda: swarm.views_agree() and all_in_phase(swarm, Phase.TRAINING))
    return swarm


def all_in_phase(swarm: SimSwarm, phase: Phase) -> bool:
    return all(node.node.phase == phase for node in swarm.alive())


def send_command(swarm: SimSwarm, sequence: int, name: str, value: str = "", via: str = "n1") -> Command:
    command = swarm.owner.command(SWARM, sequence, name, value)
    swarm.deliver_message(via, command, CLIENT)
    return command


def steps(swarm: SimSwarm) -> list[int]:
    return [node.node.lifecycle.last_report.steps for node in swarm.alive()]


def seconds_until(swarm: SimSwarm, phase: Phase, within_s: float) -> float:
    started_at = swarm.world.now()
    assert swarm.run(within_s, lambda: all_in_phase(swarm, phase)), [node.node.phase.name for node in swarm.alive()]
    return swarm.world.now() - started_at


@pytest.mark.soak
def test_command_reaches_64_nodes_within_a_second() -> None:
    """A new command is forwarded immediately on every link, so it needs about three hops."""
    swarm = start_swarm(64, network=NetworkModel(delay_s=0.1, jitter_s=0.05))
    send_command(swarm, 1, "pause")
    assert seconds_until(swarm, Phase.PAUSED, 5.0) < 1.0
    before = steps(swarm)
    swarm.run(3)
    assert steps(swarm) == before, "no node may train while paused"
    assert all(len(node.events_named("command")) == 1 for node in swarm.alive()), "each node applies the command once"
    send_command(swarm, 2, "resume", via="n40")
    assert seconds_until(swarm, Phase.TRAINING, 5.0) < 1.0
    swarm.run(3)
    assert all(now > then for now, then in zip(steps(swarm), before, strict=True))


@pytest.mark.parametrize("was_paused", [False, True])
def test_stop_command_ends_all_nodes_after_final_averaging(was_paused: bool) -> None:
    """A stop is handled like the normal end of a run."""
    swarm = start_swarm(6)
    if was_paused:
        send_command(swarm, 1, "pause")
        seconds_until(swarm, Phase.PAUSED, 2.0)
    send_command(swarm, 2, "stop")
    assert swarm.run(10, lambda: not swarm.alive())
    for node in swarm.nodes.values():
        assert node.engine.finished == STOPPED
        assert node.node.ending.has_begun


def test_paused_node_with_upload_cap_does_not_busy_loop() -> None:
    """An exchange that the upload cap has delayed must wait until training resumes.

    If its deadline stayed due during the pause, the node would spin, and the simulator would raise an error.
    """
    swarm = SimSwarm(SEED)
    timing = Timing(upload_bytes_per_s=20e3, offer_bytes=52_060, answer_bytes=21_144)
    swarm.add("n0", (), timing)
    swarm.add("n1", ("n0",), timing)
    swarm.run(10)
    send_command(swarm, 1, "pause")
    swarm.run(20)
    assert all_in_phase(swarm, Phase.PAUSED)


def test_newcomer_to_paused_swarm_gets_model_and_stays_paused() -> None:
    """Paused donors still serve the model. The newcomer trains only after the owner resumes."""
    swarm = start_swarm(3)
    send_command(swarm, 1, "pause")
    seconds_until(swarm, Phase.PAUSED, 2.0)
    newcomer = swarm.add("late", ("n2",))
    assert swarm.run(10, lambda: bool(newcomer.events_named("state_received")))
    swarm.run(5)
    assert all_in_phase(swarm, Phase.PAUSED) and newcomer.node.lifecycle.last_report.steps == 0
    assert newcomer.events_named("paused") and not newcomer.events_named("training")
    send_command(swarm, 2, "resume", via="n0")
    seconds_until(swarm, Phase.TRAINING, 2.0)
    assert newcomer.events_named("training")


def test_commands_spread_after_partition_heals() -> None:
    """Each side receives a different command, and both commands end up applied everywhere."""
    swarm = start_swarm(6)
    swarm.cut(("n0", "n1", "n2"), ("n3", "n4", "n5"))
    swarm.run(10)
    send_command(swarm, 1, "pause", via="n0")
    send_command(swarm, 2, "set lr", "0.01", via="n3")
    swarm.run(2)
    assert [node.node.commands.is_paused for node in swarm.alive()] == [True] * 3 + [False] * 3
    swarm.network.heal()
    assert swarm.run(40, lambda: all_in_phase(swarm, Phase.PAUSED))
    assert swarm.run(40, lambda: all(node.node.commands.learning_rate == 0.01 for node in swarm.alive()))


def test_suspended_node_receives_missed_command() -> None:
    swarm = start_swarm(4)
    swarm.pause("n3", 3.0)
    send_command(swarm, 1, "pause")
    seconds_until(swarm, Phase.PAUSED, 10.0)


def test_commands_survive_crash_of_all_nodes() -> None:
    """A command is saved immediately, not with the next checkpoint, because no peer may be left to send it again."""
    swarm = start_swarm(3)
    send_command(swarm, 1, "set lr", "0.01")
    send_command(swarm, 2, "pause")
    seconds_until(swarm, Phase.PAUSED, 2.0)
    swarm.run(0.5)
    for name in swarm.nodes:
        swarm.kill(name)
    for name in swarm.nodes:
        swarm.restart(name)
    assert swarm.run(20, lambda: swarm.views_agree() and all_in_phase(swarm, Phase.PAUSED))
    assert all(node.node.commands.learning_rate == 0.01 and not node.events_named("training") for node in swarm.alive())
    send_command(swarm, 3, "resume")
    seconds_until(swarm, Phase.TRAINING, 2.0)


def test_forged_foreign_and_replayed_commands_are_rejected() -> None:
    """The recipient logs why it has rejected each command, and does not forward the command."""
    swarm = start_swarm(4)
    pause = send_command(swarm, 3, "pause")
    seconds_until(swarm, Phase.PAUSED, 2.0)
    send_command(swarm, 4, "resume")
    seconds_until(swarm, Phase.TRAINING, 2.0)
    swarm.run(1)
    count = [len(node.events) for node in swarm.alive()]
    other_swarm = SwarmName(SWARM.spec_hash, b"another.")
    invalid_commands = [
        OwnerKey(b"x" * 32).command(SWARM, 9, "stop"),
        swarm.owner.command(other_swarm, 9, "stop"),
        replace(swarm.owner.command(SWARM, 9, "set lr", "0.1"), value="9.9"),
    ]
    for command in invalid_commands:
        swarm.deliver_message("n1", command, CLIENT)
    swarm.deliver_message("n1", pause, CLIENT)
    recipient = swarm.nodes["n1"]
    assert [fields["code"] for fields in recipient.events_named("message_refused")] == ["BAD_SIGNATURE"] * 3
    assert recipient.events_named("command_ignored")[-1]["why"] == "older than command 4, which holds"
    swarm.run(5)
    assert all_in_phase(swarm, Phase.TRAINING)
    assert all(node.node.commands.sequence == 4 for node in swarm.alive())
    others = [node for node in swarm.alive() if node is not recipient]
    assert not any(node.events_named("message_refused") for node in others) and len(count) == 4


def test_lowering_sample_limit_below_current_progress_ends_the_run() -> None:
    """The run ends normally, as if it had reached its sample budget."""
    swarm = start_swarm(3)
    assert swarm.run(10, lambda: all(node.node.progress.samples > 1000 for node in swarm.alive()))
    send_command(swarm, 1, "set samples", "1000")
    assert swarm.run(30, lambda: not swarm.alive())
    assert {node.engine.finished for node in swarm.nodes.values()} == {
        "the run is over: all 1,000 samples have been trained on"
    }


def test_set_lr_command_reaches_the_trainer() -> None:
    """The new rate reaches members that are already training, and a newcomer before its first step."""
    swarm = start_swarm(2)
    workers_by_name: dict[str, RecordingWorkers] = {}

    def workers(machine: Machine) -> Workers:
        workers_by_name[machine.name] = RecordingWorkers(swarm.world, machine, every_steps=100, batch=32)
        return workers_by_name[machine.name]

    swarm.add("third", ("n0",), make_workers=workers)
    assert swarm.run(10, lambda: all_in_phase(swarm, Phase.TRAINING))
    send_command(swarm, 1, "set lr", "0.01")
    assert swarm.run(2, lambda: workers_by_name["third"].effect_types == [ev.StartTraining, ev.SetLearningRate])
    swarm.add("fourth", ("n0",), make_workers=workers)
    assert swarm.run(10, lambda: all_in_phase(swarm, Phase.TRAINING))
    kinds = workers_by_name["fourth"].effect_types
    assert kinds.index(ev.SetLearningRate) < kinds.index(ev.StartTraining)


def test_banned_node_stops_and_other_nodes_keep_training() -> None:
    """The ban spreads within seconds, and is remembered after a restart."""
    swarm = start_swarm(8)
    banned = swarm.nodes["n3"]
    send_command(swarm, 1, "ban", banned.key.hex())
    assert swarm.run(1.0, lambda: not banned.alive)
    assert banned.engine.finished == BANNED
    assert swarm.run(2.0, lambda: all(banned.key in node.node.membership.banned for node in swarm.alive()))
    swarm.run(1.0)
    before = steps(swarm)
    for name in ("n0", "n5"):
        swarm.kill(name)
        swarm.restart(name)
    assert swarm.run(20, lambda: swarm.views_agree() and all_in_phase(swarm, Phase.TRAINING))
    swarm.run(5)
    assert len(swarm.alive()) == 7 and sum(steps(swarm)) > sum(before)
    assert all(banned.key in node.node.membership.banned for node in swarm.alive())


@pytest.mark.slow
def test_node_that_ignores_its_ban_is_isolated() -> None:
    """The banned node keeps dialing, but neither members nor newcomers keep a link to it or exchange with it."""
    swarm = start_swarm(5)
    banned = swarm.nodes["n2"]
    banned.engine._verify = lambda command: False
    assert swarm.run(30, lambda: bool(banned.events_named("exchange_mixed")))
    send_command(swarm, 1, "ban", banned.key.hex())
    swarm.run(5)
    newcomer = swarm.add("late", ("n2", "n4"))
    assert swarm.run(30, lambda: bool(newcomer.events_named("training")))
    exchanges = len(banned.events_named("exchange_mixed"))
    swarm.run(60)
    honest = [node for node in swarm.alive() if node is not banned]
    assert len(honest) == 5 and all_in_phase(swarm, Phase.TRAINING)
    assert len(banned.events_named("exchange_mixed")) == exchanges
    for node in honest:
        assert banned.key not in node.node.links.up and not node.node.membership.is_alive(banned.key)
        assert len(node.node.membership.alive()) == 4
