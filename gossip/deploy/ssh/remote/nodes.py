"""Starts and stops a host's nodes, and reports their state."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import time

from gossip.deploy.ssh.remote.files import in_home, size_of, write
from gossip.deploy.ssh.remote.folders import JOIN_LINE, Home, NodeFolder
from gossip.deploy.ssh.remote.replies import Heartbeat, say
from gossip.process.logout import words_to_outlive_the_login
from gossip.process.processes import end_processes, record_of, start_in_background, wait_until, with_threads


def start(home: Home, request: dict) -> dict:
    """Start the requested nodes that do not run, and wait until each one is ready or has ended.

    The request's `nodes` has the port, shard and advertised address of each, by its name.
    """
    with home.alone():
        home.nodes.mkdir(parents=True, exist_ok=True)
        for name, text in request["files"].items():
            write(home.path / name, text.encode())
        for name, place in request["nodes"].items():
            _start_node(home, home.node(name), place, in_home(request["data_dir"]), request["ticket"])
    waiting = [home.node(name) for name in request["nodes"]]
    say(news="compiling" if len(waiting) == 1 else f"compiling, {len(waiting)} nodes")
    wait_until(lambda: all(node.ticket() or not node.pid() for node in waiting), request["ready_within_s"], Heartbeat())
    return {"nodes": [node.status() for node in waiting]}


def _start_node(home: Home, node: NodeFolder, place: dict, data_dir: str, ticket: str) -> None:
    """Start a node in the background. Where its folder holds a run, the node resumes it with the same identity.

    `gossip node --detach` is not used: it ends a node that has no run folder after a minute, which may be too short to
    fetch the data, and until then there is no record by which the node could be shown or stopped.
    """
    if node.pid():
        return
    node.path.mkdir(parents=True, exist_ok=True)
    record = {"began": time.time(), "log_bytes": size_of(node.run_log)}
    words = ["spec.toml", "--listen", f"tcp://0.0.0.0:{place['port']}", "--shard", str(place["shard"])]
    words += ["--advertise", place["advertise"]] if place["advertise"] else []
    words += ["--data-dir", data_dir] if data_dir else []
    words += ["--run-dir", str(node.run), "--name", node.name, "--detached", "-1"]
    words += ["--join", "-"] if ticket else []
    with node.start_log.open("w+b") as log:
        process = start_in_background(
            [*words_to_outlive_the_login(), str(home.python), "-P", "-m", "gossip", "node", *words],
            given=ticket.encode(),
            output=log,
            cwd=home.path,
            env=with_threads(1) | {"PYTHONUNBUFFERED": "1"},
        )
    write(node.process_file, json.dumps(record | record_of(process.pid)).encode())


def stop(home: Home, request: dict) -> dict:
    """Stop all nodes: SIGTERM, then SIGKILL after goodbye_s. Unlike `gossip stop` it needs no run folder."""
    names = {pid: node.name for node in home.all_nodes() if (pid := node.pid())}
    killed = end_processes(list(names), request["goodbye_s"], on_poll=Heartbeat())
    if request["purge"]:
        purge(home)
    return {"stopped": list(names.values()), "killed": [names[pid] for pid in killed]}


def purge(home: Home) -> None:
    """Delete everything of the deployment on this host."""
    if home.path.exists():
        shutil.rmtree(home.path)
    with contextlib.suppress(OSError):  # these folders may still hold those of other hosts that share this home
        home.path.parent.rmdir()
        home.path.parent.parent.rmdir()


def status(home: Home, request: dict) -> dict:
    return {"nodes": [node.status() for node in home.all_nodes()]}


def ticket(home: Home, request: dict) -> dict:
    """Return a new ticket, made from the run folder of a running node, or "" if that is not possible."""
    for node in home.all_nodes():
        if node.pid():
            words = [str(home.python), "-P", "-m", "gossip", "ticket", str(node.run), "--valid", request["valid"]]
            made = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
            if made.returncode == 0 and made.stdout.startswith(JOIN_LINE):
                return {"ticket": made.stdout.split()[-1]}
    return {"ticket": ""}
