"""The format of measured.json, in which `gossip deploy measure` records the speed of hosts and their links."""

from collections.abc import Iterator
from pathlib import Path

import msgspec

from gossip.errors import SpecError

VERSION = 1
BUSY_SLOWDOWN = 1.25  # a machine is reported as busy if its slowdown is at least this


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The cost, on one machine, of a training step and of an exchange.

    An exchange averages part of two nodes' models with two messages, an offer and an answer. Times are CPU seconds.
    Sizes are the bytes of one message over TCP.
    """

    step_s: float
    slowdown: float  # the steps' wall time divided by their CPU time; above 1 if other programs compete for the CPU
    exchange_s: float  # CPU time of one exchange, both sides together
    on_trainer_s: float  # the part of `exchange_s` during which training waits
    offer_bytes: float
    answer_bytes: float
    blocks: float  # fraction of the model that each measured exchange averaged
    with_momentum: bool  # whether the exchanges also averaged the optimizer's momentum
    steps: int
    exchanges: int
    # How far two nodes' models drift apart, relative to the models' norm; 0 if not measured. It is measured at about a
    # single node's peak learning rate. Drift falls with the square root of the fraction of the model that is averaged
    # per step, so the measurement is multiplied by that square root. The result is the drift of two nodes that average
    # the whole model after every step.
    distance: float = 0.0


class HostFigures(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements of one host. If `error` is set, measuring failed, and the measured fields are 0 or null."""

    host: str
    slots: int = 1  # number of nodes on the host
    error: str = ""
    training: list[str] = []  # names of the nodes that were training on the host during the measurement
    threads: int = 0  # threads per node
    steps_per_s: float = 0.0  # summed over all nodes on the host
    wanted_bytes_per_s: float = 0.0  # a node's upload rate, and equally its download rate, with unlimited bandwidth
    price_per_hour: float | None = None
    steps_per_money: float | None = None  # cost efficiency: training steps per unit of currency, such as per dollar
    costs: Measured | None = None  # step and exchange costs of one node on the host


class LinkFigures(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements from one host to another. The opposite direction has its own entry."""

    sender: str = msgspec.field(name="from")
    receiver: str = msgspec.field(name="to")
    round_trip_s: float | None = None  # null if the sender cannot connect to the receiver; `error` says why
    error: str = ""
    bytes_per_s: float | None = None  # null if it was not measured


class MeasuredSwarm(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of measured.json."""

    version: int = VERSION
    name: str  # name of the deployment
    measured_at: float  # unix seconds
    parameters: int  # parameter count of the measured model
    batch: int  # batch size of the measured steps
    hosts: list[HostFigures]
    links: list[LinkFigures]
    verdict: list[str] = []  # sentences that summarize the measurements

    @property
    def timed_hosts(self) -> list[HostFigures]:
        """The hosts whose steps were timed."""
        return [host for host in self.hosts if host.costs is not None]

    @property
    def nodes(self) -> int:
        """The number of nodes on the hosts whose steps were timed."""
        return sum(host.slots for host in self.timed_hosts)

    def host_links(self, host: str) -> Iterator[LinkFigures]:
        """Return the links that begin or end at this host."""
        return (link for link in self.links if host in (link.sender, link.receiver))

    def round_trips_s(self, host: str) -> list[float]:
        return sorted(link.round_trip_s for link in self.host_links(host) if link.round_trip_s is not None)

    def bandwidths(self) -> tuple[dict[str, float], dict[str, float]]:
        """Return two dicts by host name: upload bandwidth and download bandwidth, in bytes per second.

        A host's bandwidth is the highest rate measured on any of its links. Hosts without a measurement are left out.
        """
        up = dict[str, float]()
        down = dict[str, float]()
        for link in self.links:
            if link.bytes_per_s is not None:
                up[link.sender] = max(link.bytes_per_s, up.get(link.sender, 0.0))
                down[link.receiver] = max(link.bytes_per_s, down.get(link.receiver, 0.0))
        return up, down


def read_measured(path: Path) -> MeasuredSwarm:
    """Read and validate measured.json. Raises SpecError if it is unreadable, outdated, or has no timed host."""
    try:
        swarm = msgspec.json.decode(path.read_bytes(), type=MeasuredSwarm)
    except OSError as error:
        raise SpecError(f"{path}: cannot be read ({error.strerror}); run gossip deploy measure to create it") from error
    except msgspec.DecodeError as error:
        raise SpecError(f"{path}: {error}; expected a file that gossip deploy measure has written") from error
    if swarm.version != VERSION:
        raise SpecError(f"{path}: version {swarm.version}, expected {VERSION}; measure again")
    if not swarm.timed_hosts:
        raise SpecError(
            f"{path}: no host's training steps were timed; fix the errors that this file lists, and measure again"
        )
    return swarm
