"""Tests, over real sockets, which nodes are still admitted after a ban has replaced the swarm key.

The swarm key is the secret that all members share. Tickets are derived from it, so replacing it revokes all earlier
tickets.
"""

import time
from dataclasses import dataclass
from pathlib import Path

import pytest
from loopback import SWARM_KEY, MakeNode, connect, mint_ticket, poll_until, running

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.errors import NetworkError
from gossip.node.previous_run import PreviousRun, first_swarm_file
from gossip.node.start import rejoin_swarm
from gossip.node.swarmfile import Endpoint
from gossip.swarm.net.join import join_swarm
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tickets import mint, parse_ticket, swarm_id
from gossip.swarm.protocol.interface.wire_events import LinkRefused, LinkUp
from gossip.swarm.protocol.run_state.swarm_keys import EarlierKey

NEW_KEY = b"n" * 32


@dataclass(frozen=True)
class KeyringAfterBan:
    """The keyring of a member that has the new key. `members` are the peers that it knew before the ban."""

    members: tuple[bytes, ...] = ()
    key: bytes = NEW_KEY
    began: int = 7  # the sequence number of the ban that introduced `key`
    earlier: tuple[EarlierKey, ...] = (EarlierKey(SWARM_KEY, 0),)

    def may_use(self, peer: bytes, earlier: EarlierKey) -> bool:
        return peer in self.members

    def keys_for(self, peer: bytes) -> list[bytes]:
        return [NEW_KEY, SWARM_KEY] if peer in self.members else [NEW_KEY]


def test_old_ticket_is_refused_as_revoked(make_node: MakeNode) -> None:
    """The error must explain that the user did nothing wrong, and needs a new ticket."""
    member, newcomer = make_node(), make_node(is_member=False)
    member.use_keys(KeyringAfterBan())
    with running(member), pytest.raises(NetworkError, match=r"TICKET_REVOKED.*banned a member since.*ask a member for"):
        join_swarm(newcomer, mint_ticket(member))


def test_member_without_old_key_mentions_ban_in_refusal(make_node: MakeNode) -> None:
    """A member that joined after the ban cannot tell an old ticket from another swarm's."""
    member, newcomer = make_node(), make_node(is_member=False)
    member.use_keys(KeyringAfterBan(earlier=()))
    with (
        running(member),
        pytest.raises(NetworkError, match=r"BAD_TICKET.*before its owner banned a member; ask"),
    ):
        join_swarm(newcomer, mint_ticket(member))


def test_new_ticket_admits_and_keeps_swarm_id(make_node: MakeNode) -> None:
    """The owner's signed commands include the swarm's id, so the id must stay the same when the key is replaced."""
    member, newcomer = make_node(), make_node(is_member=False)
    member.use_keys(KeyringAfterBan())
    text = mint(NEW_KEY, [(member.address, member.key)], now=time.time(), swarm=swarm_id(SWARM_KEY)).text()
    ticket = parse_ticket(text)
    assert ticket.has_later_key and ticket.text() == text and ticket.swarm_id == swarm_id(SWARM_KEY)
    with running(member):
        assert join_swarm(newcomer, ticket).swarm_key == NEW_KEY


def test_member_offline_during_ban_is_admitted_with_old_key(make_node: MakeNode) -> None:
    returning_member = make_node()
    member = make_node()
    member.use_keys(KeyringAfterBan((returning_member.key,)))
    connect(returning_member, member)
    assert not member.events_of_type(LinkRefused)


def test_member_offline_during_ban_is_dialed_with_old_key(make_node: MakeNode) -> None:
    """The returning member first refuses the new key. The dialer retries without reporting that refusal."""
    returning_member = make_node()
    member = make_node()
    member.use_keys(KeyringAfterBan((returning_member.key,)))
    connect(member, returning_member)
    assert not member.events_of_type(LinkRefused) and [
        event.code for event in returning_member.events_of_type(LinkRefused)
    ] == ["BAD_TICKET"]


def test_unknown_node_is_not_dialed_with_old_key(make_node: MakeNode) -> None:
    """Otherwise a node that joined with a revoked ticket could get a link by being dialed."""
    stranger, member = make_node(), make_node()
    member.use_keys(KeyringAfterBan())
    member.dial(stranger.key, stranger.address)
    poll_until(lambda: member.events_of_type(LinkRefused), member, stranger)
    member.dial(stranger.key, stranger.address)
    poll_until(lambda: len(member.events_of_type(LinkRefused)) == 2, member, stranger)
    assert not member.events_of_type(LinkUp) and not stranger.events_of_type(LinkUp)


@pytest.mark.parametrize("is_new", [True, False])
def test_unknown_node_rejoins_only_with_new_ticket(make_node: MakeNode, tmp_path: Path, is_new: bool) -> None:
    """The node had joined with an old ticket, through members that did not know of the ban yet.

    `is_new` says whether the ticket with which it rejoins is derived from the new key.
    """
    experiment = load("mnist-mlp")
    member, returning_node = make_node(spec=experiment.canonical()), make_node(is_member=False)
    member.use_keys(KeyringAfterBan())
    keys = KeyPair.new()
    run = create_folder(experiment, tmp_path / "run")
    swarm = first_swarm_file(experiment.description, SWARM_KEY, keys, (Endpoint(member.address, member.key.hex()),))
    previous_run = PreviousRun(run=run, description=experiment.description, keys=keys, swarm=swarm)
    endpoints = [(member.address, member.key)]
    ticket = mint(NEW_KEY if is_new else SWARM_KEY, endpoints, now=time.time(), swarm=swarm_id(SWARM_KEY))
    with running(member):
        entry = rejoin_swarm(returning_node, previous_run, ticket, has_state=True)
    assert entry.swarm_id == swarm_id(SWARM_KEY) and entry.is_resuming
    assert entry.swarm_key == entry.keys.key == (NEW_KEY if is_new else SWARM_KEY)
    assert entry.keys.earlier == ((EarlierKey(SWARM_KEY, 0),) if is_new else ())
