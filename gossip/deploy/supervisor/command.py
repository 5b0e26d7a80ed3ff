"""Builds the command line and the environment with which a member's program starts."""

import os
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec

from gossip.deploy.launchers import unwrap
from gossip.deploy.ssh.remote.folders import NodeFolder
from gossip.deploy.supervisor import own_gpu
from gossip.node.naming import NAME_VARIABLE, host_name
from gossip.platforms.limits import available_cores
from gossip.platforms.process.processes import THREAD_LIMIT_VARIABLES
from gossip.swarm.protocol.interface.messages import NAME_CHARS_MAX


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """What a supervisor is told."""

    root: str  # the deployment's folder on this host
    node: str
    command: tuple[str, ...]
    owner: str  # the owner's public key
    port: int
    advertise: str = ""
    own_data: str = ""
    ticket: str = ""  # "" starts a new swarm, unless this member has saved a model
    gpu: str = ""  # CUDA_VISIBLE_DEVICES, if members share the host
    slots: int = 1  # the members that share the host's cores
    threads: int = 0  # the cores of a batch job
    may_use_gpus: bool = True  # False for a batch job that has asked for none


def command_line(member: Member, node: NodeFolder, has_ticket: bool) -> list[str]:
    """Return the `gossip run` command. It reads the ticket from standard input, where other users cannot see it."""
    options = ["--listen", f"tcp://0.0.0.0:{member.port}", "--run-dir", str(node.run)]
    options += ["--advertise", member.advertise] if member.advertise else []
    options += ["--own-data", member.own_data] if member.own_data else []
    options += ["--join", "-"] if has_ticket else []
    return [sys.executable, "-P", "-m", "gossip", "run", *options, "--", *unwrap(member.command).command]


def environment(member: Member, node: NodeFolder, user_variables: Mapping[str, str]) -> dict[str, str]:
    """Return this process's variables, with those of `--env`, the member's share of the host, and its search paths."""
    threads = member.threads or (max(1, available_cores() // member.slots) if member.slots > 1 else 0)
    variables = os.environ | (dict.fromkeys(THREAD_LIMIT_VARIABLES, str(threads)) if threads else {})
    if member.slots > 1 or member.threads:  # members that may share a host, as batch jobs do
        variables[NAME_VARIABLE] = f"{host_name()[: NAME_CHARS_MAX - len(member.node) - 1]}-{member.node}"
    variables |= user_variables
    variables |= dict.fromkeys((own_gpu.VISIBLE_DEVICES, own_gpu.VARIABLE), member.gpu) if member.gpu else {}
    if "SLURM_NTASKS" in variables:
        # Lightning expects Slurm to start a task for each GPU. In a job of this name it starts them itself.
        variables["SLURM_JOB_NAME"] = "bash"
        variables["PYTHONWARNINGS"] = ",".join(filter(None, [variables.get("PYTHONWARNINGS"), "ignore:The `srun`"]))
    variables |= {"GOSSIP_OWNER": member.owner, "PYTHONUNBUFFERED": "1"}
    for name, first in ("PATH", [Path(sys.executable).parent]), ("PYTHONPATH", _package_folders(node.work)):
        variables[name] = os.pathsep.join(filter(None, [*map(str, first), variables.get(name)]))
    return variables


def _package_folders(work: Path) -> list[Path]:
    """Return the folder of the project's own package, if it is one, so that its edits count without an installation."""
    if not (work / "pyproject.toml").exists():
        return []
    if any(work.glob("src/*/__init__.py")) and not (work / "src" / "__init__.py").exists():
        return [work / "src"]
    return [work] if b"[project.scripts]" in (work / "pyproject.toml").read_bytes() else []
