"""Tests that `gossip audit` distinguishes members that train from one that only claims to."""

from __future__ import annotations

import pytest
from lazy_node import LAZY
from processes import Start, WriteSpec

from gossip.live.auditor import Auditor
from gossip.live.find_swarm import find_swarm
from gossip.net import tcp

STEPS = 1_500  # the last quarter of them is judged
AUDITS = 8  # maximum attempts: one audit may be unclear, since invented losses can correlate by chance


@pytest.mark.slow
def test_a_member_that_makes_no_steps_is_named(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The honest member is not flagged and keeps training. Naming a member audits only that one."""
    spec = write_spec(train_warmup=0.0)
    first = start_node(spec, name="first", PACED_STEP_S="0.003")
    idle = start_node("--join", first.ticket(), name="idle", prefix=LAZY)
    for node in (first, idle):
        node.wait_for("status", 120.0, lambda event: event["step"] > STEPS and event["members"] == 2)
    keys = {node.wait_for("started")["key"]: node.name for node in (first, idle)}

    audit = start("audit", first.run, "--json")
    audit.wait(60.0)
    found = {keys[each["key"][:8]]: each for each in audit.json()["members"]}
    print(found)
    # On a busy machine it may answer too late to be called sound.
    assert found["first"]["verdict"] != "unsound" and found["first"]["loss_correlation"] > 0.5
    assert found["first"]["gradient_cosine"] > 0.999
    assert all(each["bytes"] < 4 * 101_770 + 400_000 for each in found.values())
    (shown,) = first.all("work_shown")
    first.wait_for("status", when=lambda event: event["t"] > shown["t"] and event["step"] > found["first"]["steps"])

    verdicts = [found["idle"]["verdict"]]
    while verdicts[-1] == "unclear" and len(verdicts) < AUDITS:
        audit = start("audit", first.run, found["idle"]["key"], "--json")
        audit.wait(60.0)
        verdicts += [each["verdict"] for each in audit.json()["members"]]
    assert (verdicts[-1], audit.wait()) == ("unsound", 1), verdicts
    assert "not the work that they claim" in audit.err.read_text()

    one = start("audit", first.run, "first", "--json").result(60.0)  # it may have to wait for its turn
    assert [each["name"] for each in one["members"]] == ["first"]
    nobody = start("audit", first.run, "nobody")
    assert nobody.wait() == 1 and "no member has this name or key" in nobody.err.read_text()


@pytest.mark.slow
def test_a_member_is_dialed_again_that_closed_its_link_while_the_auditor_was_busy(
    start_node: Start, write_spec: WriteSpec
) -> None:
    """A member may close the link while the auditor spends minutes loading data or judging another member."""
    first = start_node(write_spec(), name="first")
    first.wait_for("status", 120.0, lambda event: event["step"] > 0)
    found = find_swarm(str(first.run))
    assert found.permit is not None
    with Auditor(found.permit, found.endpoints) as auditor:
        auditor.refresh()
        (seen,) = auditor.living()
        (link,) = auditor._transport._outgoing.links
        tcp.cut(link._inflow.connection)
        first.wait_for("link_down", 60.0)
        shown = auditor.work_of(seen, 101_770)
    assert shown.work is not None, shown.why
