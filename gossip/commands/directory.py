"""`gossip directory` serves a list of runs that anybody can join, to browsers and to `gossip volunteer`."""

import contextlib
import threading
import time
from pathlib import Path

import click

from gossip.commands import meet
from gossip.commands.board import page_url
from gossip.commands.options import FILE, FOLDER, open_listening_socket, option, text_option
from gossip.commands.output import say
from gossip.errors import MissingExtraError, SpecError
from gossip.platforms.shell import install_extra

RESCAN_EVERY_S = 2.0


@click.command()
@click.argument("folder", type=FOLDER)
@option("--port", "Port to listen on.", default=8080, type=click.IntRange(1, 65535))
@option(
    "--host",
    "Address to listen on. 0.0.0.0 opens the directory to your network, without encryption.",
    default="127.0.0.1",
)
@option(
    "--key FILE",
    "Require the access key in this file, which is created if missing.  [default: open to all]",
    name="key_file",
    type=FILE,
)
@option("--out FOLDER", "Instead of serving it, write it as plain files that any web server can hold.", type=FOLDER)
@option(
    "--meet-port PORT",
    "Also run a meeting point on this port, as gossip meet does. It is open to all, also with --key.",
    type=click.IntRange(1, 65535),
)
@text_option("--meet-host", "Address that the meeting point listens on.  [default: all]")
@meet.relay_options
def directory(
    folder: Path,
    port: int,
    host: str,
    key_file: Path | None,
    out: Path | None,
    meet_port: int | None,
    meet_host: str,
    relay_rate: float | None,
    relay_per_day: float | None,
) -> None:
    """Serve a directory of runs that others can join.

    FOLDER holds the entries that `gossip publish` writes. Owners can also send entries to the address that this command
    prints: gossip publish RUN --into ADDRESS.
    """
    from gossip.apps.directory.store import EntryStore

    if meet_port is None and (meet_host or relay_rate is not None or relay_per_day is not None):
        raise click.UsageError("--meet-host, --relay-rate and --relay-per-day are for a meeting point; add --meet-port")
    if meet_port is not None and out is not None:
        raise click.UsageError("--meet-port works only while gossip serves the directory; leave out --out")
    if meet_port == port:
        raise click.UsageError(f"--meet-port {port} is the directory's own port; choose another, such as 7701")
    store = EntryStore(folder)

    def rescan() -> None:
        for line in store.rescan(time.time()):
            say(f"left out {line}", err=True)

    rescan()
    if out is not None:
        from gossip.apps.directory.static import write
        from gossip.ui.formats import format_count

        if key_file is not None:
            raise click.UsageError("--key works only while gossip serves the directory; leave out --out or --key")
        click.echo(f"{format_count(write(store.entries, out, time.time()), 'run')} in {out}")
        return
    try:
        import uvicorn

        from gossip.apps.directory.app import application
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"serving a directory needs a web server: {install_extra('board')}") from error
    key = _load_or_create_key(key_file) if key_file else ""
    config = uvicorn.Config(application(store, key), log_level="error", timeout_graceful_shutdown=1)
    stop_event = threading.Event()

    def rescan_periodically() -> None:
        while not stop_event.wait(RESCAN_EVERY_S):
            try:
                rescan()
            except SpecError as error:  # for example, the disk is temporarily unavailable
                click.echo(str(error), err=True)

    with open_listening_socket(host, port) as server_socket, contextlib.ExitStack() as stack:
        point = None
        if meet_port is not None:
            point = stack.enter_context(meet.meeting_point(meet_port, meet_host, relay_rate, relay_per_day))
        threading.Thread(target=rescan_periodically, name="rescan", daemon=True).start()
        click.echo(page_url(host, port, key))
        if point is not None:
            click.echo(meet.startup_message(point))
            threading.Thread(
                target=meet.report_changes, args=(point, stop_event.wait), name="report", daemon=True
            ).start()
        uvicorn.Server(config).run(sockets=[server_socket])
        stop_event.set()


def _load_or_create_key(path: Path) -> str:
    """Return the access key in a file, creating the file on first use. Raises NetworkError if it is unusable."""
    import secrets

    from gossip.swarm.identity.key_files import create_secret, read_secret

    prefix = "gossip directory key 1: "
    with contextlib.suppress(FileExistsError):
        create_secret(path, prefix, secrets.token_bytes(32))
    return read_secret(path, prefix, "a directory's key; delete it, and a new one is made").hex()[:32]
