"""Counts traffic: bytes and messages by direction and kind, as they go over TCP.

The size of a message follows the framing of ZMTP 3.1 and CURVE as libzmq 4.3.5 does it; headers of TCP and IP packets
are not counted. The live transport and the simulated one record the same numbers. Every constant was measured with a
recording TCP proxy. tests/swarm/net/test_ledger_namespace.py checks the totals against the kernel's interface counters.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

Direction = Literal["sent", "received"]

# The bytes that a CURVE MESSAGE command puts before a frame: the command's name with its length (8), the nonce (8), the
# authenticator (16) and flags (1).
CURVE_OVERHEAD_BYTES = 33
# A frame's header is flags + length: the length takes 1 byte up to 255, else 8.
SHORT_FRAME_BYTES_MAX = 255

_GREETING_BYTES = 64
# Each side sends the ZMTP greeting and two commands. Each pair of brackets below is one command's header + body.
HANDSHAKE_DIALER_BYTES = _GREETING_BYTES + (2 + 200) + (9 + 292)  # HELLO, INITIATE of a DEALER without a routing id
HANDSHAKE_LISTENER_BYTES = _GREETING_BYTES + (2 + 168) + (2 + 65)  # WELCOME, READY of a ROUTER

HEARTBEAT_INTERVAL_S = 1.0
# Each side sends one PING (7 bytes) per interval, even on a busy link, and answers each PING with a PONG (5 bytes).
HEARTBEAT_BYTES = (2 + CURVE_OVERHEAD_BYTES + 7) + (2 + CURVE_OVERHEAD_BYTES + 5)

_HEARTBEATS: tuple[tuple[Direction, str], ...] = (("sent", "heartbeat"), ("received", "heartbeat"))

# For estimating packet overhead: the size of the IP and TCP headers (with timestamps), the payload of a full packet,
# and the payload that one TCP acknowledgement covers.
PACKET_HEADER_BYTES = 52
PACKET_DATA_BYTES = 1448
BYTES_PER_ACKNOWLEDGEMENT = 2 * PACKET_DATA_BYTES

# Max. peers that are counted individually. A node that runs for months meets thousands of peers, and its final log
# event lists every peer that is counted.
PEERS_MAX = 256
OTHER_PEERS_KEY = b""  # the key under which all further peers are counted


def frame_bytes(size: int) -> int:
    """Return the bytes that a frame with `size` bytes of content takes on the TCP stream."""
    body = size + CURVE_OVERHEAD_BYTES
    return body + (2 if body <= SHORT_FRAME_BYTES_MAX else 9)


def message_bytes(frames: Iterable[bytes]) -> int:
    """Return the bytes that a message takes on the TCP stream. Each frame is encrypted separately."""
    return sum(map(frame_bytes, map(len, frames)))


class Traffic(NamedTuple):
    """Sums for one kind of message."""

    bytes: int
    messages: int


class CompressionSizes(NamedTuple):
    """The bytes of one kind of payload section, before and after compression."""

    raw: int
    stored: int


class Ledger:
    """Counts bytes and messages by direction and kind, bytes sent to each peer, and the savings of lz4.

    The protocol's messages have the kinds "exchange", "mean", "membership", "state" and "data" (wire.py). Other
    traffic is "handshake" (with each side's first message), "heartbeat", or "dropped" (received, but discarded).

    The per-peer and compression counters start at zero in each process. The other counters are restored from a
    checkpoint after a restart.
    """

    def __init__(self) -> None:
        self._bytes: Counter[tuple[Direction, str]] = Counter()
        self._messages: Counter[tuple[Direction, str]] = Counter()
        self._restored_bytes: Counter[Direction] = Counter()  # bytes before this process began
        self._restored_messages: Counter[Direction] = Counter()
        self._raw_bytes: Counter[str] = Counter()
        self._compressed_bytes: Counter[str] = Counter()
        self._sent_to: defaultdict[bytes, Counter[str]] = defaultdict(Counter)

    def record(self, direction: Direction, kind: str, wire_bytes: int, messages: int = 1) -> None:
        self._bytes[direction, kind] += wire_bytes
        self._messages[direction, kind] += messages

    def record_heartbeats(self, count: int) -> None:
        """Count the PINGs and PONGs of `count` heartbeat intervals on one link, in both directions."""
        size = count * HEARTBEAT_BYTES
        messages = 2 * count
        for key in _HEARTBEATS:
            self._bytes[key] += size
            self._messages[key] += messages

    def record_sent_to(self, peer: bytes, category: str, wire_bytes: int) -> None:
        """Count a message's bytes for its receiver. Call it in addition to `record`.

        `category` is more specific than the message's kind, for example "offer" or "answer".
        """
        has_room = peer in self._sent_to or len(self._sent_to) < PEERS_MAX
        self._sent_to[peer if has_room else OTHER_PEERS_KEY][category] += wire_bytes

    def record_compression(self, part: str, raw: int, stored: int) -> None:
        """Count a payload section of `raw` bytes that lz4 compressed to `stored` bytes (equal if it did not shrink)."""
        self._raw_bytes[part] += raw
        self._compressed_bytes[part] += stored

    def state_dict(self) -> dict[str, dict[str, list[int]]]:
        """Return the totals, as plain JSON for a checkpoint."""
        return {
            direction: {kind: list(traffic) for kind, traffic in kinds.items()}
            for direction, kinds in self.totals().items()
        }

    def restore(self, state: Mapping[str, Mapping[str, Sequence[int]]]) -> None:
        """Add the totals from a checkpoint."""
        for direction_name, kinds in state.items():
            direction: Direction = "received" if direction_name == "received" else "sent"
            for kind, (wire_bytes, messages) in kinds.items():
                self.record(direction, kind, wire_bytes, messages)
                self._restored_bytes[direction] += wire_bytes
                self._restored_messages[direction] += messages

    def totals(self) -> dict[Direction, dict[str, Traffic]]:
        """Return traffic by direction and kind, kinds in alphabetical order."""
        totals: dict[Direction, dict[str, Traffic]] = {"sent": {}, "received": {}}
        for direction, kind in sorted(self._bytes):
            key = (direction, kind)
            totals[direction][kind] = Traffic(self._bytes[key], self._messages[key])
        return totals

    def total_bytes(self, direction: Direction) -> int:
        return sum(size for (entry_direction, _), size in self._bytes.items() if entry_direction == direction)

    def metered_bytes(self, direction: Direction) -> int:
        """Return an upper bound on the bytes that an internet provider has counted since this process began.

        This includes packet headers and acknowledgements. Each message counts as a separate packet, with its own
        acknowledgement.
        """
        reverse: Direction = "received" if direction == "sent" else "sent"
        data_bytes = self.total_bytes(direction) - self._restored_bytes[direction]
        messages = self._total_messages(direction) - self._restored_messages[direction]
        reverse_bytes = self.total_bytes(reverse) - self._restored_bytes[reverse]
        reverse_messages = self._total_messages(reverse) - self._restored_messages[reverse]
        packets = (
            messages + data_bytes // PACKET_DATA_BYTES + reverse_messages + reverse_bytes // BYTES_PER_ACKNOWLEDGEMENT
        )
        return data_bytes + PACKET_HEADER_BYTES * packets

    def _total_messages(self, direction: Direction) -> int:
        return sum(count for (entry_direction, _), count in self._messages.items() if entry_direction == direction)

    def sent_to(self) -> dict[bytes, dict[str, int]]:
        """Return the bytes sent to each peer by category, without handshakes and heartbeats."""
        return {peer: dict(sorted(sent.items())) for peer, sent in sorted(self._sent_to.items())}

    def compression_sizes(self) -> dict[str, CompressionSizes]:
        return {
            part: CompressionSizes(self._raw_bytes[part], self._compressed_bytes[part])
            for part in sorted(self._raw_bytes)
        }


class LinkMeter:
    """Counts the overhead of one open link: its handshake at once, and its heartbeats as time passes."""

    def __init__(self, ledger: Ledger, *, dialed: bool, now: float) -> None:
        self._ledger = ledger
        self._opened_at = now
        self._heartbeats_recorded = 0
        dialer_bytes = HANDSHAKE_DIALER_BYTES
        listener_bytes = HANDSHAKE_LISTENER_BYTES
        ledger.record("sent", "handshake", dialer_bytes if dialed else listener_bytes)
        ledger.record("received", "handshake", listener_bytes if dialed else dialer_bytes)

    def count_heartbeats(self, now: float) -> None:
        """Count the heartbeats since the last call."""
        beats = int((now - self._opened_at) / HEARTBEAT_INTERVAL_S)
        new_beats = beats - self._heartbeats_recorded
        if new_beats > 0:
            self._ledger.record_heartbeats(new_beats)
            self._heartbeats_recorded = beats
