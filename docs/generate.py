"""Writes the committed reference pages, of commands and of experiment keys, from the code: `make reference`."""

import inspect
import json
import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, get_type_hints

import click
import msgspec

from gossip.builtin import spec
from gossip.builtin.models import layers
from gossip.builtin.spec import experiment, sections
from gossip.builtin.spec.experiment import TOP_LEVEL
from gossip.commands.cli import cli
from gossip.commands.sections import SECTIONS

FOLDER = Path(__file__).parent / "reference"
COMMON_FROM = 3  # an option that so many commands have is described once


def prose(text: str) -> str:
    """Convert plain text to one line of Markdown, with options as code. Existing code spans are unchanged."""
    parts = re.split(r"(`[^`]+`)", " ".join(text.split()))
    for n in range(0, len(parts), 2):
        parts[n] = re.sub(r"(?<![\w-])--[a-z][a-z0-9-]*", r"`\g<0>`", re.sub(r"[*<\\$]", r"\\\g<0>", parts[n]))
    return "".join(parts)


def table(heading: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [heading, ["---"] * len(heading), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)


def fenced(text: str) -> str:
    return f"```text\n{textwrap.dedent(text).strip()}\n```"


# -- Commands. Click's own help formatter is not used: its output differs between its versions. --


def commands() -> Iterator[str]:
    yield "# Commands"
    yield (
        "This is the text of `gossip COMMAND --help`. SPEC is an [experiment file](keys.md), or the name of one that "
        "comes with gossip. RUN is a run's folder, or its name under `runs/`. See also "
        "[files, JSON and exit statuses](files.md)."
    )
    links = {title: ", ".join(f"[{name}](#gossip-{name})" for name in names) for title, names in SECTIONS.items()}
    yield table(("task", "commands"), links.items())
    common = common_options()
    for title, names in SECTIONS.items():
        yield f"## {title}"
        for name in names:
            yield from command_section(f"gossip {name}", cli.commands[name], common)
    yield "## Common options"
    yield table(("option", "meaning"), common)


def option_rows(command: click.Command) -> list[tuple[str, str]]:
    options = [param for param in command.params if isinstance(param, click.Option) and not param.hidden]
    return [(option_name(option), option_meaning(option)) for option in options]


def visible_commands(command: click.Command) -> Iterator[click.Command]:
    yield command
    for child in command.commands.values() if isinstance(command, click.Group) else ():
        if not child.hidden:
            yield from visible_commands(child)


def common_options() -> list[tuple[str, str]]:
    """Return the options that several commands have alike, with the most frequent meaning of each name."""
    counts = Counter(row for command in visible_commands(cli) for row in option_rows(command))
    rarest_first = [row for row, count in reversed(counts.most_common()) if count >= COMMON_FROM]
    return sorted(dict(rarest_first).items())


def command_section(name: str, command: click.Command, common: Sequence[tuple[str, str]]) -> Iterator[str]:
    children = command.commands if isinstance(command, click.Group) else {}
    arguments = [argument_name(param) for param in command.params if isinstance(param, click.Argument)]
    yield f"### {name}"
    yield fenced(" ".join([name, "COMMAND" if children else "[OPTIONS]", *arguments]))
    for text in filter(None, (command.help, command.epilog)):
        yield from map(help_paragraph, inspect.cleandoc(text).split("\n\n"))
    rows = option_rows(command)
    if own := [row for row in rows if row not in common]:
        yield table(("option", "meaning"), own)
    if shared := [row[0] for row in rows if row in common]:
        yield f"[Common options](#common-options): {', '.join(shared)}."
    for word, child in children.items():
        if not child.hidden:
            yield from command_section(f"{name} {word}", child, common)


def help_paragraph(text: str) -> str:
    if text.startswith("\b"):  # click's mark for lines that are not to be wrapped
        return fenced(text[1:])
    return prose(re.sub(r"^(Example[^:]*:)\s+(gossip [^`]*)$", r"\1 `\2`", text))


def argument_name(argument: click.Argument) -> str:
    name = str(argument.name).upper()
    return argument.metavar or (name if argument.required else f"[{name}]") + ("..." if argument.nargs != 1 else "")


def option_name(option: click.Option) -> str:
    names = " / ".join([*option.opts, *option.secondary_opts])
    if option.is_flag:
        return f"`{names}`"
    kind = "CHOICE" if isinstance(option.type, click.Choice) else option.type.name.split()[0].upper()
    return f"`{names} {option.metavar or kind}`"


def option_meaning(option: click.Option) -> str:
    sentences = [prose(re.sub(r"\[default: (.*)\]", r"Default: \1.", option.help or ""))]
    if isinstance(option.type, click.Choice):
        sentences.append("One of " + ", ".join(f"`{choice}`" for choice in option.type.choices) + ".")
    if option.show_default:
        sentences.append(f"Default: `{option.default}`.")
    if option.required:
        sentences.append("Required.")
    return " ".join(sentences)


# -- Experiment keys --


def keys() -> Iterator[str]:
    yield "# Experiment keys"
    yield (
        "Everything outside `[node]` must be the same on all nodes, or they refuse each other. "
        "[Experiments](experiment.md) has an example file."
    )
    default_experiment = spec.from_table({"model": {"preset": "mlp"}})
    yield key_table(
        inspect.getdoc(sections) or "", TOP_LEVEL, defaults_of(default_experiment, TOP_LEVEL) | {"name": "file name"}
    )
    for name, section in experiment.SECTIONS.items():
        docstring = inspect.getdoc(section) or ""
        kinds = get_type_hints(section, include_extras=True)
        yield f"## [{name}]"
        yield docstring.partition("\n\n")[0]
        yield key_table(docstring, kinds, defaults_of(section(), kinds), f"{name}.")
    yield "## Layers"
    yield "`model.layers` is a list of these. There are also [presets](models.md)."
    yield fenced((inspect.getdoc(layers) or "").rpartition("\n\n")[2])


def defaults_of(section: msgspec.Struct, names: Iterable[str]) -> dict[str, str]:
    return {name: f"`{json.dumps(getattr(section, name))}`" for name in names}


def key_table(docstring: str, kinds: Mapping[str, Any], defaults: Mapping[str, str], prefix: str = "") -> str:
    """Render a table of keys. Raises ValueError unless the docstring has `key: meaning` for exactly these keys."""
    meanings = dict(re.findall(r"^([a-z0-9_]+): (.*(?:\n +.*)*)", docstring, re.MULTILINE))
    if unmatched := meanings.keys() ^ kinds.keys():
        raise ValueError(
            f"gossip/builtin/spec/sections.py: keys and docstring differ in {', '.join(sorted(unmatched))}"
        )
    rows = [
        (f"`{prefix}{key}`", defaults[key], prose(meanings[key]), prose(kind.__metadata__[-1].description))
        for key, kind in kinds.items()
    ]
    return table(("key", "default", "meaning", "value"), rows)


PAGES = {"commands": commands, "keys": keys}


def page(name: str) -> str:
    notice = "<!-- Do not edit: `make reference` writes this page from the code. -->"
    return "\n\n".join([f"<!-- generated: {name} -->\n{notice}", *PAGES[name](), "<!-- end -->\n"])


if __name__ == "__main__":
    for page_name in PAGES:
        (FOLDER / f"{page_name}.md").write_text(page(page_name), encoding="utf-8", newline="\n")
