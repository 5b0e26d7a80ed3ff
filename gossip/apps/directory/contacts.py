"""Stores the current addresses ("contacts") of the members of publicly listed runs.

The addresses in a ticket may be out of date, so a node that cannot reach them tries the contacts next.

Contacts are unsigned: anybody can join a published run, so a member's signature would prove nothing. Contacts cannot
alter the listing that the run's owner has signed, and a joining node checks the training settings that it receives
against that listing.
"""

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from gossip.swarm.net.addresses import ADDRESS_EXPECTED, are_addresses

REFRESH_S = 600.0  # how often members report their addresses, and owners republish their entries
CONTACT_TTL_S = 3 * REFRESH_S
CONTACTS_MAX = 16  # the maximum number of contacts stored per run


class Contact(msgspec.Struct, frozen=True):
    """A member to connect to.

    Attributes:
        address: HOST:PORT, or several separated by commas.
        key: The member's public key in hex.
    """

    address: str
    key: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]

    def __post_init__(self) -> None:
        if not are_addresses(self.address):
            raise ValueError(f"expected {ADDRESS_EXPECTED}")


def read_contacts(text: bytes) -> list[Contact]:
    """Parse a JSON list of contacts. Raises ValueError if it is invalid."""
    try:
        contacts: list[Contact] = msgspec.json.decode(
            text, type=Annotated[list[Contact], Meta(max_length=CONTACTS_MAX)]
        )
    except RecursionError as error:
        raise ValueError("nested too deeply") from error
    return contacts


class Contacts:
    """The latest contacts of each run. They are not persisted, because members report them periodically."""

    def __init__(self) -> None:
        self._reported_at: dict[str, dict[Contact, float]] = {}  # run id -> contact -> time of its report, oldest first

    def add(self, run_id: str, contacts: Iterable[Contact], now: float) -> None:
        new = dict.fromkeys(contacts, now)
        older = [item for item in self._reported_at.get(run_id, {}).items() if item[0] not in new]
        self._reported_at[run_id] = dict([*older, *new.items()][-CONTACTS_MAX:])

    def for_run(self, run_id: str, now: float) -> list[Contact]:
        return [
            contact
            for contact, reported_at in self._reported_at.get(run_id, {}).items()
            if now < reported_at + CONTACT_TTL_S
        ]
