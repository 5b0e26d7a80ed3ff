"""Tests that every command and option quoted in the manual exists."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click
import pytest

from gossip.commands.cli import cli

CHECKOUT = Path(__file__).parents[2]
PAGES = [CHECKOUT / name for name in ("README.md", "SECURITY.md", "ALGORITHM.md", "deploy/README.md")]
PAGES += sorted(CHECKOUT.glob("docs/**/*.md"))
FENCED = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
# Matches a `gossip` command line and captures its arguments, up to a comment, a pipe, another command or two spaces.
COMMAND = re.compile(r"(?:^\s*|\$ |\$\(|&& |\| |; |bin/|-m )gossip ((?:(?! [#|>&]|;|\)|  ).)+)")
OPTION = re.compile(r"(?<![\w-])--?[a-z][a-z0-9-]*")
THIRD_PARTY_OPTIONS = {"--read-only", "--build-arg"}  # options that a page quotes without their command


def code_snippets(text: str) -> Iterator[str]:
    """Yield the lines of a page's fenced blocks, and its inline code."""
    for language, block in FENCED.findall(text):
        if language not in ("python", "json"):
            yield from re.sub(r"\s*\\\n\s*", " ", block).splitlines()
    for span in re.findall(r"`([^`]+)`", FENCED.sub("", text)):
        yield " ".join(span.split())


def option_names(command: click.Command) -> set[str]:
    return {"-h", "--help"} | {name for param in command.params for name in (*param.opts, *param.secondary_opts)}


def unknown_words(line: str) -> list[str]:
    """Return the unknown subcommand or options in `line`, the arguments of a `gossip` command."""
    command: click.Command = cli
    words = line.partition(" -- ")[0].split()  # arguments after -- belong to another program
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        if words[0] in command.commands:
            command = command.commands[words.pop(0)]
        elif command.name == "sweep":
            command = command.commands["run"]  # `gossip sweep` defaults to `gossip sweep run`
        else:
            # A lower-case word is an unknown subcommand. Anything else is a placeholder, such as COMMAND.
            return words[:1] if re.fullmatch(r"[a-z][a-z-]*", words[0]) else []
    return [option for option in OPTION.findall(" ".join(words)) if option not in option_names(command)]


@cache
def all_options() -> set[str]:
    """Return the options of all gossip commands and of the repository's scripts, plus THIRD_PARTY_OPTIONS."""

    def options_with_subcommands(command: click.Command) -> set[str]:
        children = command.commands.values() if isinstance(command, click.Group) else ()
        return option_names(command).union(*map(options_with_subcommands, children))

    scripts = [path for folder in ("analysis", "deploy", "examples") for path in (CHECKOUT / folder).rglob("*.py")]
    source = "".join(path.read_text(encoding="utf-8") for path in scripts)
    return options_with_subcommands(cli) | set(re.findall(r'"(--[a-z0-9-]+)"', source)) | THIRD_PARTY_OPTIONS


def find_errors(text: str) -> list[str]:
    """Return an error message for each unknown command or option that a Markdown page quotes."""
    errors = []
    for line in code_snippets(text):
        for words in COMMAND.findall(line):
            errors += [f"gossip {words}: no {word}" for word in unknown_words(words)]
        if line.startswith("--"):  # an option quoted without its command
            errors += [f"{line}: no {option}" for option in OPTION.findall(line)[:1] if option not in all_options()]
    return errors


@pytest.mark.parametrize("page", PAGES, ids=lambda path: path.name)
def test_quoted_commands_and_options_exist(page: Path) -> None:
    """Readers copy commands from the manual verbatim."""
    assert find_errors(page.read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("Run `gossip\nbann RUN`.", "bann"),
        ("Run `gossip deploy upp`.", "upp"),
        ("Run `gossip status --shard 1`.", "--shard"),
        ("Give it `--shrad 1`.", "--shrad"),
        ("```bash\n$ gossip node a.toml \\\n    --shrad 1  # --why\n```", "--shrad"),
        ("`gossip sweep a.toml --shrad 1`", "--shrad"),
    ],
)
def test_misspelled_command_or_option_is_reported(text: str, word: str) -> None:
    """Checks `find_errors` itself, since the test above would also pass if no commands were detected at all."""
    (error,) = find_errors(text)
    assert error.endswith(f": no {word}")
