"""Tests for validating and normalising addresses."""

import pytest

from gossip.errors import SpecError
from gossip.swarm.net.addresses import (
    are_addresses,
    are_lan_only,
    is_advertisable,
    is_endpoint,
    is_listenable,
    join_addresses,
    normalise_addresses,
    normalise_endpoint,
    normalise_meeting_points,
)
from gossip.swarm.protocol.interface.messages import ADDRESS_CHARS_MAX
from gossip.swarm.protocol.interface.routes import meeting_point_address


@pytest.mark.parametrize("text", ["a:1", "192.0.2.7:7700,[2001:db8::7]:7700", "a:1,b:1,c:1,d:1"])
def test_a_node_may_have_several_addresses(text: str) -> None:
    assert are_addresses(text) and is_advertisable(text)


@pytest.mark.parametrize(
    "text", ["", ",", "a:1,", "a:1 b:1", "a:1,a", "a:1,b:1,c:1,d:1,e:1", f"a:1,{'h' * 124}:1", "*:1"]
)
def test_invalid_address_list_is_rejected(text: str) -> None:
    """The protocol limits an address list to 128 characters, and libzmq's wildcard syntax must not be accepted."""
    assert not are_addresses(text) and not is_advertisable(text)


def test_address_list_keeps_as_many_as_fit() -> None:
    """The order is preserved, and a short address is still added after a long one was skipped."""
    long = "h" * 60 + ":7700"
    assert join_addresses([long, long, "b:1", "c:1"]) == f"{long},b:1,c:1"
    assert join_addresses(f"{letter}:1" for letter in "abcdef") == "a:1,b:1,c:1,d:1"
    assert len(join_addresses([long] * 4)) <= ADDRESS_CHARS_MAX and join_addresses([]) == ""


def test_none_is_valid_for_advertise_and_listen() -> None:
    assert is_advertisable("none") and is_listenable("none") and is_listenable("tcp://[::]:0")
    assert normalise_addresses(" None") == normalise_endpoint("None ") == "none" and not is_listenable("")


@pytest.mark.parametrize(
    ("typed", "normalised"),
    [
        ("tcp://Example.org:7700/", "example.org:7700"),
        (" 192.0.2.7:7700\n", "192.0.2.7:7700"),
        ("http://laptop.local.:7700", "laptop.local:7700"),
        ("a:1, b:1", "a:1,b:1"),
        ("[2001:DB8::7]:7700", "[2001:db8::7]:7700"),
        ("[fe80::1%eth0]:7700", "[fe80::1]:7700"),
        ("example.org", "example.org"),
        ("a b:1", "a b:1"),
    ],
)
def test_addresses_are_normalised(typed: str, normalised: str) -> None:
    """Users copy addresses from logs and browsers. Invalid text is left unchanged for the error message."""
    assert normalise_addresses(typed) == normalised and is_advertisable(typed) == are_addresses(normalised)


@pytest.mark.parametrize(
    ("typed", "endpoint"),
    [
        ("7700", "tcp://*:7700"),
        (":7700", "tcp://*:7700"),
        ("localhost:7700", "tcp://localhost:7700"),
        (" TCP://*:0/ ", "tcp://*:0"),
        ("[fe80::1%eth0]:7700", "tcp://[fe80::1%eth0]:7700"),
        ("99999", "99999"),
        ("udp://a:1", "udp://a:1"),
    ],
)
def test_endpoint_accepts_an_address_or_a_port(typed: str, endpoint: str) -> None:
    assert normalise_endpoint(typed) == endpoint and is_listenable(typed) == is_endpoint(endpoint)


@pytest.mark.parametrize(
    ("typed", "points"),
    [
        ("Meet.Example.org.", ["meet.example.org:7701"]),
        (" tcp://192.0.2.7:9000/ ", ["192.0.2.7:9000"]),
        ("https://meet.example.org/", ["meet.example.org:7701"]),
        ("2001:DB8::7, [2001:db8:0::7]", ["[2001:db8::7]:7701"]),
        ("[::ffff:192.0.2.7]:9", ["192.0.2.7:9"]),
        ("[2001:db8::7]:9,a,b,", ["[2001:db8::7]:9", "a:7701", "b:7701"]),
        ("None", ["none"]),
    ],
)
def test_meeting_points_are_normalised(typed: str, points: list[str]) -> None:
    assert list(normalise_meeting_points(typed)) == points


@pytest.mark.parametrize(
    "typed",
    ["7701", ":7701", "a:", "a:0", "a:70000", "a b", "0.0.0.0", "300.1.1.1", "[:::]:1", "a,none", "a,b,c,d", "a/b"],
)
def test_invalid_meeting_point_is_rejected(typed: str) -> None:
    with pytest.raises(SpecError, match=r"^--meet.*expected"):
        normalise_meeting_points(typed)


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        (["192.168.1.10:7700,[fd00::1]:7700", "100.64.0.1:1", "laptop.local:1"], True),
        ([f"10.0.0.2:7700,{meeting_point_address('10.0.0.1:7701')}"], True),
        ([f"10.0.0.2:7700,{meeting_point_address('meet.example:7701')}"], False),
        (["192.168.1.10:7700", "198.51.100.7:7700"], False),
        (["[2001:db8::7]:7700"], False),
        (["[2001:db8::7]:7700", "192.168.1.10:7700"], False),
        (["[2001:db8::7]:7700,192.168.1.10:7700"], True),
        (["[2001:db8::7]:7700,198.51.100.7:7700,10.0.0.2:7700"], False),
        ([f"10.0.0.2:7700,{meeting_point_address('[2001:db8::7]:7701')}"], False),
        (["192.0.0.4:7700", "198.18.0.1:7700", "169.254.3.4:7700", "laptop.lan:1"], True),
        (["127.0.0.1:7700", "localhost:7701"], False),
    ],
)
def test_private_addresses_count_as_lan_only(addresses: list[str], expected: bool) -> None:
    assert are_lan_only(addresses) == expected
