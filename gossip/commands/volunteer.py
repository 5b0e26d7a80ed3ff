"""`gossip volunteer`: donates this machine's spare compute to other people's training runs."""

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands import options
from gossip.commands.options import flag, json_flag, option, text_option
from gossip.commands.output import say, wants_json
from gossip.errors import GossipError, SpecError, cause
from gossip.platforms import IS_WINDOWS, shell
from gossip.platforms.folders import user_runtime

if TYPE_CHECKING:
    from gossip.apps.volunteer.settings import Settings

STARTUP_APP = "gossip volunteer"
LOG_NAME = "volunteer.log"
RESTART_S = 60  # the delay before the Windows startup app restarts a failed supervisor


@click.command()
@click.argument("address", default="", metavar="[ADDRESS|TICKET]")
@text_option("--key", "Password of a directory that is not open to all.")
@option(
    "--when", '"idle": only while nobody uses this machine.  [default: always]', type=click.Choice(["always", "idle"])
)
@text_option("--cpu SHARE", 'Part of this machine\'s cores, such as "50%".  [default: all]')
@text_option("--traffic SIZE", 'Traffic cap for both directions together, such as "5GB/month".')
@text_option("--hours FROM-TO", 'Hours of the day, such as "22-7".')
@option(
    "--priority",
    '"normal": share the cores with other programs, on a machine that is always busy.  [default: lowest]',
    type=click.Choice(["lowest", "normal"]),
)
@text_option("--listen", "Address on which others may connect.  [default: any free port]")
@options.meet
@options.open_port
@flag("--install", "Do this from now on whenever you are logged in.", name="should_install")
@flag("--remove", "Undo --install.", name="should_remove")
@json_flag("Print a JSON object whenever something changes.")
def volunteer(address: str, should_install: bool, should_remove: bool, **option_values: Any) -> None:
    """Lend this machine to a run that needs help.

    ADDRESS is the URL of a directory, a public listing of open runs. gossip joins a run that this machine can help, and
    moves on to another when that run ends. To join one specific run, give its TICKET instead, or - to read the ticket
    from standard input.

    The node runs at the lowest priority. It pauses on battery and on a metered connection, and with --when idle as soon
    as somebody types.

    Example: gossip volunteer https://HOST/ --when idle --traffic 5GB/month
    """
    from gossip.apps.directory.client import existing_folder, is_url
    from gossip.apps.volunteer.runs import is_directory, run_source_id
    from gossip.apps.volunteer.settings import Settings, forget_settings, load_volunteer_settings, state_folder

    folder = state_folder()
    is_startup_app = IS_WINDOWS and sys.stdout is None and folder.is_dir()  # a Windows startup app has no console
    if is_startup_app:
        sys.stdout = sys.stderr = (folder / LOG_NAME).open("w", encoding="utf-8", errors="replace", buffering=1)
    if should_remove:
        forget_settings(folder)
        (_remove_startup_app if IS_WINDOWS else _remove_systemd_unit)(folder)
        return
    if address == "-":
        address = sys.stdin.read(8192).strip()
    if is_directory(address) and Path(address).is_dir():
        address = str(Path(address).absolute())  # the installed service has a different working directory
    if not address and (any(option_values.values()) or option_values["open_port"] is False):
        raise click.UsageError("these options go with ADDRESS or a TICKET: gossip volunteer https://HOST/ ...")
    settings = (
        Settings(address=address, **{name: value for name, value in option_values.items() if value})
        if address
        else load_volunteer_settings(folder)
    )
    if should_install and is_directory(address) and not is_url(address):
        existing_folder(address)  # raises if the directory's folder does not exist
    run_source_id(settings.address)  # validate the address now, not when the machine first becomes idle
    if should_install:
        (_add_startup_app if IS_WINDOWS else _install_systemd_unit)(settings, folder)
    elif is_startup_app:
        _supervise_while_installed(folder)
    else:
        _supervise(settings, folder, wants_json())


def _supervise_while_installed(folder: Path) -> None:
    """Restart the supervisor after each failure, as systemd does on Linux. The network is often down at login."""
    from gossip.apps.volunteer.settings import load_volunteer_settings

    while True:
        # Raises, and so ends the loop, once --remove has deleted the settings.
        settings = load_volunteer_settings(folder)
        try:
            return _supervise(settings, folder, as_json=False)
        except GossipError as error:
            click.echo(f"{error}; trying again in {RESTART_S} s")
        time.sleep(RESTART_S)


def _supervise(settings: Settings, folder: Path, as_json: bool) -> None:
    """Run the volunteer's supervisor until a signal stops it. Raises GossipError on failure."""
    from gossip.apps.volunteer.console import StatusConsole
    from gossip.apps.volunteer.node_process import Launch
    from gossip.apps.volunteer.pause_policy import PausePolicy
    from gossip.apps.volunteer.runs import RunStore
    from gossip.apps.volunteer.supervisor import Supervisor
    from gossip.apps.volunteer.traffic import TrafficLog
    from gossip.node.folder import RunLock
    from gossip.node.pidfile import PidFile
    from gossip.platforms.dbus import session_bus, system_bus
    from gossip.swarm.net.tcp import flood_protection_warning

    limits = settings.limits()
    try:
        for directory in (folder, folder / "runs"):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = RunLock.take(folder)
    except BlockingIOError as error:
        stop = "gossip volunteer --remove" if IS_WINDOWS else "systemctl --user stop gossip-volunteer.service"
        hint = f"stop that one first; if it was installed: {stop}"
        raise SpecError(f"gossip volunteer runs on this machine already; {hint}") from error
    except OSError as error:
        raise SpecError(f"{folder}: cannot be written ({error.strerror}); make room there") from error
    console = StatusConsole(as_json=as_json, folder=folder)
    traffic_log = TrafficLog(folder / "traffic.json")
    policy = PausePolicy(limits, traffic_log, Path("/"), user_runtime(), (system_bus(), session_bus()), console.say)
    if warning := flood_protection_warning():
        console.say(warning)
    if sys.platform == "darwin" and settings.priority != "normal":
        console.say("idle priority needs Linux: here the node only runs with nice 19, and may slow other programs down")
    launch = Launch(settings.node_options(), has_lowest_priority=settings.priority != "normal", share=limits.share)
    store = RunStore(folder / "runs")
    try:
        with PidFile(folder):  # tells the web dashboard that the saved status line is current
            Supervisor(settings.address, store, policy, traffic_log, console, launch, settings.key).run()
    finally:
        console.close()
        lock.release()


def _install_systemd_unit(settings: Settings, folder: Path) -> None:
    from gossip.deploy import systemd

    systemd.require_linux("leave --install out, and keep the command running in a terminal")
    settings.limits()  # validate now, so that errors reach the user instead of a log
    settings.save(folder)
    unit = systemd.volunteer_unit_text(folder, has_lowest_priority=settings.priority != "normal")
    path = systemd.install(systemd.VOLUNTEER_UNIT, unit)
    systemd.enable(path)
    click.echo(f"wrote  {path}, which starts whenever you log in")
    click.echo(f"now    systemctl --user daemon-reload && systemctl --user start {systemd.VOLUNTEER_UNIT}")
    click.echo("also   loginctl enable-linger    (then it runs before you log in, too)")
    click.echo(f"watch  journalctl --user -fu {systemd.VOLUNTEER_UNIT}\nundo   gossip volunteer --remove")
    say(*systemd.install_warnings(), err=True)


def _remove_systemd_unit(folder: Path) -> None:
    from gossip.deploy.systemd import VOLUNTEER_UNIT, uninstall

    if not uninstall(VOLUNTEER_UNIT):
        click.echo("nothing was installed")
        return
    click.echo(f"removed; the trained models stay in {folder}")
    click.echo(f"now    systemctl --user stop {VOLUNTEER_UNIT}; systemctl --user daemon-reload")


def _add_startup_app(settings: Settings, folder: Path) -> None:
    from gossip.platforms.desktop import add_startup_app

    settings.limits()  # validate now, so that errors reach the user instead of a log
    settings.save(folder)
    try:
        add_startup_app(STARTUP_APP, ["-P", "-m", "gossip", "volunteer"])
    except OSError as error:
        raise SpecError(f"cannot add a startup app ({cause(error)}); run gossip volunteer in a terminal") from error
    click.echo("added  a startup app, which runs without a window whenever you log in")
    click.echo(f"now    gossip volunteer\nwatch  {shell.show_log(folder / LOG_NAME)}\nundo   gossip volunteer --remove")


def _remove_startup_app(folder: Path) -> None:
    """Remove the Windows startup app, and stop it, since it has no window to close."""
    from gossip.node.pidfile import running_pid
    from gossip.platforms.desktop import remove_startup_app
    from gossip.platforms.processes import ask_to_stop

    try:
        was_installed = remove_startup_app(STARTUP_APP)
        pid = running_pid(folder) if was_installed else None
        if pid:
            ask_to_stop(pid)
    except OSError as error:
        raise SpecError(f"cannot remove the startup app ({cause(error)}); disable it in Task Manager") from error
    click.echo(
        f"removed and stopped; the trained models stay in {folder}" if was_installed else "nothing was installed"
    )
