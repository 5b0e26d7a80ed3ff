"""Tests for the on-the-wire size formulas, and for the traffic counters in `Ledger`."""

from gossip.swarm.net.ledger import (
    HEARTBEAT_BYTES,
    OTHER_PEERS_KEY,
    PACKET_DATA_BYTES,
    PACKET_HEADER_BYTES,
    PEERS_MAX,
    CompressionSizes,
    Ledger,
    LinkMeter,
    Traffic,
    frame_bytes,
    message_bytes,
)


def test_frame_bytes_matches_sizes_measured_with_proxy() -> None:
    """libzmq 4.3.5 over CURVE: the length field grows from 1 to 8 bytes when the encrypted frame exceeds 255."""
    assert frame_bytes(0) == 35
    assert frame_bytes(100) == 2 + 133
    assert frame_bytes(222) == 2 + 255
    assert frame_bytes(223) == 9 + 256
    assert message_bytes([b"x" * 100, b"y" * 222]) == 392


def test_ledger_sums_by_direction_and_kind() -> None:
    ledger = Ledger()
    ledger.record("sent", "exchange", 100)
    ledger.record("sent", "exchange", 50, messages=2)
    ledger.record("received", "membership", 7)
    assert ledger.totals() == {
        "sent": {"exchange": Traffic(150, 3)},
        "received": {"membership": Traffic(7, 1)},
    }
    assert (ledger.total_bytes("sent"), ledger.total_bytes("received")) == (150, 7)


def test_metered_bytes_includes_packet_overhead() -> None:
    """Packet headers and acknowledgements count, but traffic from before a restart does not."""
    ledger = Ledger()
    ledger.restore({"sent": {"exchange": [10**9, 10**6]}, "received": {"state": [5, 1]}})
    assert (ledger.metered_bytes("sent"), ledger.metered_bytes("received")) == (0, 0)
    ledger.record("sent", "exchange", 10 * PACKET_DATA_BYTES)
    ledger.record("received", "membership", 300, messages=3)
    # Packets sent: 1 per message, 10 full data packets, and 3 acknowledgements of the received messages.
    assert ledger.metered_bytes("sent") == 10 * PACKET_DATA_BYTES + (1 + 10 + 3) * PACKET_HEADER_BYTES
    # Packets received: 3 messages, 1 acknowledgement for the sent message, and 5 for its 10 full packets.
    assert ledger.metered_bytes("received") == 300 + (3 + 1 + 5) * PACKET_HEADER_BYTES


def test_ledger_records_compression_savings() -> None:
    ledger = Ledger()
    ledger.record_compression("planes", 3744, 2081)  # (kind of data, bytes before compression, bytes after)
    ledger.record_compression("planes", 100, 100)
    ledger.record_compression("codes", 10, 10)
    assert ledger.compression_sizes() == {"codes": CompressionSizes(10, 10), "planes": CompressionSizes(3844, 2181)}


def test_ledger_counts_bytes_per_peer() -> None:
    """Peers beyond PEERS_MAX share one entry."""
    ledger = Ledger()
    for category, size in (("offer", 100), ("answer", 30), ("offer", 11)):
        ledger.record_sent_to(b"a", category, size)
    assert ledger.sent_to() == {b"a": {"answer": 30, "offer": 111}}
    for number in range(PEERS_MAX + 5):
        ledger.record_sent_to(b"%d" % number, "membership", 1)
    assert len(ledger.sent_to()) == PEERS_MAX + 1
    assert ledger.sent_to()[OTHER_PEERS_KEY] == {"membership": 6}


def test_both_ends_record_same_handshake_bytes() -> None:
    dialer, listener = Ledger(), Ledger()
    LinkMeter(dialer, dialed=True, now=0.0)
    LinkMeter(listener, dialed=False, now=0.0)
    assert dialer.total_bytes("sent") == listener.total_bytes("received") == 567
    assert dialer.total_bytes("received") == listener.total_bytes("sent") == 301


def test_heartbeats_are_counted_once() -> None:
    ledger = Ledger()
    meter = LinkMeter(ledger, dialed=True, now=100.0)
    for now in (100.5, 101.0, 101.0, 101.9, 103.2):
        meter.count_heartbeats(now)
    assert ledger.totals()["sent"]["heartbeat"] == Traffic(3 * HEARTBEAT_BYTES, 6)
    assert ledger.totals()["received"]["heartbeat"] == Traffic(3 * HEARTBEAT_BYTES, 6)
