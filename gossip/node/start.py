"""Starts a node with any trainer: it founds a swarm, joins one with a ticket, or rejoins after a restart.

`LiveNode` holds the start-up code that is shared by `gossip node` and users' own training loops. `open_transport`
decides how a node reaches its peers. previous_run.py has what an earlier start left in the run folder.

The incarnation number grows with each restart of a node.
"""

import contextlib
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import msgspec

from gossip.errors import NetworkError, SpecError
from gossip.node.behind_router import BehindRouter
from gossip.node.folder import RunFolder
from gossip.node.machine import MachineSettings
from gossip.node.naming import member_names
from gossip.node.observe import Console, EventFile, EventLog
from gossip.node.options import NodeOptions
from gossip.node.previous_run import PreviousRun, SwarmFileWriter, first_swarm_file, save_node_keys
from gossip.node.swarmfile import Endpoint
from gossip.platforms.awake import WakeLock
from gossip.swarm.description import RunDescription
from gossip.swarm.identity.owner import OwnerKey, SwarmName
from gossip.swarm.net import wire
from gossip.swarm.net.addresses import NONE, with_meeting_points
from gossip.swarm.net.join import JOIN_TIMEOUT_S, join_swarm
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.shared_secret import FIRST_NODE_TIMEOUT_S, SharedSecret, read_shared_secret
from gossip.swarm.net.tickets import SEEDS_MAX, VALID_FOR_S, Ticket, mint, parse_ticket, swarm_id
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.messages import DEFAULT_CODEC, DEFAULT_RULE, RULE_NAME_FORM, is_rule_name
from gossip.swarm.protocol.run_state.swarm_keys import NO_KEYS, EarlierKey, SavedSwarmKeys

if TYPE_CHECKING:
    # Imported for type checking only: it loads Numba, and `gossip doctor` must work without Numba.
    from gossip.rule import Rule

ANY_FREE_PORT = "tcp://*:0"


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """The description, keys and first contacts that a node has after founding or joining a swarm."""

    description: RunDescription
    swarm_key: bytes
    swarm_id: bytes
    seeds: tuple[tuple[str, bytes], ...]  # (address, public key) of members to dial; empty for the founder
    owner_key: OwnerKey | None = None  # set if this node founded a swarm whose description names no owner
    incarnation: int = 0
    keys: SavedSwarmKeys = NO_KEYS  # the swarm keys that were saved before a restart
    is_resuming: bool = False  # whether the node restores its checkpoint (the initial model if it has none)

    @property
    def swarm(self) -> SwarmName:
        return SwarmName(self.description.hash, self.swarm_id)

    def ticket(self, seeds: Sequence[tuple[str, bytes]], valid_for_s: float = VALID_FOR_S, key: bytes = b"") -> Ticket:
        """Create a ticket to this swarm. Pass the swarm's current `key` if it has changed since this node joined."""
        return mint(key or self.swarm_key, seeds[:SEEDS_MAX], valid_for_s, now=time.time(), swarm=self.swarm_id)


def open_transport(
    keys: KeyPair,
    options: NodeOptions,
    ledger: Ledger,
    advertise: str = "",
    names: tuple[str, str] = ("", DEFAULT_CODEC),
) -> ZmqTransport:
    """Create a node's transport. To support a new kind of connection, extend this function and NodeOptions.

    Args:
        keys: The node's key pair.
        options: The node's command-line options.
        ledger: Counts the traffic.
        advertise: The address at which peers reach the node, if it differs from where it listens.
        names: The names of the update rule and the codec. A client that only downloads leaves them out.

    Raises:
        NetworkError: If the transport cannot be created.
    """
    rule, codec = names
    return ZmqTransport(
        keys,
        ledger,
        advertise=advertise,
        traffic_kind=wire.kind_of_frames,
        detour=options.detour,
        name=member_names(options.name).sent,
        rule=rule,
        codec=codec,
    )


def _rule_and_codec_names(rule: Rule | None) -> tuple[str, str]:
    """Return the names of the update rule and its codec. Raises SpecError if one is invalid."""
    names = (DEFAULT_RULE, DEFAULT_CODEC) if rule is None else (rule.name, rule.codec.name)
    if not all(map(is_rule_name, names)):
        raise SpecError(f"rule {names[0]!r} with codec {names[1]!r}: expected names of {RULE_NAME_FORM}")
    return names


class LiveNode:
    """A node's transport, swarm membership, run folder and event log. Use it as a context manager.

    Call `start_or_join`, `open_folder` and `open_log` in this order, then pass the node to a MainLoop. They are
    separate so that the caller can check its model or its data in between: a node that cannot train leaves no folder
    behind.
    """

    entry: Entry  # set by `start_or_join`
    folder: RunFolder  # set by `open_folder`
    addresses: SwarmFileWriter  # saves the members' addresses in swarm.json; set by `open_folder`
    observe: EventLog  # logs an event when it is called; set by `open_log`

    def __init__(
        self,
        keys: KeyPair,
        options: NodeOptions,
        machine: MachineSettings,
        previous_run: PreviousRun | None,
        rule: Rule | None = None,
    ) -> None:
        """Open the transport and listen for peers.

        Args:
            keys: The node's key pair.
            options: The node's command-line options.
            machine: This machine's settings.
            previous_run: The saved state of an earlier start, or None.
            rule: The trainer's update rule, or None for the default.

        Raises:
            NetworkError: If the node cannot listen.
            SpecError: If the name of the rule or its codec is invalid.
        """
        self._keys = keys
        self._options = options
        self.name = member_names(options.name).logged
        self.machine = machine
        self._previous_run = previous_run
        self._events: EventFile | None = None
        self.wake_lock = WakeLock()
        self.ledger = Ledger()
        self.transport = open_transport(keys, options, self.ledger, machine.announced, _rule_and_codec_names(rule))
        self._router = BehindRouter(self.transport, options, machine)
        try:
            listen(self.transport, machine.endpoint, is_resuming=previous_run is not None)
        except BaseException:
            self.transport.close()
            raise

    def __enter__(self) -> LiveNode:
        self.wake_lock.set_held(True)
        return self

    def __exit__(self, *_: object) -> None:
        self.wake_lock.set_held(False)
        self.transport.close()
        self._router.close()
        if self._events is not None:
            with contextlib.suppress(OSError):  # a full disk was reported when it happened
                self._events.close()

    def start_or_join(
        self,
        description: RunDescription | None,
        ticket: Ticket | None,
        secret: SharedSecret | None = None,
        *,
        has_state: bool = False,
        say: Callable[[str], object] = lambda line: None,
    ) -> Entry:
        """Found a swarm, join the ticket's swarm, or rejoin after a restart. Set `entry`, and return it.

        Args:
            description: The run to found or to join. With a ticket, None takes the swarm's.
            ticket: The ticket to join with, if any.
            secret: The shared secret from --secret, if any.
            has_state: Whether a restarted node has its model even without a checkpoint.
            say: Receives messages for the user about sleep, the router and the meeting points.

        Raises:
            NetworkError: If the swarm cannot be joined.
            SpecError: If the swarm's description is unusable.
        """
        previous_run = self._previous_run
        timeout_s = FIRST_NODE_TIMEOUT_S if secret else self._options.join_within_s
        known_addresses = [address for address, _ in ticket.seeds] if ticket else []
        known_addresses += [seed.address for seed in previous_run.swarm.seeds] if previous_run else []
        if sleep_warning := self.wake_lock.warning():
            say(sleep_warning)
        self._router.open(known_addresses, say, founds_swarm=previous_run is None and ticket is None)
        if previous_run is None:
            entry = start_or_join(self.transport, description, ticket, secret, self._options.swarm_key, timeout_s)
        else:
            # Save the new incarnation number before any peer sees it.
            self.addresses = SwarmFileWriter(previous_run.run, previous_run.next_swarm_file(ticket))
            entry = rejoin_swarm(self.transport, previous_run, ticket, timeout_s, has_state)
        self.entry = entry
        return entry

    def open_folder(self, create: Callable[[], RunFolder] | None = None, *, saves_keys: bool = True) -> None:
        """Use the folder of the earlier start, or create a folder with the files that a restart needs.

        Args:
            create: Creates the folder with its run.json, for a trainer that keeps further files there.
            saves_keys: False if the node's key is in a file of the user's.

        Raises:
            GossipError: If the folder cannot be written.
        """
        if self._previous_run is not None:
            self.folder = self._previous_run.run
            return
        entry, options = self.entry, self._options
        self.folder = create() if create else RunFolder.create(entry.description, options.run_dir, options.runs)
        if entry.owner_key is not None:
            entry.owner_key.save(self.folder.owner_key)
        if saves_keys:
            save_node_keys(self.folder, self._keys)
        seeds = tuple(Endpoint(address, key.hex()) for address, key in entry.seeds)
        swarm = first_swarm_file(entry.description, entry.swarm_key, self._keys, seeds, entry.swarm_id)
        self.addresses = SwarmFileWriter(self.folder, msgspec.structs.replace(swarm, address=self.transport.address))

    def open_log(self, console: Console, **fields: Any) -> None:
        """Open events.jsonl and write the event `started`, with `fields` in addition to the node's key and address."""
        self._events = self.folder.open_events()
        self.observe = EventLog(self._events, self.name, time.time, console)
        node = {"key": self.transport.key.hex()[:8], "address": self.transport.address}
        self.observe("started", node | fields | {"incarnation": self.entry.incarnation})


def read_secret_and_ticket(options: NodeOptions, *, founds_swarm: bool) -> tuple[SharedSecret | None, Ticket | None]:
    """Return the shared secret and the ticket that the options name. Either may be None.

    Args:
        options: The node's command-line options.
        founds_swarm: Whether the node may found a swarm, and so create a missing secret file.

    Raises:
        NetworkError: If the secret or the ticket is invalid.
    """
    if options.secret_file is None:
        return None, parse_ticket(options.ticket) if options.ticket else None
    secret = read_shared_secret(
        options.secret_file, may_create=founds_swarm and not options.ticket, run_name=options.run_name
    )
    if not options.ticket:
        return secret, None
    ticket = secret.ticket(options.ticket, now=time.time())
    meeting_points = [point for point in options.meet if point != NONE]
    # Unlike a ticket, a secret does not list the founder's meeting points. Try this node's meeting points instead.
    return secret, replace(
        ticket, seeds=tuple((with_meeting_points(address, meeting_points), key) for address, key in ticket.seeds)
    )


def start_or_join(
    transport: ZmqTransport,
    description: RunDescription | None,
    ticket: Ticket | None,
    secret: SharedSecret | None = None,
    swarm_key: bytes = b"",
    within_s: float = JOIN_TIMEOUT_S,
) -> Entry:
    """Join the ticket's swarm, or found a new swarm if there is no ticket.

    Args:
        transport: The node's transport.
        description: The run to found or to join. With a ticket, None takes the swarm's.
        ticket: The ticket to join with, if any.
        secret: A shared secret, from which a new swarm's keys are derived.
        swarm_key: The key of a new swarm without a secret, or b"" for a random key.
        within_s: How long to keep dialing the ticket's members.

    Raises:
        NetworkError: If the swarm cannot be joined, or a founder cannot be dialed.
        SpecError: If the swarm's description is unusable.
    """
    if ticket is not None:
        try:
            welcome = join_swarm(transport, ticket, within_s, description.canonical if description else b"")
        except NetworkError as error:
            if secret is None or "BAD_TICKET" not in str(error):
                raise
            raise NetworkError(
                "could not join: BAD_TICKET, the first member has this secret, but its run has another name or has "
                "banned a member; give all members the same --name, or after a ban join with a ticket"
            ) from error
        if welcome.spec or description is None:
            sent = RunDescription.read(welcome.spec)
            if description is not None and sent.hash != description.owned_by(description.owner or sent.owner).hash:
                raise NetworkError(
                    f"could not join: BAD_SPEC, the swarm sent experiment {sent.hash.hex()}, which differs from this "
                    "node's experiment; join without a spec to use the swarm's experiment"
                )
            description = sent
        return Entry(description=description, swarm_key=welcome.swarm_key, swarm_id=ticket.swarm_id, seeds=ticket.seeds)
    assert description is not None
    if not transport.address:
        raise NetworkError("a node that nobody can dial cannot begin a swarm: let it --join TICKET, or listen")
    swarm_key = secret.swarm_key if secret else swarm_key or secrets.token_bytes(32)
    owner_key = None
    if not description.owner:
        owner_key = secret.owner_key() if secret else OwnerKey.new()
        description = description.owned_by(owner_key.public)
    transport.become_member(swarm_key, description.canonical)
    # With a shared secret, the swarm may already exist: this node may be its founder, restarted with an empty disk. So
    # the node is marked as resuming, and downloads the swarm's state once the other members have reconnected.
    return Entry(
        description=description,
        swarm_key=swarm_key,
        swarm_id=swarm_id(swarm_key),
        seeds=(),
        owner_key=owner_key,
        is_resuming=secret is not None,
    )


def rejoin_swarm(
    transport: ZmqTransport,
    previous_run: PreviousRun,
    ticket: Ticket | None,
    within_s: float = JOIN_TIMEOUT_S,
    has_state: bool = False,
) -> Entry:
    """Rejoin a swarm after a restart, with its saved key. Known members are dialed once the node runs.

    The node repeats the join handshake if it has no checkpoint of the swarm's model yet, or if its ticket was made
    with a swarm key that it does not know.

    Args:
        transport: The node's transport.
        previous_run: The saved state of the earlier start.
        ticket: A new ticket, if any.
        within_s: The timeout of the handshake.
        has_state: Whether the node has the model even without a checkpoint.

    Raises:
        NetworkError: If the node has no model and cannot join.
    """
    swarm = previous_run.next_swarm_file(ticket)
    description = previous_run.description
    endpoints = tuple((endpoint.address, endpoint.key_bytes) for endpoint in swarm.endpoints())
    can_resume = has_state or bool(previous_run.run.checkpoints.paths()) or not swarm.seeds
    keys = swarm.decode_saved_keys()
    known_keys = [keys.key, *(old_key.key for old_key in keys.earlier)]
    has_new_key = ticket is not None and not any(ticket.permit.is_made_with(key) for key in known_keys)
    if not can_resume or has_new_key:
        join_ticket = ticket or mint(keys.key, endpoints[:SEEDS_MAX], now=time.time())
        try:
            key = join_swarm(transport, join_ticket, within_s, description.canonical).swarm_key
        except NetworkError:
            if not can_resume:
                raise
            key = keys.key  # the members that we know may let us in without the ticket
        if key not in known_keys:
            keys = replace(keys, key=key, announcement=None, earlier=(EarlierKey(keys.key, keys.began), *keys.earlier))
    transport.become_member(keys.key, description.canonical)
    return Entry(
        description=description,
        swarm_key=keys.key,
        swarm_id=bytes.fromhex(swarm.swarm_id),
        seeds=endpoints,
        incarnation=swarm.incarnation,
        keys=keys,
        is_resuming=can_resume,
    )


def machine_settings[Machine: MachineSettings](options: NodeOptions, machine: Machine, *, joins: bool) -> Machine:
    """Merge the options into a machine's settings. By default, a joining node listens at any free port."""
    listen = options.listen or (ANY_FREE_PORT if joins else "")
    return machine.with_overrides(listen=listen, advertise=options.advertise, upload=options.upload)


def listen(transport: ZmqTransport, endpoint: str, *, is_resuming: bool) -> None:
    """Accept links at `endpoint`.

    If the port is taken, a restarted node picks a free port, and a new node raises NetworkError.
    """
    if endpoint == NONE:
        return
    try:
        transport.listen(endpoint)
    except NetworkError:
        if not is_resuming:
            raise
        transport.listen(f"{endpoint.rpartition(':')[0]}:0")
