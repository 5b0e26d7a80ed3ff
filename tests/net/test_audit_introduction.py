"""Tests that `gossip audit` reaches a member without an address through another member's introduction."""

from __future__ import annotations

import time
from typing import Any

from loopback import SWARM_KEY, LoopbackNode, MakeNode, running

from gossip import spec
from gossip.live.auditor import Auditor
from gossip.live.fetcher import message_from_event
from gossip.net import wire
from gossip.net.client import Seen
from gossip.net.security import mint_permit
from gossip.protocol.interface import messages as msg
from gossip.protocol.interface.wire_events import WireEvent


def introduce_with(node: LoopbackNode, answers: list[msg.Message]) -> None:
    """Let `node` answer each IntroductionRequest with the next of `answers`."""
    poll = node.poll

    def poll_and_answer(timeout_s: float) -> list[WireEvent]:
        events: list[Any] = poll(timeout_s)
        for event in events:
            if isinstance(message_from_event(event), msg.IntroductionRequest):
                node.send(event.peer, (wire.encode_message(answers.pop(0)),), "membership")
        return events

    node.poll = poll_and_answer  # type: ignore[method-assign]


def test_only_an_introduction_to_the_wanted_member_at_a_number_is_followed(make_node: MakeNode) -> None:
    canonical = spec.load("mnist-mlp").canonical()
    first, hidden = make_node(spec=canonical), make_node(spec=canonical)
    by_name = hidden.address.replace("127.0.0.1", "localhost")
    useless = [
        msg.Neighbours(),
        msg.Introduction(b"x" * 32, hidden.address, True),
        msg.Introduction(hidden.key, by_name, True),
    ]
    introduce_with(first, [*useless, msg.Introduction(hidden.key, hidden.address, True)])
    permit = mint_permit(SWARM_KEY, valid_for_s=60, now=time.time())
    with running(first, hidden), Auditor(permit, [(first.address, first.key)]) as auditor:
        for key in (first.key, hidden.key):
            auditor.members[key] = Seen(msg.Update(key, "", 0, msg.State.ALIVE, msg.Status()), first.key, 0.0)
        for _ in useless:
            shown = auditor.work_of(auditor.members[hidden.key], dim=1)
            assert shown.why.endswith("no member could introduce us to it")
        assert auditor._reach(auditor.members[hidden.key]) == ""
