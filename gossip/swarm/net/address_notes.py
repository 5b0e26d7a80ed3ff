"""Warnings to the user about the addresses that a node on this machine advertises.

The node's tickets list these addresses.
"""

from collections.abc import Sequence

from gossip.swarm.net.addresses import REACHABILITY_ADVICE, are_lan_only, ipv6_caveat
from gossip.swarm.net.interfaces import hidden_by_vpn, vpn_interface
from gossip.swarm.net.virtual_networks import virtual_network


def ticket_note(addresses: Sequence[str]) -> str:
    """Return a warning with a remedy if a ticket with these addresses works only in the local network, else ""."""
    if not are_lan_only(addresses):
        return ""
    if obstacle := virtual_network():
        return f"{obstacle}; to let others join without changing that, start the node with --meet HOST"
    return (
        f"the ticket works in the local network only{ipv6_caveat(addresses)}; "
        f"for others, start the node with {REACHABILITY_ADVICE}"
    )


def vpn_note(endpoint: str) -> str:
    """Return a notice if a VPN keeps a node listening at `endpoint` from advertising its public addresses, else ""."""
    if not endpoint.startswith(("tcp://[::]:", "tcp://0.0.0.0:", "tcp://[::ffff:0.0.0.0]:")) or not hidden_by_vpn():
        return ""
    return (
        f"this machine uses a VPN ({vpn_interface()}), so its public addresses outside the VPN are not advertised; "
        "use --advertise to advertise them anyway"
    )
