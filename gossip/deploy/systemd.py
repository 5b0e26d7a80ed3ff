"""Generates systemd user units for a training node, for the job queue, and for `gossip volunteer`.

The units keep these processes running across crashes, logouts and reboots. A node resumes from its run folder, which
holds the node's key and the key shared by its peers (mode 0600). The node therefore needs no secret join ticket in the
unit, on its command line, or in its environment.
"""

import contextlib
import os
import platform
import re
import shutil
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from gossip import platforms
from gossip.builtin.runs.folder import read_experiment
from gossip.builtin.spec import load
from gossip.data.store import cache_folder
from gossip.deploy.doctor import memory_needed
from gossip.errors import SpecError, writing_to
from gossip.kernels.cache_folder import find_folder, is_temporary
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import read_swarm_file
from gossip.swarm.identity.person import identity_file
from gossip.util.atomic_files import write_atomically
from gossip.util.web import proxy_for

HEADROOM_BYTES = 512e6  # extra memory to allow a node; compiling the numba kernels once needs about 300 MB
# Environment variables that are copied into the unit. All but HUB_SETTINGS are paths. HF_TOKEN is left out: it is
# secret.
HUB_SETTINGS = (
    "HF_ENDPOINT",
    "HF_HUB_OFFLINE",
    "TRANSFORMERS_OFFLINE",
    "HF_HUB_ETAG_TIMEOUT",
    "HF_HUB_DOWNLOAD_TIMEOUT",
)
INHERITED_VARIABLES = (
    *("GOSSIP_DATA", "GOSSIP_CACHE", "NUMBA_CACHE_DIR", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "PYTHONPATH"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", *HUB_SETTINGS),
)
SYSCTLS = Path("/proc/sys")
# Linux settings that forbid user namespaces. With any of them, a user's systemd cannot apply PrivateUsers or the
# sandbox options that depend on it. The first setting is the default on Ubuntu 24.04.
NO_USER_NAMESPACES = {
    "kernel.apparmor_restrict_unprivileged_userns": "1",
    "kernel.unprivileged_userns_clone": "0",
    "user.max_user_namespaces": "0",
}

# Left out on purpose: MemoryDenyWriteExecute, because numba compiles code into memory and runs it there; and everything
# that drops capabilities (CapabilityBoundingSet, PrivateDevices, ProtectClock, ProtectKernelModules,
# ProtectKernelLogs). A user has no capabilities to drop, and some versions of systemd refuse to start a user's unit
# that tries (status=218/CAPABILITIES).
SANDBOX = """\
# Sandbox settings that need no namespaces, and so work everywhere:
UMask=0077
NoNewPrivileges=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
"""
FILE_SANDBOX = """\
# These settings need a user namespace. If the kernel does not allow that (status=217/USER or 226/NAMESPACE in
# systemctl --user status), delete them.
PrivateUsers=yes
ProtectSystem=strict
ProtectHome=read-only
ReadWritePaths={writable}
InaccessiblePaths=-%h/.ssh -%h/.gnupg
PrivateTmp={private_tmp}
ProtectKernelTunables=yes
ProtectControlGroups=yes
"""
TEMPLATE = """\
# Made by: gossip unit. Start it with: systemctl --user enable --now {name}
[Unit]
Description=gossip node of {description}
Documentation=man:systemd.exec(5)
ConditionPathExists={swarm_file}
StartLimitIntervalSec=1h
StartLimitBurst=20

[Service]
Type=exec
ExecStart={command}
WorkingDirectory={folder}
{environment}
# On SIGTERM the node leaves the swarm and writes a checkpoint. After a crash it resumes from the last checkpoint.
KillSignal=SIGTERM
TimeoutStopSec=90
Restart=on-failure
RestartSec=15
# Do not restart after a usage error or a finished run.
RestartPreventExitStatus=2 3

# Resource limits, so that the machine stays usable.
Nice=10
CPUWeight=20
IOWeight=20
MemoryMax={memory_mb}M
TasksMax=256
LimitNOFILE=4096
OOMScoreAdjust=500

{sandbox}
[Install]
WantedBy=default.target
"""


def unit_name(run: RunFolder) -> str:
    """Return "gossip-NAME.service", with "-" for each character of the folder's name that systemd does not allow."""
    return f"gossip-{re.sub(r'[^A-Za-z0-9_.-]', '-', run.path.resolve().name)}.service"


def unit_text(run: RunFolder) -> str:
    """Return the unit file's text for a run folder. Raises SpecError, for example if no node has run there yet."""
    folder = run.path.resolve()
    if read_swarm_file(folder) is None:
        hint = "; the run folders of its nodes are under nodes/" if (folder / "nodes").is_dir() else ""
        raise SpecError(f"{run.path}: no node has run there yet, so a unit would have nothing to resume{hint}")
    if re.search(r"[\x00-\x1f]", str(folder)):
        raise SpecError(f"{folder}: a unit cannot name this folder, because its name has control characters; rename it")
    variables = inherited_variables(INHERITED_VARIABLES)
    kernel_cache = find_folder()
    # A temporary numba cache may be deleted while the unit still exists. Any user could then recreate the folder and
    # put code in it.
    if is_temporary():
        variables["NUMBA_CACHE_DIR"] = str(folder / "kernels")
    writable = [folder, cache_folder(), variables.get("NUMBA_CACHE_DIR") or kernel_cache, *_backup_folders(folder)]
    return TEMPLATE.format(
        name=unit_name(run),
        description=_escape_percent_signs(read_experiment(run).name),
        swarm_file=_escape_percent_signs(str(folder / "swarm.json")),
        command=command_line(sys.executable, "-m", "gossip", "node", "--run-dir", str(folder)),
        folder=_escape_percent_signs(str(folder)),
        environment=environment(variables),
        sandbox=_sandbox_settings(
            [f"-{path}" for path in writable],  # the prefix "-" makes systemd ignore a path that does not exist
            has_private_tmp=not any(folder.is_relative_to(tmp_dir) for tmp_dir in ("/tmp", "/var/tmp")),
        ),
        memory_mb=int((2 * memory_needed(read_experiment(run)) + HEADROOM_BYTES) / 1e6),
    )


def _backup_folders(folder: Path) -> list[Path]:
    """Return a list with the run's backup folder, or [] if backups are off or are made by a command."""
    target = load(folder / "spec.toml").node.backup
    return [Path(target).expanduser()] if target and "{file}" not in target else []


# -- The queue --------------------------------------------------------------------------------------------

QUEUE_UNIT = "gossip-queue.service"
QUEUE_VARIABLES = ("GOSSIP_QUEUE", "XDG_STATE_HOME", "PYTHONPATH", "PATH")

# Jobs are arbitrary commands, so this unit has no sandbox.
QUEUE_TEMPLATE = """\
# Made by: gossip queue unit. Start it with: systemctl --user enable --now gossip-queue.service
[Unit]
Description=gossip queue
Documentation=man:systemd.exec(5)

[Service]
Type=exec
ExecStart={command}
{environment}
Restart=on-failure
RestartSec=15
# Wrong usage: trying again does not help.
RestartPreventExitStatus=2
# If a job runs out of memory, only that job is killed.
OOMPolicy=continue
# When the machine shuts down, jobs get SIGTERM and time to save, and are recorded as interrupted.
KillMode=control-group
TimeoutStopSec=30

[Install]
WantedBy=default.target
"""


def queue_unit_text() -> str:
    """Return the text of a unit that runs the job queue whenever the machine is up."""
    # -P keeps the unit's working directory, the home folder, off sys.path.
    command = command_line(sys.executable, "-P", "-m", "gossip", "queue", "run", "--stay")
    return QUEUE_TEMPLATE.format(command=command, environment=environment(inherited_variables(QUEUE_VARIABLES)))


# -- Volunteering -----------------------------------------------------------------------------------------

VOLUNTEER_UNIT = "gossip-volunteer.service"
VOLUNTEER_TEMPLATE = """\
# Made by: gossip volunteer --install. Undo it with: gossip volunteer --remove
[Unit]
Description=gossip volunteer
Documentation=man:systemd.exec(5)

[Service]
Type=exec
ExecStart={command}
{environment}
# Signal only the supervisor, which asks its node to save and leave. A second signal would end the node at once.
KillMode=mixed
TimeoutStopSec=30
Restart=on-failure
RestartSec=60
# Wrong usage: trying again does not help.
RestartPreventExitStatus=2
OOMScoreAdjust=500
{priority}
{sandbox}
[Install]
WantedBy=default.target
"""
# The unit goes into the root slice, because CPUWeight applies only among the units of one slice, and nice only within a
# unit (systemd.resource-control(5), sched(7)). In background.slice, even an idle-priority unit would get that slice's
# whole CPU share: a weight of 30, against 100 for app.slice.
LOWEST_PRIORITY = """\
# It gets the cores only while none of your other units wants them. Before version 252, systemd ignores "idle".
Slice=-.slice
CPUWeight=1
CPUWeight=idle
IOWeight=1
"""


def volunteer_unit_text(folder: Path, *, has_lowest_priority: bool = True) -> str:
    """Return the text of the unit for `gossip volunteer --install`.

    Also creates the folders that the unit writes to, since its sandbox cannot.

    Args:
        folder: The folder for the volunteer's runs.
        has_lowest_priority: Run only when no other unit of the user needs the cores.

    Raises:
        SpecError: If a folder cannot be created.
    """
    variables = inherited_variables((*INHERITED_VARIABLES, "XDG_STATE_HOME"))
    if is_temporary():
        variables["NUMBA_CACHE_DIR"] = str(folder / "kernels")
    writable = [folder, cache_folder(), Path(variables.get("NUMBA_CACHE_DIR") or find_folder())]
    # Allow this folder even if the user has no identity file yet, because one may be created later.
    writable.append(identity_file().absolute().parent / "nodes")
    for path in writable:
        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise SpecError(f"{path}: cannot be made ({error.strerror}); gossip needs to write there") from error
    return VOLUNTEER_TEMPLATE.format(
        # -P keeps the unit's working directory, the home folder, off sys.path.
        command=command_line(sys.executable, "-P", "-m", "gossip", "volunteer"),
        environment=environment(variables),
        priority=LOWEST_PRIORITY if has_lowest_priority else "",
        # Detecting user input needs the X server's socket in /tmp.
        sandbox=_sandbox_settings([str(path) for path in writable], has_private_tmp=False),
    )


# -- For any unit ----------------------------------------------------------------------------------------


def require_linux(instead: str) -> None:
    """Raise SpecError on a system other than Linux. The message suggests the alternative `instead`."""
    if platforms.NAME != "Linux":
        raise SpecError(f"a service needs Linux with systemd, and this is {platforms.NAME}; {instead}")


def install_warnings(*, is_sandboxed: bool = True) -> list[str]:
    """Return one warning for each thing that will not work as expected in a unit on this machine."""
    warnings = []
    if shutil.which("systemctl") is None:
        warnings.append("systemctl was not found; without systemd, nothing starts this unit")
    if "microsoft" in platform.release().lower():
        warnings.append("services do not keep WSL running: this unit stops soon after its last terminal is closed")
    if is_sandboxed and (setting := _setting_that_forbids_namespaces()):
        warnings.append(f"the unit can read and write all your files: its file sandbox is left out, because {setting}")
    if proxy := proxy_for("https") or proxy_for("http"):
        warnings.append(f"the unit does not take over {proxy}; if it needs a proxy, set it in ~/.config/environment.d/")
    return [f"note   {line}" for line in warnings]


def _sandbox_settings(writable: Iterable[str], *, has_private_tmp: bool) -> str:
    if setting := _setting_that_forbids_namespaces():
        return f"{SANDBOX}# Files are not protected: that needs a user namespace, and {setting}.\n"
    paths = " ".join(_quoted(path) for path in writable)
    return SANDBOX + FILE_SANDBOX.format(writable=paths, private_tmp="yes" if has_private_tmp else "no")


def _setting_that_forbids_namespaces() -> str:
    """Return the kernel setting that forbids user namespaces, as NAME=VALUE, or "" if there is none."""
    for name, value in NO_USER_NAMESPACES.items():
        with contextlib.suppress(OSError):  # this kernel has no such setting
            if SYSCTLS.joinpath(*name.split(".")).read_text().strip() == value:
                return f"{name}={value}"
    return ""


def install(name: str, text: str) -> Path:
    """Write a unit where the user's systemd looks for it, and return its path. Raises SpecError."""
    path = _unit_folder() / name
    with writing_to(path, "without --install, the unit is printed instead"):
        write_atomically(path, text.encode(), mode=0o644)
    return path


def enable(unit: Path) -> None:
    """Have the user's systemd start an installed unit at each login, as `systemctl enable` does. Raises SpecError."""
    link = _enable_symlink_path(unit)
    try:
        link.parent.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(unit)
    except OSError as error:
        raise SpecError(f"{link}: cannot be written ({error.strerror})") from error


def uninstall(name: str) -> bool:
    """Undo `install` and `enable`. Return False if there was no such unit. Raises SpecError."""
    path = _unit_folder() / name
    if not path.exists():
        return False
    try:
        _enable_symlink_path(path).unlink(missing_ok=True)
        path.unlink()
    except OSError as error:
        raise SpecError(f"{path}: cannot be removed ({error.strerror})") from error
    return True


def _unit_folder() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser() / "systemd" / "user"


def _enable_symlink_path(unit: Path) -> Path:
    return unit.parent / "default.target.wants" / unit.name


def command_line(*words: str) -> str:
    """Quote a command for ExecStart."""
    return " ".join(_quoted(word).replace("$", "$$") for word in words)


def inherited_variables(names: Iterable[str]) -> dict[str, str]:
    """Return the named environment variables that are set. Paths become absolute, since the unit runs elsewhere."""
    variables = {name: os.environ[name] for name in names if os.environ.get(name)}
    for name, value in variables.items():
        if name in HUB_SETTINGS:
            # Remove credentials from URLs, because other users may read the unit file.
            variables[name] = re.sub("//.*@", "//", value.strip())
        else:
            variables[name] = os.pathsep.join(
                str(Path(path).expanduser().absolute()) for path in value.split(os.pathsep)
            )
    return variables


def environment(variables: Mapping[str, str]) -> str:
    """Return the Environment= lines that set these variables."""
    return "\n".join(f"Environment={_quoted(f'{name}={value}')}" for name, value in variables.items())


def _escape_percent_signs(text: str) -> str:
    return text.replace("%", "%%")


def _quoted(text: str) -> str:
    """Return the text as one word of a systemd setting, quoted where needed."""
    text = _escape_percent_signs(text)
    if re.fullmatch(r"[A-Za-z0-9_./%=:@+,-]+", text):
        return text
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
