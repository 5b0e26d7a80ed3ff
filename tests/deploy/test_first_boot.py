"""Tests the first-boot script and the watchdog of a rented machine."""

import os
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from gossip.deploy.clouds import CLOUDS
from gossip.deploy.clouds.cloud import PreemptionEndpoint
from gossip.deploy.rented import watchdog
from gossip.deploy.rented.first_boot import PROGRAM_PACKAGES, boot_script, packages_script
from harness.live.processes import wait_until


class Metadata(BaseHTTPRequestHandler):
    """A mock metadata server. It answers 404 until a test sets `announced`."""

    announced = b""

    def do_GET(self) -> None:
        self.send_response(200 if self.announced else 404)
        self.end_headers()
        self.wfile.write(self.announced)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def metadata() -> Iterator[str]:
    Metadata.announced = b""
    server = HTTPServer(("127.0.0.1", 0), Metadata)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}/"
    server.shutdown()
    server.server_close()
    thread.join()


def start_fake_node(folder: Path) -> subprocess.Popen[bytes]:
    """Start a process in `folder` whose command line looks like a node's to the watchdog. It exits on SIGTERM."""
    folder.mkdir(exist_ok=True)
    argv = [sys.executable, "-I", "-S", "-c", "import time; time.sleep(600)", "gossip", "node", "x"]
    process = subprocess.Popen(argv, cwd=folder)
    # The command line appears in /proc shortly after Popen returns.
    cmdline = Path(f"/proc/{process.pid}/cmdline")
    wait_until(lambda: cmdline.read_bytes().endswith(b"\0node\0x\0"), 20.0, "it has its command line")
    return process


def start_watchdog(settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> tuple[threading.Thread, list[str]]:
    monkeypatch.setattr(watchdog, "POLL_EVERY_S", 0.05)
    power_offs: list[str] = []
    power_off: Callable[[], None] = lambda: power_offs.append("off")  # noqa: E731
    thread = threading.Thread(target=watchdog.watch, args=(settings, power_off), daemon=True)
    thread.start()
    return thread, power_offs


@pytest.mark.parametrize("announcement", ['{"action": "terminate"}', "TRUE", '{"EventType": "Preempt"}'])
def test_watchdog_stops_nodes_on_a_preemption_notice(
    announcement: str, metadata: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The notices are those of Amazon, Google and Azure. Nodes in other folders keep running."""
    node = start_fake_node(tmp_path / "ours")
    other = start_fake_node(tmp_path / "theirs")
    notice = asdict(PreemptionEndpoint(metadata, "terminate|TRUE|Preempt"))
    settings = {"folder": str(tmp_path / "ours"), "ends_at": time.time() + 1e6, "idle_s": 0.2, "powers_off": True}
    try:
        thread, power_offs = start_watchdog(settings | {"notice": notice}, monkeypatch)
        assert node.poll() is None
        Metadata.announced = announcement.encode()
        assert node.wait(20) != 0
        thread.join(20)  # once idle, the watchdog powers the machine off
        assert power_offs == ["off"] and other.poll() is None
    finally:
        for process in (node, other):
            process.kill()
            process.wait()


def test_watchdog_signals_a_supervisor_once_and_spares_its_program(
    metadata: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The supervisor has the program save before it stops it, which may take longer than the watchdog waits."""
    monkeypatch.setattr(watchdog, "STOP_TIMEOUT_S", 0.0)
    code = "import signal, sys; signal.signal(15, lambda *_: print('stop')); print('ready'); sys.stdin.read()"
    python = [sys.executable, "-uISc", code]
    pipes: dict[str, Any] = {"cwd": tmp_path, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        subprocess.Popen([*python, "-m", "gossip.deploy.supervisor"], **pipes) as supervisor,
        subprocess.Popen([*python, "-m", "gossip", "run"], **pipes) as program,
    ):
        assert supervisor.stdout.readline() == program.stdout.readline() == "ready\n"
        Metadata.announced = b"TRUE"
        settings = {"folder": str(tmp_path), "ends_at": time.time() + 1e6, "idle_s": 0.2, "powers_off": True}
        notice = asdict(PreemptionEndpoint(metadata, "TRUE"))
        thread, power_offs = start_watchdog(settings | {"notice": notice}, monkeypatch)
        assert supervisor.stdout.readline() == "stop\n"
        thread.join(1.0)
        assert not power_offs
        assert supervisor.communicate()[0] == ""
        thread.join(20)
        assert power_offs == ["off"] and program.communicate()[0] == ""


def test_machine_is_not_idle_while_the_lock_is_open(
    metadata: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Installing and collecting hold the lock, and may take longer than a machine is allowed to idle."""
    (home := tmp_path / "name" / "label").mkdir(parents=True)
    settings = {"folder": str(tmp_path), "ends_at": time.time() + 1e6, "idle_s": 0.2, "powers_off": True}
    with (home / "lock").open("w"):
        notice = asdict(PreemptionEndpoint(metadata, "."))
        thread, power_offs = start_watchdog(settings | {"notice": notice}, monkeypatch)
        thread.join(1.0)
        assert not power_offs
    thread.join(20)
    assert power_offs == ["off"]


def test_metadata_request_bypasses_the_proxy(metadata: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy cannot reach this machine's metadata, so the watchdog would silently miss a preemption."""
    Metadata.announced = b"TRUE"
    monkeypatch.setattr("urllib.request._opener", None)  # urlopen reads the environment only once
    with socket.socket() as dead_proxy:
        dead_proxy.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{dead_proxy.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "")
        assert watchdog.is_preempted(asdict(PreemptionEndpoint(metadata, "TRUE")))


def test_watchdog_powers_off_when_the_rental_expires(
    metadata: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watchdog acts 60 s before the rental expires, so that the nodes have time to save."""
    node = start_fake_node(tmp_path / "ours")
    settings = {"folder": str(tmp_path), "ends_at": time.time() + 59, "idle_s": 0, "powers_off": True}
    thread, power_offs = start_watchdog(settings | {"notice": asdict(PreemptionEndpoint(metadata, "."))}, monkeypatch)
    thread.join(20)
    assert power_offs == ["off"] and node.wait(1) != 0


@pytest.mark.parametrize(
    ("is_first_boot", "booted_at", "expected"),
    [(True, 9_500, 10_000), (False, 2_000, 10_000), (False, 9_900, 13_500), (False, 50_000, 53_600)],
    ids=["short rental", "reboot", "woken just before the end", "woken after the end"],
)
def test_woken_machine_gets_an_hour(is_first_boot: bool, booted_at: int, expected: int, tmp_path: Path) -> None:
    marker = tmp_path if is_first_boot else tmp_path / "missing"
    settings = {"ends_at": 10_000, "woken_s": 3_600, "first_boot_marker": str(marker)}
    assert watchdog.end_of_this_boot(settings, booted_at) == expected


def test_power_off_retries_until_systemd_accepts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the watchdog gave up, the machine would keep running and being billed."""
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f'#!/bin/sh\necho "$1" >> {tmp_path}/asked\n[ $(wc -l < {tmp_path}/asked) -gt 2 ]\n')
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(watchdog, "POLL_EVERY_S", 0.01)
    watchdog.power_off()
    assert (tmp_path / "asked").read_text().split() == ["poweroff"] * 3


def test_boot_script_is_valid_and_authorizes_the_key_last(tmp_path: Path) -> None:
    """A successful login must imply that the machine is ready."""
    for name, cloud in CLOUDS.items():
        text = boot_script(
            cloud, 1e9, "PRIVATE HOST KEY", "ssh-ed25519 AAAA me", expects_driver=True, runs_program=True
        )
        assert len(text) < 16_384  # EC2's limit for user data
        path = tmp_path / f"{name}.sh"
        path.write_text(text)
        subprocess.run(["sh", "-n", path], check=True)
        if checker := shutil.which("shellcheck", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}"):
            subprocess.run([checker, path], check=True)
        steps = [text.index(step) for step in ("PRIVATE HOST KEY", "apt-get", "nvidia-smi", "ssh-ed25519 AAAA me")]
        assert steps == sorted(steps)
        assert "nvidia" not in boot_script(cloud, 1e9, "", "")


def test_power_off_timer_needs_no_python() -> None:
    """An image may lack Python, or the watchdog may fail, so a systemd timer also powers the machine off."""
    ends_at = 1_900_000_000.0
    script = boot_script(CLOUDS["aws"], ends_at, "", "")
    assert "-lt 1900000000 ]" in script and "systemctl start gossip-end.service\n" in script
    assert "OnBootSec=3600\n" in script and "systemctl enable gossip-end.timer\n" in script  # only for later boots
    for name in ("gcp", "azure"):  # these clouds still bill a machine that is powered off
        assert "poweroff" not in boot_script(CLOUDS[name], ends_at, "", "").replace('"systemctl", "poweroff"', "")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs a POSIX system with systemd-analyze")
def test_boot_script_units_pass_systemd_verify(tmp_path: Path) -> None:
    script = boot_script(CLOUDS["aws"], 1.9e9, "", "")
    units = re.findall(r"cat > /etc/systemd/system/(\S+) <<'END_OF_FILE'\n(.*?)END_OF_FILE", script, re.DOTALL)
    assert len(units) == 3
    for name, text in units:
        (tmp_path / name).write_text(text)
    argv = ["systemd-analyze", "verify", "--man=no", *(str(tmp_path / name) for name, _ in units)]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if "Failed to initialize manager" in result.stderr:
        pytest.skip(result.stderr)
    assert (result.returncode, result.stderr) == (0, "")


# A fake apt-get. Its first two updates fail because the package lists are locked.
APT = """#!/bin/sh
echo "$*" >> calls
case "$*" in
*update*) [ "$(grep -c update calls)" -gt 2 ] && exit
    echo 'E: Could not get lock /var/lib/apt/lists/lock. It is held by process 812 (apt-get)' >&2; exit 100 ;;
*install*) touch installed ;;
esac
"""


@pytest.mark.parametrize("runs_program", [False, True])
def test_known_packages_are_installed_once_the_apt_lists_are_free(runs_program: bool, tmp_path: Path) -> None:
    """Debian updates its package lists at first boot, and a concurrent update fails regardless of its options."""
    programs = {"apt-get": APT, "python3": "#!/bin/sh\ntest -e installed\n", "sleep": "#!/bin/sh\n"}
    programs["apt-cache"] = '#!/bin/sh\n[ "$3" = ffmpeg ] || echo "Package: $3"\n'
    for name, text in programs.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    script = packages_script(runs_program)
    subprocess.run(["sh", "-c", script], cwd=tmp_path, env=environment, check=True, capture_output=True)
    *updates, install = (tmp_path / "calls").read_text().splitlines()
    assert updates == ["-q update"] * 3
    expected = set(PROGRAM_PACKAGES) - {"ffmpeg"} if runs_program else {"python3-venv", "ca-certificates"}
    assert set(install.partition("--no-upgrade")[2].split()) == expected
