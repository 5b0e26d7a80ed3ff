"""Tests the scripts that evaluate alternative exchanges, partner choices and donor checks, on a few small nodes."""

import donor_comparison
import exchange_convergence
import ideas
import numpy as np
import pytest
import regions

from gossip.sim.swarm import SimSwarm
from harness.grid import grid
from harness.workloads import cached_dataset, make_experiment, random_replicas, shard_trainer

SMALL = make_experiment(
    ["dense 32", "relu", "dense classes"],
    {"data.recipe": "glyphs", "data.shards": 2},
    learning_rate=0.05,
    samples=20_000,
    warmup=0.0,
)


def test_a_grid_has_a_row_for_each_setting_with_the_mean_of_its_seeds() -> None:
    rows = grid(lambda a, b, seed: {"sum": a + b + seed}, [1, 3], a=[10, 20], b=[100])
    assert list(rows) == [{"a": 10, "b": 100, "sum": 112}, {"a": 20, "b": 100, "sum": 122}]


@pytest.mark.slow
def test_donor_comparison_keeps_no_state_between_joins() -> None:
    """A lying donor in one join must not cause honest donors to be rejected in a later join."""
    honest_donors, _, *lies = donor_comparison.measure_joins(donor_comparison.Swarm(SMALL, seed=1), joins=3)
    assert honest_donors["refused"] == 0
    assert lies[0] == {"lie": "x 1000", "caught": 1}  # the donor that scaled its model by 1000 was rejected


@pytest.mark.parametrize("name", ideas.IDEAS)
def test_each_exchange_scheme_moves_two_nodes_towards_each_other(name: str) -> None:
    """Both nodes move by the same amount, so their sum does not change. The scheme returns the bytes it would send."""
    offerer, responder = nodes = [ideas.Node(shard_trainer(SMALL, cached_dataset("glyphs"), n, n), n) for n in range(2)]
    for node in nodes * 8:
        node.trainer.step()
    total = offerer.x + responder.x
    distance = np.linalg.norm(offerer.x - responder.x)
    assert 0 < ideas.IDEAS[name](offerer, responder, 0.5) < 20 * offerer.x.size
    assert np.abs(offerer.x + responder.x - total).max() < 1e-5
    assert np.linalg.norm(offerer.x - responder.x) < 0.9 * distance


@pytest.mark.parametrize(("name", "changes_unoffered_blocks"), [("as shipped", True), ("blocks alone", False)])
def test_only_the_shipped_exchange_sends_projections(name: str, changes_unoffered_blocks: bool) -> None:
    """The default exchange's low-rank projections change parameters outside the offered blocks too."""
    offerer, responder = nodes = [ideas.Node(shard_trainer(SMALL, cached_dataset("glyphs"), n, n), n) for n in range(2)]
    for node in nodes * 8:
        node.trainer.step()
    before = offerer.x.copy()
    ideas.IDEAS[name](offerer, responder, 0.25)
    assert ((offerer.x != before).any(axis=1).mean() > 0.5) == changes_unoffered_blocks


@pytest.mark.parametrize("lost", [0.0, 1.0])
def test_a_delayed_exchange_frees_its_blocks_even_if_the_answer_is_lost(lost: float) -> None:
    offerer, responder = random_replicas(4096)
    exchanges = exchange_convergence.DelayedExchanges([offerer, responder], delay=2, lost=lost, seed=1)
    exchanges.offer(offerer, 0.5, step=0, skip_in_flight=True)
    # Half of the 16 blocks are offered. The offer arrives at step 2, and the answer is due at step 4.
    exchanges.deliver(3)
    assert (responder.counts.answers, offerer.in_flight.sum()) == (1, 8)
    exchanges.deliver(4)
    assert (offerer.counts.applied, offerer.in_flight.sum()) == (0 if lost else 1, 0)


@pytest.mark.parametrize(("near", "far"), [(7, 8), (3, 12)])
def test_far_weight_gives_the_requested_frequency_of_remote_partners(near: int, far: int) -> None:
    """`near` and `far` count the peers inside and outside a node's region. Without near peers, the weight is 1."""
    weight = regions.far_weight(0.25, near, far)
    assert far * weight / (near + far * weight) == pytest.approx(0.25 * far / (near + far))
    assert regions.far_weight(0.25, 0, far) == 1.0


def cross_region_fraction(rule: str) -> float:
    """Return the fraction of exchanges that cross regions, for eight nodes in two regions."""
    swarm = SimSwarm(1)
    swarm.checks_invariants = False
    region_by_key = {swarm.key_of(f"n{number}"): number % 2 for number in range(8)}
    region_by_short_key = {key.hex()[:8]: region for key, region in region_by_key.items()}
    with regions.partner_rule(rule, region_by_key, 0.25):
        for number in range(8):
            swarm.add(f"n{number}")
    swarm.fill_member_tables()
    swarm.run(6.0)
    is_remote = [
        region_by_short_key[fields["peer"]] != region_by_key[node.key]
        for node in swarm.alive()
        for fields in node.events_named("exchange_mixed")
    ]
    return sum(is_remote) / len(is_remote)


@pytest.mark.soak
def test_near_rule_reduces_exchanges_between_regions() -> None:
    """Four of a node's seven partners are in the other region; "near" chooses them a quarter as often."""
    assert cross_region_fraction("any") == pytest.approx(4 / 7, abs=0.06)
    assert cross_region_fraction("near") == pytest.approx(1 / 7, abs=0.06)
