"""One peer of test_ledger_namespace.py.

It sends traffic, idles, and then prints two byte counts: from the node's traffic counter (`Ledger`), and from the
kernel.

Arguments: the role (listen or dial), the listener's IP, the network interface, and the seconds of traffic.
"""

import json
import random
import sys
import time
from pathlib import Path

from loopback import SPEC, SWARM_KEY

from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.interface.wire_events import LinkUp

PORT = 7700
RUN_S = 6.3  # total duration; after `traffic_s` seconds, only heartbeats are sent
KEYS = {role: KeyPair.from_secret(role.encode().ljust(32, b"-")) for role in ("listen", "dial")}
# Ethernet 14, IPv4 20, TCP with timestamps 32. A pure ACK consists of these headers alone.
PACKET_HEADER_BYTES = 66


def interface_bytes(interface: str) -> dict[str, int]:
    folder = Path("/sys/class/net", interface, "statistics")
    count = {name: int((folder / name).read_text()) for name in ("tx_bytes", "tx_packets", "rx_bytes", "rx_packets")}
    return {
        "sent": count["tx_bytes"] - PACKET_HEADER_BYTES * count["tx_packets"],
        "received": count["rx_bytes"] - PACKET_HEADER_BYTES * count["rx_packets"],
    }


def main(role: str, ip: str, interface: str, traffic_s: float) -> None:
    ledger = Ledger()
    rng = random.Random(role)
    node = ZmqTransport(KEYS[role], ledger)
    node.become_member(SWARM_KEY, SPEC)
    if role == "listen":
        node.listen(f"tcp://{ip}:{PORT}")
    before = interface_bytes(interface)
    print("ready", flush=True)
    if role == "dial":
        node.dial(KEYS["listen"].public, f"{ip}:{PORT}")
    link_events = []
    while not link_events:
        link_events = [event for event in node.poll(1.0) if isinstance(event, LinkUp)]
    peer = link_events[0].peer
    start_time = time.perf_counter()
    while (elapsed := time.perf_counter() - start_time) < RUN_S:
        node.poll(0.01)
        if elapsed < traffic_s:
            # 222 and 223 bytes lie on either side of the size at which ZeroMQ switches to a longer frame header.
            node.send(peer, [rng.randbytes(rng.choice([0, 40, 222, 223, 900]))], "membership")
            if rng.random() < 0.1:
                node.send(peer, [rng.randbytes(64), rng.randbytes(rng.choice([300, 20_000]))], "exchange")
    after = interface_bytes(interface)
    report = {
        direction: {"ledger": ledger.total_bytes(direction), "kernel": after[direction] - before[direction]}
        for direction in ("sent", "received")
    }
    print(json.dumps(report | {"totals": ledger.totals()}), flush=True)
    sys.stdin.read()  # keep the link open until the other peer has read its counters
    node.close()


if __name__ == "__main__":
    main(*sys.argv[1:4], traffic_s=float(sys.argv[4]))
