"""Tests calls to the remote agent on one host: requests, answers and failures.

`ssh` is replaced by a script that prints a login banner and runs the command on this machine.

When a node is ready, it logs a ticket.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest

from gossip.deploy.ssh import connection as ssh_module
from gossip.deploy.ssh.collecting import Collection
from gossip.deploy.ssh.connection import HostError, Ssh
from gossip.deploy.ssh.hostfile import Host
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import SwarmFile, write_swarm_file
from gossip.platforms.process.processes import process_start_time
from gossip.swarm.description import RunDescription
from gossip.swarm.net.tickets import parse_ticket
from gossip.util.atomic_files import write_atomically

RUN_LOCALLY = """while [ "$1" != "--" ]; do shift; done
echo 'Welcome! @gossip is not a marker here'
exec sh -c "$3"
"""
LAB = Host(target="lab1")
Connect = Callable[..., Ssh]
# The less common shells are installed only for make check.
SHELLS = ["sh", "bash", *(pytest.param(shell, marks=pytest.mark.slow) for shell in ("fish", "tcsh", "zsh"))]


@pytest.fixture
def connect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Connect:
    """A factory for `Ssh` clients that run a given script instead of ssh, with a temporary home folder."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))

    def connect(script: str = RUN_LOCALLY) -> Ssh:
        command = tmp_path / "ssh"
        command.write_text(f"#!/bin/sh\n{script}")
        command.chmod(0o700)
        return Ssh(command=str(command))

    return connect


def call(ssh: Ssh, action: str, python: str = sys.executable, **fields: Any) -> dict[str, Any]:
    on_data = fields.pop("on_data", lambda message, read: None)
    return ssh.call(LAB, python, {"action": action, "root": "~/.gossip/test/lab1", **fields}, on_data=on_data)


def test_probe_of_a_fresh_host_is_empty(connect: Connect, tmp_path: Path) -> None:
    """Probing a host creates no files there."""
    inventory = call(connect(), "probe")
    assert inventory["stamp"] == {} and inventory["wheels"] == {} and inventory["nodes"] == []
    assert not (tmp_path / ".gossip").exists()


@pytest.mark.parametrize(
    ("stderr", "status", "code", "expected"),
    [
        ("ssh: connect to host lab1 port 22: Connection refused", 255, "unreachable", "Connection refused"),
        ("ssh: connect to host lab1 port 22: No route to host", 255, "unreachable", "is it on"),
        ("ssh: Could not resolve hostname lab1: Name or service not known", 255, "unknown name", "hostfile"),
        ("channel 0: open failed: connect failed: Connection timed out\nstdio forwarding failed\n"
         "kex_exchange_identification: Connection closed by remote host", 255, "unreachable", "Connection timed out"),
        ("stdio forwarding failed\nkex_exchange_identification: Connection closed by remote host", 255, "unreachable",
         "from the jump host"),
        ("Offending ED25519 key in /users/ada/my hosts:3\nHost key for [192.0.2.7]:2222 has changed and you have "
         "requested strict checking.\n@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @", 255, "host key",
         "ssh-keygen -R '[192.0.2.7]:2222' -f '/users/ada/my hosts'"),
        ("ada@lab1: Permission denied (publickey,password).", 255, "key refused", "ssh-copy-id lab1"),
        ("@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\nHost key verification failed.", 255, "host key",
         "ssh-keygen -R lab1"),
        ("No ED25519 host key is known for lab1 and you have requested strict checking.", 255, "host key", "by hand"),
        ("command-line: line 0: Bad configuration option: foo", 255, "ssh option", "Bad configuration option: foo"),
        ("something new", 255, "unreachable", "something new"),
        ("@ WARNING: UNPROTECTED PRIVATE KEY FILE! @\nPermissions 0644 for '/users/ada/.ssh/lab' are too open.\n"
         "ada@lab1: Permission denied (publickey).", 255, "key refused", "/lab' are too open.); chmod 600"),
        ('sign_and_send_pubkey: signing failed for ED25519 "ada" from agent: agent refused operation\n'
         "ada@lab1: Permission denied (publickey).", 255, "key refused", "unlock it, or touch the security key"),
        ("Received disconnect from 192.0.2.7 port 22:2: Too many authentication failures\n"
         "Disconnected from 192.0.2.7 port 22", 255, "key refused", "IdentitiesOnly=yes"),
        ("kex_exchange_identification: banner line contains invalid characters\n"
         "banner exchange: Connection to 192.0.2.7 port 80: invalid format", 255, "unreachable", "other than sshd"),
        (".bashrc: line 3: module: command not found\nbash: line 1: python3: command not found", 127, "no python",
         "(bash: line 1: python3: command not found)"),
        (".bashrc: line 3: module: command not found\nKilled", 137, "failed", "Killed"),
        ("sh: 1: python3: not found", 127, "no python", "install Python 3.11 or newer"),
        ("Segmentation fault", 139, "failed", "Segmentation fault"),
    ],
)  # fmt: skip
def test_ssh_failure_gets_a_code_and_advice(
    connect: Connect, stderr: str, status: int, code: str, expected: str
) -> None:
    """Each OpenSSH error becomes one line that says what to do."""
    with pytest.raises(HostError) as raised:
        call(connect(f"cat >&2 <<'END'\n{stderr}\nEND\nexit {status}\n"), "probe")
    assert raised.value.code == code and expected in str(raised.value) and "\n" not in str(raised.value)


def test_host_key_advice_omits_strict_checking(connect: Connect) -> None:
    """With the user's StrictHostKeyChecking=yes, the suggested command would refuse the key too."""
    ssh = connect("echo 'Host key verification failed.' >&2; exit 255")
    ssh = Ssh(["StrictHostKeyChecking=yes", "User=ada"], ssh.command_args(LAB)[0])
    with pytest.raises(HostError, match=r"by hand: ssh -o StrictHostKeyChecking=ask -o User=ada -p 2222 lab1$"):
        ssh.call(Host(target="lab1", port=2222), "python3", {"action": "probe", "root": "~"})


@pytest.mark.parametrize("shell", SHELLS)
def test_login_that_starts_another_shell_is_detected(connect: Connect, tmp_path: Path, shell: str) -> None:
    """With `exec fish` in .bashrc, a shell receives the agent meant for Python. It must not execute any of it."""
    if shutil.which(shell) is None:
        pytest.skip(f"needs {shell}")
    ssh = connect(f"cd {tmp_path}; cat | {shell}")  # a pipe, as from sshd
    before = set(tmp_path.iterdir())
    with pytest.raises(HostError, match="starts another shell instead of running the command"):
        call(ssh, "probe")
    assert {path for path in tmp_path.iterdir() if not path.name.startswith(".")} == before


def test_advice_names_the_port(connect: Connect) -> None:
    """The suggested command must include the ssh port, so that it works when copied."""
    ssh = connect("echo 'Permission denied (publickey,password).' >&2; exit 255")
    with pytest.raises(HostError, match="ssh-copy-id -p 2222 ada@lab1 installs your key there"):
        ssh.call(Host(target="ada@lab1", port=2222), "python3", {"action": "probe", "root": "~"})


@pytest.mark.parametrize("refusals", [2, 99])
def test_call_retries_a_busy_sshd(
    connect: Connect, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    """sshd refuses connections while ten others log in. If all retries fail, the error names that limit."""
    monkeypatch.setattr(ssh_module, "RETRY_DELAYS_S", (0.0, 0.0, 0.0))
    busy = f"""echo again >> {tmp_path}/asked
if [ $(wc -l < {tmp_path}/asked) -le {refusals} ]; then
    echo 'Jump host of the institute. Invalid users are refused, idle connections closed!' >&2
    echo 'kex_exchange_identification: read: Connection reset by peer' >&2
    echo 'Connection reset by 192.0.2.7 port 22' >&2
    exit 255
fi
"""
    ssh = connect(busy + RUN_LOCALLY)
    if refusals == 2:
        assert call(ssh, "probe")["nodes"] == []
    else:
        with pytest.raises(HostError, match="MaxStartups in its sshd_config"):
            call(ssh, "probe")
        assert len((tmp_path / "asked").read_text().split()) == 4


@pytest.mark.soak
def test_concurrent_logins_are_limited(connect: Connect, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All logins may go through one jump host, whose sshd accepts only ten at once."""
    monkeypatch.setattr(ssh_module, "CONCURRENT_LOGINS_MAX", 2)
    monkeypatch.setattr(ssh_module, "LOGIN_SLOT_TIMEOUT_S", 60.0)  # on a busy machine a login takes seconds
    log = tmp_path / "logins"
    ssh = connect(f"echo 1 >> {log}; {sys.executable} -c ''; echo -1 >> {log}\n{RUN_LOCALLY}")
    with ThreadPoolExecutor(5) as pool:
        answers = list(pool.map(lambda _: call(ssh, "probe"), range(5)))
    assert all(answer["nodes"] == [] for answer in answers)
    assert max(accumulate(map(int, log.read_text().split()))) == 2


@pytest.mark.parametrize("shell", SHELLS)
def test_python_path_expands_only_the_home_folder(connect: Connect, tmp_path: Path, shell: str) -> None:
    """No login shell may interpret any other part of the path."""
    if shutil.which(shell) is None:
        pytest.skip(f"needs {shell}")
    folder = tmp_path / "ada's $(touch harm) env"
    folder.mkdir()
    (folder / "python").symlink_to(sys.executable)
    ssh = connect(RUN_LOCALLY.replace("exec sh", f"exec {shell}"))
    for home in ("~", "$HOME"):
        assert call(ssh, "probe", python=f"{home}/{folder.name}/python")["nodes"] == []
    with pytest.raises(HostError, match=r"no no-such-python there .*no-such-python"):
        call(ssh, "probe", python="no-such-python")
    assert not list(tmp_path.rglob("harm"))


def test_old_python_is_reported(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bootstrap line checks the version before it compiles code that an old Python cannot parse."""
    monkeypatch.setattr(ssh_module, "BOOTSTRAP", ssh_module.BOOTSTRAP.replace("(3, 11)", "(9, 0)"))
    with pytest.raises(HostError) as raised:
        call(connect(), "probe")
    assert raised.value.code == "old python" and "expected 3.11 or newer" in str(raised.value)


def test_missing_venv_module_is_reported(connect: Connect, tmp_path: Path) -> None:
    """Debian ships venv as a separate package."""
    python = tmp_path / "python"
    code_hiding_ensurepip = "import sys; sys.modules['ensurepip'] = None; exec(sys.argv[1])"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} -c "{code_hiding_ensurepip}" "$2"\n')
    python.chmod(0o700)
    with pytest.raises(HostError, match=r"has no module ensurepip; .* sudo apt-get install python3\.[0-9]+-venv"):
        call(connect(), "probe", python=str(python))


def test_python_path_with_spaces_and_quotes_stays_one_argument(connect: Connect, tmp_path: Path) -> None:
    """Everything that the remote shell sees is quoted."""
    python = tmp_path / "my 'own' $(touch harm) python"
    python.symlink_to(sys.executable)
    assert call(connect(), "probe", python=str(python))["nodes"] == []
    assert not list(tmp_path.rglob("harm"))


def make_run_folder(tmp_path: Path, node: str, events: bytes) -> Path:
    run = tmp_path / ".gossip" / "test" / "lab1" / "nodes" / node / "run"
    write_atomically(run / "events.jsonl", events)
    write_atomically(run / "model.safetensors", b"weights" * 1000)
    for name in ("node.key", "swarm.json", "owner.key", "lock", "node.pid", "node.log", "node.1.log", "../start.log"):
        write_atomically(run / name, b"secret")
    for step in (900, 1000):
        write_atomically(run / "checkpoints" / f"checkpoint-{step}.safetensors", b"state" * step)
    return run


def collect(ssh: Ssh, folder: Path, checkpoints: bool = False) -> Collection:
    collection = Collection(folder, ["n0", "n1"], lambda text: None, checkpoints)
    call(ssh, "collect", have=collection.local_files(), checkpoints=checkpoints, on_data=collection.on_data)
    return collection


def event_line(event: str, t: float, **fields: Any) -> bytes:
    return json.dumps({"event": event, "node": "n0", "t": t, **fields}).encode() + b"\n"


def write_process_record(run: Path, **fields: Any) -> None:
    """Record the test's own process as the node's, so that the node appears to be running.

    "born" is the start time that the operating system reports, which reveals a reused pid. "began" is the Unix time at
    which the node was started, and "log_bytes" is the size that its log had then.
    """
    record = {"pid": os.getpid(), "born": process_start_time(os.getpid()), "began": 0.0, "log_bytes": 0, **fields}
    (run.parent / "process.json").write_text(json.dumps(record))


@pytest.mark.slow
def test_repeated_collect_fetches_only_new_bytes(connect: Connect, tmp_path: Path) -> None:
    """Only appended events are sent, an interrupted copy resumes, and keys and logs stay on the host."""
    ssh = connect()
    folder = tmp_path / "collected"
    run = make_run_folder(tmp_path, "n0", b'{"event": "a"}\n' * 100)
    assert collect(ssh, folder).files == 2
    assert collect(ssh, folder).files == 0
    with (run / "events.jsonl").open("ab") as file:
        file.write(b"more\n")
    assert collect(ssh, folder).bytes == len(b"more\n")
    (folder / "n0" / "model.safetensors").unlink()
    (folder / "n0" / "model.safetensors.part").write_bytes(b"weights" * 900)
    assert collect(ssh, folder).bytes == len(b"weights" * 100)
    (folder / "n0" / "model.safetensors.part").write_bytes(b"of another run")
    assert collect(ssh, folder).bytes == len(b"weights" * 1000)
    for name in ("events.jsonl", "model.safetensors"):
        assert (folder / "n0" / name).read_bytes() == (run / name).read_bytes()
    assert {path.name for path in folder.rglob("*") if path.is_file()} == {"events.jsonl", "model.safetensors"}


def test_collect_handles_a_rotated_event_log(connect: Connect, tmp_path: Path) -> None:
    """The old log arrives again under its new name, and is not mixed with the new log."""
    ssh = connect()
    folder = tmp_path / "collected"
    run = make_run_folder(tmp_path, "n0", b"first\n" * 100)
    collect(ssh, folder)
    (run / "events.jsonl").replace(run / "events.1.jsonl")
    (run / "events.jsonl").write_bytes(b"second\n")
    assert collect(ssh, folder).files == 2
    assert (folder / "n0" / "events.jsonl").read_bytes() == b"second\n"
    assert (folder / "n0" / "events.1.jsonl").read_bytes() == b"first\n" * 100


def test_collect_fetches_checkpoints_on_request(connect: Connect, tmp_path: Path) -> None:
    """Only the newest checkpoint is fetched, and only once."""
    ssh = connect()
    folder = tmp_path / "collected"
    run = make_run_folder(tmp_path, "n0", b"{}\n")
    collect(ssh, folder)
    assert not (folder / "n0" / "checkpoints").exists()
    assert collect(ssh, folder, checkpoints=True).files == 1
    assert collect(ssh, folder, checkpoints=True).files == 0
    (checkpoint,) = (folder / "n0" / "checkpoints").iterdir()
    assert checkpoint.read_bytes() == (run / "checkpoints" / "checkpoint-1000.safetensors").read_bytes()


@pytest.mark.parametrize(
    "name", ["../evil", "n0/../../evil", "n0/.bashrc", "n9/run.json", "/etc/run.json", "n0/swarm.json", "n0/owner.key",
     "n0/checkpoints/../run.json", "n0/checkpoints/node.key", "n0/checkpoints/checkpoint-1.safetensors/x"],
)  # fmt: skip
def test_collect_rejects_unexpected_file_names(tmp_path: Path, name: str) -> None:
    collection = Collection(tmp_path / "collected", ["n0"], lambda text: None, checkpoints=True)
    with pytest.raises(HostError, match="not requested"):
        collection.on_data({"file": name, "offset": 0, "bytes": 4, "sha256": ""}, lambda size: b"evil")
    assert list(tmp_path.iterdir()) == []


def test_process_with_a_reused_pid_is_ignored(connect: Connect, tmp_path: Path) -> None:
    """After a reboot any process may have the node's id. It is neither reported nor stopped."""
    run = make_run_folder(tmp_path, "n0", b"")
    write_process_record(run, pid=1, born="another time")
    (node,) = call(connect(), "status")["nodes"]
    assert node["state"] == "died" and node["pid"] == 0
    assert call(connect(), "stop", goodbye_s=0.0, purge=False) == {"stopped": [], "killed": []}


def test_status_is_read_from_the_rotated_event_log(connect: Connect, tmp_path: Path) -> None:
    """Just after rotation, events.jsonl holds only a copy of the `started` event."""
    run = make_run_folder(tmp_path, "n0", event_line("started", 1.0, key="aa"))
    (run / "events.1.jsonl").write_bytes(
        event_line("started", 1.0, key="aa")
        + event_line("status", 2.0, step=70, accuracy=0.5, phase="training", members=3)
    )
    write_process_record(run)
    (node,) = call(connect(), "status")["nodes"]
    assert (node["state"], node["step"], node["accuracy"], node["members"]) == ("training", 70, 0.5, 3)


def test_status_ignores_the_outcome_of_an_earlier_process(connect: Connect, tmp_path: Path) -> None:
    """The node left, and then failed to restart. The status shows that failure, with the last step reached."""
    run = make_run_folder(
        tmp_path, "n0", event_line("status", 1.0, step=40) + event_line("finished", 2.0, outcome="left", steps=50)
    )
    (run / "run.json").write_text('{"result": {"outcome": "left"}}')
    write_process_record(run, pid=1, born="another time", began=3.0, log_bytes=6)
    (run.parent / "start.log").write_text("gossip: tcp://0.0.0.0:7700: cannot listen\n")
    (node,) = call(connect(), "status")["nodes"]
    assert (node["state"], node["step"], node["why"]) == ("died", 50, "tcp://0.0.0.0:7700: cannot listen")
    assert node["has_state"]
    (run / "run.json").write_text('{"result": {"outcome": "finished"}}')  # a node that finished and was then killed
    assert call(connect(), "status")["nodes"][0]["state"] == "finished"


def test_status_reports_only_the_ticket_of_the_current_process(connect: Connect, tmp_path: Path) -> None:
    """A ticket that an earlier process wrote to the same log is ignored."""
    run = make_run_folder(tmp_path, "n0", b"")
    old_output = "gossip node --join OLD\n"
    (run.parent / "start.log").write_text("")
    (run / "node.log").write_text(old_output)
    write_process_record(run, log_bytes=len(old_output))
    assert call(connect(), "status")["nodes"][0]["ticket"] == ""
    (run / "node.log").write_text(old_output + "gossip node --join NEW\n")
    assert call(connect(), "status")["nodes"][0]["ticket"] == "NEW"
    (run / "node.log").write_text("next\n")  # the log was rotated
    assert call(connect(), "status")["nodes"][0]["ticket"] == ""


def test_start_resumes_a_dead_node_in_its_run_folder(connect: Connect, tmp_path: Path) -> None:
    """No folder is renamed, and the ticket goes through standard input, so that no process listing shows it."""
    run = make_run_folder(tmp_path, "n0", b"")
    python = tmp_path / ".gossip/test/lab1/env/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\necho "$@"\ncat\n')
    python.chmod(0o700)
    configs = {"n0": {"port": 7700, "shard": 0, "advertise": ""}}
    call(connect(), "start", nodes=configs, ticket="SECRET", ready_within_s=20.0, files={"spec.toml": ""}, data_dir="")
    arguments, ticket = (run.parent / "start.log").read_text().splitlines()
    node_options = "--listen tcp://0.0.0.0:7700 --shard 0"
    assert arguments == f"-P -m gossip node spec.toml {node_options} --run-dir {run} --name n0 --detached -1 --join -"
    assert ticket == "SECRET"
    assert {path.name for path in run.parent.iterdir()} == {"run", "start.log", "process.json"}


def test_ticket_action_needs_a_running_node(connect: Connect, tmp_path: Path) -> None:
    """The ticket printed at start is valid for one day, but hosts may be added later."""
    run = make_run_folder(tmp_path, "n0", b"")
    swarm = SwarmFile(
        swarm_id="00" * 8, swarm_key="11" * 32, spec_hash="22" * 8, key="33" * 32, address="192.0.2.7:7700"
    )
    write_swarm_file(run, swarm)
    RunFolder(run).describe(RunDescription.of_program("torch", 100, ("weight 2x2",), "none"))
    python = run.parents[2] / "env" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o700)
    assert call(connect(), "ticket", valid="1 day") == {"ticket": ""}  # no node is running yet
    write_process_record(run)
    ticket = parse_ticket(call(connect(), "ticket", valid="1 day")["ticket"])
    assert ticket.seeds == (("192.0.2.7:7700", b"\x33" * 32),)


def test_install_rejects_a_corrupt_wheel(connect: Connect, tmp_path: Path) -> None:
    """The hash is checked before pip sees the file."""
    wheel = tmp_path / "some.whl"
    wheel.write_bytes(b"as sent")
    upload = ssh_module.Upload(wheel, wheel.name, "0" * 64)
    request = {"action": "install", "root": "~/.gossip/test/lab1", "files": [upload.header()], "wheels": [wheel.name]}
    with pytest.raises(HostError, match=r"the copy of some\.whl is not what was sent"):
        connect().call(LAB, sys.executable, request, uploads=[upload])
    assert not list((tmp_path / ".gossip").rglob("*.whl"))


@pytest.mark.parametrize(("lines", "expected"), [(0, []), (2, ["b", "c"]), (9, ["a", "b", "c"])])
def test_logs_returns_the_requested_number_of_lines(
    connect: Connect, tmp_path: Path, lines: int, expected: list[str]
) -> None:
    """`logs -n 0 -f` asks for new lines only."""
    write_atomically(tmp_path / ".gossip/test/lab1/nodes/n0/start.log", b"a\nb\nc\n")
    received = []
    call(
        connect(),
        "logs",
        nodes=[],
        lines=lines,
        follow=False,
        on_data=lambda message, read: received.append(message["line"]),
    )
    assert received == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("printed", "code"),
    [("", "no answer"), ('@gossip {"file": "n0/run.json", "offset": 0, "bytes": 9, "sha256": ""}', "cut off")],
)
def test_call_to_a_hanging_host_times_out(
    connect: Connect, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, printed: str, code: str
) -> None:
    """The host hangs before its first message, or in the middle of a file."""
    monkeypatch.setattr(ssh_module, "ANSWER_TIMEOUT_S", 5.0)  # a busy machine must start a shell within it
    with pytest.raises(HostError) as raised:
        collect(connect(f"echo '{printed}'; cat >/dev/null; exec sleep 60"), tmp_path / "collected")
    assert raised.value.code == code
