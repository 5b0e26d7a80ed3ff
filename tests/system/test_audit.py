"""Tests that `gossip audit` distinguishes members that train from one that only claims to.

An audit's verdict is "sound", "unsound" or "unclear".
"""

import pytest
from lazy_node import LAZY
from node_inputs import Start, WriteSpec

from gossip.builtin.live.auditor import Auditor
from gossip.node.find_swarm import find_swarm
from gossip.swarm.net import tcp

STEPS = 1_500  # steps to train before the audit, which checks the last quarter of a member's steps
AUDITS = 8  # maximum attempts: a gradient is not compared if the loss of its batch is nearly 0
PARAMETERS = 101_770  # size of the test model


@pytest.mark.soak
def test_audit_flags_a_member_that_does_not_train(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    """The honest member is not flagged and keeps training. Naming a member audits only that one."""
    spec = write_spec(model_preset="mlp", train_warmup=0.0)
    first = start_node(spec, name="first", PACED_STEP_S="0.003")
    idle = start_node("--join", first.ticket(), name="idle", prefix=LAZY)
    for node in (first, idle):
        node.wait_for("status", 120.0, lambda event: event["step"] > STEPS and event["members"] == 2)
    keys = {node.wait_for("started")["key"]: node.name for node in (first, idle)}

    audit = start("audit", first.run, "--json")
    audit.wait(60.0)
    reports = {keys[report["key"][:8]]: report for report in audit.json()["members"]}
    print(reports)
    # On a busy machine, the honest member may answer too late to get "sound", so "unclear" is accepted too.
    assert reports["first"]["verdict"] != "unsound" and reports["first"]["loss_correlation"] > 0.5
    assert reports["first"]["gradient_cosine"] > 0.999
    # An audit downloads one float32 model, and at most 400 kB of other data.
    assert all(report["bytes"] < 4 * PARAMETERS + 400_000 for report in reports.values())
    (work_event,) = first.all("work_shown")  # logged when a member sends its work to an auditor
    first.wait_for(
        "status", when=lambda event: event["t"] > work_event["t"] and event["step"] > reports["first"]["steps"]
    )

    verdicts = [reports["idle"]["verdict"]]
    while verdicts[-1] == "unclear" and len(verdicts) < AUDITS:
        audit = start("audit", first.run, reports["idle"]["key"], "--json")
        audit.wait(60.0)
        verdicts += [report["verdict"] for report in audit.json()["members"]]
    assert (verdicts[-1], audit.wait()) == ("unsound", 1), verdicts
    assert "these members did not do the work that they claim" in audit.err.read_text()

    # The timeout is long, because a member that was just audited may make the next audit wait.
    single_audit = start("audit", first.run, "first", "--json").result(60.0)
    assert [report["name"] for report in single_audit["members"]] == ["first"]
    unknown_audit = start("audit", first.run, "nobody")
    assert unknown_audit.wait() == 1 and "no member has this name or key" in unknown_audit.err.read_text()


@pytest.mark.slow
def test_auditor_reconnects_after_a_link_has_closed(start_node: Start, write_spec: WriteSpec) -> None:
    """A member may close the link while the auditor spends minutes loading data or auditing another member."""
    first = start_node(write_spec(model_preset="mlp"), name="first")
    first.wait_for("status", 120.0, lambda event: event["step"] > 0)
    swarm = find_swarm(str(first.run))
    assert swarm.permit is not None
    with Auditor(swarm.permit, swarm.endpoints) as auditor:
        auditor.refresh()
        (member,) = auditor.alive_members()
        (link,) = auditor._transport._outgoing.links
        tcp.close_connection(link._backlog_guard.connection)
        first.wait_for("link_down", 60.0)
        reply = auditor.fetch_work(member, PARAMETERS)
    assert reply.work is not None, reply.failure_reason
