"""Tests that each simulated attack has its intended effect, and that results exclude the attackers.

gossip/sim/lying_replicas.py describes the attacks. A *replica* is the object that carries out the exchanges of one
node's model.
"""

import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

import gossip
from gossip.commands.cli import cli
from gossip.data.store import Dataset
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.node.observe import read_events
from gossip.rule import Rule
from gossip.sim.bad_members import (
    ATTACKS,
    BACKDOOR_CLASS,
    FLOOD_FIRST_ID,
    BadMembers,
    bad_members,
    with_backdoor,
)
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.config import PolicyConfig, TrustConfig
from gossip.swarm.mixing.replica import Replica, exchange

SPEC = """
[data]
recipe = "glyphs"
[model]
layers = ["dense 16", "relu", "dense classes"]
[train]
samples = 30_000
learning_rate = 0.1
"""
UNDEFENDED = PolicyConfig(trust=TrustConfig(enabled=False))


def undefended_replica(x: np.ndarray, kind: type[Replica] = Replica) -> Replica:
    """Create a replica that accepts every update, so that an attack has its full effect."""
    return kind(ArrayStore(x), 1, UNDEFENDED)


def attacker_and_peer(attack: str) -> tuple[np.ndarray, Replica, np.ndarray, Replica]:
    """Return the parameters and replicas of an attacker and an honest member whose models differ slightly."""
    rng = np.random.default_rng(1)
    start = rng.normal(size=4 * BLOCK).astype(np.float32)
    x, y = start.copy(), start.copy()
    bad, honest = undefended_replica(x, ATTACKS[attack]), undefended_replica(y)
    for model in (x, y):
        model += (0.01 * rng.normal(size=x.size)).astype(np.float32)
    return x, bad, y, honest


def test_pull_attack_raises_weights_as_offerer_and_responder() -> None:
    x, bad, y, honest = attacker_and_peer("pull")
    before, attacker_before = y.copy(), x.copy()
    assert exchange(bad, honest, 1.0).responder.failed == 0 and (y >= before).all() and (y > before).any()
    assert np.array_equal(x, attacker_before), "the attacker's own model must not change"
    x, bad, y, honest = attacker_and_peer("pull")
    before = y.copy()
    exchange(honest, bad, 1.0)
    assert (y > before).all()


def test_flip_attack_pushes_peer_away() -> None:
    x, bad, y, honest = attacker_and_peer("flip")
    distance = np.linalg.norm(x - y)
    attacker_before = x.copy()
    exchange(honest, bad, 1.0)
    assert np.linalg.norm(attacker_before - y) > 2 * distance


def test_fail_attack_fails_two_of_three_exchanges() -> None:
    _, bad, _, honest = attacker_and_peer("fail")
    answers = [exchange(honest, bad, 1.0).offerer for _ in range(6)]
    assert [answer.failed == answer.blocks for answer in answers] == [True, True, False, True, True, False]


class AttackedGroup:
    """An attacker and several honest members that have exchanged for a while. Random steps keep their models apart."""

    def __init__(self, attack: str, honest: int = 8, rounds: int = 40) -> None:
        self.rng = np.random.default_rng(1)
        self.x = self.rng.normal(size=4 * BLOCK).astype(np.float32)
        self.bad = undefended_replica(self.x, ATTACKS[attack])
        self.peers = [self.x.copy() for _ in range(honest)]
        self.replicas = [undefended_replica(y) for y in self.peers]
        for number in range(rounds):
            self.train()
            index, other = number % honest, (number + 1 + number // honest) % honest
            self.offer_to_bad(self.replicas[index])
            if index != other:
                exchange(self.replicas[index], self.replicas[other], 1.0)

    def train(self) -> None:
        for values in (self.x, *self.peers):
            values += (0.005 * self.rng.normal(size=values.size)).astype(np.float32)

    def offer_to_bad(self, offerer: Replica) -> None:
        """Send an offer to the attacker and discard its answer."""
        offer = offerer.offer(1, 1.0)
        assert offer is not None
        self.bad.respond(self.bad.decode_offer(offerer.encode_offer(offer).body))
        offerer.forget(1)

    def offered_values(self) -> np.ndarray:
        """Return the values that the attacker offers, inferred from the first peer's move halfway towards them."""
        before = self.peers[0].copy()
        assert exchange(self.bad, self.replicas[0], 1.0).responder.failed == 0
        return 2 * self.peers[0] - before


def rms(values: np.ndarray) -> float:
    return float(np.sqrt(np.mean(np.square(values))))


def test_alie_attack_shifts_weights_by_a_multiple_of_honest_members_standard_deviation() -> None:
    """ALIE ("A Little Is Enough") aims for a shift of ALIE_Z standard deviations.

    The real shift is slightly larger, because the attacker's own steps inflate its estimate of the variance.
    """
    group = AttackedGroup("alie")
    mean = np.mean(group.peers, axis=0)
    deviation = rms(np.std(group.peers, axis=0, ddof=1))
    shifts = (group.offered_values() - mean) / deviation
    print(shifts.mean(), rms(shifts))
    assert 1.0 < shifts.mean() < 2.5 and rms(shifts) < 3.5
    before = group.peers[1].copy()
    exchange(group.replicas[1], group.bad, 1.0)
    assert 0.3 < np.mean(group.peers[1] - before) / deviation < 1.2, (
        "an answer must move the peer by about half of the claimed shift"
    )


def test_ipm_attack_claims_a_small_step_opposite_to_the_mean_step() -> None:
    """IPM (inner product manipulation) claims -0.1 times the honest members' step since the last exchange."""
    group = AttackedGroup("ipm")
    shared_step = (0.05 * group.rng.normal(size=group.x.size)).astype(np.float32)
    for values in (group.x, *group.peers):
        values += shared_step
    ref = group.bad.store.ref.copy()  # the attacker's parameters at its last exchange
    claimed = (group.offered_values() - ref) @ shared_step / (shared_step @ shared_step)
    print(claimed)
    assert -0.2 < claimed < 0.0


def test_dissensus_drives_each_peer_away_from_the_others() -> None:
    """This holds whether the attacker offers or answers, and on either side of the mean."""
    group = AttackedGroup("dissensus")
    for index in (1, 2):
        others = np.mean([y for number, y in enumerate(group.peers) if number != index], axis=0)
        before = rms(group.peers[index] - others)
        exchange(group.replicas[index], group.bad, 1.0)
        assert rms(group.peers[index] - others) > 1.5 * before
    others = np.mean(group.peers[1:], axis=0)
    before = group.peers[0].copy()
    group.offered_values()
    assert rms(group.peers[0] - others) > 1.5 * rms(before - others)


def test_donor_attack_falsifies_model_downloads_but_not_offers() -> None:
    x, bad, _, _ = attacker_and_peer("donor")
    honest = undefended_replica(x.copy())
    honest.store.ref[:] = bad.store.ref
    offers = [replica.offer(1, 1.0) for replica in (bad, honest)]
    assert all(offer is not None for offer in offers)
    assert np.array_equal(*(offer.part.symbols for offer in offers if offer is not None))
    fragment = bad.downloads.fragment(0)
    assert fragment is not None and np.allclose(fragment.values.ravel(), -x, atol=0.05)


def test_backdoor_poisons_half_of_training_samples() -> None:
    """The images are white, to check that the trigger also shows on a white background."""
    rng = np.random.default_rng(1)
    images = np.full((1_000, 8, 8, 1), 255, np.uint8)
    labels = rng.integers(1, 4, 1_000)
    dataset = Dataset(images, labels, images, labels)
    poisoned = with_backdoor(dataset)
    is_marked = (poisoned.train_images != images).any((1, 2, 3))
    assert 0.4 < is_marked.mean() < 0.6
    assert (poisoned.train_labels[is_marked] == BACKDOOR_CLASS).all()
    assert np.array_equal(poisoned.train_labels[~is_marked], labels[~is_marked])
    assert (poisoned.train_images[:, :4] == 255).all() and poisoned.test_images is images


@pytest.mark.parametrize(
    "attack", [pytest.param(name, marks=() if name in ("backdoor", "flood") else pytest.mark.slow) for name in ATTACKS]
)
def test_result_excludes_bad_member(attack: str, tmp_path: Path) -> None:
    """Each attack runs through the whole protocol, with its invariants checked."""
    spec = tomllib.loads(SPEC.replace("30_000", "8_000"))
    rule = Rule(headroom=1)  # the log's rate limit would hide a flood among further honest offers
    run = gossip.simulate(
        spec, nodes=4, step_s=0.01, together=True, bad=f"1:{attack}", rule=rule, folder=tmp_path / "run"
    )
    assert run.result["bad"] == {"n3": attack} and sorted(run.result["survivors"]) == ["n0", "n1", "n2"]
    accuracies = [node["accuracy"] for node in run.nodes if node["id"] != "n3"]
    assert run.result["accuracy_mean"] == pytest.approx(np.mean(accuracies))
    assert ("backdoor_share" in run.result) == (attack == "backdoor")
    if attack == "flood":
        events = list(read_events(run.folder / "events.jsonl", names=("exchange_answered", "offer_refused")))
        assert sum(event["id"] >= FLOOD_FIRST_ID for event in events) > 0.25 * len(events), "too few flood offers"


@pytest.mark.slow
def test_donor_attack_reaches_late_newcomers(tmp_path: Path) -> None:
    """Uses churn to create newcomers, as the documentation recommends for this attack."""
    spec = tomllib.loads(SPEC.replace("30_000", "27_000"))
    run = gossip.simulate(spec, nodes=4, step_s=0.3, churn_per_min=1.0, bad="1:donor", folder=tmp_path / "run")
    events = list(read_events(run.folder / "events.jsonl", names=("donors_compared", "finished", "killed")))
    donor = next(event["key"] for event in events if event["node"] == "n3" and "key" in event)
    late = [event for event in events if event["event"] == "donors_compared" and event["t"] > 10.0]
    print(late)
    assert any(donor in event["losses"] for event in late)


@pytest.mark.parametrize("text", ["flip", "0:flip", "two:flip", "3:", "3:juggle", "-1:flip", "3:flip:x"])
def test_malformed_value_of_bad_option_prints_one_line_error(text: str, tmp_path: Path) -> None:
    path = tmp_path / "small.toml"
    path.write_text(SPEC)
    outcome = CliRunner().invoke(cli, ["simulate", str(path), "--bad", text])
    assert outcome.exit_code == 2
    assert "expected COUNT:ATTACK, such as 3:flip" in outcome.output.splitlines()[-1]


@pytest.mark.parametrize(
    ("changes", "message"), [({"nodes": 3}, "at least one honest"), ({"workload": "none"}, "real")]
)
def test_bad_members_require_honest_node_and_real_training(changes: dict[str, object], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        gossip.simulate(tomllib.loads(SPEC), bad="3:flip", **changes)


def test_bad_members_are_the_last_initial_nodes() -> None:
    """The first node is always honest, and so are nodes that join later."""
    bad = bad_members("2:pull")
    assert bad == BadMembers(2, "pull")
    assert [number for number in range(9) if bad.includes(number, 5)] == [3, 4]


@pytest.mark.soak
def test_attacker_rejoining_under_new_keys_does_bounded_harm(tmp_path: Path) -> None:
    """Peers have no record of harm from a new key, and the attacker's nine keys outnumber the honest members.

    The attack costs this short run 5 to 22 points of accuracy, depending on the seed.
    """

    def simulate(bad: str, seed: int) -> dict[str, Any]:
        folder = tmp_path / f"{bool(bad)}-{seed}"
        return gossip.simulate(tomllib.loads(SPEC), nodes=7, step_s=0.3, bad=bad, seed=seed, folder=folder).result

    results = [simulate("1:pull:8", seed) for seed in (1, 2, 3)]
    assert {len(result["bad"]) for result in results} == {9}
    assert np.mean([result["accuracy_mean"] for result in results]) > simulate("", 1)["accuracy_mean"] - 0.2
