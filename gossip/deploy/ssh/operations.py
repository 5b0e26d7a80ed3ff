"""The steps of `gossip deploy` up, add, status, logs, collect and down, on all hosts in parallel.

Hosts are independent: where one fails, the others go on. What runs on a host is asked from it each time, so `up` may be
given again after any failure.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from gossip.deploy.ssh.calls import Calls, Outcome
from gossip.deploy.ssh.collecting import Collection, keep, restore
from gossip.deploy.ssh.connection import HostError, News, Upload
from gossip.deploy.ssh.deployment import Deployment, PlannedNode, StateFolder
from gossip.deploy.ssh.features import data_dir_of, send_features
from gossip.deploy.ssh.host_table import HostTable
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.wheels import fingerprint, make_wheel, wheels_in
from gossip.errors import GossipError, NetworkError
from gossip.history import COMPLETED
from gossip.net.tickets import parse_ticket
from gossip.ui.console import counted

READY_WITHIN_S = 300.0  # for a node to start: it compiles and loads its data first
GOODBYE_S = 60.0  # for a node to save, make a last backup and leave; then it is killed
TICKET_LEFT_S = 300.0  # a ticket that expires sooner is not used
OVER = COMPLETED  # nodes in these states are not started again


class Operations:
    """One deployment and the connections to its hosts."""

    def __init__(
        self,
        state: StateFolder,
        deployment: Deployment,
        console: Console,
        absent: dict[str, HostError] | None = None,
    ) -> None:
        """absent: why rented machines are not there, by label."""
        self.state, self.deployment, self.console = state, deployment, console
        self.calls = Calls(deployment, console, absent, state.kept)

    # -- up and add ----------------------------------------------------------------------------------

    def bring_up(self, only: Sequence[str] = ()) -> Outcome:
        """Install gossip on the hosts, and start the nodes that do not run. only: labels of the hosts; () for all.

        May be called repeatedly: steps that are done already are skipped. Raises GossipError where no host can go on.
        """
        self.calls.is_cancelled = self.state.is_going_down
        wheel = self._kept_wheel()
        self._wheelhouse()  # raises its errors before anything is done
        built = wheel if only and wheel else make_wheel(self.state.path / "built")
        with self.calls.board() as board:
            there = [host for host in self.deployment.hosts if host.label not in self.calls.absent]
            for label, error in self.calls.absent.items():
                board.failed(self.deployment.host(label).target, str(error))
            seen = self.calls.on_hosts(there, board, self._probe)
            seen.failures |= self.calls.absent
            self.deployment.has_reached(seen.answers)
            self.state.save(self.deployment)
            live = [node for node in seen.nodes() if node["pid"]]
            wheel = self._choose_wheel(built, bool(live))
            wheels = self._wheels_to_send(wheel)
            touched = [
                h for h in self.deployment.hosts if h.label in seen.answers and h.label in (only or seen.answers)
            ]
            work = lambda host, news: self._prepare(host, news, seen.answers[host.label], wheel, wheels)  # noqa: E731
            ready = self.calls.on_hosts(touched, board, work)
            started = self._start(board, seen, [host for host in touched if host.label in ready.answers])
            for outcome in (ready, started):
                seen.failures |= outcome.failures
            for host in touched:
                if host.label not in seen.failures:
                    board.done(host.target, self._summary(host, seen, started))
        return seen

    def _probe(self, host: Host, news: News) -> dict[str, Any]:
        """Ask a host what it has. A machine that was rented anew is given the run folders of the one before it."""
        found = self.calls.call(host, news, "probe")
        if host.rental and not found["nodes"] and restore(self.calls, host, self._kept(host), news):
            found = self.calls.call(host, news, "probe")
        return found

    def _kept(self, host: Host) -> Path:
        return self.state.kept / host.label / "nodes"

    def _prepare(
        self, host: Host, news: News, found: dict[str, Any], wheel: Path, wheels: list[Upload]
    ) -> dict[str, Any]:
        """Send a host its features and install gossip, unless it has them. found: the host's answer to "probe"."""
        options = self.deployment.options
        send_features(self.state.features, found["features"], partial(self.calls.call, host, news), news)
        stamp = {
            "wheel": fingerprint(wheel),
            "wheelhouse": sorted(upload.sha256 for upload in wheels[1:]),
            "system_site_packages": options.system_site_packages,
            "python": host.python or options.python,
        }
        if found["stamp"] == stamp:
            news("is up to date")
            return found
        uploads = [upload for upload in wheels if found["wheels"].get(upload.path.name) != upload.sha256]
        return self.calls.call(
            host,
            news,
            "install",
            uploads,
            files=[upload.header() for upload in uploads],
            wheels=[upload.path.name for upload in wheels],
            wheel=wheel.name,
            stamp=stamp,
            offline=bool(options.wheelhouse),
            system_site_packages=options.system_site_packages,
        )

    def _kept_wheel(self) -> Path | None:
        """The wheel that the hosts have; None before the first one."""
        return next(iter(sorted(self.state.wheels.glob("*.whl"))), None)

    def _choose_wheel(self, built: Path, is_alive: bool) -> Path:
        """The wheel to install: `built`, or while nodes run the one that they run with."""
        kept = self._kept_wheel()
        if kept is None or (not is_alive and kept != built):
            if kept is not None:
                kept.unlink()
            self.state.wheels.mkdir(exist_ok=True)
            return built.rename(self.state.wheels / built.name)
        if fingerprint(kept) != fingerprint(built):
            self.console.print(
                "the swarm keeps running an earlier version of gossip; to deploy this one: down, then up"
            )
        return kept

    def _wheels_to_send(self, wheel: Path) -> list[Upload]:
        """Gossip's own wheel first, then those of the wheelhouse."""
        return [Upload.of(path) for path in (wheel, *self._wheelhouse())]

    def _wheelhouse(self) -> list[Path]:
        """The wheels of the dependencies; [] without --wheelhouse. Raises SpecError where that folder has none."""
        house = self.deployment.options.wheelhouse
        return [path for path in wheels_in(Path(house)) if not path.name.startswith("gossip_sgd-")] if house else []

    def _start(self, board: HostTable, seen: Outcome, hosts: list[Host]) -> Outcome:
        """Start the nodes planned on these hosts, except those that run or have finished.

        Nodes with a saved state start first, because they can resume without others. Where there is no state and no
        swarm yet, one node founds the swarm. Then all others start and join.
        """
        state_of = {node["node"]: node for node in seen.nodes()}
        is_over = any(node["state"] in OVER for node in state_of.values())
        live = [node for node in state_of.values() if node["pid"]]
        if is_over and not live:
            self.console.print("the run is over: nothing to start (collect fetches the models)")
            return Outcome()
        wanted = {
            host.label: [
                node
                for node in self.deployment.nodes_on(host)
                if not state_of.get(node.name, {}).get("pid") and state_of.get(node.name, {}).get("state") not in OVER
            ]
            for host in hosts
        }
        hosts = [host for host in hosts if wanted[host.label]]
        if not hosts:
            return Outcome()
        ticket, outcome = self._fresh_ticket(seen) or self._ticket(live), Outcome()
        resumable = {
            label: [node for node in nodes if state_of.get(node.name, {}).get("has_state")]
            for label, nodes in wanted.items()
        }
        if any(resumable.values()):
            wanted = {
                label: [node for node in nodes if node not in resumable[label]] for label, nodes in wanted.items()
            }
            if not ticket and not live and any(host.rental for host in hosts):
                # Machines rented anew have new addresses, so their nodes need a ticket to find each other.
                step_of = {
                    label: max(state_of[node.name]["step"] for node in resumable[label])
                    for label in resumable
                    if resumable[label]
                }
                first = sorted((host for host in hosts if host.label in step_of), key=lambda host: -step_of[host.label])
                outcome = self._begin(board, first, resumable)
                ticket = self._ticket(outcome.nodes())
            outcome.add(self._start_all(board, hosts, resumable, ticket))
        elif not ticket and not live:
            ticket = self._stored_ticket(seen)
            if not ticket and (present := [host for host in hosts if not host.queue]):  # jobs may wait for hours
                outcome = self._begin(board, present, wanted)
        ticket = ticket or self._fresh_ticket(outcome) or self._ticket(outcome.nodes())
        joiners = [host for host in hosts if wanted[host.label] and host.label not in outcome.failures]
        if any(not host.queue for host in joiners) and not ticket:  # jobs find each other
            raise GossipError(
                "no node can join: none of the running nodes has a valid ticket; they are still starting,"
                " or have a problem: see status, and try again"
            )
        outcome.add(self._start_all(board, joiners, wanted, ticket))
        self.deployment.ticket = self._ticket(outcome.nodes()) or ticket
        self.state.save(self.deployment)
        return outcome

    def _stored_ticket(self, seen: Outcome) -> str:
        """The saved ticket, where the swarm may still run on hosts that do not answer; "" where it cannot.

        Raises GossipError where it may, but the ticket has expired.
        """
        lost = seen.failures.keys() - set(self.deployment.unreached) - self.calls.absent.keys()
        if not (self.deployment.has_begun and lost):
            return ""
        if self._seconds_left(self.deployment.ticket) > 0:
            return self.deployment.ticket
        names = ", ".join(sorted(self.deployment.host(label).name for label in lost))
        raise GossipError(
            f"the swarm may still run on hosts that cannot be reached ({names}); bring those back, or "
            "start over: down --purge"
        )

    def _start_all(
        self, board: HostTable, hosts: list[Host], nodes: dict[str, list[PlannedNode]], ticket: str
    ) -> Outcome:
        """Start the given nodes on each host, on all hosts at once."""
        return self.calls.on_hosts(
            [host for host in hosts if nodes[host.label]],
            board,
            lambda host, news: self._start_on(host, news, nodes[host.label], ticket),
        )

    def _begin(self, board: HostTable, hosts: list[Host], wanted: dict[str, list[PlannedNode]]) -> Outcome:
        """Start a swarm's first node, on the first host where that works, and remove it from `wanted`.

        Raises GossipError where it works on none.
        """
        self.deployment.has_begun = True
        self.state.save(self.deployment)
        outcome = Outcome()
        for host in hosts:
            first = wanted[host.label][0]
            tried = self._start_all(board, [host], {host.label: [first]}, "")
            outcome.answers |= tried.answers
            outcome.failures |= tried.failures
            if tried.answers:
                wanted[host.label].remove(first)
                return outcome
        failed = ", ".join(self.deployment.host(label).target for label in outcome.failures)
        raise GossipError(f"no first node: none started on {failed}, see above; put one right and run the same again")

    def _start_on(self, host: Host, news: News, nodes: list[PlannedNode], ticket: str) -> dict[str, Any]:
        """Start these nodes on one host. Raises HostError where one of them did not become ready."""
        started = [{"node": node.name, "words": self._words(host, node)} for node in nodes]
        names = ", ".join(node.name for node in nodes)
        answer = self.calls.call(
            host,
            lambda text: news(f"{names}: {text}"),
            "start",
            nodes=started,
            ticket="" if self.deployment.is_one_cluster else ticket,
            ready_within_s=READY_WITHIN_S,
            files=self.state.experiment_files(),
            data_dir=data_dir_of(host, self.deployment.name, self.state.features) or self.deployment.options.data_dir,
        )
        faults = [
            f"{node['node']}: {node['why'] or ('is not ready yet' if node['pid'] else 'ended without a message')}"
            for node in answer["nodes"]
            if not (node["ticket"] or (host.queue and (node["pid"] or node["state"] == "queued")))
        ]
        if faults:
            raise HostError("node failed", "; ".join(faults))
        return answer

    @staticmethod
    def _words(host: Host, node: PlannedNode) -> list[str]:
        advertise = host.advertised_address(node.slot)
        place = ["--listen", host.listen_endpoint(node.slot), "--shard", str(node.shard)]
        return ["spec.toml", *place, *(["--advertise", advertise] if advertise else [])]

    def _ticket(self, nodes: Sequence[dict[str, Any]]) -> str:
        """The nodes' ticket that is valid longest; "" where none is valid for TICKET_LEFT_S."""
        best = max((node["ticket"] for node in nodes if node["ticket"]), key=self._seconds_left, default="")
        return best if best and self._seconds_left(best) > TICKET_LEFT_S else ""

    def ticket(self) -> str:
        """A ticket for the running swarm. Raises GossipError."""
        seen = self.status()
        ticket = self._fresh_ticket(seen) or self._ticket(seen.nodes())  # a fresh one names more members
        if not ticket:
            raise GossipError(f"{self.deployment.name}: no running node can be reached; see status")
        return ticket

    def _fresh_ticket(self, seen: Outcome) -> str:
        """A new ticket, made on a host where a node runs: printed ones are valid for a day only. "" where none runs."""
        alive = [label for label, answer in seen.answers.items() if any(node["pid"] for node in answer["nodes"])]
        hosts, valid = [self.deployment.host(label) for label in alive], self.deployment.tickets_valid
        made = self.calls.on_hosts(hosts, None, lambda host, news: self.calls.call(host, news, "ticket", valid=valid))
        return self._ticket(list(made.answers.values()))

    @staticmethod
    def _seconds_left(ticket: str) -> float:
        try:
            return parse_ticket(ticket).expiry - time.time()
        except NetworkError:
            return 0.0

    def _summary(self, host: Host, seen: Outcome, started: Outcome) -> str:
        state_of = {node["node"]: node["state"] for node in (seen.answers[host.label]["nodes"])}
        state_of |= {node["node"]: node["state"] for node in started.answers.get(host.label, {"nodes": []})["nodes"]}
        return ", ".join(
            f"{node.name} {state_of.get(node.name, 'not started')}" for node in self.deployment.nodes_on(host)
        )

    # -- While it runs -------------------------------------------------------------------------------

    def status(self) -> Outcome:
        """Ask every host for the state of its nodes."""
        return self.calls.on_hosts(
            self.deployment.hosts, None, lambda host, news: self.calls.call(host, news, "status")
        )

    def follow(
        self, hosts: list[Host], nodes: list[str], lines: int, follow: bool, show: Callable[[str, str], None]
    ) -> Outcome:
        """Call show(node, line) for the last `lines` lines of each node's log; with `follow` also for new ones."""

        def work(host: Host, news: News) -> dict[str, Any]:
            piece = lambda message, read: show(message["node"], message["line"])  # noqa: E731
            return self.calls.call(host, news, "logs", nodes=nodes, lines=lines, follow=follow, on_piece=piece)

        return self.calls.on_hosts(hosts, None, work)

    def collect(self, folder: Path, checkpoints: bool) -> Outcome:
        """Fetch the nodes' run folders without their keys. checkpoints: also each node's newest checkpoint."""

        def work(host: Host, news: News) -> dict[str, Any]:
            collection = Collection(folder, [node.name for node in self.deployment.nodes_on(host)], news, checkpoints)
            self.calls.call(
                host, news, "collect", have=collection.have(), checkpoints=checkpoints, on_piece=collection.on_piece
            )
            return {"bytes": collection.bytes, "files": collection.files}

        with self.calls.board() as board:
            outcome = self.calls.on_hosts(self.deployment.hosts, board, work)
            for label, answer in outcome.answers.items():
                what = f"{counted(answer['files'], 'file')}, {answer['bytes'] / 1e6:.1f} MB fetched"
                board.done(self.deployment.host(label).target, what if answer["files"] else "nothing new")
        return outcome

    # -- The end -------------------------------------------------------------------------------------

    def take_down(self, purge: bool) -> Outcome:
        """Stop every node, after it has saved. purge: also delete everything that gossip has stored on the hosts.

        What rented machines hold is fetched, because they will be deleted.
        """

        def work(host: Host, news: News) -> dict[str, Any]:
            answer = self.calls.call(host, news, "stop", goodbye_s=GOODBYE_S, purge=purge and not host.rental)
            if host.rental and not purge:
                keep(self.calls, host, self._kept(host), news)
            return answer

        with self.calls.board() as board:
            # Where a cloud does not say whether its machine is there, the run on it may still be saved.
            gone = {label for label, error in self.calls.absent.items() if error.code == "gone"}
            nothing_there = {*self.deployment.unreached, *gone}
            hosts = [host for host in self.deployment.hosts if host.label not in nothing_there]
            outcome = self.calls.on_hosts(hosts, board, work)
            for label, answer in outcome.answers.items():
                goodbyes = [name for name in answer["stopped"] if name not in answer["killed"]]
                parts = [f"{', '.join(goodbyes)} said goodbye"] if goodbyes else []
                parts += [f"{', '.join(answer['killed'])} killed after {GOODBYE_S:.0f} s"] if answer["killed"] else []
                parts += ["removed"] if purge else []
                board.done(self.deployment.host(label).target, "; ".join(parts) or "nothing ran")
            for label in nothing_there:
                why = "is not there" if label in gone else "was never reached: nothing runs there"
                board.done(self.deployment.host(label).target, why)
        self.calls.ssh.hang_up([self.deployment.host(label) for label in outcome.answers])
        if not outcome.failures:
            self.deployment.ticket = ""
            self.state.save(self.deployment)
        return outcome
