"""Fakes of the gcloud, aws and az programs, backed by an in-memory state.

The programs are shell scripts that forward their arguments to a server thread, since a test calls them a hundred times.
The state holds the machines, other resources, the commands so far, and the faults to inject. Listings and errors have
the formats of the clouds' documentation (see gossip/deploy/clouds/).
"""

from __future__ import annotations

import contextlib
import copy
import functools
import json
import os
import re
import signal
import socketserver
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

# In requests and responses, every field ends with a zero byte. The last field of a request is END.
PROGRAM = r"""#!/bin/bash
exec 3<>/dev/tcp/127.0.0.1/{port} || exit
printf '%s\0' $PPID "$CLOUDSDK_COMPUTE_ALLOW_PARTIAL_ERROR" {name} "$@" END >&3
for field in output errors status; do IFS= read -r -d '' $field <&3; done
printf %s "$output"; printf %s "$errors" >&2; exit "${{status:-1}}"
"""
EMPTY: dict[str, Any] = {
    "machines": {},
    "others": [],  # resources other than machines: firewall rules and groups
    "commands": [],
    "refusals": [],  # [pattern of commands, what they fail with]
    "refuse_once": [],  # patterns of commands that fail the first time
    "unseen": [],  # if set, gcloud lists no machines, and gives this text as the reason
    "accounts": {},  # the current account of each program, if it is not the default
    "kill_at": 0,  # kill gossip after the nth command (before it if negative), or after one with this prefix
    "kill_all": False,  # also kill the shell that creates a machine and schedules its shutdown
}


class RefusedError(Exception):
    """Makes the fake program print this message and fail."""


class Programs(socketserver.TCPServer):
    """Answers the commands that PROGRAM passes on, one at a time and with `lock` held."""

    request_queue_size = 64

    def __init__(self, run: Callable[[int, str, list[str], bool], tuple[str, str, int]], port: int = 0) -> None:
        """Serve with `run`, which takes the arguments of `call` except for the state."""
        super().__init__(("127.0.0.1", port), socketserver.BaseRequestHandler)
        self._run = run
        self.lock = threading.Lock()

    def finish_request(self, request: Any, client_address: Any) -> None:
        asked = b""
        while not asked.endswith(b"\0END\0") and (more := request.recv(1 << 16)):
            asked += more
        caller, allows_partial, name, *words = asked.decode().split("\0")[:-2]
        with self.lock:
            fields = self._run(int(caller), name, words, allows_partial != "false")
        request.sendall("".join(f"{field}\0" for field in fields).encode())


class Clouds(Programs):
    """The server behind the three fake programs. Hold `lock` to read or change `state`."""

    def __init__(self) -> None:
        self.state = copy.deepcopy(EMPTY)
        super().__init__(functools.partial(call, self.state))


@contextlib.contextmanager
def clouds(programs: Path) -> Iterator[Clouds]:
    """Start the fake clouds, and write their programs and an always-failing ssh into a new folder for PATH."""
    with Clouds() as server:
        texts = {name: PROGRAM.format(name=name, port=server.server_address[1]) for name in ("gcloud", "aws", "az")}
        texts["ssh"] = "#!/bin/sh\necho 'ssh: connect to host: Connection refused' >&2\nexit 255\n"
        texts["sleep"] = "#!/bin/sh\n"  # skips the pauses between retries
        programs.mkdir()
        for name, text in texts.items():
            (programs / name).write_text(text)
            (programs / name).chmod(0o755)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def after(words: list[str], option: str) -> str:
    """Return the value of an option, written --option VALUE or --option=VALUE."""
    for word, following in zip(words, [*words[1:], ""], strict=True):
        if word == option:
            return following
        if word.startswith(f"{option}="):
            return word.partition("=")[2]
    return ""


def ordered(name: str, words: list[str]) -> tuple[str, dict[str, Any]]:
    """Return the name and record of the machine that a command creates. "ends" means that it has a shutdown time."""
    line = " ".join(words)
    if name == "az":
        label, ends = after(words, "--tags").removeprefix("gossip="), False  # until vm auto-shutdown
        title = after(words, "--name")
        place = after(words, "--location")
    elif name == "aws":
        found = re.search(r"Key=gossip,Value=([a-z0-9-]+).*Key=Name,Value=([a-z0-9-]+)", line)
        assert found is not None
        boot = Path(after(words, "--user-data").removeprefix("file://")).read_text()
        ends = "gossip-end.timer" in boot and after(words, "--instance-initiated-shutdown-behavior") == "terminate"
        label = found[1]
        title = found[2]
        place = after(words, "--region")
    else:
        label = after(words, "--labels").removeprefix("gossip=")
        title = words[3]
        place = after(words, "--zone")
        ends = bool(after(words, "--max-run-duration")) and after(words, "--instance-termination-action") == "DELETE"
    return title, {"cloud": name, "label": label, "place": place, "spot": "spot" in line.lower(), "ends": ends}


def answer(name: str, words: list[str], state: dict[str, Any]) -> str:
    """Carry out one command, and return what its program would print. Raises RefusedError."""
    machines = state["machines"]
    others = state["others"]
    line = " ".join(words)
    account = state["accounts"].get(name, "ours")
    mine = {key: one for key, one in machines.items() if one["cloud"] == name and account == "ours"}
    if name == "aws" and not after(words, "--region"):
        raise RefusedError('You must specify a region. You can also configure your region by running "aws configure".')
    if re.match("config get-value core/project|sts get-caller-identity|account show", line):
        return json.dumps(account)
    if re.match("compute instances create|ec2 run-instances|vm create", line):
        title, machine = ordered(name, words)
        if title in machines and name != "aws":
            raise RefusedError(f"ERROR: The resource 'projects/p/zones/z/instances/{title}' already exists")
        machines[title] = machine
    elif line.startswith("vm auto-shutdown"):
        if after(words, "--name") not in machines:
            raise RefusedError("ERROR: (ResourceNotFound) The machine was not found.")
        machines[after(words, "--name")]["ends"] = True
    elif re.match("compute instances list|ec2 describe-instances|vm list", line):
        if name == "az" and not (account == "ours" and [one for one in others if one.startswith("az group")]):
            raise RefusedError("ERROR: (ResourceGroupNotFound) Resource group could not be found.")
        place = after(words, "--region") or after(words, "--zones")
        return json.dumps(listing(name, {key: one for key, one in mine.items() if place in ("", one["place"])}))
    elif re.match("compute instances delete|ec2 terminate-instances|vm delete", line):
        for title in mine:
            if title in words:
                del machines[title]
    elif " create" in line and not re.match("network nsg rule", line):
        thing = f"{name} {words[0]} {after(words, '--group-name') or after(words, '--name') or words[3]}"
        if thing in others and name != "az":
            raise RefusedError(
                {"aws": "(InvalidGroup.Duplicate): already there"}.get(
                    name, f"ERROR: The resource '{thing}' already exists"
                )
            )
        state["others"] = sorted({*others, thing})
    elif " delete" in line:
        if name == "aws" and mine:
            raise RefusedError("(DependencyViolation): resource has a dependent object")
        state["others"] = (
            [one for one in others if not one.startswith(name)]
            if name == "az"
            else [one for one in others if not (one.startswith(name) and one.split()[-1] in words)]
        )
    return ""


def listing(name: str, machines: dict[str, Any]) -> Any:
    """Return the machines in the listing format of the program `name`."""
    if name == "gcloud":
        return [
            {
                "name": title,
                "zone": f"https://www.googleapis.com/compute/v1/projects/p/zones/{one['place']}",
                "status": "TERMINATED" if one.get("is_off") else "RUNNING",
                "networkInterfaces": [{"accessConfigs": [{"natIP": "203.0.113.7"}]}],
            }
            for title, one in machines.items()
        ]
    if name == "aws":
        instances = [
            {
                "InstanceId": title,
                "State": {"Name": "stopped" if one.get("is_off") else "running"},
                "Placement": {"AvailabilityZone": f"{one['place']}b"},
                "PublicIpAddress": "203.0.113.8",
                "Tags": [{"Key": "Name", "Value": title}],
            }
            for title, one in machines.items()
        ]
        return {"Reservations": [{"Instances": instances}]}
    return [
        {
            "name": title,
            "id": title,
            "location": one["place"],
            "powerState": "VM deallocated" if one.get("is_off") else "VM running",
            "provisioningState": "Succeeded",
            "publicIps": "203.0.113.9",
            "timeCreated": one.get("made") or datetime.now(UTC).isoformat(),
        }
        for title, one in machines.items()
    ]


def kill(caller: int, and_its_shell: bool) -> None:
    """Kill the gossip process that ran the fake program, directly or through a shell."""
    _, name, _, above, *_ = Path(f"/proc/{caller}/stat").read_text().split()
    is_shell = name == "(sh)"
    os.kill(int(above) if is_shell else caller, signal.SIGKILL)
    if is_shell and and_its_shell:
        os.kill(caller, signal.SIGKILL)


def call(state: dict[str, Any], caller: int, name: str, words: list[str], allows_partial: bool) -> tuple[str, str, int]:
    """Run one command with the injected faults, and return (output, errors, exit status)."""
    line = " ".join([name, *words])
    state["commands"].append([name, *words])
    at = state["kill_at"]
    is_last = line.startswith(at) if isinstance(at, str) else len(state["commands"]) == abs(at)
    try:
        if is_last and isinstance(at, int) and at < 0:  # before the cloud has done anything
            return "", "", 0
        for pattern, text in state["refusals"]:
            if re.search(pattern, line):
                raise RefusedError(text)
        for pattern in state["refuse_once"]:
            if re.search(pattern, line):
                state["refuse_once"].remove(pattern)
                raise RefusedError("ERROR: (ServiceUnavailable) later")
        if state["unseen"] and line.startswith("gcloud compute instances list"):
            # gcloud succeeds with a partial listing, unless it is configured to fail.
            if allows_partial:
                return "[]", f"WARNING: Some requests did not succeed.\n - {state['unseen']}\n", 0
            why = f"ERROR: (gcloud.compute.instances.list) Some requests did not succeed:\n - {state['unseen']}\n"
            return "[]", why, 1
        return answer(name, words, state), "", 0
    except RefusedError as error:
        return "", f"{error}\n", 1
    finally:
        if is_last:
            kill(caller, state["kill_all"])
