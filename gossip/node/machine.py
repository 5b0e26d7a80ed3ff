"""The settings of one machine's network connection, with any trainer."""

import math
from typing import Annotated, Self

import msgspec
from msgspec import Meta

from gossip.errors import SpecError
from gossip.swarm.net.addresses import (
    ADVERTISE_EXPECTED,
    ENDPOINT_EXPECTED,
    NONE,
    is_advertisable,
    is_listenable,
    normalise_endpoint,
)
from gossip.util.units import parse_data_rate


class MachineSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where a node listens, and how much it may send. These settings are never hashed and never sent."""

    listen: Annotated[str, Meta(description=ENDPOINT_EXPECTED)] = "tcp://0.0.0.0:7700"
    advertise: Annotated[str, Meta(description=ADVERTISE_EXPECTED)] = ""
    upload: Annotated[
        str, Meta(description='the maximum upload rate, such as "1 mbit/s" or "200 kB/s"; "" for no limit')
    ] = ""

    def with_overrides(self, **options: str) -> Self:
        """Return a copy overridden by command-line options. Empty options are ignored."""
        return msgspec.structs.replace(self, **{key: value for key, value in options.items() if value})

    @property
    def endpoint(self) -> str:
        """Where to listen: tcp://HOST:PORT, or "none".

        Saved experiments and scripts use the host 0.0.0.0. It is replaced by "*", which means every IPv4 and IPv6
        address. libzmq falls back to IPv4 on a system without IPv6.
        """
        return normalise_endpoint(self.listen).replace("//0.0.0.0:", "//*:")

    @property
    def announced(self) -> str:
        """The address to advertise: "" to use the listening address, or "none" if peers cannot connect to this node."""
        return NONE if self.endpoint == NONE else self.advertise

    @property
    def upload_bytes_per_s(self) -> float:
        """The upload limit; inf for none. Raises SpecError if `upload` is malformed."""
        return parse_data_rate(self.upload) if self.upload else math.inf

    def check(self) -> None:
        """Raise SpecError if an address is malformed. The message begins with the field's name."""
        if not is_listenable(self.listen):
            raise SpecError(f'listen = {self.listen!r}: expected {ENDPOINT_EXPECTED}; or "none"')
        if self.advertise and not is_advertisable(self.advertise):
            raise SpecError(f"advertise = {self.advertise!r}: expected {ADVERTISE_EXPECTED}")
