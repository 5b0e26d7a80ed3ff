"""Tests the systemd unit that keeps a node running, with systemd-analyze if it is installed."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.commands.cli import cli
from gossip.deploy.systemd import install_warnings, unit_name, unit_text
from gossip.errors import RunIsFinishedError, SpecError
from gossip.kernels.cache_folder import TEMPORARY_NAME, find_folder
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import SwarmFile, write_swarm_file

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")
SECRET = "5a" * 32


@pytest.fixture(autouse=True)
def _namespaces_allowed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.deploy.systemd.SYSCTLS", tmp_path / "no sysctls")


def make_started_run(folder: Path) -> RunFolder:
    run = create_folder(EXPERIMENT, folder)
    write_swarm_file(run.path, SwarmFile(swarm_id="00" * 8, swarm_key=SECRET, spec_hash="00" * 8, key="01" * 32))
    return run


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs a POSIX system with systemd-analyze")
@pytest.mark.parametrize("name", ["run", 'a folder, "50%" of it $HOME'])
def test_unit_passes_systemd_verify(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """All directives are valid, and paths are quoted correctly whatever the folder is called."""
    monkeypatch.setenv("GOSSIP_DATA", str(tmp_path / "data of mine"))
    run = make_started_run(tmp_path / name)
    path = tmp_path / unit_name(run)
    path.write_text(unit_text(run))
    verification = subprocess.run(
        ["systemd-analyze", "verify", "--user", "--man=no", str(path)],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)},
    )
    if "Failed to initialize manager" in verification.stderr:
        pytest.skip(verification.stderr)
    assert (verification.returncode, verification.stderr) == (0, "")
    security_report = subprocess.run(
        ["systemd-analyze", "security", "--offline=true", str(path)], capture_output=True, text=True, check=False
    )
    if match := re.search(r"exposure level for .*: ([0-9.]+)", security_report.stdout):
        assert float(match[1]) < 6, "an unrestricted service scores 9.6"


def test_unit_resumes_from_the_folder_and_holds_no_secret(tmp_path: Path) -> None:
    run = make_started_run(tmp_path / "run")
    text = unit_text(run)
    assert f"-m gossip node --run-dir {run.path}\n" in text
    assert SECRET not in text
    assert "--join" not in text
    assert "RestartPreventExitStatus=2 3\n" in text and RunIsFinishedError.exit_status == 3
    assert "PrivateTmp=no" in text or not str(tmp_path).startswith("/tmp")
    (megabytes,) = re.findall(r"MemoryMax=(\d+)M", text)
    assert 800 < int(megabytes) < 2_000


def test_unit_inherits_hugging_face_settings_without_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {"HF_HOME": str(tmp_path), "HF_ENDPOINT": "https://mirror.invalid:8443/hub", "HF_HUB_OFFLINE": "1"}
    for name, value in (variables | {"HF_TOKEN": SECRET}).items():
        monkeypatch.setenv(name, value.replace("//", f"//me:{SECRET}@"))
    text = unit_text(make_started_run(tmp_path / "run"))
    assert all(f"Environment={name}={value}\n" in text for name, value in variables.items()) and SECRET not in text


@pytest.mark.parametrize("release", ["6.6.87.2-microsoft-standard-WSL2", "6.8.0-generic"])
def test_wsl_warning_appears_only_on_wsl(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.release", lambda: release)
    assert any("WSL" in line for line in install_warnings()) == ("WSL" in release)


def test_unit_can_write_to_the_backup_folder(tmp_path: Path) -> None:
    """ProtectSystem=strict makes other paths read-only, so every backup would fail while training continued."""
    run = make_started_run(tmp_path / "run")
    text = (run.path / "spec.toml").read_text()
    (run.path / "spec.toml").write_text(text.replace("[node]", '[node]\nbackup = "/mnt/safe place"'))
    assert '"-/mnt/safe place"' in unit_text(run)
    (run.path / "spec.toml").write_text(text.replace("[node]", '[node]\nbackup = "rclone copy {file} remote:models"'))
    assert "rclone" not in unit_text(run)


def test_unit_can_write_to_the_kernel_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without write access to numba's cache, every start would either compile for half a minute or fail."""
    run = make_started_run(tmp_path / "run")
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    assert f"-{find_folder()}" in writable_paths(unit_text(run))
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "kernels"))
    assert f"-{tmp_path / 'kernels'}" in writable_paths(unit_text(run))
    assert f"Environment=NUMBA_CACHE_DIR={tmp_path / 'kernels'}\n" in unit_text(run)


def test_unit_avoids_a_temporary_kernel_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a reboot another user could make a folder of that name, and its contents would be executed."""
    temporary = tmp_path / f"{TEMPORARY_NAME}-0-0"
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(temporary))
    run = make_started_run(tmp_path / "run")
    assert f"Environment=NUMBA_CACHE_DIR={run.path / 'kernels'}\n" in unit_text(run)
    assert str(temporary) not in unit_text(run)


def writable_paths(text: str) -> list[str]:
    (line,) = re.findall("^ReadWritePaths=(.*)", text, re.MULTILINE)
    return line.split()


def test_unit_is_refused_for_a_run_that_never_started(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="no node has run there yet"):
        unit_text(create_folder(EXPERIMENT, tmp_path / "run"))


def test_install_writes_to_the_user_unit_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = make_started_run(tmp_path / "my run")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    result = CliRunner().invoke(cli, ["unit", str(run.path), "--install"])
    assert result.exit_code == 0, result.output
    assert (tmp_path / "config" / "systemd" / "user" / "gossip-my-run.service").read_text() == unit_text(run)
    assert "systemctl --user enable --now gossip-my-run.service" in result.output
