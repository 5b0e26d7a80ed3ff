"""How near does `gossip deploy measure` come to a link's true rate? Its probe between two namespaces. Needs root.

The limits count packet headers, which are 4 % of the bytes; the probe does not.

    python analysis/bench/link_probe.py --mbit 2 10 100
"""

from __future__ import annotations

import argparse
import subprocess
import sys

import netlab

from gossip.deploy.ssh.measuring import FLOW_S

MEGABYTES = 4  # the default of `gossip deploy measure`
IMPORT = "from gossip.deploy.ssh.remote import measuring as probe; "


def measured_mbit(limit_mbit: float) -> float:
    """What the probe finds for a sender whose upload has this limit."""
    size = MEGABYTES * 10**6
    with netlab.machines(2) as (sender, receiver):
        sender.slow_down(f"{limit_mbit}mbit", burst="20kb")
        serve = f"it = probe.listener_at(7700, 1); print(flush=True); probe.serve(it, b'token', {size}, {FLOW_S})"
        listener = subprocess.Popen([*receiver.prefix, sys.executable, "-c", IMPORT + serve], stdout=subprocess.PIPE)
        assert listener.stdout is not None
        listener.stdout.readline()
        request = {"address": f"{receiver.ip}:7700", "token": "token", "bytes": size, "seconds": FLOW_S}
        send = f"print(probe.measure_line(None, {request})['sent_per_s'])"
        rate = float(subprocess.check_output([*sender.prefix, sys.executable, "-c", IMPORT + send]))
    listener.wait()
    return 8e-6 * rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--mbit", type=float, nargs="+", default=[2.0, 10.0, 100.0], help="limits to try")
    for limit in parser.parse_args().mbit:
        print(f"limit {limit:g} mbit/s: measured {measured_mbit(limit):.1f}")


if __name__ == "__main__":
    main()
