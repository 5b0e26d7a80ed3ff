"""Fakes of the gcloud, aws and az programs, backed by an in-memory state.

The programs are shell scripts that forward their arguments to a server thread, since a test calls them a hundred times.
The state holds the machines, other resources, the commands so far, and the faults to inject. Listings and errors have
the formats of the clouds' documentation (see gossip/deploy/clouds/).
"""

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

# The script of a fake program. In its request and in the server's response, every field ends with a zero byte. The last
# field of a request is END.
PROGRAM = r"""#!/bin/bash
exec 3<>/dev/tcp/127.0.0.1/{port} || exit
printf '%s\0' $PPID "$CLOUDSDK_COMPUTE_ALLOW_PARTIAL_ERROR" {name} "$@" END >&3
for field in output errors status; do IFS= read -r -d '' $field <&3; done
printf %s "$output"; printf %s "$errors" >&2; exit "${{status:-1}}"
"""
INITIAL_STATE: dict[str, Any] = {
    "machines": {},
    "resources": [],  # resources other than machines: firewall rules and groups
    "requests": {},  # Amazon's persistent spot requests, with the machine of each
    "commands": [],
    "refusals": [],  # (command pattern, error text) pairs; matching commands always fail
    "refuse_once": [],  # patterns of commands that fail the first time
    "listing_failure": [],  # if set, gcloud lists no machines, and gives this text as the reason
    "accounts": {},  # the current account of each program, if it is not the default
    "prices": {},  # Amazon's hourly price of each machine type that it knows
    # When to kill the gossip process. A number n kills it after the nth cloud command, -n just before that command, and
    # 0 never. A string kills it after a command that starts with that string.
    "kill_at": 0,
    "kill_all": False,  # also kill the shell that creates a machine and schedules its shutdown
}


class RefusedError(Exception):
    """Makes the fake program print this message and fail."""


class CommandServer(socketserver.TCPServer):
    """Answers the commands that PROGRAM passes on, one at a time and with `lock` held."""

    request_queue_size = 64

    def __init__(self, run: Callable[[int, str, list[str], bool], tuple[str, str, int]], port: int = 0) -> None:
        """Serve with `run`, which takes the arguments of `call` except for the state."""
        super().__init__(("127.0.0.1", port), socketserver.BaseRequestHandler)
        self._run = run
        self.lock = threading.Lock()

    def finish_request(self, request: Any, client_address: Any) -> None:
        received = b""
        while not received.endswith(b"\0END\0") and (data := request.recv(1 << 16)):
            received += data
        caller, allows_partial, name, *args = received.decode().split("\0")[:-2]
        with self.lock:
            fields = self._run(int(caller), name, args, allows_partial != "false")
        request.sendall("".join(f"{field}\0" for field in fields).encode())


class Clouds(CommandServer):
    """The server behind the three fake programs. Hold `lock` to read or change `state`."""

    def __init__(self) -> None:
        self.state = copy.deepcopy(INITIAL_STATE)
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


def option_value(args: list[str], option: str) -> str:
    """Return the value of an option, written --option VALUE or --option=VALUE."""
    for arg, following in zip(args, [*args[1:], ""], strict=True):
        if arg == option:
            return following
        if arg.startswith(f"{option}="):
            return arg.partition("=")[2]
    return ""


def root_device(image: str) -> str:
    """Return the device name of an EC2 image's boot disk."""
    return "/dev/xvda" if "debian" in image else "/dev/sda1"


def parse_create_command(name: str, args: list[str]) -> tuple[str, dict[str, Any]]:
    """Return the name and record of the machine that a command creates."""
    line = " ".join(args)
    if name == "az":
        label = option_value(args, "--tags").removeprefix("gossip=")
        has_shutdown = False  # Azure needs a separate `vm auto-shutdown` command
        machine_name = option_value(args, "--name")
        place = option_value(args, "--location")
    elif name == "aws":
        match = re.search(r"Key=gossip,Value=([a-z0-9-]+).*Key=Name,Value=([a-z0-9-]+)", line)
        assert match is not None
        boot = Path(option_value(args, "--user-data").removeprefix("file://")).read_text()
        has_shutdown = (
            "gossip-end.timer" in boot and option_value(args, "--instance-initiated-shutdown-behavior") == "stop"
        )
        label = match[1]
        machine_name = match[2]
        place = option_value(args, "--region")
    else:
        label = option_value(args, "--labels").removeprefix("gossip=")
        machine_name = args[3]
        place = option_value(args, "--zone")
        has_shutdown = (
            bool(option_value(args, "--max-run-duration"))
            and option_value(args, "--instance-termination-action") == "STOP"
        )
    disk = re.search(r"(?:--boot-disk-size=|--os-disk-size-gb |VolumeSize=)([0-9]+)", line)
    image = option_value(args, {"az": "--image", "aws": "--image-id", "gcloud": "--image-family"}[name])
    if name == "aws" and disk and f"DeviceName={root_device(image)}," not in line:
        disk = None  # EC2 adds a second disk, and the boot disk keeps its size
    if re.search("--machine-type=[ag][2-4]", line) and "nvidia" in image and "-policy=TERMINATE" not in line:
        raise RefusedError("ERROR: Instances with guest accelerators do not support live migration.")
    if name == "gcloud" and ("discard-local-ssds" in line) != bool(re.search("-type=a2-ultragpu|-type=a3", line)):
        raise RefusedError("ERROR: discardLocalSsdsAtTerminationTimestamp must be set exactly if there are local SSDs")
    return machine_name, {
        "image": image,
        "disk_gb": int(disk[1]) if disk else 0,
        "cloud": name,
        "label": label,
        "place": place,
        "spot": "spot" in line.lower(),
        "has_shutdown": has_shutdown,
    }


def execute(name: str, args: list[str], state: dict[str, Any]) -> str:
    """Carry out one command, and return what its program would print. Raises RefusedError."""
    machines = state["machines"]
    resources = state["resources"]
    line = " ".join(args)
    account = state["accounts"].get(name, "ours")  # "ours" is the name of the default account, which owns all machines
    visible = {key: entry for key, entry in machines.items() if entry["cloud"] == name and account == "ours"}
    if scope := re.search(r"(?:labels\.gossip=|tag:gossip,Values=|--resource-group |--group-name )(\S+)", line):
        visible = {key: entry for key, entry in visible.items() if entry["label"] == scope[1]}
    if name == "aws" and not option_value(args, "--region"):
        raise RefusedError('You must specify a region. You can also configure your region by running "aws configure".')
    if re.match("config get-value core/project|sts get-caller-identity|account show", line):
        return json.dumps(account)
    if kind := re.match(r"pricing get-products .*instanceType,Value=(\S+)", line):
        price = state["prices"].get(kind[1])
        terms = {"OnDemand": {"term": {"priceDimensions": {"hours": {"pricePerUnit": {"USD": str(price)}}}}}}
        return json.dumps({"PriceList": [json.dumps({"terms": terms})] if price else []})
    if line.startswith("ssm get-parameter"):
        return json.dumps("ami-of" + option_value(args, "--name").replace("/", "-"))
    if line.startswith("ec2 describe-images"):
        image = option_value(args, "--image-ids")
        return json.dumps(root_device(image) if image.startswith("ami-") else None)
    if re.match("compute instances create|ec2 run-instances|vm create", line):
        machine_name, machine = parse_create_command(name, args)
        if machine_name in machines and name != "aws":
            raise RefusedError(f"ERROR: The resource 'projects/p/zones/z/instances/{machine_name}' already exists")
        machines[machine_name] = machine
        if "SpotInstanceType=persistent" in line:
            state["requests"][f"sir-{machine_name}"] = machine_name
    elif line.startswith("ec2 describe-spot-instance-requests"):
        return json.dumps([pair for pair in state["requests"].items() if scope and pair[1].startswith(scope[1])])
    elif line.startswith("ec2 cancel-spot-instance-requests"):
        state["requests"] = {request: machine for request, machine in state["requests"].items() if request not in args}
    elif switch := re.match("(?:compute instances|ec2|vm) (start|stop|deallocate)", line):
        for machine in (visible[key] for key in visible.keys() & args):
            machine["is_off"] = switch[1] != "start"
            machine["starts"] = machine.get("starts", 0) + (switch[1] == "start")
    elif line.startswith("vm auto-shutdown"):
        if option_value(args, "--name") not in machines:
            raise RefusedError("ERROR: (ResourceNotFound) The machine was not found.")
        machines[option_value(args, "--name")]["has_shutdown"] = True
    elif re.match("compute instances list|ec2 describe-instances|vm list", line):
        if name == "az" and not (account == "ours" and [entry for entry in resources if entry.startswith("az group")]):
            raise RefusedError("ERROR: (ResourceGroupNotFound) Resource group could not be found.")
        place = option_value(args, "--region") or option_value(args, "--zones")
        return json.dumps(
            listing(name, {key: entry for key, entry in visible.items() if place in ("", entry["place"])})
        )
    elif re.match("compute instances delete|ec2 terminate-instances|vm delete", line):
        for machine_name in visible:
            if machine_name in args:
                if machine_name in state["requests"].values():
                    raise RefusedError("the spot request has replaced the machine")
                del machines[machine_name]
    elif " create" in line and not re.match("network nsg rule", line):
        resource = f"{name} {args[0]} {option_value(args, '--group-name') or option_value(args, '--name') or args[3]}"
        if resource in resources and name != "az":
            raise RefusedError(
                {"aws": "(InvalidGroup.Duplicate): already there"}.get(
                    name, f"ERROR: The resource '{resource}' already exists"
                )
            )
        state["resources"] = sorted({*resources, resource})
    elif " delete" in line:
        if name == "aws" and visible:
            raise RefusedError("(DependencyViolation): resource has a dependent object")
        state["resources"] = (
            [entry for entry in resources if not entry.startswith(name)]
            if name == "az"
            else [entry for entry in resources if not (entry.startswith(name) and entry.split()[-1] in args)]
        )
    return ""


def address(machine: dict[str, Any]) -> str:
    """Return a machine's public address, which changes whenever it is started."""
    return "" if machine.get("is_off") or machine.get("is_starting") else f"203.0.113.{7 + machine.get('starts', 0)}"


def listing(name: str, machines: dict[str, Any]) -> Any:
    """Return the machines in the listing format of the program `name`."""
    if name == "gcloud":
        return [
            {
                "name": machine_name,
                "zone": f"https://www.googleapis.com/compute/v1/projects/p/zones/{entry['place']}",
                "status": "TERMINATED" if entry.get("is_off") else "RUNNING",
                "networkInterfaces": [{"accessConfigs": [{"natIP": address(entry)}]}],
            }
            for machine_name, entry in machines.items()
        ]
    if name == "aws":
        instances = [
            {
                "InstanceId": machine_name,
                "State": {"Name": "stopped" if entry.get("is_off") else "running"},
                "Placement": {"AvailabilityZone": f"{entry['place']}b"},
                "PublicIpAddress": address(entry),
                "SpotInstanceRequestId": f"sir-{machine_name}" if entry["spot"] else None,
                "Tags": [{"Key": "Name", "Value": machine_name}],
            }
            for machine_name, entry in machines.items()
        ]
        return {"Reservations": [{"Instances": instances}]}
    return [
        {
            "name": machine_name,
            "id": machine_name,
            "location": entry["place"],
            "powerState": "VM deallocated" if entry.get("is_off") else "VM running",
            "provisioningState": "Succeeded",
            "publicIps": address(entry),
            "timeCreated": entry.get("created_at") or datetime.now(UTC).isoformat(),
        }
        for machine_name, entry in machines.items()
    ]


def kill(caller: int, kill_shell: bool) -> None:
    """Kill the gossip process that ran the fake program, directly or through a shell."""
    _, name, _, parent_pid, *_ = Path(f"/proc/{caller}/stat").read_text().split()
    is_shell = name == "(sh)"
    os.kill(int(parent_pid) if is_shell else caller, signal.SIGKILL)
    if is_shell and kill_shell:
        os.kill(caller, signal.SIGKILL)


def call(state: dict[str, Any], caller: int, name: str, args: list[str], allows_partial: bool) -> tuple[str, str, int]:
    """Run one command with the injected faults, and return (output, errors, exit status).

    Args:
        state: The clouds' state, with the keys of INITIAL_STATE.
        caller: The id of the process that ran the fake program.
        name: The program: gcloud, aws or az.
        args: The program's arguments.
        allows_partial: Whether gcloud may exit successfully with an incomplete listing.
    """
    if name == "ping":  # lets a fake ssh ask whether an address answers
        return "", "", 0 if args[0] and args[0] in map(address, state["machines"].values()) else 1
    line = " ".join([name, *args])
    state["commands"].append([name, *args])
    kill_at = state["kill_at"]
    is_kill_point = line.startswith(kill_at) if isinstance(kill_at, str) else len(state["commands"]) == abs(kill_at)
    try:
        if is_kill_point and isinstance(kill_at, int) and kill_at < 0:  # before the cloud has done anything
            return "", "", 0
        for pattern, text in state["refusals"]:
            if re.search(pattern, line):
                raise RefusedError(text)
        for pattern in state["refuse_once"]:
            if re.search(pattern, line):
                state["refuse_once"].remove(pattern)
                raise RefusedError("ERROR: (ServiceUnavailable) later")
        if state["listing_failure"] and line.startswith("gcloud compute instances list"):
            # gcloud succeeds with a partial listing, unless it is configured to fail.
            if allows_partial:
                return "[]", f"WARNING: Some requests did not succeed.\n - {state['listing_failure']}\n", 0
            message = (
                "ERROR: (gcloud.compute.instances.list) Some requests did not succeed:\n"
                f" - {state['listing_failure']}\n"
            )
            return "[]", message, 1
        return execute(name, args, state), "", 0
    except RefusedError as error:
        return "", f"{error}\n", 1
    finally:
        if is_kill_point:
            kill(caller, state["kill_all"])
