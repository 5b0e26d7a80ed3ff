"""Tests that `gossip audit` reaches a member without an address through another member's introduction.

In an introduction, a member that is connected to both sides tells the auditor at which address to reach the target.
"""

import time
from typing import Any

from loopback import SWARM_KEY, LoopbackNode, MakeNode, running

from gossip.builtin import spec
from gossip.builtin.live.auditor import Auditor
from gossip.node.fetcher import message_from_event
from gossip.swarm.net import wire
from gossip.swarm.net.client import MemberRecord
from gossip.swarm.net.security import mint_permit
from gossip.swarm.protocol.interface import messages as msg
from gossip.swarm.protocol.interface.wire_events import WireEvent


def script_introductions(node: LoopbackNode, answers: list[msg.Message]) -> None:
    """Let `node` answer each IntroductionRequest with the next of `answers`."""
    poll = node.poll

    def poll_and_answer(timeout_s: float) -> list[WireEvent]:
        events: list[Any] = poll(timeout_s)
        for event in events:
            if isinstance(message_from_event(event), msg.IntroductionRequest):
                node.send(event.peer, (wire.encode_message(answers.pop(0)),), "membership")
        return events

    node.poll = poll_and_answer  # type: ignore[method-assign]


def test_auditor_follows_only_introductions_with_right_key_and_numeric_address(make_node: MakeNode) -> None:
    canonical = spec.load("mnist-mlp").canonical()
    introducer, target = make_node(spec=canonical), make_node(spec=canonical)
    hostname_address = target.address.replace("127.0.0.1", "localhost")
    invalid_answers = [
        msg.Neighbours(),
        msg.Introduction(b"x" * 32, target.address, True),
        msg.Introduction(target.key, hostname_address, True),
    ]
    script_introductions(introducer, [*invalid_answers, msg.Introduction(target.key, target.address, True)])
    permit = mint_permit(SWARM_KEY, valid_for_s=60, now=time.time())
    with running(introducer, target), Auditor(permit, [(introducer.address, introducer.key)]) as auditor:
        for key in (introducer.key, target.key):
            auditor.members[key] = MemberRecord(
                msg.Update(key, "", 0, msg.State.ALIVE, msg.Status()), introducer.key, 0.0
            )
        for _ in invalid_answers:
            response = auditor.fetch_work(auditor.members[target.key], dim=1)
            assert response.failure_reason.endswith("no member could introduce us to it")
        assert auditor._open_link(auditor.members[target.key]) == ""
