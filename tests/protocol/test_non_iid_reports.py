"""One member's clear evidence of non-IID data reaches the others' trainers."""

from __future__ import annotations

from types import SimpleNamespace

from gossip.protocol.exchanging.non_iid_reports import NonIidReports
from gossip.protocol.interface.events import SetNonIid, StepsDone
from gossip.protocol.interface.messages import Status


def test_a_report_holds_while_its_member_lives_and_is_not_repeated_as_our_own() -> None:
    told, others = {}, [SimpleNamespace(status=Status())]
    reports = NonIidReports(SimpleNamespace(alive=lambda: others, set_status=told.update))
    done = StepsDone(1, 1, 1.0, 0.1, 0.1)
    assert reports.on_steps(done, 0.0) == []
    others.append(SimpleNamespace(status=Status(is_clearly_non_iid=True)))
    assert reports.on_steps(done, 1.0) == [SetNonIid(True)]
    assert reports.on_steps(done, 2.0) == [] and not told
    others.pop()
    assert reports.on_steps(StepsDone(2, 2, 1.0, 0.1, 0.1, is_clearly_non_iid=True), 3.0) == [SetNonIid(False)]
    assert told == {"is_clearly_non_iid": True}
