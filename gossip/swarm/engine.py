"""Runs a node: passes events to it, and executes the *effects* (requests for I/O) that it returns.

The node only makes decisions. The engine does the I/O through four interfaces: a clock, a transport, workers and an
event log. Live runs and the simulator use the same engine with different implementations of these interfaces.

The engine also parses incoming messages, and drops messages of unknown kinds. It catches a PeerError and logs it as an
event. An InvariantError propagates to the caller.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol, get_args

from gossip.errors import PeerError
from gossip.swarm.net import wire
from gossip.swarm.net.ledger import Ledger, frame_bytes, message_bytes
from gossip.swarm.protocol.interface import chunk_events as chunks
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Command, Message, PayloadKind, Refusal, SwarmKey, Thanks, Unknown
from gossip.swarm.protocol.interface.wire_events import FramesDropped, FramesReceived, LinkDown, PeerCutOff, WireEvent
from gossip.swarm.protocol.node import Node
from gossip.swarm.protocol.run_state.commands import SignatureCheckLimiter

Observer = Callable[[str, dict[str, Any]], None]  # logs an event, by its name and fields

MODEL_PAYLOAD_KINDS = tuple(
    bytes([kind]) for kind in (PayloadKind.OFFER, PayloadKind.ANSWER, PayloadKind.FRAGMENT, PayloadKind.SLICE)
)
# Rate limit per peer for messages of unknown kinds. Each message counts as at least UNKNOWN_BYTES_MIN bytes. Messages
# over the limit are reported to `on_discarded_message`, so that a peer that floods us with them is disconnected.
UNKNOWN_BYTES_PER_S = 8 << 20
UNKNOWN_BYTES_MIN = 32 << 10


class Clock(Protocol):
    """A monotonic clock, in seconds from an arbitrary start."""

    def now(self) -> float: ...


class Transport(Protocol):
    """Opens connections to peers and sends messages. A peer is identified by its 32-byte public key.

    `punch` opens a connection by NAT hole punching.
    """

    def dial(self, peer: bytes, address: str, connect_s: float) -> None: ...
    def punch(self, peer: bytes, address: str, dials: bool) -> None: ...
    def try_address(self, peer: bytes, address: str) -> None: ...
    def hang_up(self, peer: bytes) -> None: ...
    def send(self, peer: bytes, frames: Sequence[bytes], kind: str) -> bool: ...


class Workers(Protocol):
    """Executes the effects that work on model parameters or data files. Results reach the node later, as events."""

    def submit(self, effect: ev.Effect) -> None: ...


def _is_rejection(effect: ev.Effect) -> bool:
    """Return whether `effect` is a log entry or a refusal, the only effects that an unwanted payload causes."""
    return isinstance(effect, ev.Emit) or (isinstance(effect, ev.Send) and isinstance(effect.message, Refusal))


class Engine:
    """Connects one node to its I/O. The caller runs the event loop: it passes in events and calls `tick_if_due`."""

    def __init__(
        self,
        node: Node,
        spec_hash: bytes,
        *,
        clock: Clock,
        transport: Transport,
        workers: Workers,
        ledger: Ledger,
        observe: Observer,
        verify: Callable[[Command], bool] = lambda command: False,
        sign: Callable[[Thanks], Thanks] = lambda thanks: thanks,
        data: Workers | None = None,
        shut_out: Callable[[bytes], None] | None = None,
        on_discarded_message: Callable[[bytes, str, int], None] = lambda peer, code, wire_bytes: None,
        encode: Callable[[Message], bytes] = wire.encode_message,
        decode: Callable[[bytes], Message] = wire.decode_message,
    ) -> None:
        """Connect a node to the objects that do its I/O.

        Args:
            node: The protocol core.
            spec_hash: The experiment's hash, which payload headers must match.
            clock: The source of time.
            transport: The links to peers.
            workers: Executes the effects that concern the model.
            ledger: Counts the bytes sent and received.
            observe: Receives every event for the log.
            verify: Returns whether the swarm's owner signed a command. The default rejects every command, which suits a
                swarm without an owner.
            sign: Signs a `Thanks` message, in which this node certifies how much its peers have contributed.
            data: Executes the effects that concern chunks (files of samples), if the data set is downloaded during
                training.
            shut_out: Disconnects a peer and refuses its future connections. By default, the peer is disconnected each
                time it connects.
            on_discarded_message: Called with the sender, a reason code and the wire size of every unused message.
            encode: Encodes control messages.
            decode: Decodes control messages. Simulations of thousands of nodes pass a faster decoder.
        """
        self.node = node
        self.finished: str | None = None  # why the node has finished; None while it runs
        self.layout = 0  # 64-bit id of the parameter layout, mixed into the hash in model payloads
        self._spec_hash = spec_hash
        self._clock = clock
        self._transport = transport
        self._ledger = ledger
        self._observe = observe
        self._verify = verify
        self._on_discarded_message = on_discarded_message
        self._encode = encode
        self._decode = decode
        self._signature_limiter = SignatureCheckLimiter()
        # For each peer: the current whole second, and the bytes of unknown messages received during that second.
        self._unknown_traffic: dict[bytes, tuple[int, int]] = {}
        self._deadline: float | None = None  # cache of `node.next_deadline()`, cleared by every input
        self._effect_handlers: dict[type, Callable[[Any], None]] = {
            **dict.fromkeys(get_args(ev.Effect), workers.submit),  # the default for effects not listed below
            **dict.fromkeys(get_args(chunks.ChunkEffect), (data or workers).submit),
            ev.Dial: lambda e: transport.dial(e.peer, e.address, e.connect_s),
            ev.Punch: lambda e: transport.punch(e.peer, e.address, e.dials),
            ev.TryAddress: lambda e: transport.try_address(e.peer, e.address),
            ev.HangUp: lambda e: transport.hang_up(e.peer),
            ev.ShutOut: lambda e: (shut_out or transport.hang_up)(e.peer),
            ev.Send: self._send,
            ev.SendPayload: self._send_payload,
            ev.Vouch: lambda e: self._send(ev.Send(e.peer, sign(e.thanks))),
            ev.SaveCheckpoint: lambda e: workers.submit(ev.SaveCheckpoint(self.state_dict(e.protocol_state))),
            ev.MeasureTraffic: self._measure_traffic,
            ev.Emit: lambda e: observe(e.name, e.fields),
            ev.Finish: self._finish,
        }

    def start(self) -> None:
        self._deadline = None
        self._execute_effects(self.node.start(self._clock.now()))

    def handle(self, event: ev.Input) -> None:
        self._deadline = None
        self._execute_effects(self.node.handle(event, self._clock.now()))

    def on_transport(self, event: WireEvent) -> None:
        """Pass an event of the transport on to the node; frames are parsed first."""
        if isinstance(event, FramesReceived):
            self._on_frames(event.peer, event.frames)
        elif isinstance(event, FramesDropped):
            peer = event.peer.hex()[:8] if event.peer else "a stranger"
            self._observe("frames_dropped", {"peer": peer, "code": event.code, "count": event.count})
        elif isinstance(event, PeerCutOff):
            fields = {"peer": event.peer.hex()[:8], "why": event.why, "refused_s": event.refused_s}
            self._observe("peer_cut_off", fields)
        else:
            if isinstance(event, LinkDown):
                self._signature_limiter.forget(event.peer)
                self._unknown_traffic.pop(event.peer, None)
            self.handle(event)

    def act(self, action: Callable[[float], list[ev.Effect]]) -> None:
        """Call a method of the node with the time, for a user's loop. Execute its effects, and what follows from it."""
        self._execute_effects(action(self._clock.now()))
        self.handle(ev.Tick())

    def tick_if_due(self) -> None:
        if self._clock.now() >= self.next_deadline():
            self.handle(ev.Tick())

    def seconds_to_deadline(self) -> float:
        return max(0.0, self.next_deadline() - self._clock.now())

    def next_deadline(self) -> float:
        """Return when the next tick is due, on our clock."""
        if self._deadline is None:
            self._deadline = self.node.next_deadline()
        return self._deadline

    def state_dict(self, node_state: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return the node's and the ledger's state for a checkpoint. Pass `node_state` if the node has provided it."""
        if node_state is None:
            node_state = self.node.state_dict(self._clock.now())
        return {**node_state, "ledger": self._ledger.state_dict()}

    def _execute_effects(self, effects: list[ev.Effect]) -> None:
        for effect in effects:
            self._effect_handlers[type(effect)](effect)

    def _on_frames(self, peer: bytes, frames: tuple[bytes, ...]) -> None:
        try:
            event = self._parse_frames(peer, frames)
        except PeerError as error:
            self._observe("message_refused", {"peer": peer.hex()[:8], "code": error.code, "why": str(error)})
            self._on_discarded_message(peer, error.code, message_bytes(frames))
            return
        if event is None:
            self._on_unknown_message(peer, message_bytes(frames))
            return
        self._deadline = None
        effects = self.node.handle(event, self._clock.now())
        if isinstance(event, ev.PayloadReceived) and all(map(_is_rejection, effects)):
            self._on_discarded_message(peer, "UNWANTED", message_bytes(frames))
        self._execute_effects(effects)

    def _on_unknown_message(self, peer: bytes, wire_bytes: int) -> None:
        """Ignore a message of unknown kind, presumably from a newer version.

        Log only the first such message per link.
        """
        if peer not in self._unknown_traffic:
            self._observe("message_ignored", {"peer": peer.hex()[:8], "why": "this version does not know its kind"})
        second = int(self._clock.now())
        counted_second, counted_bytes = self._unknown_traffic.get(peer, (second, 0))
        total = max(wire_bytes, UNKNOWN_BYTES_MIN) + (counted_bytes if counted_second == second else 0)
        self._unknown_traffic[peer] = second, total
        if total > UNKNOWN_BYTES_PER_S:
            self._on_discarded_message(peer, "UNKNOWN_KIND", wire_bytes)

    def _parse_frames(self, peer: bytes, frames: tuple[bytes, ...]) -> ev.Input | None:
        """Parse a message into an input, or return None for an unknown kind. Raises PeerError if it is invalid."""
        match frames:
            case (frame,):  # a control message
                message = self._decode(frame)
                if isinstance(message, Unknown):
                    return None
                if isinstance(message, Command):
                    self._check_signature(peer, message, self.node.commands.is_new(message))
                if isinstance(message, SwarmKey):
                    self._check_signature(peer, message.as_command(), self.node.keys.is_new(message))
                return ev.MessageReceived(peer, message)
            case (head, body):  # a payload
                header = wire.decode_header(head, self._header_hash(head[1:2]))  # byte 1 is the payload's kind
                return None if header.kind == PayloadKind.UNKNOWN else ev.PayloadReceived(peer, header, body)
        raise PeerError("DECODE_FAILED", f"message of {len(frames)} frames, expected 1 or 2")

    def _check_signature(self, peer: bytes, command: Command, is_new: bool) -> None:
        """Raise PeerError unless the owner signed `command`. Skip the check if the command is not new."""
        if not is_new:
            return
        description = f"command {command.sequence}, {command.name!r}"
        if not self._signature_limiter.take(peer, self._clock.now()):
            raise PeerError("TOO_MANY_COMMANDS", f"{description}: this peer has exceeded its limit of signature checks")
        if not self._verify(command):
            raise PeerError("BAD_SIGNATURE", f"{description}: not signed by this swarm's owner for this swarm")

    def _send(self, effect: ev.Send) -> None:
        message = effect.message
        frame = self._encode(message)
        kind = wire.kind_of_message(message)
        if self._transport.send(effect.peer, (frame,), kind):
            self._ledger.record_sent_to(effect.peer, kind, frame_bytes(len(frame)))
        else:
            name = type(effect.message).__name__
            self._observe("send_dropped", {"peer": effect.peer.hex()[:8], "message": name})

    def _send_payload(self, effect: ev.SendPayload) -> None:
        frames = wire.encode_header(effect.header, self._header_hash(bytes([effect.header.kind]))), effect.body
        name = effect.header.kind.name.lower()
        if self._transport.send(effect.peer, frames, wire.kind_of_payload(effect.header.kind)):
            self._ledger.record_sent_to(effect.peer, name, message_bytes(frames))
        else:
            self._observe("send_dropped", {"peer": effect.peer.hex()[:8], "message": name})

    def _header_hash(self, kind: bytes) -> bytes:
        """Return the experiment hash for the header of a payload whose kind is the byte `kind`.

        For payloads that hold parameters, the hash changes each time the owner rolls the run back to a checkpoint.
        Parameters from before the rollback are therefore rejected, even if their sender claims to have rolled back.
        """
        # `rolled_back` identifies the latest rollback, and is 0 if there was none.
        hash_mask = self.node.membership.rolled_back ^ self.layout
        if not hash_mask or kind not in MODEL_PAYLOAD_KINDS:
            return self._spec_hash
        return bytes(a ^ b for a, b in zip(self._spec_hash, hash_mask.to_bytes(8, "big"), strict=True))

    def _measure_traffic(self, effect: ev.MeasureTraffic) -> None:
        self.handle(ev.Traffic(self._ledger.total_bytes("sent"), self._ledger.total_bytes("received")))

    def _finish(self, effect: ev.Finish) -> None:
        self.finished = effect.reason
