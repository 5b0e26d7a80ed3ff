"""Tests join storms, in which many nodes simultaneously join a run of four members over links of limited bandwidth.

After every event, the simulator also checks that no donor serves more newcomers than its limit.
"""

import statistics
from typing import Any

import pytest

from gossip.sim.machine import IdleWorkers, Machine, Timing
from gossip.sim.network import NetworkModel
from gossip.sim.swarm import SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Phase

MEMBERS = 4
# Half a million parameters, or 1.07 MB. A newcomer also fetches two fragments from a second donor, to compare them.
FRAGMENTS = 8
LINK = NetworkModel(delay_s=0.03, jitter_s=0.02, upload_bytes_per_s=1_250_000)  # 10 Mbit/s up
CORRUPT_BYTE = b"l"


class DownloadWorkers(IdleWorkers):
    """Workers with realistic fragment sizes. They detect corrupt fragments only when donors are compared."""

    OFFER = b"o" * 40_000
    ANSWER = b"a" * 20_000
    FRAGMENT = b"f" * 133_000

    def __init__(self, *arguments: Any, is_liar: bool) -> None:
        super().__init__(*arguments)
        self._is_corrupt: dict[int, dict[bytes, bool]] = {}  # by fragment and donor
        if is_liar:
            self.FRAGMENT = CORRUPT_BYTE * 133_000

    def _dummy_result(self, effect: ev.Effect) -> ev.Input | None:
        match effect:
            case ev.LoadFragment(peer, header, body, keep):  # `keep`: also keep earlier copies of this fragment
                before = self._is_corrupt.get(header.number, {}) if keep else {}
                self._is_corrupt[header.number] = {**before, peer: body.startswith(CORRUPT_BYTE)}
            case ev.CompareDonors(donors):  # like the real trainer, drop the fragments of rejected donors
                for index, copies in self._is_corrupt.items():
                    self._is_corrupt[index] = {
                        peer: is_corrupt for peer, is_corrupt in copies.items() if peer in donors
                    }
                untrained_loss = 2.3
                return ev.DonorsCompared(tuple(self._donor_loss(peer) for peer in donors), untrained_loss)
        return super()._dummy_result(effect)

    def _donor_loss(self, peer: bytes) -> ev.DonorLoss:
        """Return the loss with and without this donor's fragments. A single corrupt fragment ruins the model."""
        corrupt_with_donor = [
            copies.get(peer, next(iter(copies.values()))) for copies in self._is_corrupt.values() if copies
        ]
        others = [
            [is_corrupt for donor, is_corrupt in copies.items() if donor != peer]
            for copies in self._is_corrupt.values()
        ]
        loss_without_donor = 1e6 if any(flags and flags[0] for flags in others) else 2.0
        return ev.DonorLoss(peer, 1e6 if any(corrupt_with_donor) else 0.5, loss_without_donor)


class JoinStorm:
    """Four training members, and `count` newcomers that all join through the first member within a second.

    `liar` names a member that serves corrupt fragments.
    """

    def __init__(self, seed: int, count: int, liar: str = "") -> None:
        self.count = count
        self.swarm = SimSwarm(seed, SwarmSettings(fragments=FRAGMENTS, every_steps=50), LINK)
        self.liar = liar
        for number in range(MEMBERS):
            self._add(f"n{number}", ("n0",) if number else ())
        assert self.swarm.run(30, lambda: self._all_training(MEMBERS)) and not self.swarm.run(5)
        self.members = self.swarm.alive()
        self.started_at = self.swarm.world.now()
        for number in range(self.count):
            self.swarm.world.after(number / self.count, lambda number=number: self._add(f"j{number}", ("n0",)))  # type: ignore[misc]

    def run(self, seconds: float) -> list[float]:
        """Run until all newcomers train, and return their sorted joining times in seconds."""
        assert self.swarm.run(seconds, lambda: self._all_training(self.count + 1)), self.describe()
        storm_start = self.started_at
        starts = [storm_start + number / self.count for number in range(self.count)]
        return sorted(
            next(at for at, name, _ in node.events if name == "training") - start
            for node, start in zip(self.joiners(), starts, strict=True)
        )

    def joiners(self) -> list[SimNode]:
        return [self.swarm.nodes[f"j{number}"] for number in range(self.count)]

    def events(self, name: str) -> int:
        """Count the events called `name` that any node has emitted since the storm began."""
        return sum(
            len([at for at, event_name, _ in node.events if event_name == name and at >= self.started_at])
            for node in self.swarm.nodes.values()
        )

    def describe(self) -> str:
        joining_nodes = [node for node in self.swarm.alive() if node.node.phase == Phase.JOINING]
        return "\n".join(
            [f"{len(joining_nodes)} nodes are still joining at {self.swarm.world.now() - self.started_at:.1f} s"]
            + [f"{node.name}: {list(node.events)[-6:]}" for node in joining_nodes[:5]]
        )

    def _all_training(self, min_nodes: int) -> bool:
        """Return whether all nodes train. This runs after every event, so the newest nodes are checked first."""
        nodes = self.swarm.nodes.values()
        is_joining = any(node.alive and node.node.phase != Phase.TRAINING for node in reversed(nodes))
        return not is_joining and len(self.swarm.alive()) >= min_nodes

    def _add(self, name: str, seeds: tuple[str, ...]) -> None:
        def make_workers(machine: Machine) -> DownloadWorkers:
            settings = self.swarm.settings
            is_liar = machine.name == self.liar
            return DownloadWorkers(self.swarm.world, machine, settings.every_steps, settings.batch, is_liar=is_liar)

        self.swarm.add(name, seeds, Timing(step_s=0.01), make_workers)


def print_summary(title: str, storm: JoinStorm, waits: list[float]) -> None:
    fragments_served = {node.name: len(node.events_named("fragment_given")) for node in storm.swarm.nodes.values()}
    by_newcomers = sum(count for name, count in fragments_served.items() if name.startswith("j"))
    print(
        f"\n{title}: training after {statistics.median(waits):.1f} s at the median, {waits[-1]:.1f} s at the latest; "
        f"the first four gave {sum(fragments_served.values()) - by_newcomers} "
        f"fragments, newcomers {by_newcomers}; {storm.events('joiner_refused')} refusals, "
        f"{storm.events('fragment_lost')} fragments lost, {storm.events('member_suspect')} suspicions, "
        f"{storm.events('member_dead')} deaths, {storm.events('link_up') // 2} links"
    )


@pytest.mark.soak  # CI has the smaller storms below
def test_hundred_newcomers_join_quickly_without_false_deaths() -> None:
    """A single donor would need 107 s to send all 134 MB.

    Finished newcomers become donors, which makes the downloads ten times faster.
    """
    storm = JoinStorm(seed=1, count=100)
    before = [node.node.lifecycle.last_report.steps for node in storm.members]
    waits = storm.run(60)
    print_summary("100 newcomers", storm, waits)
    seconds = storm.swarm.world.now() - storm.started_at
    assert waits[-1] < 20
    # The original members keep training at more than 90 of their usual 100 steps per second.
    assert all(
        node.node.lifecycle.last_report.steps - steps > 90 * seconds
        for node, steps in zip(storm.members, before, strict=True)
    )
    assert storm.events("member_dead") == 0
    exchange_counts = [
        len([at for at, name, _ in n.events if name == "exchange_mixed" and at > storm.started_at])
        for n in storm.members
    ]
    assert min(exchange_counts) > seconds / 2, exchange_counts


@pytest.mark.soak
def test_join_storm_survives_crash_of_seed_node() -> None:
    """The only node whose address the newcomers were given crashes. Other donors must supply the missing fragments."""
    storm = JoinStorm(seed=2, count=30)
    storm.swarm.run(2)
    assert storm.swarm.nodes["n0"].node.donor.joiners
    storm.swarm.kill("n0")
    waits = storm.run(60)
    print_summary("30 newcomers, their only contact killed after 2 s", storm, waits)
    assert waits[-1] < 20
    victim = storm.swarm.nodes["n0"].key.hex()[:8]
    declared_dead = [
        fields["peer"] for node in storm.swarm.nodes.values() for fields in node.events_named("member_dead")
    ]
    assert all(peer == victim for peer in declared_dead)


@pytest.mark.soak
def test_corrupt_fragments_do_not_spread_in_join_storm() -> None:
    """A newcomer detects and replaces corrupt fragments before it trains on them or serves them."""
    storm = JoinStorm(seed=3, count=30, liar="n2")
    waits = storm.run(90)
    print_summary("30 newcomers, one of four members lies", storm, waits)
    distrusted = [fields["peer"] for node in storm.joiners() for fields in node.events_named("donor_distrusted")]
    liar = storm.swarm.nodes["n2"].key.hex()[:8]
    print(f"{len(distrusted)} newcomers met the liar and distrusted it")
    assert distrusted and set(distrusted) == {liar}
    for node in storm.joiners():
        assert liar not in node.events_named("state_received")[-1]["donors"]
    assert waits[-1] < 20
    assert storm.events("member_dead") == 0
