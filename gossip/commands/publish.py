"""`gossip publish` lists an active run in directories, where volunteers can find and join it."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from gossip.commands.options import PATH, as_json, flag, option, seconds, text_option
from gossip.commands.output import print_json
from gossip.errors import GossipError, SpecError

if TYPE_CHECKING:
    from gossip.apps.directory.entry import Entry
    from gossip.node.folder import RunFolder

POLL_EVERY_S = 2.0  # how often --keep checks whether the run is over
DEFAULT_VALID_S = 86_400.0
DEFAULT_VALID_WITH_KEEP_S = 3_600.0  # --keep refreshes the entry, and a short validity lets an ended run disappear soon


@click.command()
@click.argument("run", default="", metavar="[RUN]")
@option("--title", "What is trained, for people who have never heard of it.")
@text_option("--description", "More about it: whose it is, and what the model will be used for.")
@option(
    "--into FOLDER|URL",
    "Directory: a folder, or the address of a served one; repeatable.",
    name="places",
    required=True,
    multiple=True,
)
@flag("--keep", "Refresh the entry every 10 min, until the run is over.")
@flag("--remove", "Withdraw the entry.", name="should_remove")
@text_option(
    "--valid TIME",
    "How long the entry and its ticket are valid, at most 31 days.  [default: 1 day; with --keep 1 h]",
    name="valid_s",
    read=seconds,
)
@option("--owner-key", "File with the owner's key.  [default: owner.key of the run]", name="key_file", type=PATH)
@as_json
def publish(
    run: str,
    title: str | None,
    description: str,
    places: tuple[str, ...],
    keep: bool,
    should_remove: bool,
    valid_s: float,
    key_file: Path | None,
) -> None:
    """Let strangers find an active run, and join it.

    RUN is a run's folder, by default the newest one in runs/. Writes an entry, signed with the owner's key, into a
    directory of runs: the model, the data, the progress, a member's requirements, and a ticket. So ANYBODY who
    reads the directory can join until the entry expires.

    Publish again to refresh or change the entry. A member without the owner's key can run this command without --title,
    which only reports the members' current addresses to a directory server.

    Example: gossip publish runs/traps --title "Camera traps of the Bear Valley" --into ~/public --keep
    """
    from gossip.apps.directory.client import is_url
    from gossip.apps.directory.contacts import REFRESH_S
    from gossip.apps.directory.entry import VALID_MAX_S
    from gossip.apps.directory.publishing import Publisher, report_members

    if valid_s and valid_s > VALID_MAX_S:
        raise click.UsageError("--valid: expected 31 days at most")
    if should_remove and keep:
        raise click.UsageError("--remove and --keep contradict each other; leave out one")
    folder = _open_run(run)
    result = dict[str, object]()
    if should_remove:
        result["id"] = Publisher(folder, key_file, "removed", "").remove(places).id
        click.echo(
            f"removed from {_format_directories(places)}; tickets that people have copied stay valid until they expire"
        )
    elif title is not None:
        publisher = Publisher(folder, key_file, title, description)
        valid_s = valid_s or (DEFAULT_VALID_WITH_KEEP_S if keep else DEFAULT_VALID_S)
        entry = publisher.publish(places, valid_s)
        _print_published(entry, places)
        if keep:
            _repeat(lambda: publisher.refresh(places, valid_s), min(REFRESH_S, valid_s / 3), folder)
            entry = publisher.remove(places)
        result |= {"id": entry.id, "expires": entry.expires}
    elif folder.owner_key.is_file() or key_file or description or valid_s or not all(map(is_url, places)):
        raise click.UsageError('--title is missing: say what is trained, such as --title "Birds of our valley"')
    else:
        result["id"] = report_members(folder, places)
        click.echo(f"told {_format_directories(places)} where the members are now")
        if keep:
            _repeat(lambda: report_members(folder, places), REFRESH_S, folder)
    print_json(result | {"into": places})


def _open_run(path: str) -> RunFolder:
    from gossip.node.find_swarm import newest_run
    from gossip.node.folder import RunFolder

    if path:
        return RunFolder.open(path)
    try:
        return newest_run()
    except SpecError as error:
        raise SpecError("no run under runs/; give a run's folder, or start one: gossip node SPEC --detach") from error


def _repeat(refresh: Callable[[], object], every_s: float, run: RunFolder) -> None:
    """Call `refresh` every `every_s` seconds, and when a node of this folder ends or starts, until the run is over."""
    from gossip.node.owner_client import is_over
    from gossip.node.pidfile import running_pid
    from gossip.util import units

    due_at = time.perf_counter() + every_s
    pids: list[int] = []
    while not is_over(run):
        earlier_pids, pids = pids, list(map(running_pid, run.with_nodes()))
        if time.perf_counter() >= due_at or pids != earlier_pids:
            due_at = time.perf_counter() + every_s
            try:
                refresh()
            except GossipError as error:
                click.echo(f"not refreshed, next try in {units.duration(every_s)}: {error}", err=True)
        time.sleep(min(POLL_EVERY_S, every_s))
    click.echo("the run is over")


def _format_directories(places: tuple[str, ...]) -> str:
    """List the directories for display, without their access keys."""
    return ", ".join(place.partition("?")[0] for place in places)


def _print_published(entry: Entry, places: tuple[str, ...]) -> None:
    from gossip.apps.directory.publishing import is_local
    from gossip.swarm.net.addresses import REACHABILITY_ADVICE, are_lan_only, ipv6_caveat
    from gossip.swarm.net.tickets import parse_ticket
    from gossip.swarm.protocol.interface.routes import describe_addresses

    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(entry.expires))
    seeds = [address for address, _ in parse_ticket(entry.ticket).seeds]
    click.echo(f"published in {_format_directories(places)}")
    click.echo(f"valid until {until}; newcomers connect to {', '.join(map(describe_addresses, seeds))}", err=True)
    is_lan_only = are_lan_only(seeds)
    if is_lan_only or all(map(is_local, ",".join(seeds).split(","))):
        ipv6_note = ipv6_caveat(seeds) if is_lan_only else ""
        warning = f"nobody outside your network can connect there{ipv6_note}"
        click.echo(f"{warning}; to allow that, start a node with {REACHABILITY_ADVICE}", err=True)
