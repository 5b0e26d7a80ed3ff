"""`gossip queue` adds, lists and controls the jobs of the background queue."""

import os
import re
import shutil
import sys
import time
from pathlib import Path
from typing import Any

import click

from gossip.commands.options import flag, json_flag, option, seconds, text_option
from gossip.commands.output import print_json, say, wants_json
from gossip.errors import SpecError

BYTES_PER_UNIT = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}


def _parse_size(text: str) -> int:
    match = re.fullmatch(r"\s*([0-9]+(?:\.[0-9]*)?)\s*([kmgt]?)i?b?\s*", text.lower())
    size = float(match[1]) * BYTES_PER_UNIT[match[2]] if match else 0
    if match is None or size > 1e18:
        raise click.BadParameter(f"{text!r}: expected a size such as 4GB")
    return int(size)


@click.group(invoke_without_command=True)
@json_flag("Print one JSON object instead of text.")
@click.pass_context
def queue(context: click.Context) -> None:
    """Queue commands to run in the background.

    Without a subcommand, lists the jobs. They run one after the other, or side by side if each needs only some of the
    cores. They continue when you close this terminal. After a reboot, the queue continues with your next `gossip queue`
    or `gossip board`.

    The queue is a file in ~/.local/state/gossip, or the file that $GOSSIP_QUEUE names. Machines that share a home
    folder need a file each.
    """
    if context.invoked_subcommand is not None:
        return
    from gossip.apps.queue.scheduler import ensure_scheduler
    from gossip.apps.queue.store import Store

    ensure_scheduler()
    with Store() as store:
        jobs = [job.to_dict() for job in store.jobs()]
    if wants_json():
        print_json({"jobs": jobs})
    elif not jobs:
        click.echo("nothing was queued yet; add a command: gossip queue add -- gossip train experiment.toml")
    else:
        _print_jobs(jobs)


@queue.command(context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@text_option("--name", "Name of the job and of its run.  [default: the program's name]")
@option("--cores", "Number of cores that the job needs.  [default: all; 1 with --on]", type=click.IntRange(min=1))
@option("--memory SIZE", "Memory that the job needs, such as 4GB.", default="0", read=_parse_size, show_default=False)
@option("--gpus", "Number of GPUs to reserve for the job.", default=0, type=click.IntRange(min=0))
@option(
    "--disk SIZE",
    "Free disk space that the job needs to start, such as 10GB.",
    default="0",
    read=_parse_size,
    show_default=False,
)
@option("--priority", "Jobs with a higher priority run first.", default=0, show_default=True)
@option("--after JOB", "Start only when this job has succeeded; repeatable.", multiple=True, type=int)
@option(
    "--retry",
    "Number of times to try again if the job fails or is interrupted.",
    name="retries",
    default=0,
    type=click.IntRange(min=0),
)
@text_option("--limit TIME", "Time limit, such as 2h.", name="limit_s", read=seconds)
@text_option("--on HOST|slurm", "Run on this host through ssh, or in Slurm.  [default: this machine]", name="place")
@option("--folder", "Folder to run in.  [default: this folder; on a host, the home folder]", default=None)
def add(command: tuple[str, ...], name: str, cores: int | None, place: str, folder: str | None, **fields: Any) -> None:
    """Add a command to the queue.

    COMMAND is a program with its options, or a shell command line in quotes. It runs in this folder, with this
    terminal's environment variables. Processes that it leaves running are ended with it.

    The output is kept. Metrics in it, such as "loss=0.3" or lines of JSON, are plotted by `gossip board`.

    --on takes a host as in a line of a hostfile: "ada@lab1 slots=2" runs up to two jobs at a time there.

    Example: gossip queue add --cores 2 -- python train.py --lr 0.1
    """
    from gossip.apps.queue.backends import get_backend
    from gossip.apps.queue.scheduler import Capacity, ensure_scheduler, unmet_requirement
    from gossip.apps.queue.store import Store

    shares_file_system = get_backend(place).shares_file_system
    machine = Capacity.of_this_machine()  # the resources of this machine
    if name and not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name):
        raise click.BadParameter(f"{name!r}: expected letters, digits, '.', '_' or '-'", param_hint="--name")
    words = command[0].split()
    if len(command) == 1 and len(words) > 1 and not shutil.which(command[0]):
        command = ("sh", "-c", command[0])
    else:
        words = [command[0] or "job"]
    default_name = re.sub(r"[^A-Za-z0-9._-]+", "-", Path(words[0]).name).strip("-._")[:64] or "job"
    try:
        cwd = Path.cwd()
    except FileNotFoundError as error:
        raise SpecError("the folder you are in is gone; go to another one") from error
    job_folder = cwd / (folder or "")
    if shares_file_system and not job_folder.is_dir():
        raise SpecError(f"--folder {folder}: no such folder")
    if not str(job_folder).isprintable():
        raise SpecError(f"{str(job_folder)!r}: the folder's name has characters that cannot be printed; rename it")
    fields |= {"place": place, "folder": str(job_folder) if shares_file_system else folder or "", "origin": str(cwd)}
    fields["limit_s"] = fields["limit_s"] or 0.0
    cores = cores or (1 if place else machine.cores)
    with Store() as store:
        job_id = store.add(command, cores=cores, name=name or default_name, environment=os.environ, **fields)
        job = store.job(job_id)
        if not place and (reason := unmet_requirement(job, machine)):
            store.cancel(job_id)
            raise SpecError(f"this job can never run here: it {reason}")
    ensure_scheduler()
    if not place and "/" not in command[0] and not shutil.which(command[0]):
        click.echo(f"there is no program {command[0]!r} here yet", err=True)
    click.echo(f"job {job_id}; gossip queue shows its state, gossip queue log {job_id} its output")


@queue.command()
@click.argument("job", type=int)
def cancel(job: int) -> None:
    """Cancel a waiting or running job."""
    from gossip.apps.queue.store import FINAL_STATES, Store

    with Store() as store:
        previous_state = store.cancel(job)
    click.echo(f"job {job} is {previous_state} already" if previous_state in FINAL_STATES else f"job {job}: cancelled")


@queue.command()
@click.argument("job", type=int)
def again(job: int) -> None:
    """Put a finished job back into the queue."""
    from gossip.apps.queue.scheduler import ensure_scheduler
    from gossip.apps.queue.store import Store

    with Store() as store:
        store.requeue(job)
    ensure_scheduler()
    click.echo(f"job {job} is queued again")


@queue.command(context_settings={"ignore_unknown_options": True})  # so that -5 is read as a priority
@click.argument("job", type=int)
@click.argument("priority", type=int)
def move(job: int, priority: int) -> None:
    """Change the priority of a waiting job.

    Jobs with a higher priority run first.
    """
    from gossip.apps.queue.store import Store

    with Store() as store:
        store.set_priority(job, priority)


@queue.command()
@click.argument("job", type=int)
def log(job: int) -> None:
    """Print the output of a job."""
    from gossip.apps.queue.store import Store

    with Store() as store:
        record = store.job(job)
    path = Path(record.run, "output.log")
    if not record.run or not path.is_file():
        raise SpecError(f"job {job} is {record.state}, and has printed nothing")
    with path.open("rb") as file:
        shutil.copyfileobj(file, sys.stdout.buffer)


@queue.command()
@flag("--stay", "When the queue is empty, wait for new jobs.")
def run(stay: bool) -> None:
    """Run the queue in this terminal until it is empty.

    You rarely need this, because the queue runs in the background by itself.
    """
    from gossip.apps.queue.scheduler import run_scheduler

    if not run_scheduler(stay):
        click.echo("another process is running the queue already")


@queue.command()
@flag("--install", "Write the unit to ~/.config/systemd/user instead of printing it.", name="should_install")
def unit(should_install: bool) -> None:
    """Print a systemd user unit that keeps the queue running.

    With it, the queue continues after a reboot. Without it, the queue waits for your next `gossip queue` or `gossip
    board`.
    """
    from gossip.deploy.systemd import QUEUE_UNIT, install, install_warnings, queue_unit_text, require_linux

    if not should_install:
        click.echo(queue_unit_text().encode(), nl=False)  # systemd reads UTF-8, whatever the terminal's encoding
        return
    require_linux("after a reboot, run gossip queue to continue")
    click.echo(f"wrote  {install(QUEUE_UNIT, queue_unit_text())}")
    click.echo(f"start  systemctl --user daemon-reload && systemctl --user enable --now {QUEUE_UNIT}")
    click.echo("keep   loginctl enable-linger    (otherwise the queue stops when you log out)")
    click.echo(f"stop   systemctl --user disable --now {QUEUE_UNIT}    (this interrupts running jobs)")
    say(*install_warnings(is_sandboxed=False), err=True)


def _print_jobs(jobs: list[dict]) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from gossip.ui.streams import printable
    from gossip.util.units import duration

    console = Console(highlight=False)
    table = Table("job", "state", "took", "command", pad_edge=False, box=None)
    for job in jobs[:40]:
        elapsed = duration((job["ended"] or time.time()) - job["began"]) if job["began"] else "-"
        reason = f"  ({job['why']})" if job["why"] else ""
        table.add_row(str(job["id"]), job["state"], elapsed, Text(printable(job["command"] + reason)))
    console.print(table)
    if len(jobs) > 40:
        console.print(f"and {len(jobs) - 40} more: gossip queue --json")
