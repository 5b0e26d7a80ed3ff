"""Runs an action on all ssh hosts of a deployment in parallel. If one host fails, the other hosts continue.

The actions are implemented by the agent in remote/, which is sent to the host with every call.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
from rich.console import Console

from gossip.deploy.ssh.connection import HostError, Ssh, Upload
from gossip.deploy.ssh.deployment import StateFolder
from gossip.deploy.ssh.host_table import HostTable
from gossip.deploy.ssh.hostfile import Host
from gossip.errors import GossipError
from gossip.node.history import Event
from gossip.ui.formats import format_count

PARALLEL_HOSTS_MAX = 32  # the most hosts that are called concurrently
FETCHING_ACTIONS = ("collect", "list results", "send results")
READ_ONLY_ACTIONS = ("status", "logs", *FETCHING_ACTIONS)  # actions that change nothing
NOT_RUNNING = ("gone", "stopped")  # the codes of errors by which a cloud confirms that a machine does not run


@dataclass(slots=True)
class Outcome:
    """Each host's answer or error, by the host's label."""

    answers: dict[str, Any] = field(default_factory=dict)
    failures: dict[str, HostError] = field(default_factory=dict)

    def nodes(self) -> list[Event]:
        """Return the node status records of all hosts that answered."""
        return [node for answer in self.answers.values() for node in answer["nodes"]]

    def add(self, other: Outcome) -> None:
        """Add the nodes and errors of a later outcome."""
        self.failures |= other.failures
        for label, answer in other.answers.items():
            self.answers.setdefault(label, {"nodes": []})["nodes"] += answer["nodes"]


class Calls:
    """The connections to the hosts of one deployment, and the table that shows their progress."""

    def __init__(self, state: StateFolder, is_cancellable: bool = False) -> None:
        """Load the deployment.

        Args:
            state: The deployment's local folder.
            is_cancellable: Abort when `gossip deploy down` is started. Used by `gossip deploy up`.

        Raises:
            SpecError: If the state cannot be read.
        """
        self.state = state
        self.deployment = state.load()
        self._is_cancellable = is_cancellable
        self.absent: dict[str, HostError] = {}  # why each missing cloud machine is unavailable, by host label
        self.notes: set[str] = set()  # lines to print after the table of progress
        self.ssh = Ssh(self.deployment.options.ssh_options)
        self.console = Console(highlight=False)
        self.table = HostTable(self.console, ())

    def show_progress(self, hosts: Sequence[Host]) -> HostTable:
        """Return a context in which the progress of these hosts is shown."""
        self.table = HostTable(self.console, hosts)
        return self.table

    def call(self, host: Host, action: str, fields: dict[str, Any], **options: Any) -> dict[str, Any]:
        """Run an action on one host, and return its answer.

        If a rented machine is unavailable, read-only actions use the local copy of its run folders. Files are also
        fetched from there if that copy is complete.

        Args:
            host: The host.
            action: A key of ACTIONS in remote/main.py.
            fields: Further fields of the request.
            **options: Passed to `Ssh.call`.

        Raises:
            HostError: If the host cannot be reached, or the action fails.
        """
        root = self.deployment.root_on(host)
        local_copy, is_saved = self.state.backups / host.label, self.state.is_saved(host.label)
        if error := self.absent.get(host.label):
            is_outdated = action == "status" and error.code == "stopped" and not is_saved
            if action not in READ_ONLY_ACTIONS or not local_copy.is_dir() or is_outdated:
                raise error
        if is_local := error is not None or (is_saved and action in FETCHING_ACTIONS):
            root = str(local_copy.absolute())
        request = {"action": action, "root": root, "queue": msgspec.to_builtins(host.queue), **fields}
        options.setdefault("on_progress", partial(self.table.set_progress, host.label))
        return self.ssh.call(host, host.python or self.deployment.options.python, request, is_local=is_local, **options)

    def send(self, host: Host, action: str, uploads: Sequence[Upload], **fields: Any) -> None:
        """Run an action on one host, and upload files for it. Raises HostError."""
        self.call(host, action, fields | {"files": [upload.header() for upload in uploads]}, uploads=uploads)

    def ask(self, hosts: Sequence[Host], action: str, **fields: Any) -> Outcome:
        """Send the same request to all these hosts, without showing progress."""
        call = partial(self.call, action=action, fields=fields, on_progress=lambda text: None)
        return self.on_hosts(hosts, call, shows_progress=False)

    def on_hosts(
        self,
        hosts: Sequence[Host],
        work: Callable[[Host], Any],
        *,
        shows_progress: bool = True,
        max_workers: int = PARALLEL_HOSTS_MAX,
    ) -> Outcome:
        """Call `work(host)` for all hosts in parallel, and collect the results and HostErrors.

        Any other exception, including KeyboardInterrupt, closes all connections and is re-raised.

        Args:
            hosts: The hosts.
            work: The function to call for each host.
            shows_progress: Show progress and failures in the progress table.
            max_workers: The most calls that run concurrently.
        """
        self._check_cancelled()
        outcome = Outcome()
        pending = {}
        with ThreadPoolExecutor(max_workers) as pool:
            try:
                for host in hosts:
                    if shows_progress:
                        self.table.set_progress(host.label, "")
                    pending[pool.submit(work, host)] = host.label
                while pending:
                    done, _ = wait(pending, timeout=0.2, return_when=FIRST_COMPLETED)
                    for future in done:
                        label = pending.pop(future)
                        try:
                            outcome.answers[label] = future.result()
                        except HostError as error:
                            outcome.failures[label] = error
                            if shows_progress:
                                self.table.failed(label, str(error))
                    self._check_cancelled()
            except BaseException:
                self.ssh.close()
                pool.shutdown(cancel_futures=True)
                raise
        return outcome

    def _check_cancelled(self) -> None:
        if self._is_cancellable and self.state.is_going_down():
            raise GossipError(f"{self.deployment.name}: gossip deploy down was called meanwhile, so this command stops")

    def raise_failures(self, outcome: Outcome, done: str, advice: str = "", with_reasons: bool = False) -> None:
        """Raise a GossipError that names the failed hosts, if there are any.

        Args:
            outcome: The hosts' answers and errors.
            done: A participle that completes "could not be ...", such as "stopped".
            advice: Text to append to the message.
            with_reasons: Include each host's error. Use this if the errors were not printed before.
        """
        if failed := [(self.deployment.host(label).target, error) for label, error in outcome.failures.items()]:
            reasons = "".join(f"\n  {name}: {error}" for name, error in failed)
            details = reasons if with_reasons else ": " + ", ".join(name for name, _ in failed)
            hosts = format_count(len(self.deployment.hosts), "host")
            raise GossipError(f"{len(failed)} of {hosts} could not be {done}{details}{advice}")
