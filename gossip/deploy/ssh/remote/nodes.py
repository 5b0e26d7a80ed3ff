"""Starts and stops a host's nodes, and reports their state.

A node that is ready prints a ticket.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import time
from pathlib import Path

from gossip.deploy.ssh.remote.files import file_size, read_json, resolve_in_home, write
from gossip.deploy.ssh.remote.folders import Home, NodeFolder
from gossip.deploy.ssh.remote.gpus import gpus_by_slot
from gossip.deploy.ssh.remote.replies import LINE_SHOWN, Heartbeat, send_reply
from gossip.platforms.process.errors import MachineError
from gossip.platforms.process.logout import survive_logout_prefix
from gossip.platforms.process.processes import (
    end_processes,
    env_with_thread_limit,
    last_lines,
    process_record,
    start_in_background,
    wait_until,
)


def start(home: Home, request: dict) -> dict:
    """Start the requested nodes that are not running, and wait until each is ready or has exited.

    `request["nodes"]` maps each node's name to its port, data shard and advertised address.
    """
    with home.exclusive_lock():
        home.nodes.mkdir(parents=True, exist_ok=True)
        for name, text in request["files"].items():
            write(home.path / name, text.encode())
        for name, config in request["nodes"].items():
            if not (node := home.node(name)).pid():
                (_start_program if request.get("program") else _start_node)(home, node, config, request)
    requested_nodes = [home.node(name) for name in request["nodes"]]
    activity = "starting the program" if request.get("program") else "compiling"
    send_reply(news=activity if len(requested_nodes) == 1 else f"{activity}, {len(requested_nodes)} nodes")

    def last_line() -> dict:
        lines = last_lines(requested_nodes[0].log) if request.get("program") else []
        return {"news": f"{activity}, {lines[-1][:LINE_SHOWN]}"} if lines and "--join" not in lines[-1] else {}

    def is_ready() -> bool:
        return all(node.ticket() or not node.pid() for node in requested_nodes)

    wait_until(is_ready, request["ready_within_s"], Heartbeat(last_line))
    return {"nodes": [node.status() for node in requested_nodes]}


def _start_node(home: Home, node: NodeFolder, config: dict, request: dict) -> None:
    """Start a node in the background. If its folder holds a run, the node resumes that run with the same identity.

    `gossip node --detach` is unsuitable for two reasons. It stops a node that has no run folder after a minute,
    although downloading the data may take longer. It also records the process only once the run folder exists, so a
    downloading node could be neither listed nor stopped.
    """
    data_dir, ticket = resolve_in_home(request["data_dir"]), request["ticket"]
    argv = ["spec.toml", "--listen", f"tcp://0.0.0.0:{config['port']}", "--shard", str(config["shard"])]
    argv += ["--advertise", config["advertise"]] if config["advertise"] else []
    argv += ["--data-dir", data_dir] if data_dir else []
    argv += ["--run-dir", str(node.run), "--name", node.name, "--detached", "-1"]  # -1: no pipe to a parent
    argv += ["--join", "-"] if ticket else []
    _launch(home, node, ["gossip", "node", *argv], ticket, env_with_thread_limit(1))


def _start_program(home: Home, node: NodeFolder, config: dict, request: dict) -> None:
    """Start the supervisor of a user's program. See its `Member` for the fields."""
    program = request["program"]
    slots, slot = program["slots"], config["port"] - program["first_port"]
    gpus = gpus_by_slot(slots, read_json(home.variables), program["has_gpus"])
    own_data = resolve_in_home(request["data_dir"])
    if own_data and not Path(own_data).exists():
        raise MachineError("no data", f"data={request['data_dir']}: there is no {own_data} there")
    member = {"root": str(home.path), "node": node.name, "command": program["command"], "owner": program["owner"]}
    member |= {"port": config["port"], "advertise": config["advertise"], "ticket": request["ticket"]}
    member |= {"own_data": own_data, "gpu": gpus[slot] if gpus else "", "slots": slots}
    node.path.mkdir(parents=True, exist_ok=True)
    write(node.program_state, b"{}")
    _launch(home, node, ["gossip.deploy.supervisor"], json.dumps(member), dict(os.environ))


def _launch(home: Home, node: NodeFolder, module: list, stdin_text: str, variables: dict) -> None:
    """Run a module with its arguments in the background, and record the process as the node's."""
    node.path.mkdir(parents=True, exist_ok=True)
    record = {"began": time.time(), "log_bytes": file_size(node.run_log)}
    with node.start_log.open("w+b") as log:
        process = start_in_background(
            [*survive_logout_prefix(), str(home.python), "-P", "-m", *module],
            stdin_data=stdin_text.encode(),
            output=log,
            cwd=home.path,
            env=variables | {"PYTHONUNBUFFERED": "1"},
        )
    write(node.process_file, json.dumps(record | process_record(process.pid)).encode())


def stop(home: Home, request: dict) -> dict:
    """Stop all nodes, even if still starting: send SIGTERM, and SIGKILL after `request["goodbye_s"]` seconds."""
    names = {pid: node.name for node in home.all_nodes() if (pid := node.pid())}
    killed = end_processes(list(names), request["goodbye_s"], on_poll=Heartbeat())
    if request["purge"]:
        purge(home)
    return {"stopped": list(names.values()), "killed": [names[pid] for pid in killed]}


def purge(home: Home) -> None:
    """Delete all of the deployment's files on this host."""
    if home.path.exists():
        shutil.rmtree(home.path)
    with contextlib.suppress(OSError):  # not empty if other hosts share this home folder and still have files in it
        home.path.parent.rmdir()
        home.path.parent.parent.rmdir()


def status(home: Home, request: dict) -> dict:
    return {"nodes": [node.status() for node in home.all_nodes()]}


def ticket(home: Home, request: dict) -> dict:
    """Return a new ticket, made from the run folder of a running node, or "" if that is not possible.

    `request["valid"]` is the ticket's lifetime, such as "1 day".
    """
    for node in home.all_nodes():
        if node.pid():
            argv = [str(home.python), "-P", "-m", "gossip", "ticket", str(node.run), "--json"]
            argv += ["--valid", request["valid"]]
            result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
            if result.returncode == 0:
                return {"ticket": json.loads(result.stdout.splitlines()[-1])["ticket"]}
    return {"ticket": ""}
