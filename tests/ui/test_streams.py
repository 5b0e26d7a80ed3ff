"""Tests that commands handle any standard output without a traceback: other encodings, closed pipes, full disks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PRINT_SCRIPT = """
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


def run(argv: list[str], cwd: Path, **env: str) -> subprocess.CompletedProcess[bytes]:
    result = subprocess.run(argv, cwd=cwd, env=os.environ | env, capture_output=True, timeout=60, check=False)
    result.stdout, result.stderr = (text.replace(os.linesep.encode(), b"\n") for text in (result.stdout, result.stderr))
    return result


def test_prepare_keeps_a_redirected_stdout(tmp_path: Path) -> None:
    """In a notebook or under redirect_stdout, the stream has no file descriptor."""
    code = "import contextlib, io; from gossip.ui import streams; out = io.StringIO()\n"
    code += (
        "with contextlib.redirect_stdout(out): streams.prepare(); print('läuft')\nassert out.getvalue() == 'läuft\\n'"
    )
    assert run([sys.executable, "-c", code], tmp_path).returncode == 0


def test_zero_columns_means_unknown_width(tmp_path: Path) -> None:
    assert "rich" in run([sys.executable, "-c", PRINT_SCRIPT], tmp_path, COLUMNS="0").stdout.decode()


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "cp437", "ascii:strict"])
def test_unicode_falls_back_in_limited_encodings(encoding: str, tmp_path: Path) -> None:
    """Dashes become hyphens, other characters become escape sequences, and tables stay aligned."""
    result = run([sys.executable, "-c", PRINT_SCRIPT], tmp_path, PYTHONIOENCODING=encoding)
    assert result.returncode == 0, result.stderr.decode()
    text = result.stdout.decode(encoding.partition(":")[0])
    umlaut = "\\xe4" if "ascii" in encoding else "ä"
    assert f"print - l{umlaut}uft \\u2603" in text
    assert f"click - l{umlaut}uft \\udce4" in text
    table = text.splitlines()[2:]
    assert len(set(map(len, table))) == 1
    assert all(line.isascii() for line in table) or encoding != "ascii"
    assert result.stderr.decode() == "error - \\u2603\n"


@pytest.mark.posix("locales")
def test_unicode_falls_back_in_the_c_locale(tmp_path: Path) -> None:
    """The C locale is common in cron and containers. Python's coercion to UTF-8 is disabled here."""
    c_locale = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}
    (tmp_path / "speak.py").write_text(PRINT_SCRIPT, encoding="utf-8")
    result = run([sys.executable, "speak.py"], tmp_path, **c_locale, PYTHONPATH=str(CHECKOUT))
    assert result.returncode == 0, result.stderr.decode()
    assert b"print - l\\xe4uft \\u2603" in result.stdout


def test_scripts_use_the_unicode_fallback(tmp_path: Path) -> None:
    """The analysis and deployment scripts print run names and log lines, which may contain any character."""
    code = (
        "import sys; sys.path.insert(0, sys.argv[1]); from harness.cli import run_script; "
        "run_script(lambda **_: print('Büro – 1'))"
    )
    result = run([sys.executable, "-c", code, str(CHECKOUT / "analysis")], tmp_path, PYTHONIOENCODING="ascii")
    assert (result.stdout, result.returncode) == (b"B\\xfcro - 1\n", 0), result.stderr.decode()
    argv = [sys.executable, str(CHECKOUT / "deploy" / "swarm.py"), "status", "--name", "Büro"]
    result = run(argv, tmp_path, PYTHONIOENCODING="ascii")
    assert (result.stderr.startswith(b"gossip: --name 'B\\xfcro'"), result.returncode) == (True, 1), result.stderr


def test_utf_8_output_is_unchanged(tmp_path: Path) -> None:
    result = run([sys.executable, "-c", PRINT_SCRIPT], tmp_path, PYTHONIOENCODING="utf-8").stdout.decode()
    assert "print – läuft ☃\n" in result
    assert "±1…" in result


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full here, which simulates a full disk")
def test_full_disk_gives_a_one_line_error() -> None:
    """A command whose output was lost must not report success."""
    with Path("/dev/full").open("wb") as full:
        for argv in (["--help"], ["status", "nothing", "--json"]):
            result = subprocess.run([*GOSSIP, *argv], stdout=full, stderr=subprocess.PIPE, timeout=60, check=False)
            assert result.returncode == 1
            assert result.stderr.startswith(b"gossip: ")
            assert result.stderr.count(b"\n") == 1, result.stderr.decode()


def test_broken_pipe_exits_silently() -> None:
    """This happens in `gossip --help | head -1`."""
    reader, writer = os.pipe()
    os.close(reader)
    result = subprocess.run([*GOSSIP, "--help"], stdout=writer, stderr=subprocess.PIPE, timeout=60, check=False)
    os.close(writer)
    assert result.stderr == b""
