"""Finds what the machines of a hostfile cost, for `gossip plan --hosts`. Nothing is rented."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip.deploy.rented.cloud_cli import host_price
from gossip.deploy.ssh.hostfile import read_hostfile
from gossip.util.name_lists import join_first_names

NAMES_SHOWN_MAX = 3


@dataclass(frozen=True, slots=True)
class Prices:
    """The hourly price of a hostfile's members, in the currency of that file or cloud."""

    members: int
    member_hour: float | None  # the mean of those that are known
    unknown: tuple[str, ...]  # the machine types and hosts without a price

    def of_run(self, members: int, seconds: float) -> float | None:
        return None if self.member_hour is None else members * self.member_hour * seconds / 3600


def read_prices(hostfile: Path) -> Prices:
    """Take each host's price from the file, or else ask its cloud. Raises SpecError if the file is invalid."""
    hosts = read_hostfile(hostfile)
    kinds = {(host.rental, host.price): host for host in hosts}  # so a cloud is asked once for each line
    by_kind = {kind: host_price(host) for kind, host in kinds.items()}
    priced = [(host, price) for host in hosts if (price := by_kind[host.rental, host.price])]
    total = sum(price * (host.slots if host.queue else 1) for host, price in priced)  # a cluster's job is a machine
    member_hour = total / sum(host.slots for host, _ in priced) if priced else None
    unknown = (host.rental.type if host.rental else host.name for host in hosts if not by_kind[host.rental, host.price])
    return Prices(sum(host.slots for host in hosts), member_hour, tuple(dict.fromkeys(unknown)))


def format_price(price: float) -> str:
    return f"{price:,.2f}" if price >= 0.1 else f"{price:.3f}"


def price_note(prices: dict[str, Any]) -> str:
    """Say what the prices rest on, given `Prices` as a dict."""
    sentences = []
    if prices["member_hour"] is not None:
        sentences.append(
            f"Prices are for {format_price(prices['member_hour'])} a member and hour, on machines as fast as this one, "
            "without their setup, disks and traffic."
        )
    if prices["unknown"]:
        names = join_first_names(prices["unknown"], NAMES_SHOWN_MAX)
        sentences.append(f"The price of {names} is not known here: set it in the hostfile, like price=0.05 per hour.")
    return " ".join(sentences)
