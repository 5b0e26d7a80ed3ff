"""Tests shell quoting and the behaviour of commands on Windows."""

import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.commands.cli import cli
from gossip.errors import GossipError
from gossip.platforms import IS_WINDOWS, desktop, shell
from harness.live.processes import is_running, wait_until

on_windows = pytest.mark.skipif(not IS_WINDOWS, reason="needs Windows or Wine")
RUN_PYTHON = [sys.executable, "-m", "gossip", "run", "--", sys.executable, "-uc"]


@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        (r"C:\runs\été-2", r"C:\runs\été-2"),
        ("Ann's cats & dogs", '"Ann\'s cats & dogs"'),
        ("cat,dog", '"cat,dog"'),
        ("my photos\\", '"my photos\\\\"'),
        ("it's $5", "'it''s $5'"),
    ],
)
def test_quoting_for_windows(word: str, quoted: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell, "IS_WINDOWS", True)
    assert shell.quote(word) == quoted


def test_join_round_trips_through_the_system_shell() -> None:
    words = ["my photos (2024)", "cats & dogs", "l'été", "a,b", "5%", "gossip-sgd[board]", r"runs\demo"]
    command = shell.join([sys.executable, "-c", "import sys; print(ascii(sys.argv[1:]))", *words])
    assert subprocess.check_output(command, shell=True, text=True).strip() == ascii(words)


def test_split_keeps_backslashes_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell, "IS_WINDOWS", True)
    assert shell.split(r'xcopy {file} "\\nas\my runs" D:\#1') == ["xcopy", "{file}", r"\\nas\my runs", r"D:\#1"]


@pytest.mark.parametrize(("mark", "tool"), [("uv-receipt.toml", "uv"), ("pipx_metadata.json", "pipx"), ("x", "pip")])
def test_install_extra_uses_the_tool_that_installed_gossip(
    mark: str, tool: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / mark).touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    words = shell.split(shell.install_extra("board"))
    assert (words[0], words[-1]) == (tool, "gossip-sgd[board]")


@pytest.mark.parametrize("command", ["deploy", "queue", "unit"])
def test_command_that_needs_linux_names_an_alternative(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.commands.sections.IS_WINDOWS", True)
    requirement, alternative = str(CliRunner().invoke(cli, [command]).exception).split("; ")
    assert "needs Linux" in requirement and "gossip " in alternative
    assert CliRunner().invoke(cli, [command, "--help"]).exit_code == 0


@on_windows
def test_piped_output_is_utf8() -> None:
    code = "from gossip.ui import streams; streams.prepare(); print('rosé 猫')"
    assert subprocess.check_output([sys.executable, "-c", code]).strip() == "rosé 猫".encode()


@on_windows
def test_doctor_command_suggests_windows_firewall_rule() -> None:
    from gossip.deploy.doctor import check_firewall

    (finding,) = check_firewall("tcp://[::]:7710")
    assert "netsh advfirewall" in finding.fix and finding.fix.endswith("localport=7710")
    assert not list(check_firewall("none"))


@on_windows
def test_volunteer_command_installs_and_removes_windows_startup_app(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import winreg

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(desktop, "RUN_KEY", r"Software\gossip-test")
    assert CliRunner().invoke(cli, ["volunteer", str(tmp_path), "--install"], catch_exceptions=False).exit_code == 0
    with winreg.OpenKey(winreg.HKEY_CURRENT_USER, desktop.RUN_KEY) as key:
        program, *words = shell.split(winreg.QueryValueEx(key, "gossip volunteer")[0])
    assert Path(program).is_file() and words == ["-P", "-m", "gossip", "volunteer"]
    first_words = [CliRunner().invoke(cli, ["volunteer", "--remove"]).output.split()[0] for _ in range(2)]
    winreg.DeleteKey(winreg.HKEY_CURRENT_USER, desktop.RUN_KEY)
    assert first_words == ["removed", "nothing"]


def test_arguments_joined_by_powershell_folder_completion_are_split(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shell, "IS_WINDOWS", True)
    assert shell.repair_powershell_arguments(["train", f'{tmp_path}" --nodes 2']) == [
        "train",
        str(tmp_path),
        "--nodes",
        "2",
    ]
    assert shell.repair_powershell_arguments(["--label", '12" disc']) == ["--label", '12" disc']


def test_startup_app_tries_again_until_it_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from gossip.apps.volunteer.settings import Settings, forget_settings
    from gossip.commands import volunteer

    starts = []

    def offline(settings: Settings, folder: Path, as_json: bool) -> None:
        starts.append(settings.address)
        if len(starts) == 3:
            forget_settings(folder)
        raise GossipError("no network")

    monkeypatch.setattr(volunteer, "_supervise", offline)
    monkeypatch.setattr(volunteer, "RESTART_S", 0)
    Settings(address="runs").save(tmp_path)
    with pytest.raises(GossipError):
        volunteer._supervise_while_installed(tmp_path)
    assert starts == ["runs"] * 3


def test_run_passes_arguments_output_and_status_through(tmp_path: Path) -> None:
    """On Windows the program is a child of `gossip run`, and elsewhere it replaces it."""
    words = ["my photos (2024)", 'a "b"', "l'été", "runs\\", ""]
    code = "import sys; print(ascii(sys.argv[1:]), input()); print(type(sys.meta_path[0]), file=sys.stderr); exit(7)"
    command = [*RUN_PYTHON, code, *words]
    result = subprocess.run(command, cwd=tmp_path, input="typed\n", capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (7, f"{words!a} typed\n"), result.stderr
    assert "AdaptingFinder" in result.stderr


@on_windows
def test_run_passes_the_status_of_a_crash_through() -> None:
    access_violation = 0xC0000005
    assert subprocess.call([*RUN_PYTHON, f"import os; os._exit({access_violation - 2**32})"]) == access_violation


@on_windows
def test_killing_run_ends_its_program() -> None:
    code = "import os, time; print(os.getpid()); time.sleep(100)"
    with subprocess.Popen([*RUN_PYTHON, code], stdout=subprocess.PIPE) as launcher:
        pid = int(launcher.stdout.readline())
        launcher.kill()
    wait_until(lambda: not is_running(pid), 10, "the program ends")
