"""The measurements of gossip doctor."""

from __future__ import annotations

import pytest
from loopback import MakeNode, connect

from gossip.net import network_check, wire
from gossip.net.findings import BAD
from gossip.protocol.interface.messages import MembersRequest


def test_only_an_ack_answers_a_ping(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Members send other messages unasked. Taken for an answer, one would show a round trip that never happened."""
    monkeypatch.setattr(network_check, "ANSWER_S", 0.2)
    doctor, member = make_node(), make_node()
    connect(doctor, member)
    assert member.send(doctor.key, [wire.encode_message(MembersRequest())], "membership")
    assert network_check._MemberCheck(doctor, member.key).round_trip().verdict == BAD
