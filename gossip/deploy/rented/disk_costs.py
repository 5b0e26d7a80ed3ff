"""Says what stopped machines cost."""

from collections.abc import Iterable, Mapping

from gossip.deploy.clouds import CLOUDS
from gossip.deploy.rented.system import choose_system
from gossip.deploy.ssh.deployment import Deployment
from gossip.deploy.ssh.failures import HostError
from gossip.deploy.ssh.hostfile import Host


def disk_costs(deployment: Deployment, hosts: Iterable[Host]) -> str:
    """Say what these rented hosts cost while they are stopped, and when that ends."""
    prices = [
        CLOUDS[rental.cloud].stopped_price(choose_system(rental, runs_program=deployment.program is not None).disk_gb)
        for host in hosts
        if (rental := host.rental)
    ]
    disks = "its disk costs" if len(prices) == 1 else f"their {len(prices)} disks cost"
    return f"{disks} about {max(1.0, sum(prices)):,.0f} USD a month, until gossip deploy down"


def stopped_lines(deployment: Deployment, absent: Mapping[str, HostError]) -> list[str]:
    """Return a line about the cost of the stopped machines among the `absent` hosts, or none."""
    hosts = [deployment.host(label) for label, error in absent.items() if error.code == "stopped"]
    machines = "1 machine is" if len(hosts) == 1 else f"{len(hosts)} machines are"
    return [f"{machines} stopped; {disk_costs(deployment, hosts)}"] if hosts else []
