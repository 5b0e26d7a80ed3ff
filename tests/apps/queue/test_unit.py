"""Tests the systemd unit that resumes the queue after a reboot."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.commands.cli import cli
from gossip.deploy.systemd import QUEUE_UNIT, queue_unit_text


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs a POSIX system with systemd-analyze")
def test_unit_passes_systemd_analyze(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_QUEUE", str(tmp_path / 'a folder, "50%" of it $HOME' / "queue.sqlite"))
    path = tmp_path / QUEUE_UNIT
    path.write_text(queue_unit_text())
    verified = subprocess.run(
        ["systemd-analyze", "verify", "--user", "--man=no", str(path)],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)},
    )
    if "Failed to initialize manager" in verified.stderr:
        pytest.skip(verified.stderr)
    assert (verified.returncode, verified.stderr) == (0, "")


def test_install_writes_unit_to_user_config(tmp_path: Path) -> None:
    environment = {"XDG_CONFIG_HOME": str(tmp_path), "GOSSIP_QUEUE": str(tmp_path / "queue.sqlite")}
    result = CliRunner().invoke(cli, ["queue", "unit", "--install"], env=environment)
    assert result.exit_code == 0, result.output
    text = (tmp_path / "systemd" / "user" / QUEUE_UNIT).read_text()
    assert "-m gossip queue run --stay\n" in text and f"Environment=GOSSIP_QUEUE={tmp_path}/queue.sqlite\n" in text
    assert f"systemctl --user enable --now {QUEUE_UNIT}" in result.output
