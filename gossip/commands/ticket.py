"""`gossip ticket`: creates a ticket, with which other nodes can join a run."""

import time
from pathlib import Path

import click

from gossip.commands.options import as_json, option, seconds
from gossip.commands.output import print_json
from gossip.errors import SpecError
from gossip.node.history import COMPLETED


@click.command()
@click.argument("run", default="", metavar="[RUN]")
@option(
    "--valid TIME",
    'How long the ticket is valid, such as "2 h" or "30 days".',
    name="valid_s",
    default="1 day",
    read=seconds,
)
@as_json
def ticket(run: str, valid_s: float) -> None:
    """Print a new ticket for joining a swarm.

    RUN is a run's folder, by default the newest one in runs/.

    A ticket is a password: anyone who has it can join until it expires.

    Example: gossip ticket runs/mnist-mlp --valid "3 days"
    """
    from gossip.node.find_swarm import mint_run_ticket, newest_run, swarm_of_run
    from gossip.node.folder import RunFolder
    from gossip.swarm.net.address_notes import ticket_note
    from gossip.swarm.net.addresses import are_lan_only
    from gossip.swarm.net.tickets import SEEDS_MAX
    from gossip.swarm.protocol.interface.routes import describe_addresses

    folder = RunFolder.open(Path(run)) if run else newest_run()
    swarm = swarm_of_run(folder)
    endpoints = swarm.endpoints[:SEEDS_MAX]
    if not endpoints:
        raise SpecError(
            f"{folder.path}: knows no member that accepts connections, so a ticket would have no "
            "address; start a node that listens (--listen)"
        )
    new_ticket = mint_run_ticket(folder, endpoints, valid_s, time.time())
    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(new_ticket.expiry))
    click.echo(swarm.join_command(new_ticket.text()))
    addresses = [address for address, _ in endpoints]
    descriptions = dict.fromkeys(
        describe_addresses(address) for address_list in addresses for address in address_list.split(",")
    )
    click.echo(f"valid until {until}; connects to {', '.join(descriptions)}", err=True)
    if note := ticket_note(addresses):
        click.echo(note, err=True)
    elif are_lan_only(addresses[:1]):
        public_addresses = ", ".join(
            describe_addresses(endpoint) for endpoint in addresses if not are_lan_only([endpoint])
        )
        click.echo(f"from outside the local network, it works only while a member runs at {public_addresses}", err=True)
    result = folder.notes().get("result") or {}
    # Only the final result of a whole run on this machine has the key "nodes".
    if "nodes" in result or result.get("outcome") in COMPLETED:
        click.echo("this run has ended here, so the ticket works only while another member is running", err=True)
    # "doors" lists the addresses that the ticket connects to.
    print_json({"ticket": new_ticket.text(), "expires": new_ticket.expiry, "doors": addresses})
