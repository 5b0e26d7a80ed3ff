"""Restarts a member's program after a crash, unless it fails again and again, and reports in program.json.

The program says why it has failed in a reason code (loop/launch/failures.py). It saves its model on SIGTERM, so that a
later `up` continues.
"""

import json
import signal
import sys
import time
from contextlib import suppress
from typing import Any

from gossip.deploy.launchers import unwrap
from gossip.deploy.ssh.remote.files import read_json, write
from gossip.deploy.ssh.remote.folders import Home
from gossip.deploy.ssh.remote.projects import update_working_copy
from gossip.deploy.supervisor.command import Member, environment
from gossip.deploy.supervisor.gpu_check import check_gpu
from gossip.deploy.supervisor.log import ProgramLog
from gossip.deploy.supervisor.run_folder import delete_checkpoint, own_ticket, prepare_run_folder
from gossip.deploy.supervisor.runner import Runner
from gossip.errors import GossipError, NetworkError
from gossip.loop.launch.failures import Reason
from gossip.node.swarmfile import read_swarm_file

ATTEMPTS_MAX = 3  # in a row, of which none has trained for HEALTHY_S
HEALTHY_S = 120.0
RESTART_DELAY_S = 1.0


class Supervisor:
    """Runs one member's program. Create it on the main thread, whose SIGTERM it takes over."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._home = Home(member.root)
        self._node = self._home.node(member.node)
        variables: dict[str, str] = read_json(self._home.variables)
        self._log = ProgramLog(sys.stdout.buffer, variables.values())
        self._runner = Runner(member, self._node, variables, self._log)
        self._failure_lines: list[str] = []
        signal.signal(signal.SIGTERM, lambda *_: setattr(self._runner, "is_stopping", True))

    def run(self) -> str:
        """Run the program until it has "finished", or has "left" on SIGTERM, and return which.

        Raises:
            NetworkError: If it could not join. The message is that of `gossip run`.
            GossipError: If it keeps failing.
        """
        self._report()
        try:
            update_working_copy(self._home, self._node)
            if self._member.may_use_gpus:
                variables = environment(self._member, self._node, read_json(self._home.variables))
                check_gpu(unwrap(self._member.command).command, self._home.project, variables)
            outcome = self._run_with_restarts()
        except (GossipError, OSError) as error:
            reason = self._runner.reason
            self._report(outcome="failed", why=str(error), reason=reason and reason.value, lines=self._last_lines())
            if isinstance(error, GossipError):
                raise
            raise GossipError(str(error)) from error
        self._report(outcome=outcome)
        return outcome

    def _run_with_restarts(self) -> str:
        runner = self._runner
        ticket, attempts, cause, has_never_joined = self._member.ticket, 0, "", False
        prepare_run_folder(self._node, ticket)
        while not runner.is_stopping:
            status = runner.run(
                ticket or (own_ticket(self._node) if self._node.has_saved_model() else ""),
                on_ready=lambda: self._report(ticket=own_ticket(self._node)),
            )
            is_over = self._node.is_run_over()
            if runner.is_stopping and not (is_over and status == 0):
                break
            if runner.reason == Reason.NOT_JOINED:
                self._failure_lines = runner.lines_before_stop
            if runner.reason == Reason.NOT_JOINED or (status == 0 and not (self._node.run / "swarm.json").exists()):
                raise GossipError("the program has not joined the swarm; see `gossip run` in the manual")
            if runner.failure and runner.reason == Reason.NO_COMMON_MODEL:
                raise GossipError(runner.failure.text)
            if status == 0 and is_over:
                delete_checkpoint(self._node)
                return "finished"
            if status == 0:
                return "left"
            ending = f"signal {signal.Signals(-status).name}" if status < 0 else f"exit status {status}"
            if is_over:
                self._failure_lines = []
                raise GossipError(
                    f"the program has ended with {ending} after the run was over; correct it, and repeat `up`, which "
                    "runs it again from the final model"
                )
            if runner.reason == Reason.OTHER_RUN:
                raise GossipError("the program has another model than its saved run; for a new run, add --fresh")
            # A restart that finds nobody to join must not hide the failure that has led to it.
            join_error = runner.failure.text if runner.failure and runner.reason == Reason.CANNOT_JOIN else ""
            if not (join_error and cause):
                cause, self._failure_lines, has_never_joined = ending, list(self._log.last_lines), bool(join_error)
            attempts = 1 if runner.trained_s >= HEALTHY_S else attempts + 1
            if attempts == ATTEMPTS_MAX and join_error and has_never_joined:
                raise NetworkError(join_error)
            if attempts == ATTEMPTS_MAX:
                count = ", and then found no member with the model" if join_error else f" {attempts} times in a row"
                raise GossipError(f"the program has failed{count}, with {cause}")
            self._log.write(f"gossip: the program has ended with {ending}, and is started again")
            self._report()
            time.sleep(RESTART_DELAY_S * attempts)
            swarm = read_swarm_file(self._node.run)
            if swarm is not None and swarm.endpoints():  # the first ticket may have expired, or its members left
                ticket = own_ticket(self._node)
            prepare_run_folder(self._node, ticket)
        return "left"

    def _last_lines(self) -> list[str]:
        """Return the output that shows why the program has failed, without tickets."""
        return [line for line in self._failure_lines or self._log.last_lines if "gossip run --join" not in line]

    def _report(self, **state: Any) -> None:
        with suppress(OSError):  # a full disk
            write(self._node.program_state, json.dumps(state).encode())
