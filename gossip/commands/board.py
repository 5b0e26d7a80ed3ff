"""`gossip board`: a page to look at runs while they train."""

from __future__ import annotations

from pathlib import Path

import click

from gossip.commands.options import listener
from gossip.errors import MissingExtraError, SpecError
from gossip.platforms.shell import install_extra


@click.command()
@click.argument("folder", default="runs", type=click.Path(path_type=Path, file_okay=False))
@click.option("--port", default=7780, show_default=True, type=click.IntRange(1, 65535), help="Port to listen on.")
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="Address to listen on. 0.0.0.0 opens the page to your network, without encryption.",
)
@click.option(
    "--tell",
    "urls",
    multiple=True,
    metavar="URL",
    help="Send messages about the runs to this Apprise URL, such as mailto://...; repeatable.",
)
@click.option(
    "--if-sick",
    type=click.Choice(["tell", "halve", "stop"]),
    default="tell",
    show_default=True,
    help="What to do if training goes wrong: only report it, halve the learning rate, or end the run.",
)
def board(folder: Path, port: int, host: str, urls: tuple[str, ...], if_sick: str) -> None:
    """Show runs on a web page.

    The page shows all runs in FOLDER, also while they train. FOLDER is runs/ by default; where there is none,
    the runs of `gossip volunteer`.

    The command prints an address with a key in it. Anyone who has it can see and control these runs. To open the page
    from another machine, run ssh -L 7780:localhost:7780 HOST there, and use the same address.
    """
    try:
        import uvicorn

        from gossip.apps.board.access import board_key
        from gossip.apps.board.app import application
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"the board needs a web server: {install_extra('board')}") from error
    from gossip.apps.board.watch import Watch, by_apprise
    from gossip.apps.queue.scheduler import ensure
    from gossip.apps.volunteer.settings import state_folder

    if click.get_current_context().get_parameter_source("folder") == click.core.ParameterSource.DEFAULT:
        folder = next(filter(Path.is_dir, (folder, state_folder() / "runs")), folder)
    if not folder.is_dir():
        raise SpecError(f"{folder}: no such folder; expected one with runs in it, such as runs/ after gossip demo")
    key = board_key(folder)
    watch = Watch(folder, by_apprise(urls) if urls else lambda title, text: None, if_sick)
    ensure()
    config = uvicorn.Config(application(folder, key), log_level="error", timeout_graceful_shutdown=1)
    with listener(host, port) as open_port:
        watch.start()
        shown = "localhost" if host in ("127.0.0.1", "0.0.0.0") else host
        click.echo(f"http://{shown}:{port}/?key={key}")
        uvicorn.Server(config).run(sockets=[open_port])
        watch.stop()
