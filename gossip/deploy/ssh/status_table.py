"""The report of `gossip deploy status`, as a table or as JSON."""

import time
from collections.abc import Callable
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from gossip.deploy.ssh.common_model import CommonModel
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.operations import Operations, Outcome
from gossip.node.history import COMPLETED, Event
from gossip.node.naming import UNNAMED
from gossip.node.status import Report, logged_node_report
from gossip.node.summary import loss_and_traffic, summarise_logged
from gossip.ui.formats import format_count
from gossip.ui.status_table import nodes_table, summary_lines
from gossip.ui.streams import printable

FAILED_STATES = ("died", "failed")  # states of nodes that ended unexpectedly; `gossip deploy up` restarts them
NO_ERROR_MESSAGE = "no error message: killed, or its machine went down; gossip deploy up restarts it"
WATCH_EVERY_S = 2.0
REFRESH_EVERY_S = 60.0  # how often --watch asks the clouds about hosts that do not answer
LOG_EVERY_S = 60.0  # how often --watch prints a table if there is no terminal on which to update one


def status_table(operations: Operations, outcome: Outcome, console: Console) -> Group:
    """Return a table of all nodes, the swarm's progress, and the errors of nodes that ended unexpectedly."""
    report, nodes, hosts = status_report(operations, outcome), outcome.nodes(), operations.deployment.hosts
    swarm, running = report["swarm"], sum(bool(node["pid"]) for node in nodes)
    is_program = operations.deployment.program is not None
    summary = f"{running} of {format_count(len(operations.deployment.nodes), 'node')} running"
    if is_program and not running and swarm["progress"] == 1:  # also after gossip deploy stop, with fewer steps
        summary += ", the run has ended"
    elif not swarm.get("samples_total") and swarm["progress"] is not None:
        summary += f", {swarm['progress']:.0%} of the {swarm['unit']}"
    summary = "\n  ".join([summary, *summary_lines(swarm)])
    if nodes and not running and any(host.rental and host.label not in operations.absent for host in hosts):
        summary += "\nrun collect or down now: rented machines are billed while they wait"
    # A node's "why" is the reason why it ended, or why its job is still queued.
    failures = [
        f"{node['node']} {node['state']}: {node['why'] or NO_ERROR_MESSAGE}"
        + "".join(f"\n  | {line}" for line in node.get("last_lines", ()))
        for node in nodes
        if node["state"] in FAILED_STATES
    ]
    waiting = [f"{node['node']} waits: {node['why']}" for node in nodes if node["state"] == "queued"]
    table = nodes_table(report, console, console.width, operations.deployment.name)
    accuracy_notes = dict.fromkeys(
        f"accuracy: {node['accuracy_note']}" for node in nodes if node.get("accuracy_note") and not is_program
    )
    notes = [
        *(Text(f"  {printable(text)}") for text in (*accuracy_notes, *waiting)),
        *(Text(f"  {printable(line)}", "red") for line in _common_model(outcome).missed_lines()),
        *(Text(f"  {printable(line)}", "red") for text in failures for line in text.splitlines()),
    ]
    return Group(table, Text(summary), *notes)


def status_report(operations: Operations, outcome: Outcome) -> Report:
    """Return the hosts' answers as a report of `gossip status`, with the members that have joined from elsewhere."""
    deployment, nodes = operations.deployment, outcome.nodes()
    rows = [_row(node, host.name) for host in deployment.hosts for node in _node_states(operations, outcome, host)]
    own_keys = {row["key"] for row in rows}
    guests = {peer["key"]: peer for node in nodes for peer in node["peers"] if peer["key"] not in own_keys}
    for key, peer in sorted(guests.items()):
        rows.append(_row({"node": key, "state": peer["metrics"]["phase"], "member": peer}, "-"))
    if running := [node["member"]["metrics"] for node in nodes if node["members"] and node["pid"]]:
        swarm = summarise_logged(running, [peer["metrics"] for peer in guests.values()])
    else:
        progress = max((row["progress"] for row in rows if row["progress"] is not None), default=None)
        is_over = any(node["state"] in COMPLETED or "run was over" in node["why"] for node in nodes)
        speed_up = next(filter(None, (node.get("result", {}).get("speed_up") for node in nodes)), None)
        swarm = {
            "progress": 1.0 if is_over and deployment.program else progress,
            "speed_up": speed_up,
            "ends_in_s": None,
        }
    swarm |= loss_and_traffic(rows) | {"unit": "steps" if deployment.program else "samples"}
    return {"when": "now", "swarm": swarm, "nodes": rows}


def _row(node: Event, host: str) -> Report:
    member = node.get("member", {"name": node["node"], "key": "", "metrics": {}})
    fields = {"host": host, "name": node["node"], "key": member["key"], "state": node["state"], "phase": ""}
    fields["chosen_name"] = None if member["name"] in (node["node"], UNNAMED) else member["name"]
    if "pid" in node:
        fields["samples_per_s"] = node["samples_per_s"]
    return logged_node_report(member["metrics"], node.get("seen_s_ago"), **fields)


def watch_status(operations: Operations, refresh_machines: Callable[[], None] = lambda: None) -> Outcome:
    """Show the status until no node runs or waits in a queue, and return the last one without showing it.

    `refresh_machines` is called now and then while a host is silent, since its cloud may have stopped it.
    """
    console = operations.console
    outcome = operations.status()
    if not outcome.answers:
        return outcome
    print_at = refresh_at = time.monotonic()
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while _may_be_running(operations, outcome):
            if console.is_interactive:
                live.update(status_table(operations, outcome, console), refresh=True)
            elif time.monotonic() >= print_at:
                console.print(status_table(operations, outcome, console))
                print_at = time.monotonic() + LOG_EVERY_S
            time.sleep(WATCH_EVERY_S)
            if outcome.failures and time.monotonic() >= refresh_at:
                refresh_machines()
                refresh_at = time.monotonic() + REFRESH_EVERY_S
            outcome = operations.status()
    return outcome


def _may_be_running(operations: Operations, outcome: Outcome) -> bool:
    """Return whether a node runs or is queued, or may do so on a host that does not answer while none has finished."""
    nodes = outcome.nodes()
    if any(node["pid"] or node["state"] == "queued" for node in nodes):
        return True
    silent_hosts = outcome.failures.keys() - operations.absent
    return bool(silent_hosts) and not any(node["state"] in COMPLETED for node in nodes)


def status_json(operations: Operations, outcome: Outcome) -> dict[str, Any]:
    """Return the status of all hosts and nodes as JSON data, without the tickets."""
    hosts, report = [], status_report(operations, outcome)
    rows = {row["name"]: row for row in report["nodes"]}
    for host in operations.deployment.hosts:
        error = outcome.failures.get(host.label)
        nodes = [
            rows[node["node"]] | {key: value for key, value in node.items() if key not in ("ticket", "member", "peers")}
            for node in _node_states(operations, outcome, host)
        ]
        hosts.append({"host": host.target, "error": str(error) if error else None, "nodes": nodes})
    return {"name": operations.deployment.name, "hosts": hosts, "swarm": report["swarm"]}


def _node_states(operations: Operations, outcome: Outcome, host: Host) -> list[Event]:
    """Return the state of every node planned on a host.

    If the host did not answer, each node's state is the code of the host's error, such as "unreachable". A node
    that has finished without the common model has the state "own model".
    """
    error = outcome.failures.get(host.label)
    reports = {node["node"]: node for node in outcome.answers.get(host.label, {"nodes": []})["nodes"]}
    for name in _common_model(outcome).missed.keys() & reports.keys():
        if reports[name]["state"] == "finished":
            reports[name] = reports[name] | {"state": "own model"}
    default_report = {"state": error.code if error else "not started"}
    return [
        {"node": node.name, "shard": node.shard} | reports.get(node.name, default_report)
        for node in operations.deployment.nodes_on(host)
    ]


def _common_model(outcome: Outcome) -> CommonModel:
    nodes = sorted(outcome.nodes(), key=lambda node: int(node["node"][1:]))
    return CommonModel.of({node["node"]: node.get("result", {}) for node in nodes})
