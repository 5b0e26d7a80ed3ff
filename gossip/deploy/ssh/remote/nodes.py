"""Starts and stops a host's nodes, and reports their state.

A node that is ready prints a ticket.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import time

from gossip.deploy.ssh.remote.files import file_size, resolve_in_home, write
from gossip.deploy.ssh.remote.folders import JOIN_LINE, Home, NodeFolder
from gossip.deploy.ssh.remote.replies import Heartbeat, send_reply
from gossip.process.logout import survive_logout_prefix
from gossip.process.processes import (
    end_processes,
    env_with_thread_limit,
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
            _start_node(home, home.node(name), config, resolve_in_home(request["data_dir"]), request["ticket"])
    requested_nodes = [home.node(name) for name in request["nodes"]]
    send_reply(news="compiling" if len(requested_nodes) == 1 else f"compiling, {len(requested_nodes)} nodes")
    wait_until(
        lambda: all(node.ticket() or not node.pid() for node in requested_nodes), request["ready_within_s"], Heartbeat()
    )
    return {"nodes": [node.status() for node in requested_nodes]}


def _start_node(home: Home, node: NodeFolder, config: dict, data_dir: str, ticket: str) -> None:
    """Start a node in the background. If its folder holds a run, the node resumes that run with the same identity.

    `gossip node --detach` is unsuitable for two reasons. It stops a node that has no run folder after a minute,
    although downloading the data may take longer. It also records the process only once the run folder exists, so a
    downloading node could be neither listed nor stopped.
    """
    if node.pid():
        return
    node.path.mkdir(parents=True, exist_ok=True)
    record = {"began": time.time(), "log_bytes": file_size(node.run_log)}
    argv = ["spec.toml", "--listen", f"tcp://0.0.0.0:{config['port']}", "--shard", str(config["shard"])]
    argv += ["--advertise", config["advertise"]] if config["advertise"] else []
    argv += ["--data-dir", data_dir] if data_dir else []
    argv += ["--run-dir", str(node.run), "--name", node.name, "--detached", "-1"]  # -1: no pipe to a parent
    argv += ["--join", "-"] if ticket else []
    with node.start_log.open("w+b") as log:
        process = start_in_background(
            [*survive_logout_prefix(), str(home.python), "-P", "-m", "gossip", "node", *argv],
            stdin_data=ticket.encode(),
            output=log,
            cwd=home.path,
            env=env_with_thread_limit(1) | {"PYTHONUNBUFFERED": "1"},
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
            argv = [str(home.python), "-P", "-m", "gossip", "ticket", str(node.run), "--valid", request["valid"]]
            result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
            if result.returncode == 0 and result.stdout.startswith(JOIN_LINE):
                return {"ticket": result.stdout.split()[-1]}
    return {"ticket": ""}
