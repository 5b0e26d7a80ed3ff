"""Connects to a swarm without joining it: asks for the member list, and sends the owner's commands.

A client announces no status of its own. So the members do not count it, average with it, or report it as failed when it
disconnects. It learns about the swarm from the members it is linked with, and dials more members when it needs to.

A welcome is the reply with which a member admits a connection. A greeting holds a member's software version and display
name. An `Update` is a membership record, not a model update.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from gossip.errors import NetworkError, PeerError
from gossip.swarm.description import RunDescription
from gossip.swarm.identity.owner import SwarmName, verifier
from gossip.swarm.net import wire
from gossip.swarm.net.address_turns import MultiAddressDialer, meeting_points_timeout_s
from gossip.swarm.net.addresses import are_lan_only, ipv6_caveat
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.member_names import MemberNames
from gossip.swarm.net.security import FixedKeys, KeyPair, Permit
from gossip.swarm.net.tickets import swarm_id
from gossip.swarm.net.transport import LINKS_DIALED_MAX, ZmqTransport
from gossip.swarm.protocol.interface.messages import (
    GREETINGS_MAX,
    SHORT_KEY_BYTES,
    Command,
    Greetings,
    GreetingsRequest,
    Members,
    MembersRequest,
    Message,
    State,
    SwarmKey,
    Update,
)
from gossip.swarm.protocol.interface.routes import describe_addresses
from gossip.swarm.protocol.interface.wire_events import (
    DIAL_TIMEOUT_S,
    FramesReceived,
    LinkDown,
    LinkRefused,
    LinkUp,
    WireEvent,
)
from gossip.swarm.protocol.run_state.commands import BAN, ROLLBACK, register_of
from gossip.util.name_lists import join_first_names

WELCOME_TIMEOUT_S = 4.0  # timeout from a dial to the member's welcome; meeting points take longer
ANSWER_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.3  # interval between requests for the member list while a command spreads
# Limit on concurrent dials to members that have not confirmed a command. A few dials are enough, because each dialed
# member also reports its neighbours' confirmations.
CONCURRENT_DIALS_MAX = 4
STOP_DIALS_TIMEOUT_S = 1.0  # how long these dials may delay a stop, as they do if a firewall drops them
# Timeout for collecting versions and names. A member behind a firewall must not delay `gossip status` for long.
NAMES_TIMEOUT_S = 1.5
# Limits on the members dialed to collect names, concurrently and in total. Each member reports the names of about eight
# peers.
CONCURRENT_NAME_DIALS_MAX = 8
NAME_DIALS_MAX = 64
MEMBERS_MAX = 4_096
ADDRESSES_SHOWN = 3  # addresses that an error message lists for each reason

Endpoint = tuple[str, bytes]  # a member to dial: (its comma-separated HOST:PORT addresses, its public key)


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A member's latest known state, and the peer that reported it."""

    update: Update
    reported_by: bytes  # the peer's public key
    received_at: float  # when it arrived: seconds, monotonic

    @property
    def is_alive(self) -> bool:
        return self.update.state <= State.SUSPECT

    @property
    def is_first_hand(self) -> bool:
        return self.reported_by == self.update.key


class SwarmClient:
    """One connection to a swarm. Use it as a context manager: leaving it closes the links."""

    def __init__(
        self, permit: Permit, endpoints: Iterable[Endpoint], swarm: bytes = b"", timeout_s: float = WELCOME_TIMEOUT_S
    ) -> None:
        """Connect to the first member that admits this client.

        Args:
            permit: Proves the right to connect.
            endpoints: The members to dial, best first.
            swarm: The swarm's id; b"" to derive it from the swarm key.
            timeout_s: How long to wait for a welcome. Meeting points extend it.

        Raises:
            NetworkError: If no member admits the client.
        """
        self.members: dict[bytes, MemberRecord] = {}
        self.registers: dict[str, Command] = {}  # the owner's latest verified command for each setting
        self.names = MemberNames()  # complete only after `collect_names`
        # for each peer that was sent a GreetingsRequest: whether it has answered
        self._names_received: dict[bytes, bool] = {}
        self._pending_name_dials: set[bytes] = set()  # members being dialed for names
        self._dialed_for_names: set[bytes] = set()  # members already dialed for names, successfully or not
        self._member_list_received_at = 0.0  # when the last member list came
        self._linked_peers: dict[bytes, None] = {}
        self._dialed_for_links: dict[bytes, str] = {}  # members that were dialed for a lasting link, and where
        self._swarm_id = swarm
        self._swarm_key = b""  # the secret swarm key, once a member has admitted us
        self._command: Command | None = None  # the latest command, which is sent over every new link
        self._new_key: SwarmKey | None = None  # the swarm key after a ban; sent over new links to `_new_key_recipients`
        # Only members from before the ban get the new key, since later arrivals may have joined with the revoked key.
        self._new_key_recipients: list[bytes] = []
        self._transport = ZmqTransport(KeyPair.new(), Ledger())
        self._transport.use_permit(permit)
        self._dialer = MultiAddressDialer(self._transport)
        try:
            self._connect(list(endpoints)[:LINKS_DIALED_MAX], timeout_s)
        except BaseException:
            self._transport.close()
            raise

    def __enter__(self) -> SwarmClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._transport.close()

    # -- Queries and commands ------------------------------------------------------------------------

    @property
    def is_linked(self) -> bool:
        """Whether any member is connected."""
        return bool(self._linked_peers)

    @property
    def banned(self) -> list[str]:
        """Keys that the owner has banned, in hex."""
        return [command.value for command in self.registers.values() if command.name == BAN]

    def alive_members(self) -> list[MemberRecord]:
        """Return the members that are alive.

        Banned members are excluded, even if they or nodes that have not heard of the ban report them alive.
        """
        banned = self.banned
        return [record for record in self.members.values() if record.is_alive and record.update.key.hex() not in banned]

    def refresh(self, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        """Ask all linked members for their member lists, and wait for the first answer.

        Raises:
            NetworkError: If no member answers in time.
        """
        asked_at = time.perf_counter()
        self._request_members()
        if not self._wait(lambda: self._member_list_received_at > asked_at, timeout_s):
            raise NetworkError(f"the member we reached did not answer within {timeout_s:g} s; is its machine busy?")

    def collect_names(
        self, within_s: float = NAMES_TIMEOUT_S, also: Iterable[bytes] = (), *, with_hearsay: bool = False
    ) -> None:
        """Fill `names` by asking the linked members, and dial more while a live member's name is missing.

        Call `refresh` first. Links that this opens are closed afterwards.

        Args:
            within_s: The timeout in seconds.
            also: Keys of members to dial in any case. Dials through their meeting points extend the timeout.
            with_hearsay: Also take the names that members have only heard from others. That saves most dials, but
                `MemberNames.is_confirmed` then means nothing.
        """
        keys = list(self.members) if with_hearsay and len(self.members) <= GREETINGS_MAX else []
        request = GreetingsRequest(b"".join(key[:SHORT_KEY_BYTES] for key in keys))
        self._names_received = {}
        dialed_before = set(self._dialed_for_names)
        for key in also:
            self._dial_for_names(key)
        within_s += max(
            (meeting_points_timeout_s(self.members[key].update.address) for key in self._pending_name_dials),
            default=0.0,
        )

        def is_complete() -> bool:
            for peer in self._linked_peers.keys() - self._names_received.keys():
                self._names_received[peer] = False
                self._send((peer,), request)
            if any(
                not has_answered and peer in self._linked_peers for peer, has_answered in self._names_received.items()
            ):
                return False
            alive_keys = [record.update.key for record in self.alive_members()]
            missing = [key for key in alive_keys if self.names.lookup(key) is None]
            # Also dial members whose names are known: they can report the names of neighbours that NAT hides from us.
            for key in (*missing, *alive_keys) if missing else ():
                if (
                    len(self._pending_name_dials) < CONCURRENT_NAME_DIALS_MAX
                    and len(self._dialed_for_names) < len(dialed_before) + NAME_DIALS_MAX
                ):
                    self._dial_for_names(key)
            return not self._pending_name_dials

        self._wait(is_complete, within_s)
        self._pending_name_dials.clear()
        for key in self._dialed_for_names - dialed_before - self._dialed_for_links.keys():
            self._linked_peers.pop(key, None)
            self._dialer.hang_up(key)

    def listen(self, seconds: float) -> None:
        """Process messages for `seconds`, or until the last link closes."""
        self._wait(lambda: not self._linked_peers, seconds)

    def broadcast_command(self, command: Command, within_s: float, key: SwarmKey | None = None) -> list[MemberRecord]:
        """Send a command to the swarm, and wait for the members to confirm it.

        Args:
            command: The signed command.
            within_s: The timeout in seconds.
            key: The new swarm key, if the command is a ban.

        Returns:
            The live members whose status has not confirmed the command in time.
        """
        # Our links may close: a ban may hit the member that admitted us, and a rollback restarts all members.
        may_lose_links = command.name in (BAN, ROLLBACK)
        if command.name == "stop":
            # Members can leave before they have passed on each other's confirmations, so link with more of them first.
            self._wait(self._has_dialed_enough_members, STOP_DIALS_TIMEOUT_S)
        self._command = command
        self._on_command(command)
        if key is not None:
            self._transport.use_keys(FixedKeys(key.key, spare=(self._swarm_key,)))  # some members still use the old key
            self._new_key = key
            self._swarm_key = key.key
            self._new_key_recipients = [record.update.key for record in self.alive_members()]
        start_time = time.perf_counter()
        self._send_command(self._linked_peers)

        members_before_rollback = self.alive_members() if command.name == ROLLBACK else []

        def unconfirmed_members() -> list[MemberRecord]:
            if members_before_rollback:  # members confirm a rollback and then restart, so they may not be alive now
                current_records = [self.members[record.update.key] for record in members_before_rollback]
                return [record for record in current_records if record.update.status.command < command.sequence]
            return [record for record in self.alive_members() if record.update.status.command < command.sequence]

        def is_done() -> bool:
            if may_lose_links or time.perf_counter() > start_time + POLL_INTERVAL_S:
                self._dial_unconfirmed(unconfirmed_members())
            return not unconfirmed_members() or not (self._linked_peers or may_lose_links)

        self._wait(is_done, within_s, poll_members=True)
        return unconfirmed_members()

    # -- Connecting ----------------------------------------------------------------------------------

    def _connect(self, endpoints: Sequence[Endpoint], timeout_s: float) -> None:
        """Dial all members concurrently until one admits this client. Raises NetworkError if none does."""
        refusals: dict[bytes, LinkRefused] = {}
        for addresses, key in endpoints:
            self._dialed_for_links[key] = addresses
            self._dialer.dial(key, addresses)
        slowest_s = max((meeting_points_timeout_s(addresses) for addresses, _ in endpoints), default=0.0)
        deadline = time.perf_counter() + timeout_s + slowest_s
        while not self._linked_peers and self._dialer and time.perf_counter() < deadline:
            for event in self._transport.poll(deadline - time.perf_counter()):
                if isinstance(event, LinkRefused):
                    if not self._dialer.retry_if_refused(event):
                        refusals[event.peer] = event
                    continue
                if isinstance(event, LinkUp) and not self._linked_peers:
                    self._on_welcome(event.peer)
                self._on_event(event)
        if not self._linked_peers:
            raise NetworkError(_failure_message(endpoints, refusals))

    def _dial_for_names(self, key: bytes) -> None:
        """Dial a member to learn its name and its peers' names, unless it was dialed before or has no address."""
        record = self.members.get(key)
        if (
            record is not None
            and record.is_alive
            and record.update.address
            and key not in self._dialed_for_names
            and key not in self._linked_peers
        ):
            self._dialed_for_names.add(key)
            self._pending_name_dials.add(key)
            has_several_addresses = "," in record.update.address
            self._dialer.dial(key, record.update.address, NAMES_TIMEOUT_S if has_several_addresses else DIAL_TIMEOUT_S)

    def _on_welcome(self, peer: bytes) -> None:
        """Learn the run's description and the owner's public key from the member's welcome. Raises NetworkError."""
        welcome = self._transport.welcome_from(peer)
        if welcome is None:
            raise NetworkError("the member that accepted the connection is no longer reachable; try again")
        self.description = RunDescription.read(welcome.spec)
        self.swarm = SwarmName(self.description.hash, self._swarm_id or swarm_id(welcome.swarm_key))
        self._swarm_key = welcome.swarm_key
        self._verify = verifier(self.description.owner, self.swarm)
        self._transport.become_member(welcome.swarm_key, welcome.spec)

    # -- Receiving -----------------------------------------------------------------------------------

    def _wait(self, condition: Callable[[], bool], timeout_s: float, poll_members: bool = False) -> bool:
        """Process messages until `condition` returns True, and return False on a timeout.

        With `poll_members`, request the member list periodically while waiting.
        """
        deadline = time.perf_counter() + timeout_s
        next_poll_at = time.perf_counter() + POLL_INTERVAL_S
        while not condition():
            now = time.perf_counter()
            if now >= deadline:
                return False
            if poll_members and now >= next_poll_at:
                next_poll_at = now + POLL_INTERVAL_S
                self._request_members()
            for event in self._transport.poll(min(deadline, next_poll_at) - now if poll_members else deadline - now):
                self._on_event(event)
        return True

    def _on_event(self, event: WireEvent) -> None:
        if self._dialer.retry_if_refused(event):
            return
        match event:
            case LinkUp(peer=peer, greeting=greeting):
                self._linked_peers[peer] = None
                self._pending_name_dials.discard(peer)
                self.names.on_greeting(peer, greeting)
                self._send((peer,), MembersRequest())
                self._send_command((peer,))
            case LinkDown(peer=peer):
                self._linked_peers.pop(peer, None)
            case LinkRefused(peer=peer):
                self._pending_name_dials.discard(peer)
            case FramesReceived(peer=peer, frames=(frame,)):
                try:
                    self._on_message(peer, wire.decode_message(frame))
                except PeerError:
                    return  # ignored silently, since a client has no event log

    def _on_message(self, peer: bytes, message: Message) -> None:
        if isinstance(message, Command):
            self._on_command(message)
        if isinstance(message, Greetings):
            self.names.on_list(peer, message)
            self._names_received[peer] = True
        if isinstance(message, Members):
            self._member_list_received_at = time.perf_counter()
        for update in getattr(message, "updates", ()):
            self._merge(peer, update)

    def _merge(self, peer: bytes, update: Update) -> None:
        """Store a member's update if it is at least as new as the stored one, or comes from the same peer."""
        previous = self.members.get(update.key)
        if previous is None and len(self.members) >= MEMBERS_MAX:
            return
        if previous is None or previous.reported_by == peer or _version(update) >= _version(previous.update):
            self.members[update.key] = MemberRecord(update, peer, time.perf_counter())

    def _on_command(self, command: Command) -> None:
        register = register_of(command)
        if not register or not self._verify(command):
            return
        previous_command = self.registers.get(register)
        if previous_command is None or command.sequence > previous_command.sequence:
            self.registers[register] = command

    # -- Sending -------------------------------------------------------------------------------------

    def _send_command(self, peers: Iterable[bytes]) -> None:
        """Send the latest command and, after a ban, the swarm's new key."""
        if self._command is not None:
            self._send(peers, self._command)
        if self._new_key is not None:
            self._send([peer for peer in peers if peer in self._new_key_recipients], self._new_key)

    def _request_members(self) -> None:
        self._send(self._linked_peers, MembersRequest())

    def _has_dialed_enough_members(self) -> bool:
        """Dial more members if there is room for them, and return whether all dials have ended."""
        self._dial_unconfirmed(self.alive_members())
        return not self._dialer

    def _dial_unconfirmed(self, unconfirmed: Iterable[MemberRecord]) -> None:
        """Dial some members that have not confirmed a command, to ask them directly.

        Their confirmations may not yet have reached the members that we are linked with. Each member is dialed once,
        and again if its address has changed, as after a restart.
        """
        for record in unconfirmed:
            if len(self._dialer) >= CONCURRENT_DIALS_MAX or len(self._linked_peers) >= LINKS_DIALED_MAX // 2:
                return
            key, address = record.update.key, record.update.address
            if address and key not in self._dialer and self._dialed_for_links.get(key) != address:
                self._dialed_for_links[key] = address
                self._dialer.dial(key, address)

    def _send(self, peers: Iterable[bytes], message: Message) -> None:
        frame = wire.encode_message(message)
        kind = wire.kind_of_message(message)
        for peer in list(peers):
            self._transport.send(peer, (frame,), kind)


def _version(update: Update) -> tuple[int, int]:
    return update.incarnation, update.status.sequence


def _failure_message(endpoints: Sequence[Endpoint], refusals: dict[bytes, LinkRefused]) -> str:
    """Return an error message that lists the dialed addresses, grouped by the reason for their failure."""
    if not endpoints:
        return "no member's address is known yet: try again once the node has started training, or give a ticket"
    addresses: dict[str, list[str]] = {}
    for address, key in endpoints:
        refusal = refusals.get(key)
        reason = f"{refusal.code}, {refusal.reason}" if refusal else "no answer"
        addresses.setdefault(reason, []).append(describe_addresses(address))
    reasons = "; ".join(
        f"{join_first_names(failed_addresses, ADDRESSES_SHOWN)}: {reason}"
        for reason, failed_addresses in addresses.items()
    )
    dialed_addresses = [address for address, _ in endpoints]
    network_note = f" at these addresses, which work in one network only{ipv6_caveat(dialed_addresses)}"
    if not are_lan_only(dialed_addresses):
        network_note = ""
    return f"no member answers{network_note}: {reasons}"
