"""`gossip board`: serves a web dashboard that shows runs while they train."""

import threading
from pathlib import Path

import click

from gossip.commands.options import FOLDER, open_listening_socket, option
from gossip.errors import MissingExtraError, SpecError
from gossip.platforms.shell import install_extra


@click.command()
@click.argument("folder", default="runs", type=FOLDER)
@option("--port", "Port to listen on; 0 for any free one.", default=7780, type=click.IntRange(0, 65535))
@option(
    "--host", "Address to listen on. 0.0.0.0 opens the page to your network, without encryption.", default="127.0.0.1"
)
@option(
    "--tell URL",
    "Send messages about the runs to this Apprise URL, such as mailto://...; repeatable.",
    name="urls",
    multiple=True,
)
@option(
    "--if-sick",
    "What to do if training goes wrong: only report it, halve the learning rate, or end the run.",
    type=click.Choice(["tell", "halve", "stop"]),
    default="tell",
)
def board(folder: Path, port: int, host: str, urls: tuple[str, ...], if_sick: str) -> None:
    """Show runs on a web page.

    The page shows all runs in FOLDER, each with all members of its swarm. FOLDER is runs/ by default, and may be one
    run's folder. If runs/ does not exist, the page shows the runs of `gossip volunteer`.

    The command prints an address with a key in it. Anyone who has it can see and control these runs. To open the page
    from another machine, run ssh -L 7780:localhost:7780 HOST there, and use the same address.
    """
    try:
        import uvicorn

        from gossip.apps.board.access import board_key
        from gossip.apps.board.app import application
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"the board needs a web server: {install_extra('board')}") from error
    from gossip.apps.board.other_machines import OtherMachines
    from gossip.apps.board.watch import Watch, apprise_notifier
    from gossip.apps.queue.scheduler import ensure_scheduler
    from gossip.apps.volunteer.settings import state_folder

    if click.get_current_context().get_parameter_source("folder") == click.core.ParameterSource.DEFAULT:
        folder = next(filter(Path.is_dir, (folder, state_folder() / "runs")), folder)
    if not folder.is_dir():
        raise SpecError(
            f"{folder}: no such folder; expected a folder of runs, such as the runs/ that gossip demo creates"
        )
    key = board_key(folder)
    watch = Watch(folder, apprise_notifier(urls) if urls else lambda title, text: None, if_sick)
    ensure_scheduler()
    config = uvicorn.Config(
        application(folder, key, if_sick, OtherMachines()), log_level="error", timeout_graceful_shutdown=1
    )
    with open_listening_socket(host, port) as server_socket:
        threading.Thread(target=watch.run, name="watch", daemon=True).start()
        click.echo(page_url(host, server_socket.getsockname()[1], key))
        uvicorn.Server(config).run(sockets=[server_socket])


def page_url(host: str, port: int, key: str) -> str:
    """Return the URL to open in a browser for a server that listens on `host` and `port`."""
    url_host = {"127.0.0.1": "localhost", "0.0.0.0": "localhost", "::": "[::1]"}.get(host)
    url_host = url_host or (f"[{host}]" if ":" in host else host)
    return f"http://{url_host}:{port}/" + (f"?key={key}" if key else "")
