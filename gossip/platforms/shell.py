"""Formats commands so that users can paste them into their shell, and parses commands that users have typed."""

import re
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path, PurePath

from gossip.platforms import IS_WINDOWS

# The command that synchronises the system clock with a time server.
SET_CLOCK = "as administrator: w32tm /resync" if IS_WINDOWS else "sudo timedatectl set-ntp true"


def quote(word: str | PurePath) -> str:
    """Quote one argument for a POSIX shell or, on Windows, for both PowerShell and cmd.

    PowerShell and cmd have no common way to escape $, ` or %NAME%. An argument that contains one of these is quoted for
    PowerShell, the default shell.
    """
    text = str(word)
    if not IS_WINDOWS:
        return shlex.quote(text)
    if re.fullmatch(r"[\w./\\:=+-]+%?", text):
        return text
    if re.search(r'[$`"“”„]|%.+%', text):
        return "'" + re.sub("['‘’‚‛]", r"\g<0>\g<0>", text) + "'"
    return '"' + re.sub(r"\\+$", r"\g<0>\g<0>", text) + '"'


def join(words: Iterable[str | PurePath]) -> str:
    return " ".join(map(quote, words))


def split(command: str) -> list[str]:
    """Split a command into arguments. On Windows a backslash is an ordinary character.

    Raises:
        ValueError: If a quotation mark is not closed.
    """
    lexer = shlex.shlex(command, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    lexer.escape = "" if IS_WINDOWS else "\\"
    return list(lexer)


def repair_powershell_arguments(arguments: list[str]) -> list[str]:
    r"""Repair command-line arguments that PowerShell 5 has joined by mistake.

    PowerShell 5 tab-completes a folder as '.\my photos\', and passes it in double quotes. The final backslash escapes
    the closing quote, so the folder and all later arguments arrive as one string. This function splits that string,
    unless the later arguments contain quotes too.
    """
    match = re.fullmatch(r'([^"]+)"( [^"]*)?', arguments[-1]) if IS_WINDOWS and arguments else None
    if match and Path(match[1]).is_dir():
        return [*arguments[:-1], match[1], *(match[2] or "").split()]
    return arguments


def install_extra(extra: str) -> str:
    """Return the command that installs an optional extra. Installations by uv and pipx have no pip on the PATH."""
    requirement = quote(f"gossip-sgd[{extra}]")
    if Path(sys.prefix, "uv-receipt.toml").exists():
        return f"uv pip install --python {quote(sys.prefix)} {requirement}"
    if Path(sys.prefix, "pipx_metadata.json").exists():
        return f"pipx runpip gossip-sgd install {requirement}"
    return f"pip install {requirement}"


def set_variable(name: str, value: str) -> str:
    """Return the command that sets an environment variable."""
    return f"setx {name} {value} (then open a new terminal)" if IS_WINDOWS else f"export {name}={value}"


def show_log(path: PurePath) -> str:
    """Return the command that displays a log file."""
    return f"{'notepad' if IS_WINDOWS else 'tail -f'} {quote(path)}"


def allow_port(port: int | str) -> str:
    """Return the command that opens a TCP port in this machine's firewall."""
    if IS_WINDOWS:
        rule = f"name=gossip dir=in action=allow protocol=TCP localport={port}"
        return f"as administrator: netsh advfirewall firewall add rule {rule}"
    return f"sudo ufw allow {port}/tcp"
