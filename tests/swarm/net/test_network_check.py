"""Tests for the network measurements of `gossip doctor`."""

import pytest
from loopback import MakeNode, connect

from gossip.swarm.net import network_check, wire
from gossip.swarm.net.findings import BAD
from gossip.swarm.protocol.interface.messages import MembersRequest


def test_only_an_ack_answers_a_ping(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Members also send unsolicited messages. Counting one as the reply would report a false round trip."""
    monkeypatch.setattr(network_check, "PING_TIMEOUT_S", 0.2)
    doctor, member = make_node(), make_node()
    connect(doctor, member)
    assert member.send(doctor.key, [wire.encode_message(MembersRequest())], "membership")
    assert network_check._MemberCheck(doctor, member.key).round_trip().verdict == BAD
