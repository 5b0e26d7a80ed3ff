"""A swarm in virtual time: the real Node and Engine, with a simulated clock, transport and workers.

A node's *incarnation* is a counter that grows with each restart, and its *ledger* counts its network traffic.

The code under test is real. Only its surroundings are simulated: clock, network, durations. Invariants are checked
after every event.
"""

import hashlib
import math
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from gossip.errors import InvariantError
from gossip.sim import frames
from gossip.sim.machine import Disk, IdleWorkers, Machine, Timing
from gossip.sim.network import Network, NetworkModel, SimTransport
from gossip.sim.routers import Router
from gossip.sim.world import World
from gossip.swarm.engine import Engine, Workers
from gossip.swarm.identity.owner import OwnerKey, SwarmName, verifier
from gossip.swarm.net import wire
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.protocol.chunks.transfer import NO_CHUNKS
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Message, State, Status
from gossip.swarm.protocol.interface.wire_events import FramesReceived, WireEvent
from gossip.swarm.protocol.invariants import check
from gossip.swarm.protocol.lifecycle import ROLLBACK_REASON
from gossip.swarm.protocol.members.member import Member
from gossip.swarm.protocol.newcomers.resuming import Resumed
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.run_state.swarm_keys import SavedSwarmKeys
from gossip.swarm.protocol.settings import RunSettings

SPEC_HASH = b"simulate"
WAKE_UP_MARGIN_S = 1e-9  # added to wake-up times, so that rounding cannot wake a node just before its deadline
FIRST_KEY = b"first key of the simulated swarm"
SWARM = SwarmName(SPEC_HASH, b"a swarm.")


@dataclass(slots=True)
class SimNode:
    """One simulated node and its events."""

    name: str
    key: bytes
    engine: Engine
    machine: Machine
    transport: SimTransport
    offset_s: float  # how far its clock is ahead of the simulation's
    events: deque[tuple[float, str, dict[str, Any]]] = field(default_factory=deque)
    alive: bool = True
    wakes_at: float = math.inf
    paused: bool = False
    backlog: list[Callable[[], None]] = field(default_factory=list)  # calls that are deferred while `paused` is true

    @property
    def node(self) -> Node:
        return self.engine.node

    @property
    def disk(self) -> Disk:
        return self.machine.disk

    @property
    def ledger(self) -> Ledger:
        return self.machine.ledger

    def events_named(self, name: str) -> list[dict[str, Any]]:
        """Return the fields of every event called `name`, in order."""
        return [fields for _, event, fields in self.events if event == name]


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmSettings(RunSettings):
    """Settings for a swarm without an experiment, as in tests."""

    samples_total: int = 10**9
    every_steps: int = 8
    blocks: float = 0.25
    fragments: int = 4
    checkpoint_every_s: float = 5.0


@dataclass(frozen=True, slots=True)
class _NodeClock:
    """A node's monotonic clock, which is offset from the simulation's."""

    world: World
    offset_s: float

    def now(self) -> float:
        return self.world.now() + self.offset_s


MakeWorkers = Callable[[Machine], Workers]


class SimSwarm:
    """A simulated swarm: starts, crashes and stops nodes, and lets virtual time pass."""

    def __init__(self, seed: int, settings: RunSettings | None = None, network: NetworkModel | None = None) -> None:
        self.seed = seed
        self.settings: RunSettings = settings or SwarmSettings()
        self.world = World(seed)
        self.network = Network(self.world, network or NetworkModel())
        self.network.refusal_reason = self._refusal_reason
        self.nodes: dict[str, SimNode] = {}
        self._by_key: dict[bytes, SimNode] = {}
        self.settings_by_node: dict[str, dict[str, Any]] = {}  # further fields of NodeSettings, by name
        self.addresses: dict[str, str] = {}  # by node name; overrides the default address NAME:7700
        self.on_event: Callable[[str, str, dict[str, Any]], None] = lambda name, event, fields: None
        self.on_end: Callable[[SimNode], object] = lambda node: None  # called when a node has left in an orderly way
        self.chunks = NO_CHUNKS  # the data set of the nodes that are started from now on
        self.max_events_per_node: int | None = None  # number of events to keep for each node; None keeps all
        self.checks_invariants = True  # whether invariants are checked after every event
        self.owner = OwnerKey(hashlib.sha256(f"{seed} owner".encode()).digest())

    def add(
        self,
        name: str,
        seeds: tuple[str, ...] = (),
        timing: Timing | None = None,
        make_workers: MakeWorkers | None = None,
        *,
        offset_s: float = 0.0,
        swarm_key: bytes = b"",
    ) -> SimNode:
        """Start a new node and return it.

        Args:
            name: The node's name, from which its key and address are derived.
            seeds: Names of nodes to join through. Without any, the node founds a swarm.
            timing: The durations of its work.
            make_workers: Creates its workers. The default workers compute nothing.
            offset_s: How far its clock is ahead of the simulation's.
            swarm_key: The shared secret with which it joins. Defaults to the current swarm key of the first seed.
        """
        endpoints = tuple((self.nodes[seed].key, self.address_of(seed)) for seed in seeds)
        keys = SavedSwarmKeys(key=swarm_key or (self.nodes[seeds[0]].node.keys.key if seeds else FIRST_KEY))
        disk = Disk(belongs_to_founder=not seeds)
        return self._start(name, endpoints, timing or Timing(), make_workers, disk, offset_s, keys)

    def fill_member_tables(self) -> None:
        """Fill every node's member table with all other nodes and their progress, as minutes of gossip would."""
        updates = [node.node.membership.own_update() for node in self.alive()]
        for node in self.alive():
            members = node.node.membership.members
            now = self.world.now() + node.offset_s
            for update in updates:
                if update.key in members:
                    members.record_status(members[update.key], update, now, first_hand=False)
                elif update.key != node.key:
                    identity = update.key, update.address, update.incarnation
                    member = Member(*identity, State(update.state), update.status, now, since=now, cached_update=update)
                    members[update.key] = member

    def restart(
        self,
        name: str,
        *,
        timing: Timing | None = None,
        has_disk: bool = True,
        make_workers: MakeWorkers | None = None,
        ledger_state: Mapping[str, Any] | None = None,
    ) -> SimNode:
        """Restart a crashed or stopped node and return it. It remembers the members that it knew.

        Args:
            name: The node's name.
            timing: The durations of its work.
            has_disk: Whether its checkpoint has survived.
            make_workers: Creates its workers. The default workers compute nothing.
            ledger_state: Traffic counts to resume from, in place of those in the checkpoint.
        """
        old_node = self.nodes[name]
        self.network.crash(old_node.key)
        member_addresses = {member.key: member.address for member in old_node.node.membership.members.values()}
        endpoints = tuple((dict(old_node.node.settings.seeds) | member_addresses).items())
        incarnation = old_node.node.membership.incarnation + 1  # a real node reads its last incarnation from disk
        disk = old_node.disk if has_disk else Disk()
        keys = old_node.node.keys.saved_keys()
        return self._start(
            name, endpoints, timing or Timing(), make_workers, disk, old_node.offset_s, keys, incarnation, ledger_state
        )

    def _start(
        self,
        name: str,
        seeds: tuple[tuple[bytes, str], ...],
        timing: Timing,
        make_workers: MakeWorkers | None,
        disk: Disk,
        offset_s: float,
        keys: SavedSwarmKeys,
        incarnation: int = 0,
        ledger_state: Mapping[str, Any] | None = None,
    ) -> SimNode:
        key = self.key_of(name)
        address = self.address_of(name)
        rng = random.Random(int.from_bytes(key[:8], "big") + incarnation)
        workers_factory = make_workers or self._idle_workers
        events: deque[tuple[float, str, dict[str, Any]]] = deque(maxlen=self.max_events_per_node)
        ledger = Ledger()
        ledger.restore(disk.protocol_state.get("ledger", {}) if ledger_state is None else ledger_state)
        node: SimNode

        def deliver(event: ev.Input) -> None:
            """Pass a worker's result to this node. Results from before a crash never reach the restarted node."""
            self.dispatch(node, node.engine.handle, event)

        def observe(event: str, fields: dict[str, Any]) -> None:
            events.append((self.world.now(), event, fields))
            self.on_event(name, event, fields)

        machine = Machine(name, timing, deliver, disk, ledger)
        workers = workers_factory(machine)  # created before the settings, because workers may add to `settings_by_node`
        # A node without a checkpoint has no state to resume from, unless it founded the swarm or has made steps.
        is_resuming = incarnation > 0 and bool(disk.protocol_state or disk.belongs_to_founder or disk.steps)
        has_state = bool(disk.protocol_state) or not disk.steps  # a loop may find its count, but not its model
        resumed = Resumed(
            steps=disk.steps, samples=disk.samples, protocol_state=disk.protocol_state, has_state=has_state
        )
        settings = self.settings.for_node(
            key=key,
            address=address,
            seeds=seeds,
            incarnation=incarnation,
            resumed=resumed if is_resuming else None,
            parameters=round(8 * timing.offer_bytes / timing.bits),
            upload_bytes_per_s=timing.upload_bytes_per_s,
            chunks=self.chunks,
            keys=replace(keys, unix_s=-offset_s),
            **self.settings_by_node.get(name, {}),
        )
        transport = self.network.attach(key, address, ledger, lambda event: self._on_transport(node, event))
        engine = Engine(
            Node(settings, rng),
            SPEC_HASH,
            clock=_NodeClock(self.world, offset_s),
            transport=transport,
            workers=workers,
            ledger=ledger,
            observe=observe,
            verify=verifier(self.owner.public, SWARM),
            encode=frames.encode,
            decode=frames.decode,
        )
        node = self.nodes[name] = self._by_key[key] = SimNode(name, key, engine, machine, transport, offset_s, events)
        self.dispatch(node, node.engine.start)
        return node

    def key_of(self, name: str) -> bytes:
        return hashlib.sha256(f"{self.seed} {name}".encode()).digest()

    def address_of(self, name: str) -> str:
        return self.addresses.get(name, f"{name}:7700")

    def kill(self, name: str) -> None:
        """Crash a node, as kill -9 does. It does not notify its peers."""
        self.nodes[name].alive = False
        self.network.crash(self.nodes[name].key)

    def stop(self, name: str) -> None:
        """Stop a node, as Ctrl-C does. It notifies its peers that it is leaving."""
        self.dispatch(self.nodes[name], self.nodes[name].engine.handle, ev.StopRequested("asked to"))

    def deliver_message(self, name: str, message: Message, sender: bytes = bytes(32)) -> None:
        """Deliver a message from outside the swarm, such as an owner's command. `sender` is a non-member's key."""
        self._on_transport(self.nodes[name], FramesReceived(sender, (wire.encode_message(message),)))

    def pause(self, name: str, seconds: float) -> None:
        """Suspend a node's process (SIGSTOP, a swapping machine). Nothing is lost, but everything is late."""
        node = self.nodes[name]
        node.paused = True
        self.world.after(seconds, self._resume, node)

    def falsify_status(self, name: str, lie: Callable[[Status], Status]) -> None:
        """Make a node falsify its own status with `lie` from now on. It still forwards other statuses unchanged."""
        key = self.nodes[name].key
        self.network.tamper_hooks[key] = lambda frames: _with_own_status(frames, key, lie)

    def cut(self, left: Sequence[str], right: Sequence[str], *, one_way: bool = False) -> None:
        """Cut all traffic between two groups of nodes. With `one_way`, cut only the traffic from `left` to `right`."""
        for a in left:
            for b in right:
                self.network.cut(self.nodes[a].key, self.nodes[b].key, one_way=one_way)

    def alive(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if node.alive]

    def reachable(self) -> list[SimNode]:
        """Return the living nodes that are not behind a router."""
        return [node for node in self.alive() if self.network.routers.router_type(node.key) == Router.NONE]

    def run(self, seconds: float, stop: Callable[[], bool] = lambda: False) -> bool:
        """Run for up to `seconds` of virtual time. Stop early and return True as soon as `stop()` holds."""
        return self.world.run(self.world.now() + seconds, stop)

    def views_agree(self) -> bool:
        """Return whether every running node lists exactly the other running nodes as alive."""
        views = {node.key: node.node.membership.members for node in self.alive()}
        # This runs after every event, so compare the cached counts before scanning the tables.
        if any(view.alive_count != len(views) - 1 for view in views.values()):
            return False
        return all(member.key in views for view in views.values() for member in view.alive())

    # -- Running nodes -------------------------------------------------------------------------------

    def _idle_workers(self, machine: Machine) -> Workers:
        return IdleWorkers(self.world, machine, self.settings.every_steps, self.settings.batch)

    def _on_transport(self, node: SimNode, event: WireEvent) -> None:
        self.dispatch(node, node.engine.on_transport, event)

    def dispatch(self, node: SimNode, callback: Callable[..., None], *args: Any) -> None:
        """Run `callback(*args)` on behalf of a node, and check the node's invariants.

        Then shut the node down if it has finished, or else schedule its next deadline. The call is deferred while the
        node is paused, and dropped if the node is dead.
        """
        if not node.alive:
            return
        if node.paused:
            node.backlog.append(partial(callback, *args))
            return
        callback(*args)
        if self.checks_invariants:
            check(node.node)
        if node.engine.finished is not None:
            node.alive = False
            if node.engine.finished != ROLLBACK_REASON:
                self.on_end(node)
            self.world.after(0.5, self._end, node)  # leave time for its last messages to be sent
            return
        deadline = node.engine.next_deadline() - node.offset_s
        if deadline < node.wakes_at:
            node.wakes_at = deadline
            self.world.after(deadline - self.world.now() + WAKE_UP_MARGIN_S, self._tick, node)

    def _refusal_reason(self, dialer: bytes, listener: bytes) -> str:
        """Return why `listener` refuses `dialer` under the rules of net/security.py, or "" if it accepts."""
        if dialer not in self._by_key or listener not in self._by_key:
            return ""
        listener_keys = self._by_key[listener].node.keys
        keys = self._by_key[dialer].node.keys.keys_for(listener)
        accepted_keys = [
            listener_keys.key,
            *(old_key.key for old_key in listener_keys.earlier if listener_keys.may_use(dialer, old_key)),
        ]
        return "" if any(key in accepted_keys for key in keys) else "it has no valid swarm key"

    def _end(self, node: SimNode) -> None:
        """End a node's process. If a rollback ended it, restart it from the newest checkpoint that is still valid."""
        if self.nodes[node.name] is not node:  # it has been restarted meanwhile
            return
        self.network.crash(node.key)
        if node.engine.finished == ROLLBACK_REASON:
            node.disk.roll_back(node.node.commands.all)
            self.restart(node.name, timing=node.machine.timing)

    def _tick(self, node: SimNode) -> None:
        if self.world.now() < node.wakes_at:
            return  # this wake-up is obsolete: the node has since set a later deadline
        node.wakes_at = math.inf
        self.dispatch(node, self._tick_if_due, node)

    def _tick_if_due(self, node: SimNode) -> None:
        self.network.record_heartbeats(node.key)
        node.engine.tick_if_due()
        if node.engine.finished is None and node.engine.seconds_to_deadline() <= 0:
            raise InvariantError(
                f"broken: a tick must handle every due deadline (node {node.name} would spin in a busy loop)"
            )

    def _resume(self, node: SimNode) -> None:
        node.paused = False
        backlog = node.backlog
        node.backlog = []
        for callback in backlog:
            self.dispatch(node, callback)


def _with_own_status(frames: Sequence[bytes], key: bytes, lie: Callable[[Status], Status]) -> Sequence[bytes]:
    """Return the same message, with the sender's own status changed by `lie`."""
    if len(frames) != 1:
        return frames
    message: Any = wire.decode_message(frames[0])
    if not hasattr(message, "updates"):
        return frames
    updates = tuple(
        member_update if member_update.key != key else replace(member_update, status=lie(member_update.status))
        for member_update in message.updates
    )
    return (wire.encode_message(replace(message, updates=updates)),)
