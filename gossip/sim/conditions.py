"""The conditions of a simulated swarm: bandwidth, delay, speed of the nodes, crashes.

There are four presets: machines in one room (lan), rented machines on two continents (wan), volunteers behind home
routers (home), and a very unreliable network (hostile). Each value of a preset can be overridden.
"""

import math
import random
from dataclasses import dataclass, fields

from gossip.errors import SpecError
from gossip.sim.network import HostProfile, NetworkModel
from gossip.sim.routers import Router

MBIT = 125_000.0  # bytes per megabit


# The allowed (minimum, maximum) of the fields of `Conditions`. Other fields must not be negative.
FIELD_RANGES = {
    "upload_bytes_per_s": (1.0, math.inf), "download_bytes_per_s": (1.0, math.inf), "link_life_s": (1.0, math.inf),
    "distance_spread": (1.0, math.inf), "speed_spread": (1.0, math.inf),
    "regions": (1, math.inf), "region_bytes_per_s": (1.0, math.inf),
    "loss": (0.0, 1.0), "strays": (0.0, 1.0), "unreachable": (0.0, 1.0), "random_ports": (0.0, 1.0),
    "churn_per_min": (0.0, 60.0),  # high enough to replace a fifth of the nodes in a run of a few seconds
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Partition:
    """A network partition: for a while the two halves of the swarm cannot reach each other."""

    seconds: float
    at_s: float  # its start, in virtual time


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    """The conditions of one simulation. `delay_s` is the one-way delay between two typical hosts."""

    upload_bytes_per_s: float = math.inf
    download_bytes_per_s: float = math.inf
    delay_s: float = 0.0002
    jitter_s: float = 0.0001
    distance_spread: float = 1.0  # ratio of the largest to the smallest per-host delay; delays are log-uniform
    loss: float = 0.0  # fraction of payload messages that are lost, as when a connection breaks
    link_life_s: float = math.inf  # mean time until a connection breaks by itself
    strays: float = 0.0  # fraction of a broken connection's in-flight messages that still arrive, some twice
    unreachable: float = 0.0  # fraction of hosts that are behind a NAT router, and accept no incoming connections
    random_ports: float = 0.0  # fraction of routers that choose random ports, which defeats hole punching
    speed_spread: float = 1.0  # ratio of the longest to the shortest step time; step times are log-uniform
    churn_per_min: float = 0.0  # share of nodes killed each minute; half of them restart from their disk
    partitions: tuple[Partition, ...] = ()
    regions: int = 1  # number of geographic regions; nodes are assigned to them round-robin
    region_delay_s: float = 0.04  # extra one-way delay between nodes of different regions
    region_bytes_per_s: float = math.inf  # bandwidth of the uplink that a region's nodes share to all other regions

    def __post_init__(self) -> None:
        """Raise SpecError if a field has the wrong type or is out of range."""
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name == "partitions":
                if not all(isinstance(partition, Partition) for partition in value):
                    raise SpecError(f"partitions={value!r}: expected a tuple of gossip.sim.conditions.Partition")
                continue
            minimum, maximum = FIELD_RANGES.get(field.name, (0.0, math.inf))
            is_integer = field.name == "regions"
            if not isinstance(value, int if is_integer else int | float) or not minimum <= value <= maximum:
                number = "a whole number" if is_integer else "a number"
                expected = (
                    f"{number} from {minimum:g} to {maximum:g}"
                    if maximum < math.inf
                    else f"{number} from {minimum:g} up"
                )
                raise SpecError(f"{field.name}={value!r}: expected {expected}")

    def network(self) -> NetworkModel:
        return NetworkModel(
            delay_s=self.delay_s / 2,
            jitter_s=self.jitter_s,
            loss=self.loss,
            upload_bytes_per_s=self.upload_bytes_per_s,
            download_bytes_per_s=self.download_bytes_per_s,
            link_life_s=self.link_life_s,
            strays=self.strays,
            region_delay_s=self.region_delay_s,
            region_bytes_per_s=self.region_bytes_per_s,
        )

    def place(self, rng: random.Random, number: int = 0) -> HostProfile:
        """Return the region of node `number` and a random delay for its host.

        At the median, each of a link's two hosts contributes a quarter of `delay_s`. The network adds the other half.
        """
        delay_s = self.delay_s / 4 * self.distance_spread ** (rng.random() - 0.5)
        return HostProfile(delay_s=delay_s, region=number % self.regions)

    def router(self, rng: random.Random) -> Router:
        """Draw a new node's router."""
        draw = rng.random()
        if draw >= self.unreachable:
            return Router.NONE
        return Router.RANDOM_PORTS if draw < self.unreachable * self.random_ports else Router.KEEPS_PORTS

    def slowness(self, rng: random.Random) -> float:
        """Draw a new node's step time, as a multiple of the modelled step time."""
        return self.speed_spread ** (rng.random() - 0.5)


PRESETS = {
    "lan": Conditions(upload_bytes_per_s=1000 * MBIT, download_bytes_per_s=1000 * MBIT, speed_spread=1.5),
    "wan": Conditions(
        upload_bytes_per_s=100 * MBIT, download_bytes_per_s=100 * MBIT, delay_s=0.04, jitter_s=0.005,
        distance_spread=4.0, speed_spread=2.0,
    ),
    "home": Conditions(
        upload_bytes_per_s=10 * MBIT, download_bytes_per_s=50 * MBIT, delay_s=0.03, jitter_s=0.01,
        distance_spread=4.0, loss=0.005, link_life_s=1800.0, strays=0.1, unreachable=0.6, speed_spread=4.0,
        churn_per_min=0.02, random_ports=0.2,
    ),
    "hostile": Conditions(
        upload_bytes_per_s=2 * MBIT, download_bytes_per_s=10 * MBIT, delay_s=0.12, jitter_s=0.06, distance_spread=8.0,
        loss=0.1, link_life_s=120.0, strays=0.3, unreachable=0.5, speed_spread=10.0, churn_per_min=0.2,
        partitions=(Partition(30.0, 60.0),), random_ports=0.5,
    ),
}  # fmt: skip
