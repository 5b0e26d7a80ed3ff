"""Tests the rotation of a swarm's secret key after a ban, and who may still connect with the old key."""

from __future__ import annotations

import hashlib

import pytest

from gossip.protocol.interface.messages import Phase
from gossip.protocol.lifecycle import OLD_TICKET
from gossip.protocol.run_state.commands import BANNED
from gossip.protocol.run_state.swarm_keys import CLOCK_SKEW_S, PROOF_S
from gossip.sim.swarm import FIRST_KEY, SWARM, SimNode, SimSwarm, SwarmSettings

SEED = 23
CLIENT = b"c" * 32  # key of the owner's client, which connects but is not a member
WITHIN_S = 10.0


def swarm_of(count: int, seed: int = SEED) -> SimSwarm:
    swarm = SimSwarm(seed, SwarmSettings(every_steps=100))
    for number in range(count):
        swarm.add(f"n{number}", ("n0",) if number else ())
    assert swarm.run(60, lambda: swarm.views_agree() and all(n.node.phase == Phase.TRAINING for n in swarm.alive()))
    return swarm


def ban(swarm: SimSwarm, name: str, at: str = "n0") -> bytes:
    """Send a ban and then a new swarm key to node `via`, as `gossip ban` does. Return the new key."""
    sequence = int(swarm.world.now() * 1000)
    key = hashlib.sha256(f"{swarm.seed} {sequence}".encode()).digest()
    swarm.tell(at, swarm.owner.command(SWARM, sequence, "ban", swarm.key_of(name).hex()), CLIENT)
    swarm.tell(at, swarm.owner.swarm_key(SWARM, sequence, key), CLIENT)
    return key


def all_have(swarm: SimSwarm, key: bytes) -> bool:
    return all(node.node.keys.key == key for node in swarm.alive())


def are_linked(a: SimNode, b: SimNode) -> bool:
    return b.key in a.node.links.up and a.key in b.node.links.up


def test_all_but_the_banned_get_the_new_key_and_keep_their_links() -> None:
    """The key spreads automatically, within the timeout of `gossip ban`."""
    swarm = swarm_of(8)
    banned = swarm.nodes["n3"]
    links = {node.name: set(node.node.links.up) - {banned.key} for node in swarm.alive()}
    key = ban(swarm, "n3")
    assert swarm.run(WITHIN_S, lambda: not banned.alive and all_have(swarm, key))
    assert banned.node.keys.key == FIRST_KEY
    swarm.run(2 * PROOF_S)
    assert all(set(node.node.links.up) >= links[node.name] for node in swarm.alive() if node is not banned)
    assert len(swarm.alive()) == 7 and swarm.views_agree()


def test_an_old_ticket_lets_nobody_in_and_a_new_one_does() -> None:
    """A banned member could return under a new identity, with its old ticket or the old swarm key."""
    swarm = swarm_of(5)
    key = ban(swarm, "n2")
    assert swarm.run(WITHIN_S, lambda: all_have(swarm, key))
    back = swarm.add("back", ("n1", "n4"), swarm_key=FIRST_KEY)
    late = swarm.add("late", ("n1",))
    assert swarm.run(30, lambda: late.node.phase == Phase.TRAINING)
    swarm.run(60)
    assert {fields["code"] for fields in back.said("link_refused")} == {"TICKET_REVOKED"}
    assert not back.said("link_up") and back.engine.finished == OLD_TICKET
    assert late.node.keys.began and len(late.node.links.up) == 4, "it learns the key's sequence, and keeps all links"


def test_a_member_that_was_away_comes_back_with_the_old_key() -> None:
    """This works even after two bans and a restart of all other members."""
    swarm = swarm_of(6)
    swarm.kill("n5")
    swarm.run(20)
    ban(swarm, "n1")
    swarm.run(30)
    key = ban(swarm, "n2", at="n3")
    assert swarm.run(WITHIN_S, lambda: all_have(swarm, key))
    for name in ("n0", "n3", "n4"):
        swarm.kill(name)
        swarm.restart(name)
    swarm.run(5)
    back = swarm.restart("n5")
    assert swarm.run(30, lambda: all_have(swarm, key) and swarm.views_agree())
    swarm.run(2 * PROOF_S)
    assert len(swarm.alive()) == 4 and all(are_linked(back, swarm.nodes[name]) for name in ("n0", "n3", "n4"))


def test_a_member_banned_while_it_is_away_is_told_when_it_comes() -> None:
    """The member reports the ban, and does not receive the new key."""
    swarm = swarm_of(4)
    swarm.kill("n3")
    swarm.run(10)
    key = ban(swarm, "n3")
    swarm.run(100)
    back = swarm.restart("n3")
    assert swarm.run(10, lambda: not back.alive)
    assert back.engine.finished == BANNED and back.node.keys.key != key


def test_two_of_which_one_was_away_find_each_other_whoever_dials() -> None:
    """The dialer also tries the old key, because the returning member has never received the new one."""
    swarm = swarm_of(3)
    swarm.kill("n1")
    key = ban(swarm, "n2")
    swarm.run(120)
    swarm.network.shut(swarm.key_of("n0"), swarm.address_of("n0"))  # nobody can dial n0
    swarm.restart("n1")
    assert swarm.run(60, lambda: all_have(swarm, key) and swarm.views_agree())


@pytest.mark.slow
def test_whoever_joined_the_other_half_of_a_split_with_an_old_ticket_is_sent_away() -> None:
    """It joins the side that has not heard of the ban. After healing, all earlier members share the new key."""
    swarm = swarm_of(6)
    swarm.cut(("n0", "n1", "n2"), ("n3", "n4", "n5"))
    swarm.run(20)
    key = ban(swarm, "n1")
    swarm.run(CLOCK_SKEW_S + 1)
    back = swarm.add("back", ("n4",), swarm_key=FIRST_KEY)
    assert swarm.run(30, lambda: back.node.phase == Phase.TRAINING)
    swarm.network.heal()
    honest = [swarm.nodes[name] for name in ("n0", "n2", "n3", "n4", "n5")]
    assert swarm.run(60, lambda: all(node.node.keys.key == key for node in honest))
    swarm.run(120)
    assert back.node.keys.key == FIRST_KEY and not back.node.links.up
    assert all(are_linked(a, b) for a in honest for b in honest if a is not b)


@pytest.mark.slow
def test_a_ban_in_each_half_of_a_split_leaves_one_key() -> None:
    """The later key wins, and neither banned member receives it."""
    swarm = swarm_of(8)
    swarm.cut(("n0", "n1", "n2", "n3"), ("n4", "n5", "n6", "n7"))
    swarm.run(20)
    ban(swarm, "n1", at="n0")
    swarm.run(5)
    key = ban(swarm, "n5", at="n4")
    swarm.run(20)
    swarm.network.heal()
    assert swarm.run(60, lambda: all_have(swarm, key) and swarm.views_agree())
    assert sorted(node.name for node in swarm.alive()) == ["n0", "n2", "n3", "n4", "n6", "n7"]
    assert all(swarm.nodes[name].node.keys.key != key for name in ("n1", "n5"))


def test_nobody_but_the_owner_changes_the_key() -> None:
    """Otherwise any member could split the swarm."""
    swarm = swarm_of(3)
    other = SimSwarm(SEED + 1).owner
    sequence = int(swarm.world.now() * 1000)
    swarm.tell("n1", swarm.owner.command(SWARM, sequence, "ban", "ab" * 32), CLIENT)
    swarm.tell("n1", other.swarm_key(SWARM, sequence, b"x" * 32), CLIENT)
    swarm.tell("n1", swarm.owner.swarm_key(SWARM, sequence + 1, b"y" * 32), CLIENT)
    swarm.run(5)
    assert all_have(swarm, FIRST_KEY)
    node = swarm.nodes["n1"]
    assert [fields["code"] for fields in node.said("message_refused")] == ["BAD_SIGNATURE"]
    assert node.said("key_ignored") and not node.said("key_changed")
