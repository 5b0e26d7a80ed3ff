"""Tests the rotation of a swarm's secret key after a ban, and who may still connect with the old key.

Members need the swarm's key to connect, and a newcomer gets it from its ticket. `views_agree` checks that all nodes
have the same list of members.
"""

import hashlib

import pytest

from gossip.sim.swarm import FIRST_KEY, SWARM, SimNode, SimSwarm, SwarmSettings
from gossip.swarm.protocol.interface.messages import Phase
from gossip.swarm.protocol.lifecycle import OLD_TICKET_REASON
from gossip.swarm.protocol.run_state.commands import BANNED
from gossip.swarm.protocol.run_state.swarm_keys import CLOCK_SKEW_S, KEY_PROOF_TIMEOUT_S

SEED = 23
CLIENT = b"c" * 32  # key of the owner's client, which connects but is not a member
TIMEOUT_S = 10.0


def start_swarm(count: int, seed: int = SEED) -> SimSwarm:
    swarm = SimSwarm(seed, SwarmSettings(every_steps=100))
    for number in range(count):
        swarm.add(f"n{number}", ("n0",) if number else ())
    assert swarm.run(60, lambda: swarm.views_agree() and all(n.node.phase == Phase.TRAINING for n in swarm.alive()))
    return swarm


def ban(swarm: SimSwarm, name: str, via: str = "n0") -> bytes:
    """Send a ban and then a new swarm key to node `via`, as `gossip ban` does. Return the new key."""
    sequence = int(swarm.world.now() * 1000)
    key = hashlib.sha256(f"{swarm.seed} {sequence}".encode()).digest()
    swarm.deliver_message(via, swarm.owner.command(SWARM, sequence, "ban", swarm.key_of(name).hex()), CLIENT)
    swarm.deliver_message(via, swarm.owner.swarm_key(SWARM, sequence, key), CLIENT)
    return key


def all_have_key(swarm: SimSwarm, key: bytes) -> bool:
    return all(node.node.keys.key == key for node in swarm.alive())


def are_linked(a: SimNode, b: SimNode) -> bool:
    return b.key in a.node.links.up and a.key in b.node.links.up


def test_remaining_members_get_new_key_and_keep_links() -> None:
    """The key spreads automatically, within the timeout of `gossip ban`."""
    swarm = start_swarm(8)
    banned = swarm.nodes["n3"]
    links = {node.name: set(node.node.links.up) - {banned.key} for node in swarm.alive()}
    key = ban(swarm, "n3")
    assert swarm.run(TIMEOUT_S, lambda: not banned.alive and all_have_key(swarm, key))
    assert banned.node.keys.key == FIRST_KEY
    swarm.run(2 * KEY_PROOF_TIMEOUT_S)
    assert all(set(node.node.links.up) >= links[node.name] for node in swarm.alive() if node is not banned)
    assert len(swarm.alive()) == 7 and swarm.views_agree()


@pytest.mark.slow
def test_old_ticket_is_refused_and_new_ticket_accepted() -> None:
    """Otherwise a banned member could return under a new identity, with its old ticket or the old swarm key."""
    swarm = start_swarm(5)
    key = ban(swarm, "n2")
    assert swarm.run(TIMEOUT_S, lambda: all_have_key(swarm, key))
    returning_node = swarm.add("back", ("n1", "n4"), swarm_key=FIRST_KEY)
    newcomer = swarm.add("late", ("n1",))
    assert swarm.run(30, lambda: newcomer.node.phase == Phase.TRAINING)
    swarm.run(60)
    assert {fields["code"] for fields in returning_node.events_named("link_refused")} == {"TICKET_REVOKED"}
    assert not returning_node.events_named("link_up") and returning_node.engine.finished == OLD_TICKET_REASON
    assert newcomer.node.keys.began and len(newcomer.node.links.up) == 4, (
        "the newcomer must learn which ban introduced the key, and keep all its links"
    )


@pytest.mark.slow
def test_offline_member_can_rejoin_with_old_key() -> None:
    """This works even after two bans and a restart of all other members."""
    swarm = start_swarm(6)
    swarm.kill("n5")
    swarm.run(20)
    ban(swarm, "n1")
    swarm.run(30)
    key = ban(swarm, "n2", via="n3")
    assert swarm.run(TIMEOUT_S, lambda: all_have_key(swarm, key))
    for name in ("n0", "n3", "n4"):
        swarm.kill(name)
        swarm.restart(name)
    swarm.run(5)
    returning_node = swarm.restart("n5")
    assert swarm.run(30, lambda: all_have_key(swarm, key) and swarm.views_agree())
    swarm.run(2 * KEY_PROOF_TIMEOUT_S)
    assert len(swarm.alive()) == 4 and all(are_linked(returning_node, swarm.nodes[name]) for name in ("n0", "n3", "n4"))


@pytest.mark.slow
def test_member_banned_while_offline_stops_on_return() -> None:
    """The member reports the ban, and does not receive the new key."""
    swarm = start_swarm(4)
    swarm.kill("n3")
    swarm.run(10)
    key = ban(swarm, "n3")
    swarm.run(100)
    returning_node = swarm.restart("n3")
    assert swarm.run(10, lambda: not returning_node.alive)
    assert returning_node.engine.finished == BANNED and returning_node.node.keys.key != key


def test_node_with_new_key_can_dial_member_with_old_key() -> None:
    """The dialer also tries the old key, because the returning member has never received the new key."""
    swarm = start_swarm(3)
    swarm.kill("n1")
    key = ban(swarm, "n2")
    swarm.run(120)
    swarm.network.block_address(swarm.key_of("n0"), swarm.address_of("n0"))  # nobody can dial n0
    swarm.restart("n1")
    assert swarm.run(60, lambda: all_have_key(swarm, key) and swarm.views_agree())


@pytest.mark.slow
def test_newcomer_admitted_with_old_ticket_during_partition_is_expelled() -> None:
    """The newcomer joins the side of the partition that has not heard of the ban.

    After the partition heals, the earlier members must get the new key, and the newcomer must not.
    """
    swarm = start_swarm(6)
    swarm.cut(("n0", "n1", "n2"), ("n3", "n4", "n5"))
    swarm.run(20)
    key = ban(swarm, "n1")
    swarm.run(CLOCK_SKEW_S + 1)
    returning_node = swarm.add("back", ("n4",), swarm_key=FIRST_KEY)
    assert swarm.run(30, lambda: returning_node.node.phase == Phase.TRAINING)
    swarm.network.heal()
    honest = [swarm.nodes[name] for name in ("n0", "n2", "n3", "n4", "n5")]
    assert swarm.run(60, lambda: all(node.node.keys.key == key for node in honest))
    swarm.run(120)
    assert returning_node.node.keys.key == FIRST_KEY and not returning_node.node.links.up
    assert all(are_linked(a, b) for a in honest for b in honest if a is not b)


@pytest.mark.slow
def test_bans_on_both_sides_of_a_partition_converge_to_one_key() -> None:
    """The later key wins, and neither banned member receives it."""
    swarm = start_swarm(8)
    swarm.cut(("n0", "n1", "n2", "n3"), ("n4", "n5", "n6", "n7"))
    swarm.run(20)
    ban(swarm, "n1", via="n0")
    swarm.run(5)
    key = ban(swarm, "n5", via="n4")
    swarm.run(20)
    swarm.network.heal()
    assert swarm.run(60, lambda: all_have_key(swarm, key) and swarm.views_agree())
    assert sorted(node.name for node in swarm.alive()) == ["n0", "n2", "n3", "n4", "n6", "n7"]
    assert all(swarm.nodes[name].node.keys.key != key for name in ("n1", "n5"))


def test_only_owner_can_change_swarm_key() -> None:
    """Otherwise any member could split the swarm."""
    swarm = start_swarm(3)
    other_owner = SimSwarm(SEED + 1).owner
    sequence = int(swarm.world.now() * 1000)
    swarm.deliver_message("n1", swarm.owner.command(SWARM, sequence, "ban", "ab" * 32), CLIENT)
    swarm.deliver_message("n1", other_owner.swarm_key(SWARM, sequence, b"x" * 32), CLIENT)
    swarm.deliver_message("n1", swarm.owner.swarm_key(SWARM, sequence + 1, b"y" * 32), CLIENT)
    swarm.run(5)
    assert all_have_key(swarm, FIRST_KEY)
    node = swarm.nodes["n1"]
    assert [fields["code"] for fields in node.events_named("message_refused")] == ["BAD_SIGNATURE"]
    assert node.events_named("key_ignored") and not node.events_named("key_changed")
