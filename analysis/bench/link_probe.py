"""Compares the bandwidth that `gossip deploy measure` reports with a link's true rate. Needs root for namespaces.

Expect a result about 4 % below the link's rate limit, because the limit counts packet headers and the measurement does
not.

    python analysis/bench/link_probe.py --mbit 2 10 100
"""

from __future__ import annotations

import _paths  # noqa: F401

from gossip.deploy.ssh.measuring import BANDWIDTH_TEST_S
from gossip.deploy.ssh.remote import measuring
from harness.cli import ArgumentParser, Option, run_script
from harness.live.lab import TIMEOUT_S, Lab
from harness.live.netlab import machines

BYTES = 4_000_000  # the default of `gossip deploy measure`


def receive() -> None:
    listener = measuring.open_listener(7700, 1)
    print("listening", flush=True)
    measuring.serve(listener, b"token", BYTES, BANDWIDTH_TEST_S)


def send(ip: str) -> dict[str, float]:
    return measuring.measure_link(
        None, {"address": f"{ip}:7700", "token": "token", "bytes": BYTES, "seconds": BANDWIDTH_TEST_S}
    )


def main() -> None:
    for limit in ArgumentParser(__doc__, mbit=Option([2.0, 10.0, 100.0], "limits to try")).parse_args().mbit:
        with machines(2) as (sender, receiver), Lab() as lab:
            sender.slow_down(f"{limit}mbit", burst="20kb")
            lab.call("receiver", receive, host=receiver).wait_for_text("listening")
            result = lab.call("sender", send, receiver.ip, host=sender).result(TIMEOUT_S)
        print(f"limit {limit:g} mbit/s: measured {8e-6 * result['sent_per_s']:.1f}")


if __name__ == "__main__":
    run_script(main)
