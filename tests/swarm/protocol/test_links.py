"""Tests of link management: dialing, back-off, rotation, and the limits on the number of links.

*Rotation* periodically replaces one link.
"""

import itertools
import random

import pytest

from gossip.swarm.protocol.connections.links import (
    CHECK_EVERY_S,
    LINKS_MAX,
    LINKS_WANTED,
    RETRY_MAX_S,
    SECOND_DIALER_DELAY_S,
    Links,
)
from gossip.swarm.protocol.connections.room import LINKS_HARD_MAX
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Parting, Phase, State, Status, Update
from gossip.swarm.protocol.interface.routes import meeting_point_address
from gossip.swarm.protocol.interface.wire_events import DIAL_TIMEOUT_S, LinkUp
from gossip.swarm.protocol.members.membership import Membership

ME = b"m" * 32


def key(number: int) -> bytes:
    """Return a key that is higher than ME. The node with the lower key dials first."""
    return b"z" + bytes([number]) * 31


@pytest.fixture
def links() -> Links:
    return Links(Membership(ME, "m:1", random.Random(1)), random.Random(2))


def add_members(
    links: Links, *keys: bytes, state: State = State.ALIVE, address: str = "x:1", link_count: int = 8
) -> None:
    status = Status(links=link_count)
    links._membership.on_updates(b"?" * 32, [Update(k, address, 0, state, status) for k in keys], now=0.0)


def mark_dead(links: Links, *keys: bytes, now: float, address: str = "x:1") -> None:
    """Add these members, and declare them dead at `now`."""
    add_members(links, *keys, address=address)
    for peer in keys:
        links._membership._change_state(links._membership.members[peer], State.DEAD, now, "silent")


def dialed_peers(effects: list[ev.Effect]) -> list[bytes]:
    return [effect.peer for effect in effects if isinstance(effect, ev.Dial)]


def disconnected_peers(effects: list[ev.Effect]) -> list[bytes]:
    return [effect.peer for effect in effects if isinstance(effect, ev.HangUp)]


def refuse_all_dials(links: Links, seconds: float, start: float = 0.0) -> list[tuple[float, bytes]]:
    """Run for `seconds`, refusing every dial. Return (time, peer) of each dial."""
    dials = []
    for check in range(int(seconds / CHECK_EVERY_S)):
        now = start + check * CHECK_EVERY_S
        for peer in dialed_peers(links.on_tick(now)):
            dials.append((now, peer))
            links.on_link_refused(peer, "x:1", "UNREACHABLE", "nobody there", now)
    return dials


def test_node_dials_until_it_has_wanted_number_of_links(links: Links) -> None:
    """Pending dials count towards LINKS_WANTED."""
    add_members(links, *map(key, range(20)))
    assert len(dialed_peers(links.on_tick(0.0))) == LINKS_WANTED
    assert dialed_peers(links.on_tick(1.0)) == []


def test_lower_key_dials_first(links: Links) -> None:
    """The rule avoids duplicate connections.

    The node with the higher key dials only after a grace period, or immediately if it has too few links.
    """
    for number in (1, 2):
        links.on_link_up(LinkUp(key(number), dialed=True, address=""), 0.0)
    lower = b"a" * 32
    add_members(links, lower)
    assert dialed_peers(links.on_tick(0.0)) == []
    assert dialed_peers(links.on_tick(SECOND_DIALER_DELAY_S)) == [lower]
    newcomer = Links(Membership(ME, "m:1", random.Random(1)), random.Random(2))
    add_members(newcomer, lower)
    assert dialed_peers(newcomer.on_tick(0.0)) == [lower]


def test_node_dials_neither_itself_nor_members_without_address(links: Links) -> None:
    """A node that only dials out has no address."""
    add_members(links, key(1), address="")
    assert refuse_all_dials(links, seconds=10) == [] and links.dial_seed(ME, "m:1") == []


def test_a_seed_that_refused_is_dialed_again(links: Links) -> None:
    """The seed is not in the member table yet, so its address must be remembered separately."""
    assert dialed_peers(links.dial_seed(key(1), "x:1")) == [key(1)]
    links.on_link_refused(key(1), "x:1", "UNREACHABLE", "not up yet", now=0.0)
    dials = [now for now, _ in refuse_all_dials(links, seconds=300)]
    assert 10 < len(dials) < 30
    assert dials[0] < 2 and max(b - a for a, b in itertools.pairwise(dials)) < 2 * RETRY_MAX_S


def test_dead_members_are_redialed_and_departed_ones_are_not(links: Links) -> None:
    """After a partition each side considers the other dead. Without a dial they would stay two swarms."""
    add_members(links, key(1), state=State.DEAD)
    add_members(links, key(2), state=State.LEFT)
    assert {peer for _, peer in refuse_all_dials(links, seconds=60)} == {key(1)}


def test_dials_to_dead_members_are_rate_limited(links: Links) -> None:
    """There is at most one dial every two seconds, regardless of the number of dead members."""
    for number in range(100):
        mark_dead(links, key(number), now=20.0 * number)
    assert not links._membership.alive()
    assert len(refuse_all_dials(links, seconds=60, start=3_000.0)) <= 31


def test_closing_a_link_is_announced(links: Links) -> None:
    """Without the announcement, the peer would suspect that we have crashed."""
    add_members(links, *map(key, range(100)))
    for number in range(LINKS_MAX):
        links.on_link_up(LinkUp(key(number), dialed=False, address=""), float(number))
    effects = links.on_link_up(LinkUp(key(99), dialed=False, address=""), 50.0)
    assert effects[-2:] == [ev.Send(key(0), Parting()), ev.HangUp(key(0))], "the oldest link is closed"
    assert len(links.up) == LINKS_MAX
    assert not links.is_disconnect_unexpected(key(0)) and links.on_link_down(key(0), 50.1, "hung up") == []


def test_announced_disconnect_is_expected(links: Links) -> None:
    """The announcement applies only to the current link, not to a later one."""
    links.on_link_up(LinkUp(key(1), dialed=True, address=""), 0.0)
    assert links.is_disconnect_unexpected(key(1))
    links.on_parting(key(1))
    assert not links.is_disconnect_unexpected(key(1))
    assert links.on_link_down(key(1), 1.0, "lost")
    links.on_link_up(LinkUp(key(1), dialed=True, address=""), 2.0)
    assert links.is_disconnect_unexpected(key(1))


def test_links_are_rotated_in_large_swarm(links: Links) -> None:
    """Replacing a link about every 30 s costs 1 kB each time, and mixes models as well as random peers would."""
    add_members(links, *map(key, range(30)))
    rotations = 0
    for check in range(240):
        now = check * CHECK_EVERY_S
        effects = links.on_tick(now)
        assert not disconnected_peers(effects), "no link is closed before its replacement is open"
        for peer in dialed_peers(effects):
            for old in disconnected_peers(links.on_link_up(LinkUp(peer, dialed=True, address=""), now)):
                rotations += 1
                links.on_link_down(old, now, "hung up")
        assert len(links.up) == LINKS_WANTED
    assert 3 <= rotations <= 8


def test_links_are_not_rotated_in_small_swarm(links: Links) -> None:
    """In a fully connected swarm, a closed link would only be reopened."""
    add_members(links, *map(key, range(4)))
    for check in range(240):
        effects = links.on_tick(check * CHECK_EVERY_S)
        assert not any(isinstance(effect, ev.HangUp) for effect in effects)
        for peer in dialed_peers(effects):
            links.on_link_up(LinkUp(peer, dialed=True, address=""), check * CHECK_EVERY_S)


def test_burst_of_newcomers_does_not_evict_links_in_use(links: Links) -> None:
    """Links to trained members and to downloading nodes are kept. Other joining nodes are disconnected."""
    trained = key(0)
    served = key(1)
    status = Status(sequence=1, phase=Phase.TRAINING, links=8)
    links._membership.on_updates(trained, [Update(trained, "x:1", 0, State.ALIVE, status)], now=0.0)
    add_members(links, *map(key, range(1, 60)))
    links.protected_peers = lambda: [served]
    for number in range(60):
        links.on_link_up(LinkUp(key(number), dialed=False, address=""), float(number))
    assert len(links.up) == LINKS_MAX and trained in links.up and served in links.up


def test_seek_dials_beyond_wanted_number_of_links(links: Links) -> None:
    """`connect_to_members` dials at once, without waiting for a rotation, and backs off after a failure."""
    for number in range(LINKS_WANTED):
        links.on_link_up(LinkUp(key(number), dialed=True, address=""), 0.0)
    needed = b"a" * 32
    add_members(links, needed)
    assert dialed_peers(links.on_tick(0.0)) == []
    assert (
        dialed_peers(links.connect_to_members([needed], now=0.0)) == [needed]
        and links.connect_to_members([needed], now=0.0) == []
    )
    links.on_link_refused(needed, "x:1", "UNREACHABLE", "", now=1.0)
    assert links.connect_to_members([needed], now=1.1) == [] and dialed_peers(
        links.connect_to_members([needed], now=60.0)
    ) == [needed]


def test_a_peers_addresses_are_dialed_in_turn(links: Links) -> None:
    """Each address is tried with a short timeout, and the back-off begins only after the last one."""
    add_members(links, key(1), address="a:1,b:1")
    dials = []
    for check in range(120):
        now = check * CHECK_EVERY_S
        for effect in links.on_tick(now):
            if isinstance(effect, ev.Dial):
                dials.append((now, effect.address))
                assert effect.connect_s < DIAL_TIMEOUT_S
                links.on_link_refused(key(1), effect.address, "UNREACHABLE", "", now)
    assert [address for _, address in dials[:6]] == ["a:1", "b:1"] * 3
    assert all(second[0] - first[0] <= CHECK_EVERY_S for first, second in zip(dials[::2], dials[1::2], strict=False))
    assert dials[-1][0] - dials[-3][0] > 5, "it still backs off between rounds"


def test_repeated_refusal_is_logged_once(links: Links) -> None:
    """Lost peers are redialed indefinitely, which must not flood the log. A different reason is logged again."""

    def refuse(now: float, code: str) -> list[ev.Effect]:
        return links.on_link_refused(key(1), "x:1", code, "why", now)

    assert len(refuse(now=0.0, code="UNREACHABLE")) == 1
    assert not any(refuse(float(now), "UNREACHABLE") for now in range(1, 500))
    (new_refusal,) = refuse(now=500.0, code="BAD_TICKET")
    # "untold" counts the refusals that were not logged, and "is_known" marks a repeat of the last logged reason.
    assert new_refusal.fields["untold"] == 499 and not new_refusal.fields["is_known"]  # type: ignore[union-attr]
    (repeated_refusal,) = refuse(now=1_200.0, code="BAD_TICKET")
    assert repeated_refusal.fields["is_known"]  # type: ignore[union-attr]
    for number in range(5_000):
        links.on_link_refused(number.to_bytes(32, "big"), "", "BAD_TICKET", "a stranger", now=1.0)
    assert len(links._logged_refusals) <= 1_024


def test_departed_seed_is_redialed_about_twice_a_minute(links: Links) -> None:
    """The seed may be restarted, and we may be the only member that knows its address."""
    links.dial_seed(key(1), "x:1")
    links.on_link_up(LinkUp(key(1), dialed=True, address=""), 0.0)
    add_members(links, key(1), state=State.LEFT)
    links.on_link_down(key(1), 1.0, "it left")
    times = [now for now, _ in refuse_all_dials(links, seconds=1_200, start=1.0)]
    assert 30 <= len(times) <= 55


def test_a_peers_only_link_is_not_closed_to_make_room(links: Links) -> None:
    """Without its only link, a peer could be declared dead. The link may close once the peer has more links."""
    add_members(links, *map(key, range(40)), address="", link_count=1)
    for number in range(40):
        assert not disconnected_peers(links.on_link_up(LinkUp(key(number), dialed=False, address=""), float(number)))
    assert not disconnected_peers(links.on_tick(100.0))
    for number in range(10, 40):
        links._membership.members[key(number)].status = Status(links=8)
    assert disconnected_peers(links.on_tick(101.0)) == [key(number) for number in range(10, 40 - LINKS_MAX)]


def test_links_have_a_hard_limit(links: Links) -> None:
    """Each link costs memory. Links to well-connected peers are kept, since the other peers depend on them."""
    well_linked = list(map(key, range(LINKS_WANTED)))
    add_members(links, *well_linked)
    add_members(links, *map(key, range(LINKS_WANTED, 200)), address="", link_count=1)
    for number in range(200):
        links.on_link_up(LinkUp(key(number), dialed=False, address=""), float(number))
    assert len(links.up) == LINKS_HARD_MAX and {*well_linked, key(199)} <= links.up.keys()


def test_meeting_point_is_dialed_with_full_timeout(links: Links) -> None:
    """Rendezvous, hole punching and relaying take longer than a direct connection."""
    add_members(links, key(1), address=f"a:1,{meeting_point_address('point:7701')}")
    assert links.connect_to_members([key(1)], now=0.0) == [ev.Dial(key(1), "a:1", connect_s=1.0)]
    links.on_link_refused(key(1), "a:1", "UNREACHABLE", "", now=1.0)
    assert links.connect_to_members([key(1)], now=1.0) == [
        ev.Dial(key(1), meeting_point_address("point:7701"), DIAL_TIMEOUT_S)
    ]


@pytest.mark.parametrize(
    ("addresses", "code", "is_expected"),
    [
        (f"192.168.1.10:7700,{meeting_point_address('meet.example:7701')}", "UNREACHABLE", True),
        ("192.0.2.7:7700,192.168.1.10:7700", "NO_HANDSHAKE", True),  # another machine on our LAN has that address
        ("192.168.1.10:7700", "UNREACHABLE", False),
        ("192.0.2.7:7700,192.168.1.10:7700", "TICKET_REVOKED", False),
    ],
)
def test_failed_dial_to_private_address_is_expected_if_peer_has_other_addresses(
    links: Links, addresses: str, code: str, is_expected: bool
) -> None:
    add_members(links, key(1), address=addresses)
    (event,) = links.on_link_refused(key(1), "192.168.1.10:7700", code, "why", now=0.0)
    assert event.fields.get("is_expected", False) == is_expected
