"""Reads a script's options by running it up to the point where it parses its command line.

Scripts change `sys.path` and the environment, so the tests run this module in one process of its own. It reads the name
of a script from each line of its input, and answers with a line that lists the script's breaking changes.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import runpy
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import patch

import click

from tests.released import settings

CHECKOUT = Path(__file__).resolve().parents[2]


class ParserReached(BaseException):
    """Raised to stop a script when it starts to parse its arguments. `args[0]` is the script's parser."""


def stop(parser: Any, *_: Any, **__: Any) -> NoReturn:
    raise ParserReached(parser)


def capture_parser(script: Path, subcommands: Sequence[str] = ()) -> Any:
    """Run a script with the import path of `python SCRIPT`, and return its argparse parser or click command."""
    with (
        patch.object(argparse.ArgumentParser, "parse_known_args", stop),
        patch.object(click.Command, "main", stop),
        patch.object(sys, "path", [str(script.resolve().parent), *sys.path[1:]]),
        patch.object(sys, "argv", [str(script), *subcommands]),
        patch.object(sys, "stdin", io.StringIO()),
        contextlib.redirect_stdout(sys.stderr),
    ):
        try:
            runpy.run_path(str(script), run_name="__main__")
        except ParserReached as reached:
            return reached.args[0]
        finally:
            forget_modules_in(CHECKOUT / "analysis")
    raise AssertionError(f"{script} ended without parsing its command line")


def forget_modules_in(folder: Path) -> None:
    prefix = str(folder)
    for name, module in list(sys.modules.items()):
        if str(getattr(module, "__dict__", {}).get("__file__")).startswith(prefix):
            del sys.modules[name]


def check(name: str) -> list[str]:
    """Return the breaking changes of a script. `name` is its path, followed by any subcommands."""
    path, *subcommands = name.split()
    parser = capture_parser(CHECKOUT / path, subcommands)
    is_click = isinstance(parser, click.Command)
    options = settings.click_settings(parser, subcommands) if is_click else settings.argparse_settings(parser)
    return settings.breaking_changes(settings.released("scripts")[name], options)


if __name__ == "__main__":
    for line in sys.stdin:
        try:
            changes = check(line.strip())
        except (Exception, SystemExit):  # fail only this script's test, and keep checking the other scripts
            changes = [traceback.format_exc()]
        print(json.dumps(changes), flush=True)
