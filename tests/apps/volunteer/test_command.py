"""Tests the options and installation of `gossip volunteer`, without starting to train."""

import json
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from gossip.commands.cli import cli
from gossip.deploy.systemd import VOLUNTEER_UNIT
from gossip.errors import GossipError
from gossip.node.folder import RunLock
from gossip.platforms.files import is_private
from gossip.swarm.identity.person import NodeNumber, Person
from gossip.swarm.net.tickets import mint


@pytest.fixture(autouse=True)
def sysctls(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Fake a kernel that allows user namespaces, independent of this machine's."""
    folder = tmp_path_factory.mktemp("sysctls")
    (folder / "kernel").mkdir()
    monkeypatch.setattr("gossip.deploy.systemd.SYSCTLS", folder)
    return folder


class Home:
    """An isolated home folder without access to D-Bus."""

    def __init__(self, path: Path) -> None:
        self.state = path / "state/gossip/volunteer"
        self.units = path / "config/systemd/user"
        self.environment = {
            "XDG_STATE_HOME": str(path / "state"),
            "XDG_CONFIG_HOME": str(path / "config"),
            "XDG_RUNTIME_DIR": str(path / "runtime"),
            "GOSSIP_CACHE": str(path / "cache"),
            "DBUS_SYSTEM_BUS_ADDRESS": f"unix:path={path}/no-bus",
            "DBUS_SESSION_BUS_ADDRESS": f"unix:path={path}/no-bus",
        }

    def invoke(self, *args: str, stdin: str = "") -> Result:
        return CliRunner().invoke(cli, ["volunteer", *args], env=self.environment, input=stdin)


@pytest.mark.parametrize(
    ("args", "error"),
    [
        ((), "expected the address of a directory of runs, https://..., or a ticket"),
        (("localhost:8080",), "an address that begins with http://"),
        (("host.example",), "a directory on the web begins with https://"),
        (("https://host.example/", "--traffic", "5kB/day"), "the first download can exceed that"),
        (("https://host.example/", "--listen", "here"), "--listen 'here': expected"),
        (("https://host.example/", "--listen", "none", "--open-port"), "need a node that listens"),
        (("birds",), "this is not a ticket"),
        (("https://host.example/", "--cpu", "0%"), "--cpu '0%': expected a percentage"),
        (("https://host.example/", "--cpu", "half"), "--cpu 'half': expected a percentage"),
        (("https://host.example/", "--traffic", "much"), "--traffic 'much': expected a size for each month or day"),
        (("https://host.example/", "--hours", "night"), "--hours 'night': expected two different times of day"),
    ],
)
def test_invalid_option_gives_a_clear_error(tmp_path: Path, args: tuple[str, ...], error: str) -> None:
    """The error comes before any network access, and with --install before anything is installed."""
    for extra_args in ((), ("--install",)):
        exception = Home(tmp_path).invoke(*args, *extra_args).exception
        assert isinstance(exception, GossipError) and error in str(exception)
        assert not (tmp_path / "config").exists()


def test_options_without_an_address_are_rejected(tmp_path: Path) -> None:
    """Accepting options without an address would wrongly suggest that they change the installed service."""
    result = Home(tmp_path).invoke("--hours", "22-7")
    assert result.exit_code == 2 and "these options go with ADDRESS or a TICKET" in result.output


def test_only_one_volunteer_runs_on_a_machine(tmp_path: Path) -> None:
    """Two volunteers would each count their traffic against the full cap."""
    home = Home(tmp_path)
    home.state.mkdir(parents=True)
    lock = RunLock.take(home.state)
    exception = home.invoke("https://host.example/").exception
    assert isinstance(exception, GossipError) and "runs on this machine already; stop that one first" in str(exception)
    lock.release()


@pytest.mark.linux("systemd")
def test_install_enables_the_unit_and_remove_undoes_it(tmp_path: Path) -> None:
    """The ticket is a secret, so it must not appear in the unit and only the user may read it."""
    home = Home(tmp_path)
    ticket = mint(bytes(32), [("127.0.0.1:7700", bytes(32))], now=time.time()).text()
    result = home.invoke("-", "--when", "idle", "--hours", "22-7", "--install", stdin=ticket + "\n")
    assert result.exit_code == 0, result.output
    unit = home.units / VOLUNTEER_UNIT
    link = home.units / "default.target.wants" / VOLUNTEER_UNIT
    assert link.resolve() == unit and "-m gossip volunteer\n" in unit.read_text()
    assert f"Environment=XDG_STATE_HOME={tmp_path}/state\n" in unit.read_text()
    assert ticket not in unit.read_text() + result.output
    (writable,) = re.findall("^ReadWritePaths=(.*)", unit.read_text(), re.MULTILINE)
    assert str(home.state) in writable and all(Path(path).is_dir() for path in writable.split())
    settings = home.state / "settings.json"
    assert ticket in settings.read_text() and is_private(settings)
    assert home.invoke("--remove").exit_code == 0
    assert not unit.exists() and not link.is_symlink() and not settings.exists()
    assert "nothing was installed" in home.invoke("--remove").output


def test_meet_and_open_port_options_are_passed_to_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The options must arrive both from the command line and from the installed settings."""
    node_options = []
    monkeypatch.setattr(
        "gossip.apps.volunteer.supervisor.Supervisor.run",
        lambda supervisor: node_options.append(supervisor.launch.options),
    )
    args = (str(tmp_path), "--meet", "a.example,b.example:9", "--open-port")
    for command_args in (args, (*args, "--install"), ()):
        assert Home(tmp_path).invoke(*command_args).exit_code == 0
    assert node_options == [("--open-port", "--meet", "a.example:7701", "--meet", "b.example:9")] * 2


def test_install_saves_an_absolute_directory_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service starts in the home folder, where a relative path would be wrong."""
    (tmp_path / "public").mkdir()
    monkeypatch.chdir(tmp_path)
    home = Home(tmp_path)
    assert home.invoke("public", "--install").exit_code == 0
    assert json.loads((home.state / "settings.json").read_text())["address"] == str(tmp_path / "public")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs a POSIX system with systemd-analyze")
def test_systemd_understands_the_unit(tmp_path: Path) -> None:
    home = Home(tmp_path)
    home.invoke("https://host.example/", "--install")
    (tmp_path / "runtime").mkdir()
    verified = subprocess.run(
        ["systemd-analyze", "verify", "--user", "--man=no", str(home.units / VOLUNTEER_UNIT)],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | home.environment,
    )
    if "Failed to initialize manager" in verified.stderr:
        pytest.skip(verified.stderr)
    assert (verified.returncode, verified.stderr) == (0, "")


def install(home: Home, *args: str) -> tuple[list[str], str]:
    """Install the service, and return the lines of its unit and the command's output."""
    result = home.invoke("https://host.example/", "--install", *args)
    assert result.exit_code == 0, result.output
    return (home.units / VOLUNTEER_UNIT).read_text().splitlines(), result.output


@pytest.mark.linux("systemd")
def test_unit_allows_writing_the_identity_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The systemd sandbox allows writing only to listed folders, and the user may create identity keys later."""
    home = Home(tmp_path)
    lines, _ = install(home)
    (writable,) = [line.partition("=")[2].split() for line in lines if line.startswith("ReadWritePaths=")]
    assert f"Environment=XDG_CONFIG_HOME={tmp_path}/config" in lines
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    before = set(tmp_path.rglob("*"))
    # A starting node reserves a number among its user's nodes, which writes a file into the identity folder.
    NodeNumber(Person.new(), bytes(8)).release()
    (written,) = set(tmp_path.rglob("*")) - before
    assert str(written.parent) in writable


@pytest.mark.linux("systemd")
def test_unit_has_the_requested_priority(tmp_path: Path) -> None:
    """CPUWeight=idle yields only to sibling cgroups, so the unit must be a sibling of app.slice, the user's apps."""
    lines, _ = install(Home(tmp_path))
    assert "Slice=-.slice" in lines and [line for line in lines if "CPUWeight=" in line][-1] == "CPUWeight=idle"
    lines, _ = install(Home(tmp_path), "--priority", "normal")
    assert not [line for line in lines if line.startswith(("Slice=", "CPUWeight=", "IOWeight="))]


@pytest.mark.parametrize("is_restricted", [False, True])
@pytest.mark.linux("systemd")
def test_unit_omits_sandbox_without_user_namespaces(tmp_path: Path, sysctls: Path, is_restricted: bool) -> None:
    """Ubuntu 24.04 restricts user namespaces. The user is warned about the weaker sandbox."""
    (sysctls / "kernel/apparmor_restrict_unprivileged_userns").write_text(f"{is_restricted:d}\n")
    lines, output = install(Home(tmp_path))
    assert any(line.startswith(("Private", "Protect", "ReadWrite", "Inaccessible")) for line in lines) != is_restricted
    assert "NoNewPrivileges=yes" in lines
    assert ("kernel.apparmor_restrict_unprivileged_userns=1" in output) == is_restricted


@pytest.mark.linux("systemd")
def test_proxy_is_not_written_into_the_unit(tmp_path: Path) -> None:
    """A proxy URL may hold a password, and unit files are world-readable. The user gets a warning instead."""
    home = Home(tmp_path)
    home.environment["https_proxy"] = "http://user:hunter2@proxy.invalid:3128"
    lines, output = install(home)
    assert "the proxy proxy.invalid:3128" in output and "hunter2" not in output + "".join(lines)


@pytest.mark.parametrize("args", [("volunteer", "https://host.example/"), ("queue", "unit"), ("unit", "new.toml")])
@pytest.mark.linux("systemd")
def test_nothing_is_installed_on_macos(tmp_path: Path, args: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.platforms.NAME", "macOS")
    exception = CliRunner().invoke(cli, [*args, "--install"], env=Home(tmp_path).environment).exception
    assert isinstance(exception, GossipError) and "needs Linux with systemd, and this is macOS" in str(exception)
    assert not list(tmp_path.iterdir())
