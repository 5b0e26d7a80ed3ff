"""Tests hostfile parsing and its error messages."""

import itertools
import shlex
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.deploy.ssh.connection import Ssh
from gossip.deploy.ssh.hostfile import Host, parse_hostfile, read_hostfile
from gossip.deploy.ssh.rental import read_rental
from gossip.errors import SpecError


def test_parse_typical_hostfile() -> None:
    """Covers comments, users, both port syntaxes, several nodes on a machine, and public addresses."""
    hosts = parse_hostfile(
        """
        # our laboratory
        lab1
        ada@lab2 slots=2          # two sockets
        lab3:2222 listen=9000
        ada@lab4 port=2222 advertise=203.0.113.5 slots=2
        [2001:db8::7]:22 python=/opt/python3.12/bin/python3
        192.0.2.9 advertise=gate.example:7801 slots=3
        """,
        "hosts",
    )
    assert hosts == [
        Host(target="lab1"),
        Host(target="ada@lab2", slots=2),
        Host(target="lab3", port=2222, listen=9000),
        Host(target="ada@lab4", port=2222, advertise="203.0.113.5", slots=2),
        Host(target="2001:db8::7", port=22, python="/opt/python3.12/bin/python3"),
        Host(target="192.0.2.9", advertise="gate.example:7801", slots=3),
    ]
    assert hosts[2].node_config(0, shard=3) == {"port": 9000, "shard": 3, "advertise": ""}
    assert [hosts[3].advertised_address(slot) for slot in (0, 1)] == ["203.0.113.5:7700", "203.0.113.5:7701"]
    assert hosts[5].advertised_address(2) == "gate.example:7803"
    assert hosts[0].advertised_address(0) == ""
    assert len({host.label for host in hosts}) == len(hosts)


@pytest.mark.parametrize(
    ("line", "host"),
    [
        ("ssh://ada@lab2:2222/", Host(target="ada@lab2", port=2222)),
        ("lab2, slots=2, listen=9000", Host(target="lab2", slots=2, listen=9000)),
        ("lab2;Slots = 2", Host(target="lab2", slots=2)),
        ("lab2\u200b\u00a0slots=2\r", Host(target="lab2", slots=2)),
        ("lab\u20112 python=“~/my\u2013env/bin/python”", Host(target="lab-2", python="~/my-env/bin/python")),
        ("LAB_2.uni.example.", Host(target="LAB_2.uni.example")),
        ("ada@uni.example@lab2", Host(target="ada@uni.example@lab2")),
        ("lab2 advertise=2001:db8::7", Host(target="lab2", advertise="[2001:db8::7]")),
        ('lab2 python="~/env/bin/python"', Host(target="lab2", python="~/env/bin/python")),
        ("lab2 python=$HOME/a,b/python,slots=2", Host(target="lab2", python="$HOME/a,b/python", slots=2)),
    ],
)
def test_parse_accepts_pasted_variants(line: str, host: Host) -> None:
    """Lines copied from an ssh command, a spreadsheet or a web page are accepted if they are unambiguous."""
    assert parse_hostfile(line, "hosts") == [host]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_read_hostfile_accepts_common_encodings(tmp_path: Path, encoding: str) -> None:
    """A legacy code page is harmless, since only comments contain non-ASCII text."""
    path = tmp_path / "hosts"
    path.write_bytes("# Büro\r\nlab1\r\nlab2\tslots=2  # für Ada\r\n".encode(encoding))
    assert read_hostfile(path) == [Host(target="lab1"), Host(target="lab2", slots=2)]


def test_setting_in_a_code_page_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "hosts"
    path.write_bytes("lab1\nlab2 data=/данные\n".encode("cp1251"))
    with pytest.raises(SpecError, match="hosts:2: this line is not in UTF-8"):
        read_hostfile(path)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-oProxyCommand=evil", "'-oProxyCommand=evil' is not a host"),
        ("ada@lab1:/users/ada", "is not a host; leave the path out: ada@lab1"),
        ("1:2:3", "1:2:3 is not an IPv6 address"),
        ("lab1 python=C:\\Python\\python.exe", "expected a command's name or path, like ~/env/bin/python"),
        ("LAB0.", "LAB0 is on line 1 already"),
        ("lab1;reboot", "is not a host"),
        ("ada@", "is not a host"),
        ("$(reboot)", "is not a host"),
        ("lab1:99999", "port=99999: expected a whole number from 1 to 65535"),
        ("lab1 slots=0", "slots=0: expected a whole number from 1 to 64"),
        ("lab1 slots=two", "slots=two: expected a whole number"),
        ("lab1 slots", "'slots': expected HOST or USER@HOST"),
        ("lab1 slotz=2", "'slotz=2': expected HOST or USER@HOST"),
        ("lab1 slots=1 slots=2", "slots is given twice"),
        ("lab1:22 port=23", "port is given twice"),
        ("lab1 advertise=a;b", "advertise=a;b: expected HOST or HOST:PORT"),
        ("lab1 advertise=", "advertise=: expected HOST or HOST:PORT"),
        ("lab1 advertise=gate:65535 slots=2", "advertise=gate:65535: expected"),
        ("lab1 listen=65535 slots=2", "end above 65535"),
        ("lab1 python=python3;reboot", "expected a command's name or path"),
        ("lab0", "lab0 is on line 1 already"),
    ],
)
def test_invalid_line_error_names_file_and_line(line: str, expected: str) -> None:
    """The one-line message also says what was given and what was expected."""
    with pytest.raises(SpecError) as raised:
        parse_hostfile(f"lab0\n\n{line}\n", "my-hosts")
    assert str(raised.value).startswith("my-hosts:3: ")
    assert expected in str(raised.value) and "\n" not in str(raised.value)


def test_empty_hostfile_is_refused() -> None:
    with pytest.raises(SpecError, match="holds 0 hosts, expected 1 to 256"):
        parse_hostfile("# nobody yet\n", "hosts")


@pytest.mark.slow
@given(st.text(max_size=40))
def test_nothing_in_a_hostfile_becomes_an_option_or_a_command(text: str) -> None:
    """Any text is either refused, or becomes one plain argument after `--` on ssh's command line."""
    try:
        hosts = parse_hostfile(text, "hosts")
    except SpecError:
        return
    for host in hosts:
        *_, dashes, target = Ssh(["ControlPath=none"]).command_args(host)
        assert dashes == "--" and not target.startswith("-")
        assert shlex.quote(target) == target
        assert "/" not in host.label and host.label not in (".", "..")


@pytest.mark.parametrize("option", ["-v", "", "ProxyCommand", "=x", "Name="])
def test_malformed_ssh_option_is_refused(option: str) -> None:
    with pytest.raises(SpecError, match="expected Name=value"):
        Ssh([option])


@pytest.mark.posix("ssh control sockets")
def test_user_ssh_options_precede_the_defaults() -> None:
    """If an option is given twice, ssh uses the first value."""
    argv = Ssh(["StrictHostKeyChecking=yes"]).command_args(Host(target="lab1", port=2222))
    options = [option for flag, option in itertools.pairwise(argv) if flag == "-o"]
    assert options[0] == "StrictHostKeyChecking=yes"
    assert options.index("StrictHostKeyChecking=yes") < options.index("StrictHostKeyChecking=accept-new")
    assert "BatchMode=yes" in options
    assert argv[-4:] == ["-p", "2222", "--", "lab1"]


def test_parsing_long_whitespace_takes_linear_time() -> None:
    """Generated files may pad their columns. Quadratic matching takes 15 s for 60,000 spaces."""
    gap = " " * 60_000
    (host,) = parse_hostfile(f"lab1{gap}slots{gap}={gap}2,{gap}port=22", "hosts")
    assert (host.target, host.slots, host.port) == ("lab1", 2, 22)


@pytest.mark.posix("sparse files")
def test_oversized_hostfile_is_refused_without_reading_it(tmp_path: Path) -> None:
    """A sparse file stands in for a disk image that was passed by mistake."""
    with (tmp_path / "disk.img").open("wb") as file:
        file.truncate(1 << 40)
    with pytest.raises(SpecError, match=r"disk\.img: more than 1\.0 MB; expected a text file"):
        read_hostfile(tmp_path / "disk.img")


@pytest.mark.parametrize(("machine_type", "advice"), [("a3-highgpu-2g", "add spot"), ("a4x-highgpu-4g", "reservation")])
def test_type_that_google_would_refuse_is_refused_with_the_remedy(machine_type: str, advice: str) -> None:
    with pytest.raises(SpecError, match=advice):
        read_rental("gcp", "us-central1-a", {"type": machine_type, "hours": "1"}, "hosts:1")
    assert read_rental("gcp", "us-central1-a", {"type": "a4-highgpu-8g", "hours": "1", "spot": "yes"}, "hosts:1").spot
