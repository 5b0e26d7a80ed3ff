"""Addresses at which a run's members say that they can be reached now: those in its ticket may have gone.

Anybody can join a published run, so a member's signature would prove nothing, and contacts have none. They change
nothing that the owner has signed. A newcomer tries them only after the ticket's own, and checks the experiment it gets.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from gossip.spec.addresses import ADDRESS_EXPECTED, are_addresses

REFRESH_S = 600.0  # between two reports of a member, and two entries of an owner
KEPT_S = 3 * REFRESH_S
CONTACTS_MAX = 16  # of one run


class Contact(msgspec.Struct, frozen=True):
    """A member to dial. address: HOST:PORT, or several with commas. key: its public one."""

    address: str
    key: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]

    def __post_init__(self) -> None:
        if not are_addresses(self.address):
            raise ValueError(f"expected {ADDRESS_EXPECTED}")


def read_contacts(text: bytes) -> list[Contact]:
    """Those in a JSON list. Raises ValueError."""
    try:
        found: list[Contact] = msgspec.json.decode(text, type=Annotated[list[Contact], Meta(max_length=CONTACTS_MAX)])
    except RecursionError as error:
        raise ValueError("nested too deeply") from error
    return found


class Contacts:
    """The latest contacts of each run. In memory only: members report them again and again."""

    def __init__(self) -> None:
        self._reported_at: dict[str, dict[Contact, float]] = {}  # by the run's id; the latest last

    def add(self, run_id: str, contacts: Iterable[Contact], now: float) -> None:
        new = dict.fromkeys(contacts, now)
        older = [each for each in self._reported_at.get(run_id, {}).items() if each[0] not in new]
        self._reported_at[run_id] = dict([*older, *new.items()][-CONTACTS_MAX:])

    def of(self, run_id: str, now: float) -> list[Contact]:
        return [contact for contact, at in self._reported_at.get(run_id, {}).items() if now < at + KEPT_S]
