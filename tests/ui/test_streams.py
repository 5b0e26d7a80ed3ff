"""Tests that commands handle any standard output without a traceback: other encodings, closed pipes, full disks."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

SPEAK = """
from gossip.ui import streams
streams.prepare()
import click, sys
from rich.console import Console
from rich.table import Table
print("print – läuft ☃")
click.echo("click – läuft \\udce4")
table = Table("±1…")
table.add_row("rich")
Console().print(table)
print("error – ☃", file=sys.stderr)
"""
CHECKOUT = Path(__file__).parents[2]
GOSSIP = [sys.executable, "-m", "gossip"]


def run(words: list[str], cwd: Path, **env: str) -> subprocess.CompletedProcess[bytes]:
    done = subprocess.run(words, cwd=cwd, env=os.environ | env, capture_output=True, timeout=60, check=False)
    done.stdout, done.stderr = (text.replace(os.linesep.encode(), b"\n") for text in (done.stdout, done.stderr))
    return done


def test_a_program_may_catch_what_a_command_prints(tmp_path: Path) -> None:
    """In a notebook or under redirect_stdout, the stream has no file descriptor."""
    words = "import contextlib, io; from gossip.ui import streams; out = io.StringIO()\n"
    words += (
        "with contextlib.redirect_stdout(out): streams.prepare(); print('läuft')\nassert out.getvalue() == 'läuft\\n'"
    )
    assert run([sys.executable, "-c", words], tmp_path).returncode == 0


def test_a_terminal_of_no_width_is_one_of_unknown_width(tmp_path: Path) -> None:
    assert "rich" in run([sys.executable, "-c", SPEAK], tmp_path, COLUMNS="0").stdout.decode()


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "cp437", "ascii:strict"])
def test_any_sign_goes_to_any_terminal(encoding: str, tmp_path: Path) -> None:
    """Dashes become hyphens, other characters become escape sequences, and tables stay aligned."""
    spoken = run([sys.executable, "-c", SPEAK], tmp_path, PYTHONIOENCODING=encoding)
    assert spoken.returncode == 0, spoken.stderr.decode()
    text = spoken.stdout.decode(encoding.partition(":")[0])
    umlaut = "\\xe4" if "ascii" in encoding else "ä"
    assert f"print - l{umlaut}uft \\u2603" in text
    assert f"click - l{umlaut}uft \\udce4" in text
    table = text.splitlines()[2:]
    assert len(set(map(len, table))) == 1
    assert all(line.isascii() for line in table) or encoding != "ascii"
    assert spoken.stderr.decode() == "error - \\u2603\n"


@pytest.mark.posix("locales")
def test_a_locale_without_any_signs_is_one_of_them(tmp_path: Path) -> None:
    """The C locale is common in cron and containers. Python's coercion to UTF-8 is disabled here."""
    plain = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}
    (tmp_path / "speak.py").write_text(SPEAK, encoding="utf-8")
    spoken = run([sys.executable, "speak.py"], tmp_path, **plain, PYTHONPATH=str(CHECKOUT))
    assert spoken.returncode == 0, spoken.stderr.decode()
    assert b"print - l\\xe4uft \\u2603" in spoken.stdout


def test_the_scripts_take_any_terminal_too(tmp_path: Path) -> None:
    """They print run names and log lines, which may contain any character."""
    code = (
        "import sys; sys.path.insert(0, sys.argv[1]); from script import main_of; "
        "main_of(lambda **_: print('Büro – 1'))"
    )
    spoken = run([sys.executable, "-c", code, str(CHECKOUT / "analysis")], tmp_path, PYTHONIOENCODING="ascii")
    assert (spoken.stdout, spoken.returncode) == (b"B\\xfcro - 1\n", 0), spoken.stderr.decode()
    words = [sys.executable, str(CHECKOUT / "deploy" / "swarm.py"), "status", "--name", "Büro"]
    spoken = run(words, tmp_path, PYTHONIOENCODING="ascii")
    assert (spoken.stderr.startswith(b"gossip: --name 'B\\xfcro'"), spoken.returncode) == (True, 1), spoken.stderr


def test_utf_8_stays_as_it_is(tmp_path: Path) -> None:
    spoken = run([sys.executable, "-c", SPEAK], tmp_path, PYTHONIOENCODING="utf-8").stdout.decode()
    assert "print – läuft ☃\n" in spoken
    assert "±1…" in spoken


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full here, which simulates a full disk")
def test_a_full_disk_is_named() -> None:
    """A command whose output was lost must not report success."""
    with Path("/dev/full").open("wb") as full:
        for words in (["--help"], ["status", "nothing", "--json"]):
            ended = subprocess.run([*GOSSIP, *words], stdout=full, stderr=subprocess.PIPE, timeout=60, check=False)
            assert ended.returncode == 1
            assert ended.stderr.startswith(b"gossip: ")
            assert ended.stderr.count(b"\n") == 1, ended.stderr.decode()


def test_a_reader_that_left_is_no_error_worth_a_word() -> None:
    """This happens in `gossip --help | head -1`."""
    reader, writer = os.pipe()
    os.close(reader)
    ended = subprocess.run([*GOSSIP, "--help"], stdout=writer, stderr=subprocess.PIPE, timeout=60, check=False)
    os.close(writer)
    assert ended.stderr == b""
