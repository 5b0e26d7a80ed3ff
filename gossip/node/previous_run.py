"""Keeps what a node needs to rejoin its swarm after a restart: its key, and swarm.json with keys and addresses.

A node's incarnation number grows with each restart, so that peers can tell its new status from an outdated status.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from gossip.errors import writing_to
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import ENDPOINTS_MAX, Endpoint, KeyHistory, SwarmFile, write_swarm_file
from gossip.swarm.description import RunDescription
from gossip.swarm.identity.key_files import create_secret
from gossip.swarm.net.security import KEY_FILE_HEAD, KeyPair
from gossip.swarm.net.tickets import SEEDS_MAX, Ticket, swarm_id
from gossip.swarm.protocol.node import Node

UPDATE_EVERY_S = 10.0  # interval between updates of the member list in swarm.json
# A shorter interval for when the list has grown, so that a node that is killed early can still find its peers.
UPDATE_AFTER_GROWTH_S = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PreviousRun:
    """The state that an earlier start of this node saved in its run folder."""

    run: RunFolder
    description: RunDescription
    keys: KeyPair
    swarm: SwarmFile

    def next_swarm_file(self, ticket: Ticket | None) -> SwarmFile:
        """Return swarm.json for this start, with the next incarnation number and a new ticket's seeds first.

        This node's address is cleared, since another process may have taken the old port. If the ticket names a known
        member, the ticket's address replaces the saved address.
        """
        ticket_seeds = (
            tuple(Endpoint(address, key.hex()) for address, key in ticket.seeds) if ticket is not None else ()
        )
        ticket_keys = {seed.key for seed in ticket_seeds}
        old_seeds, members = (
            tuple(endpoint for endpoint in endpoints if endpoint.key not in ticket_keys)
            for endpoints in (self.swarm.seeds, self.swarm.members)
        )
        return msgspec.structs.replace(
            self.swarm,
            address="",
            incarnation=self.swarm.incarnation + 1,
            seeds=(*ticket_seeds, *old_seeds)[:SEEDS_MAX],
            members=members,
        )


def save_node_keys(run: RunFolder, keys: KeyPair) -> None:
    """Save a key pair in the run's folder, readable by its owner only. Raises NetworkError."""
    with contextlib.suppress(FileExistsError):
        create_secret(run.node_key, KEY_FILE_HEAD, keys.secret)


def first_swarm_file(
    description: RunDescription, swarm_key: bytes, keys: KeyPair, seeds: tuple[Endpoint, ...], swarm: bytes = b""
) -> SwarmFile:
    """Return the initial swarm.json of a node. Pass the swarm's id as `swarm` if its key has ever been replaced."""
    return SwarmFile(
        swarm_id=(swarm or swarm_id(swarm_key)).hex(),
        swarm_key=swarm_key.hex(),
        spec_hash=description.hash.hex(),
        key=keys.public.hex(),
        seeds=seeds,
    )


class SwarmFileWriter:
    """Keeps swarm.json up to date with this node's incarnation number and the known members."""

    def __init__(self, run: RunFolder, content: SwarmFile) -> None:
        """Write `content` immediately. Raises SpecError if that fails.

        The incarnation number must be saved before any peer sees it, or a restart after a crash could reuse it.
        """
        self._folder = run.path
        self._content = content
        # When the next update is due. The second time applies if the member list has grown.
        self._update_at = self._update_at_if_grown = 0.0
        self._member_count = 0  # at the last update
        with writing_to(run.path, "make room or choose another folder"):
            write_swarm_file(run.path, content)

    def job_if_due(self, node: Node, now: float) -> Callable[[], None] | None:
        """Return a job that writes swarm.json if it is due and has changed, or else None. Any thread may run it."""
        member_count = len(node.membership.members)
        has_new_key = node.keys.key.hex() != self._content.swarm_key
        due_at = self._update_at_if_grown if member_count > self._member_count else self._update_at
        if not has_new_key and now < due_at:
            return None
        self._update_at = now + UPDATE_EVERY_S
        self._update_at_if_grown = now + UPDATE_AFTER_GROWTH_S
        self._member_count = member_count
        content = self._current_content(node)
        if content == self._content:
            return None
        self._content = content
        return lambda: self._write(content)

    def write_now(self, node: Node) -> None:
        """Write swarm.json immediately, so that a node that has left can rejoin later."""
        self._write(self._current_content(node))

    def _write(self, content: SwarmFile) -> None:
        with contextlib.suppress(OSError):  # an outdated list is usable; the next checkpoint reports a full disk
            write_swarm_file(self._folder, content)

    def _current_content(self, node: Node) -> SwarmFile:
        """Return the current content for swarm.json.

        It lists at most ENDPOINTS_MAX members: neighbours first, then other live peers, then peers known from before.
        """
        banned = {key.hex() for key in node.membership.banned}
        alive = sorted(
            (member for member in node.membership.alive() if member.address),
            key=lambda member: (member.key not in node.links.up, member.key),
        )
        endpoints = [Endpoint(member.address, member.key.hex()) for member in alive]
        keys = {endpoint.key for endpoint in endpoints}
        endpoints += [endpoint for endpoint in self._content.members if endpoint.key not in keys | banned]
        endpoints = sorted(endpoints[:ENDPOINTS_MAX], key=lambda endpoint: endpoint.key)
        return msgspec.structs.replace(
            self._content,
            swarm_key=node.keys.key.hex(),
            history=KeyHistory.of(node.keys.saved_keys()),
            address=node.links.reachability.addresses,
            # Never leave the seeds empty, because that marks the node that founded the swarm.
            seeds=tuple(endpoint for endpoint in self._content.seeds if endpoint.key not in banned)
            or self._content.seeds,
            members=tuple(endpoints),
            incarnation=max(node.membership.incarnation, self._content.incarnation),
        )
