"""`gossip audit` checks whether members have performed the training steps that they claim."""

import math
import statistics
import sys
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.options import as_json, data_dir
from gossip.commands.output import print_json
from gossip.errors import SpecError
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.builtin.live.auditor import Auditor
    from gossip.builtin.training.audit import Judge
    from gossip.swarm.description import RunDescription
    from gossip.swarm.net.client import MemberRecord

COMPARED_PEERS_MIN = 2  # compare a member's loss with at least this many peers, since a single one could lie
# Verdict -> what is printed, and its colour. "sound" means that the member performed the steps that it claims.
VERDICT_STYLES = {
    "sound": ("ok", "green"),
    "unsound": ("BAD", "red"),
    "unclear": ("?", "yellow"),
    "unchecked": ("-", "bright_black"),
}


@click.command()
@click.argument("where", metavar="RUN|HOST:PORT|TICKET")
@click.argument("member", metavar="[NAME|KEY]", default="")
@data_dir
@as_json
def audit(where: str, member: str, data_dir: str) -> None:
    """Check whether members really train.

    KEY is a member's key, as `gossip status` shows it; NAME is a node of the folder RUN, such as n0. Without either,
    all members are checked. This machine repeats some of the steps that a member claims, on the same samples, and
    compares the results.

    The verdict is "ok" if the member performed its steps, "BAD" if it did not, "?" if it is too early to tell, and "-"
    if the member cannot be checked, for example because its data are private. The exit status is 1 if a member is BAD.
    Results are saved in RUN, where `gossip thanks` uses them to credit contributors.

    Example: gossip audit runs/mnist-mlp 3f9a01c2
    """
    from gossip.builtin.live.auditor import Auditor
    from gossip.node.find_swarm import find_swarm
    from gossip.node.status import read_node_names
    from gossip.swarm.thanks.audits import append_audits

    swarm = find_swarm(where)
    if swarm.permit is None:
        raise SpecError(f"{where}: no swarm.json there, so no member can be reached; give a ticket")
    names = read_node_names(swarm.run)
    data_dir = data_dir or (swarm.run.notes().get("data_dir", "") if swarm.run is not None else "")
    results = []
    client = Auditor(swarm.permit, swarm.endpoints)
    with client:
        client.refresh()
        members = _select_members(client, member, names)
        reason = _unauditable_reason(client.description)
        judge = None if reason else _build_judge(client, data_dir)
        name_width = max((len(names.get(peer.update.key.hex()[:8], "")) for peer in members), default=0)
        for peer in members:
            key = peer.update.key.hex()
            result = {"key": key, "name": names.get(key[:8], key[:8])}
            result |= _audit_member(client, judge, peer) if judge else {"verdict": "unchecked", "why": reason}
            results.append(result)
            _print_result(result, name_width)
    if swarm.run is not None:
        try:
            append_audits(swarm.run.path, results)
        except SpecError as error:  # for example in another user's folder; the results are still valid
            click.echo(f"gossip: {error}", err=True)
    print_json({"members": results})
    if failed_names := [result["name"] for result in results if result["verdict"] == "unsound"]:
        click.echo(f"gossip: these members did not do the work that they claim: {', '.join(failed_names)}", err=True)
        sys.exit(1)


def _select_members(client: Auditor, member: str, names: dict[str, str]) -> list[MemberRecord]:
    """Return the member with this name or key, or all live members if it is "". Raises SpecError."""
    from gossip.node.owner_client import resolve_member

    live_members = {peer.update.key.hex(): peer for peer in client.alive_members()}
    if not member:
        return list(live_members.values())
    return [live_members[resolve_member(list(live_members), [], member, names, "")]]


def _unauditable_reason(description: RunDescription) -> str:
    """Return the reason why this run cannot be audited, or "" if it can."""
    from gossip.builtin.live.auditor import REFUSAL_REASONS
    from gossip.builtin.spec import from_canonical

    if description.is_program:
        return REFUSAL_REASONS["OWN_LOOP"]
    experiment = from_canonical(description.canonical)
    if experiment.recipe.is_own:
        return REFUSAL_REASONS["OWN_DATA"]
    return REFUSAL_REASONS["DATA_ARRIVES"] if experiment.trains_while_data_arrives else ""


def _build_judge(client: Auditor, data_dir: str) -> Judge:
    """Build the judge that replays members' steps. Raises GossipError if this machine lacks the data."""
    from gossip.builtin.spec import from_canonical
    from gossip.builtin.training.audit import Judge
    from gossip.builtin.training.building import build_experiment_model
    from gossip.data.store import load_dataset

    experiment = from_canonical(client.description.canonical).on_this_machine(data_dir=data_dir)
    judge = Judge(
        experiment, build_experiment_model(experiment), load_dataset(experiment.recipe, experiment.node.data_dir)
    )
    # The registers hold the settings that the run's owner has changed during the run.
    if "lr" in client.registers:
        judge.learning_rate = float(client.registers["lr"].value)
    return judge


def _audit_member(client: Auditor, judge: Judge, peer: MemberRecord) -> dict[str, Any]:
    """Audit one member, and return the verdict with its measurements."""
    from gossip.builtin.training.audit import Claims
    from gossip.node.status import live_status_report

    evidence = client.fetch_work(peer, judge.parameters)
    if evidence.work is None:
        return {"verdict": "unchecked", "why": evidence.failure_reason}
    progress = live_status_report(client, {})["swarm"]["progress"]
    peer_losses = [other.update.status.loss for other in client.alive_members() if other.update.key != peer.update.key]
    others_loss = statistics.median(peer_losses) if len(peer_losses) >= COMPARED_PEERS_MIN else math.inf
    claims = Claims(
        evidence.claimed_status.samples, evidence.claimed_status.samples_per_s, evidence.seconds, progress, others_loss
    )
    verdict = judge.judge(peer.update.key, evidence.work, evidence.challenge, claims)
    audit_cost = {"bytes": evidence.bytes, "seconds": round(evidence.seconds, 2)}
    return {"verdict": verdict.outcome, "why": verdict.why, **verdict.figures, **audit_cost}


def _print_result(result: dict[str, Any], name_width: int) -> None:
    mark, colour = VERDICT_STYLES[result["verdict"]]
    reason = result["why"]
    if not reason:
        reason = (
            f"made its {result['steps']:,} steps: the losses of {result['steps_computed']} recomputed steps match "
            f"(correlation {result['loss_correlation']:.2f}, expected {result['loss_correlation_expected']:.2f}), "
            f"and its gradient matches (cosine similarity {result['gradient_cosine']:.4f})"
        )
    key = result["key"][:8]
    name = "" if result["name"] == key else printable(result["name"])
    columns = [
        click.style(f"{mark:<3}", fg=colour),
        *([f"{name:<{name_width}}"] if name_width else []),
        key,
        printable(reason),
    ]
    click.echo("  ".join(columns))
