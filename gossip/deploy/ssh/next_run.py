"""Decides whether `up` continues a program's run or begins another, and saves the last run before that.

The order makes an interruption harmless: all results are fetched, then state.json counts the new run, and only then do
hosts put their members' folders aside. A host that has missed this does it when `up` next reaches it.
"""

import itertools
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from gossip.deploy.rented.fleet import refresh_machines
from gossip.deploy.rented.waking import hosts_to_wake, save_stopped
from gossip.deploy.ssh.calls import Outcome
from gossip.deploy.ssh.deployment import StateFolder
from gossip.deploy.ssh.operations import Operations
from gossip.deploy.ssh.program import Program
from gossip.deploy.ssh.results_folder import run_in
from gossip.errors import SpecError
from gossip.node.history import COMPLETED, Event

Choice = Literal["", "fresh", "continue"]  # what the user has asked for
UNSAFE = "\nthe last run may go on there, or have results there, so no other begins. Try again, or use another --name"


def begins_new_run(nodes: Sequence[Event], has_other_command: bool, has_other_files: bool, choice: Choice) -> bool:
    """Return whether to begin a new run, given the members' states.

    A change after a failure is taken for its correction.

    Raises:
        SpecError: If the command has changed in the middle of a run, and the user has not said what that means.
    """
    if choice:
        return choice == "fresh" and bool(nodes)
    states = {node["state"] for node in nodes}
    is_active = _is_active(nodes)
    if not is_active and states.intersection(COMPLETED):
        return has_other_command or has_other_files
    is_stopped = "failed" not in states and any(node["has_state"] for node in nodes)
    if has_other_command and (is_active or is_stopped):
        raise SpecError(
            f"the run of another command {'still trains' if is_active else 'has stopped before its end'}, so nothing "
            "was started. Add --fresh to end it, fetch its files and begin a new run, or --continue to go on with it "
            "under this command"
        )
    return False


def _is_active(nodes: Sequence[Event]) -> bool:
    return any(node["pid"] or node["state"] == "queued" for node in nodes)


def change_program(state: StateFolder, program: Program, files_hash: str, choice: Choice) -> None:
    """Make this the deployment's program, in a new run if `begins_new_run` says so.

    Raises:
        GossipError: If that is ambiguous, or the last run's results cannot be fetched. The program then stays.
    """
    operations = Operations(state, is_cancellable=True)
    deployment = operations.deployment
    assert deployment.program is not None
    has_other_command = deployment.program.command != program.command
    has_other_files = deployment.files_hash not in ("", files_hash)
    is_asked = choice == "fresh" or (has_other_command and not choice)
    if is_asked or (has_other_files and not choice):
        refresh_machines(operations)
        if is_asked:
            save_stopped(operations, hosts_to_wake(operations, operations.absent))
        status = operations.status()
        if is_asked:
            _raise_if_incomplete(operations, status, "asked")
        if begins_new_run(status.nodes(), has_other_command, has_other_files, choice):
            _raise_if_incomplete(operations, status, "asked")
            _save_last_run(operations, status, Path(program.folder) / "runs")
            _count_new_run(operations, program, status)
            return
        if has_other_command and any(node["has_state"] for node in status.nodes()):
            operations.console.out("the failed run continues from its saved model; --fresh begins a new one")
    deployment.program = program
    state.save(deployment)


def _raise_if_incomplete(operations: Operations, outcome: Outcome, done: str) -> None:
    """Raise GossipError if a host that may have members has failed."""
    failures = {
        label: error
        for label, error in outcome.failures.items()
        if label not in operations.deployment.unreached and error.code != "gone"
    }
    operations.raise_failures(Outcome(failures=failures), done, UNSAFE, with_reasons=True)


def _save_last_run(operations: Operations, status: Outcome, runs: Path) -> None:
    deployment = operations.deployment
    if _is_active(status.nodes()):
        _raise_if_incomplete(operations, operations.take_down(purge=False), "stopped")
    folders = (runs / f"{deployment.name}-{number}" for number in itertools.count(deployment.earlier_runs + 1))
    folder = next(path for path in folders if not path.exists() or run_in(path) == deployment.run_id)
    if folder.is_relative_to(Path.cwd()):
        folder = folder.relative_to(Path.cwd())
    hosts = [deployment.host(label) for label in status.answers]
    _raise_if_incomplete(operations, operations.collect(folder, False, hosts), "fetched from")
    operations.console.out(f"the last run's results are in {folder}; a new run begins")


def _count_new_run(operations: Operations, program: Program, status: Outcome) -> None:
    deployment, state = operations.deployment, operations.state
    shutil.rmtree(state.backups, ignore_errors=True)  # or a replacement would get the last run's members
    for label, error in operations.absent.items():
        state.set_saved(label, error.code == "stopped")  # its disk holds nothing of the new run
    deployment.program, deployment.files_hash = program, ""
    deployment.earlier_runs += 1
    deployment.ticket, deployment.has_begun = "", False
    state.save(deployment)
    hosts = [deployment.host(label) for label in status.answers if label not in operations.absent]
    operations.ask(hosts, "begin run", run=deployment.run_id)
