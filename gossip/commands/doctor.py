"""`gossip doctor`: checks whether this machine and its network can run a node, and prints the findings."""

import dataclasses
import sys
import textwrap
from pathlib import Path

import click

from gossip.commands import data, experiments
from gossip.commands.options import PATH, meet, text_option

# Verdict -> mark and colour.
MARKS = {"ok": ("ok", "green"), "warn": ("warn", "yellow"), "bad": ("BAD", "red"), "unknown": ("-", "bright_black")}


@click.command()
@click.argument("spec", required=False, type=PATH)
@text_option(
    "--join TICKET",
    "Also check the connection to this ticket's swarm; - reads the ticket from standard input.",
    name="ticket",
)
@text_option("--listen", "Where to try to accept connections.  [default: port 7700; with --join, any free port]")
@text_option("--advertise HOST:PORT", "Where others should reach this node, if it differs from --listen.")
@meet
@data.backbone
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of text.")
def doctor(
    spec: Path | None, ticket: str, listen: str, advertise: str, meet: tuple[str, ...], backbone: str, as_json: bool
) -> None:
    """Check whether this machine can run a node.

    Checks the machine and its network for a node of SPEC or of the ticket's swarm, and prints how to fix each problem.
    The exit status is 1 if a node would not run, or could not reach any peer.

    Example: gossip doctor --join TICKET --listen 7700
    """
    from gossip.builtin.live.options import ExperimentOptions, machine_for
    from gossip.builtin.spec import from_canonical
    from gossip.deploy.doctor import check_firewall, check_machine
    from gossip.swarm.net.findings import BAD
    from gossip.swarm.net.network_check import check_network
    from gossip.swarm.net.tickets import parse_ticket
    from gossip.util.strict_json import strict_json

    if backbone and not spec:
        raise click.UsageError("--backbone goes with SPEC")
    experiment = experiments.read(spec, backbone) if spec else None
    parsed_ticket = None
    if ticket:
        parsed_ticket = parse_ticket(sys.stdin.read(8192) if ticket == "-" else ticket)
    options = ExperimentOptions(listen=listen, advertise=advertise)
    machine = machine_for(options, experiment, joins=parsed_ticket is not None)
    checkup = check_network(machine.endpoint, machine.announced, parsed_ticket, meet)
    if experiment is None and checkup.description is not None and not checkup.description.is_program:
        experiment = from_canonical(checkup.description.canonical)
    parent = Path("runs") if Path("runs").is_dir() else Path()
    findings = [*check_machine(experiment, parent), *checkup.findings]
    findings += check_firewall(machine.endpoint or "")
    if as_json:
        click.echo(strict_json({"findings": [dataclasses.asdict(finding) for finding in findings]}))
    else:
        width = max(len(finding.name) for finding in findings)
        for finding in findings:
            mark, colour = MARKS[finding.verdict]
            indent = " " * (width + 8)
            text = textwrap.fill(finding.found, 80, initial_indent=indent, subsequent_indent=indent)[len(indent) :]
            click.echo(f"{click.style(f'{mark:<4}', fg=colour)}  {finding.name:<{width}}  {text}")
            if finding.fix and finding.verdict != "ok":
                click.echo(f"{indent}{click.style('->', bold=True)} {finding.fix}")
    if failed_checks := [finding.name for finding in findings if finding.verdict == BAD]:
        click.echo(f"gossip: {len(failed_checks)} failed: {', '.join(failed_checks)}", err=True)
        sys.exit(1)
