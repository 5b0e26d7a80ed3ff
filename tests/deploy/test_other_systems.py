"""Tests behaviour that is specific to macOS and to hosts behind a proxy."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossip.deploy.doctor import check_machine
from gossip.deploy.ssh.remote.commands import proxy_note
from gossip.platforms.process import processes
from gossip.swarm.net.findings import WARN


def test_doctor_warns_about_protections_that_need_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.deploy.doctor.TEST_BYTES", 1)
    monkeypatch.setattr("gossip.swarm.net.tcp.sys", SimpleNamespace(platform="darwin"))
    *_, last = check_machine(None, tmp_path)
    assert last.verdict == WARN and "need Linux" in last.found


@pytest.mark.skipif(shutil.which("ps") is None, reason="needs a POSIX system with ps")
def test_without_proc_a_process_is_found_again_in_another_time_zone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without /proc, a process is identified by its start time from ps, which prints local time by default.

    If a change of time zone changed that identity, a running node would appear to have ended and could not be stopped.
    """
    monkeypatch.setattr("gossip.platforms.processes.Path", lambda name: tmp_path / name.lstrip("/"))
    monkeypatch.setenv("TZ", "EAST-5")
    identity = processes.process_identity(os.getpid())
    monkeypatch.setenv("TZ", "WEST+5")
    assert processes.is_alive(os.getpid(), identity)


@pytest.mark.parametrize(
    ("proxy", "named"),
    [("http://user:hunter2@proxy.invalid:3128/", "the proxy proxy.invalid:3128"), ("user:hunter2", "a proxy")],
)
def test_failed_installation_names_the_proxy(proxy: str, named: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a broken proxy, pip's last error line says only that no version was found, which hides the cause.

    `named` is how the hint must refer to the proxy, without its password.
    """
    monkeypatch.setenv("PIP_PROXY", proxy)
    assert proxy_note() == f"; PIP_PROXY there names {named}: check it"
