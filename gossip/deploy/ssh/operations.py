"""The steps of `gossip deploy` up, add, status, collect and down, on all hosts in parallel.

Hosts are independent: if one fails, the others continue. Each host is asked for its state every time, so `up` can be
repeated after any failure.
"""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from gossip.deploy.ssh.calls import NOT_RUNNING, Calls, Outcome
from gossip.deploy.ssh.collecting import back_up_runs, fetch, restore
from gossip.deploy.ssh.connection import HostError, Upload
from gossip.deploy.ssh.deployment import Options, PlannedNode
from gossip.deploy.ssh.features import features_to_send
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.program_results import ProgramResults
from gossip.deploy.ssh.shipment import Shipment
from gossip.deploy.ssh.wheels import dependency_wheels, fingerprint, make_wheel
from gossip.errors import GossipError, NetworkError
from gossip.node.history import COMPLETED
from gossip.swarm.net.tickets import parse_ticket
from gossip.ui.formats import format_count
from gossip.ui.streams import printable
from gossip.util.units import format_bytes

READY_TIMEOUT_S = 300.0  # how long a node may take to start, including compiling kernels and loading data
PROGRAM_READY_TIMEOUT_S = 3600.0  # a user's program may first download a model, and prepare its data
STOP_TIMEOUT_S = 60.0  # how long a node may take to save, make a last backup and leave, before it is killed
TICKET_VALIDITY_MIN_S = 300.0  # a ticket must remain valid for this long to be used


class Operations(Calls):
    """Installs, starts, inspects and stops the nodes on the hosts of one deployment."""

    shipment: Shipment | None = None  # the user's project, which `bring_up` needs for a program

    is_over = False  # whether `bring_up` has found the run finished

    # -- up and add ----------------------------------------------------------------------------------

    def bring_up(self, only: Sequence[str] = ()) -> Outcome:
        """Install gossip on the hosts, and start the nodes that are not running. Completed steps are skipped.

        Args:
            only: The labels of the hosts to work on; () for all.

        Returns:
            Each host's answer to "probe", and the errors of all steps.

        Raises:
            GossipError: If no host can proceed.
        """
        wheel = self._deployed_wheel()
        # Called early, so that an invalid --wheelhouse fails before any host is changed.
        wheelhouse, needs_all = self.deployment.options.wheelhouse, not self.deployment.options.system_site_packages
        dependencies = dependency_wheels(Path(wheelhouse), needs_all=needs_all) if wheelhouse else []
        new_wheel = wheel if only and wheel else make_wheel(self.state.path / "built")
        with self.show_progress(self.deployment.hosts) as table:
            available_hosts = [host for host in self.deployment.hosts if host.label not in self.absent]
            for label, error in self.absent.items():
                table.failed(label, str(error))
            host_status = self.on_hosts(available_hosts, self._probe)
            host_status.failures |= self.absent
            self.deployment.mark_reached(host_status.answers)
            self.state.save(self.deployment)
            wheel = self._choose_wheel(new_wheel, has_running_nodes=any(node["pid"] for node in host_status.nodes()))
            wheels = [Upload.of(path, path.parent) for path in (wheel, *dependencies)]
            selected_hosts = [
                host
                for host in available_hosts
                if host.label in host_status.answers and (not only or host.label in only)
            ]
            ready = self.on_hosts(
                selected_hosts, lambda host: self._prepare(host, host_status.answers[host.label], wheels)
            )
            started = self._start_planned_nodes(
                host_status, [host for host in selected_hosts if host.label in ready.answers]
            )
            host_status.failures |= ready.failures | started.failures
            states = {node["node"]: node["state"] for node in host_status.nodes() + started.nodes()}
            for host in selected_hosts:
                if host.label not in host_status.failures:
                    names = [node.name for node in self.deployment.nodes_on(host)]
                    table.done(host.label, ", ".join(f"{name} {states.get(name, 'not started')}" for name in names))
        return host_status

    def _probe(self, host: Host) -> dict[str, Any]:
        """Ask a host what is installed. A replacement for a rented machine first gets the backed-up run folders."""
        request = self._program_request(host)
        if self.shipment is not None:
            request["variables"] = self.shipment.variables
        if self.deployment.earlier_runs:
            request["run"] = self.deployment.run_id
        inventory = self.call(host, "probe", request)
        if host.rental and not inventory["nodes"] and restore(self, host):
            inventory = self.call(host, "probe", request)
        return inventory

    def _program_request(self, host: Host) -> dict[str, Any]:
        if (program := self.deployment.program) is None:
            return {}
        place = {"slots": host.slots, "first_port": host.listen, "has_gpus": bool(host.rental and host.rental.has_gpus)}
        return {"program": {"command": program.command, "owner": self.state.owner(), **place}}

    def _prepare(self, host: Host, inventory: dict[str, Any], wheels: list[Upload]) -> None:
        """Upload the precomputed features or the project to a host, and install there, skipping what is up to date.

        `inventory` is the host's answer to "probe". `wheels` lists gossip's wheel first, then the dependencies' wheels.
        """
        options = self.deployment.options
        if features := features_to_send(self.state.features, inventory["features"]):
            size = sum(upload.path.stat().st_size for upload in features)
            self.table.set_progress(host.label, f"sending {format_bytes(size)} of features")
            self.send(host, "store", features)
        stamp = {  # identifies an installation; the host stores the stamp after installing
            "wheel": fingerprint(wheels[0].path),
            "wheelhouse": sorted(upload.sha256 for upload in wheels[1:]),
            "system_site_packages": options.system_site_packages,
            "python": host.python or options.python,
        }
        fields: dict[str, Any] = {"stamp": stamp, "offline": bool(options.wheelhouse)}
        if self.shipment is not None:
            has_changed = self.shipment.send(self, host) or self.shipment.has_other_command
            if has_changed and any(node["pid"] for node in inventory["nodes"]):
                self.notes.add("running members keep their files and their command; to restart them: down, then up")
            # A program gets the packages of a Python that was named for it.
            stamp["system_site_packages"] = options.system_site_packages or stamp["python"] != Options().python
            stamp["requirements"] = self.shipment.requirements_hash
            fields["dependencies"] = msgspec.to_builtins(self.shipment.dependencies)
        if inventory["has_others"] and not inventory["stamp"]:
            inventory = self.call(host, "reuse", {"stamp": stamp})
        if inventory["stamp"] == stamp:
            self.table.set_progress(host.label, "is up to date")
            return
        uploads = [upload for upload in wheels if inventory["wheels"].get(upload.name) != upload.sha256]
        names = [upload.name for upload in wheels]
        self.send(host, "install", uploads, wheels=names, **fields)

    def _deployed_wheel(self) -> Path | None:
        """Return the wheel that was deployed to the hosts, or None if nothing has been deployed yet."""
        return next(iter(sorted(self.state.wheels.glob("*.whl"))), None)

    def _choose_wheel(self, new_wheel: Path, has_running_nodes: bool) -> Path:
        """Return the wheel to install: the new one, or the deployed one while nodes are still running."""
        deployed_wheel = self._deployed_wheel()
        if deployed_wheel is None or (not has_running_nodes and deployed_wheel != new_wheel):
            if deployed_wheel is not None:
                deployed_wheel.unlink()
            self.state.wheels.mkdir(exist_ok=True)
            return new_wheel.rename(self.state.wheels / new_wheel.name)
        if fingerprint(deployed_wheel) != fingerprint(new_wheel):
            self.console.print(
                "the swarm keeps running an earlier version of gossip; to deploy this version, run gossip deploy down, "
                "then gossip deploy up"
            )
        return deployed_wheel

    def _start_planned_nodes(self, host_status: Outcome, hosts: list[Host]) -> Outcome:
        """Start the nodes planned on these hosts, except nodes that are running or have finished.

        Nodes with a saved state start first, because they can resume without any peer. If no node has a saved state and
        no swarm exists yet, one node creates the swarm. The remaining nodes then start and join.
        """
        running = [node for node in host_status.nodes() if node["pid"]]
        completed = [node for node in host_status.nodes() if node["state"] in COMPLETED]
        if completed and not running:
            self.console.print("the run is over: nothing to start (gossip deploy collect fetches the models)")
            if self.shipment is not None:
                self.notes.add("for a new run, change the command or a file, or add --fresh")
            self.is_over = True
            return Outcome()
        skipped = {node["node"] for node in running + completed}
        to_start = [node for host in hosts for node in self.deployment.nodes_on(host) if node.name not in skipped]
        if not to_start:
            return Outcome()
        if self.shipment is not None and not running:
            self.deployment.files_hash = self.shipment.files_hash
        saved_step = {node["node"]: node["step"] for node in host_status.nodes() if node["has_state"]}
        resuming = [node for node in to_start if node.name in saved_step]
        joining = [node for node in to_start if node.name not in saved_step]
        cluster_labels = {host.label for host in hosts if host.queue}
        ticket = self._fresh_ticket(host_status) or _best_ticket(running)
        outcome = Outcome()
        if resuming:
            if not running and any(self.deployment.host(node.host).rental for node in to_start):
                # Newly rented machines have new addresses, so their nodes need a ticket to find each other.
                resuming.remove(
                    self._start_first_node(sorted(resuming, key=lambda node: -saved_step[node.name]), outcome)
                )
                ticket = _best_ticket(outcome.nodes())
            outcome.add(self._start_all(resuming, ticket))
        elif not running:
            ticket = self._stored_ticket(host_status)
            # A batch job should not create the swarm, because it may stay queued for hours.
            first_node_candidates = [node for node in joining if node.host not in cluster_labels]
            if first_node_candidates and not ticket:
                joining.remove(self._start_first_node(first_node_candidates, outcome))
        ticket = ticket or self._fresh_ticket(outcome) or _best_ticket(outcome.nodes())
        joining = [node for node in joining if node.host not in outcome.failures]
        if not ticket and any(node["state"] in COMPLETED for node in outcome.nodes()):
            self.notes.add("the first member has finished the run before the others could join")
            return outcome
        # Batch jobs can find each other without a ticket.
        if any(node.host not in cluster_labels for node in joining) and not ticket:
            raise GossipError(
                "no node can join: none of the running nodes has a valid ticket; they are still starting,"
                " or have a problem: check gossip deploy status, and try again"
            )
        outcome.add(self._start_all(joining, ticket))
        self.deployment.ticket = _best_ticket(outcome.nodes()) or ticket
        self.state.save(self.deployment)
        return outcome

    def _stored_ticket(self, host_status: Outcome) -> str:
        """Return the saved ticket if the swarm may still run on unreachable hosts, otherwise "".

        Raises:
            GossipError: If that ticket is needed but has expired.
        """
        unreachable = host_status.failures.keys() - set(self.deployment.unreached) - self.absent.keys()
        if not (self.deployment.has_begun and unreachable):
            return ""
        if _seconds_left(self.deployment.ticket) > 0:
            return self.deployment.ticket
        names = ", ".join(sorted(self.deployment.host(label).name for label in unreachable))
        raise GossipError(
            f"the swarm may still run on hosts that cannot be reached ({names}); bring those back, or "
            "start over: gossip deploy down --purge"
        )

    def _start_all(self, nodes: list[PlannedNode], ticket: str) -> Outcome:
        """Start these nodes, on all their hosts in parallel."""
        hosts = [self.deployment.host(label) for label in dict.fromkeys(node.host for node in nodes)]
        return self.on_hosts(hosts, lambda host: self._start_on(host, nodes, ticket))

    def _start_first_node(self, candidates: list[PlannedNode], outcome: Outcome) -> PlannedNode:
        """Try the candidates in order until one starts as the swarm's first node, and return that node.

        The result of every attempt is added to `outcome`. Raises GossipError if no candidate starts.
        """
        self.deployment.has_begun = True
        self.state.save(self.deployment)
        for node in candidates:
            if node.host not in outcome.failures:
                outcome.add(self._start_all([node], ""))
                if node.host in outcome.answers:
                    return node
        failed = ", ".join(self.deployment.host(label).target for label in outcome.failures)
        raise GossipError(f"no first node: none started on {failed}, see above; fix one of them and try again")

    def _start_on(self, host: Host, nodes: list[PlannedNode], ticket: str) -> dict[str, Any]:
        """Start the given nodes that are planned on this host. Raises HostError if a node does not become ready."""
        node_configs = {node.name: host.node_config(node.slot, node.shard) for node in nodes if node.host == host.label}
        request = {
            "nodes": node_configs,
            "ticket": "" if self.deployment.is_one_cluster else ticket,
            "ready_within_s": READY_TIMEOUT_S if self.deployment.program is None else PROGRAM_READY_TIMEOUT_S,
            "files": self.state.experiment_files(),
            "data_dir": self.state.data_dir(self.deployment, host),
            **self._program_request(host),
        }
        names = " ".join(node_configs)
        self.state.set_saved(host.label, False)
        answer = self.call(
            host, "start", request, on_progress=lambda text: self.table.set_progress(host.label, f"{names}: {text}")
        )
        # A node has started if it has printed a ticket, or if it is a batch job that is running or queued.
        faults = [  # "why" is a failed node's error message
            f"{node['node']}: {node['why'] or ('is not ready yet' if node['pid'] else 'ended without a message')}"
            for node in answer["nodes"]
            if not (node["ticket"] or (host.queue and (node["pid"] or node["state"] == "queued")))
            and not (self.deployment.program and node["state"] in COMPLETED)
        ]
        for node in answer["nodes"]:
            if lines := node.get("last_lines"):
                self.notes.add(f"the last lines of {node['node']}:" + "".join(f"\n  | {line}" for line in lines))
        if faults:
            raise HostError("node failed", "; ".join(faults))
        return answer

    def ticket(self) -> str:
        """Return a ticket for the running swarm. Raises GossipError."""
        host_status = self.status()
        # Prefer a new ticket, which lists more members than the tickets that nodes printed at start-up.
        ticket = self._fresh_ticket(host_status) or _best_ticket(host_status.nodes())
        if not ticket:
            raise GossipError(f"{self.deployment.name}: no running node can be reached; check gossip deploy status")
        return ticket

    def _fresh_ticket(self, host_status: Outcome) -> str:
        """Return a new ticket from a running node, or "" if none runs. Tickets printed at start last only a day."""
        running_labels = [
            label for label, answer in host_status.answers.items() if any(node["pid"] for node in answer["nodes"])
        ]
        tickets = self.ask(
            [self.deployment.host(label) for label in running_labels], "ticket", valid=self.deployment.ticket_lifetime
        )
        return _best_ticket(list(tickets.answers.values()))

    # -- While it runs -------------------------------------------------------------------------------

    def status(self) -> Outcome:
        """Ask every host for the state of its nodes."""
        return self.ask(self.deployment.hosts, "status")

    def collect(self, folder: Path, checkpoints: bool, hosts: list[Host] | None = None) -> Outcome:
        """Fetch the nodes' run folders without their keys, and optionally each node's newest checkpoint."""
        hosts = self.deployment.hosts if hosts is None else hosts
        with self.show_progress(hosts) as table:
            if self.deployment.program is None:
                outcome = self.on_hosts(hosts, lambda host: fetch(self, host, folder, checkpoints))
            else:
                outcome = (results := ProgramResults(self, folder)).fetch(hosts)
            for label, fetched in outcome.answers.items():
                summary = f"{format_count(fetched.files, 'file')}, {format_bytes(fetched.bytes)} fetched"
                table.done(label, summary if fetched.files else "nothing new")
        for line in () if self.deployment.program is None else results.summary():
            self.console.out(printable(line))
        return outcome

    def back_up_rented(self) -> Outcome:
        """Back up the rented machines that run, unless their backups are complete."""
        skipped = {*self.deployment.unreached, *self.absent}
        hosts = [host for host in self.deployment.hosts if host.rental and host.label not in skipped]
        hosts = [host for host in hosts if not self.state.is_saved(host.label)]
        with self.show_progress(hosts) as table:
            outcome = self.on_hosts(hosts, lambda host: back_up_runs(self, host))
            for label in outcome.answers:
                table.done(label, "is saved")
        return outcome

    # -- down ----------------------------------------------------------------------------------------

    def take_down(self, purge: bool) -> Outcome:
        """Let every node save and stop. With `purge`, also delete all of gossip's files on the hosts.

        Without `purge`, the run folders of rented machines are fetched, because those machines will be deleted. Stopped
        machines are skipped.
        """

        def stop_host(host: Host) -> dict[str, Any]:
            # "goodbye_s" is the grace period before a node is killed.
            try:
                answer = self.call(host, "stop", {"goodbye_s": STOP_TIMEOUT_S, "purge": purge and not host.rental})
            except HostError:
                if self.state.is_saved(host.label):  # nothing runs there, and nothing can be lost
                    return {"stopped": [], "killed": []}
                raise
            if host.rental and not purge:
                back_up_runs(self, host)
            return answer

        with self.show_progress(self.deployment.hosts) as table:
            # If a cloud could not be queried, its machine may still run.
            off = {label: error.code for label, error in self.absent.items() if error.code in NOT_RUNNING}
            skipped_labels = {*self.deployment.unreached, *off}
            hosts = [host for host in self.deployment.hosts if host.label not in skipped_labels]
            outcome = self.on_hosts(hosts, stop_host)
            for label, answer in outcome.answers.items():
                stopped = [name for name in answer["stopped"] if name not in answer["killed"]]
                parts = [f"{', '.join(stopped)} left the swarm"] if stopped else []
                parts += (
                    [f"{', '.join(answer['killed'])} killed after {STOP_TIMEOUT_S:.0f} s"] if answer["killed"] else []
                )
                parts += ["removed"] if purge else []
                table.done(label, "; ".join(parts) or "nothing was running")
            for label in skipped_labels:
                reasons = {"gone": "is not there", "stopped": "is stopped", "": "was never reached: nothing runs there"}
                table.done(label, reasons[off.get(label, "")])
        self.ssh.hang_up([self.deployment.host(label) for label in outcome.answers])
        if not outcome.failures:
            self.deployment.ticket = ""
            self.state.save(self.deployment)
        return outcome


def _best_ticket(nodes: Sequence[dict[str, Any]]) -> str:
    """Return the nodes' ticket that expires last, or "" if every ticket expires within TICKET_VALIDITY_MIN_S."""
    best = max((node["ticket"] for node in nodes if node["ticket"]), key=_seconds_left, default="")
    return best if best and _seconds_left(best) > TICKET_VALIDITY_MIN_S else ""


def _seconds_left(ticket: str) -> float:
    try:
        return parse_ticket(ticket).expiry - time.time()
    except NetworkError:
        return 0.0
