"""Tests the addresses ("contacts") that a run's nodes report to the server that lists public runs."""

from gossip.apps.directory.contacts import CONTACT_TTL_S, CONTACTS_MAX, Contact, Contacts
from gossip.apps.directory.publishing import is_local
from gossip.swarm.protocol.interface.routes import meeting_point_address


def test_contacts_are_capped_and_expire() -> None:
    """The cap is needed because anybody may report addresses, and expiry because nodes can leave without notice."""
    contacts = Contacts()
    reported = [Contact(f"127.0.0.1:{port}", "ab" * 32) for port in range(1, 40)]
    contacts.add("a", reported, now=0.0)
    assert contacts.for_run("a", 1.0) == reported[-CONTACTS_MAX:]
    contacts.add("a", [reported[-3]], now=10.0)
    assert contacts.for_run("a", CONTACT_TTL_S) == [reported[-3]]


def test_is_local_detects_private_addresses() -> None:
    """`gossip publish` uses `is_local` to warn the user if no node of a run is reachable from the internet."""
    assert all(map(is_local, ("127.0.0.1:1", "192.168.1.4:1", "[fd00::1]:1", "laptop:1", "laptop.local:1")))
    assert not is_local("host.example:7700")
    assert is_local(meeting_point_address("192.168.1.4:7701")) and is_local(meeting_point_address("[fd00::1]:7701"))
    behind_router = Contact(f"192.168.1.4:7700,{meeting_point_address('host.example:7701')}", "0" * 64)
    assert not all(map(is_local, behind_router.address.split(",")))
