"""Describes command-line options and configuration keys uniformly, and finds breaking changes since a release.

The released descriptions are in `interface/`. No release has removed anything, so one set of files covers all releases.
"""

import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

CLICK_TYPES = {"integer range": "integer", "float range": "float", "file": "path", "directory": "path"}
WIDER_TYPES = {"integer": {"float", "number"}}


def released(part: str) -> dict[str, Any]:
    """Return the contents of one file in `interface/`."""
    return json.loads((Path(__file__).parent / "interface" / f"{part}.json").read_text(encoding="utf-8"))


@dataclass(frozen=True, kw_only=True)
class Setting:
    """Describes an option, an argument or a key. A default that is not a JSON value is stored as "computed"."""

    default: Any = None
    types: Sequence[str] = ()
    choices: Sequence[str] = ()
    minimum: float = -math.inf
    maximum: float = math.inf
    is_required: bool = False
    is_flag: bool = False
    may_repeat: bool = False


def breaking_changes(old: dict[str, Any], new: dict[str, Setting]) -> list[str]:
    """List the changes that could break or alter a command line or file that was valid for `old`."""
    changes = [f"{name}: removed" for name in old if name not in new]
    common = {name: new[name] for name in old if name in new}
    for name, setting in new.items():
        if name in common:
            changes += [f"{name}: {change}" for change in _changes(Setting(**old[name]), setting)]
        elif setting.is_required and not any(setting is alias for alias in common.values()):
            changes.append(f"{name}: new and required")
    return changes


def _changes(old: Setting, new: Setting) -> Iterator[str]:
    if new.default != old.default:
        yield f"the default changed from {old.default!r} to {new.default!r}"
    for kind in old.types:
        if not {kind, "text", *WIDER_TYPES.get(kind, ())} & set(new.types):
            yield f"no longer accepts the type {kind}"
    if new.choices and (removed := set(old.choices) - set(new.choices)):
        yield f"no longer accepts {sorted(removed)}"
    if new.minimum > old.minimum or new.maximum < old.maximum:
        yield f"the range shrank from {old.minimum}..{old.maximum} to {new.minimum}..{new.maximum}"
    if new.is_required and not old.is_required:
        yield "became required"
    if new.is_flag != old.is_flag:
        yield "became a flag" if new.is_flag else "now needs a value"
    if old.may_repeat and not new.may_repeat:
        yield "can no longer be repeated"


def click_settings(command: Any, subcommands: Sequence[str]) -> dict[str, Setting]:
    """Like `argparse_settings`, for the command that the words `subcommands` select."""
    for word in subcommands:
        command = command.commands[word]
    settings = {}
    position = 0
    for parameter in command.params:
        is_option = isinstance(parameter, click.Option)
        if not is_option:
            position += 1
        info = parameter.to_info_dict()
        kind = info["type"]
        setting = Setting(
            default=None if type(parameter.default).__name__ == "Sentinel" else _default(parameter.default),
            types=[CLICK_TYPES.get(kind["name"], kind["name"])],
            choices=list(map(str, kind.get("choices", ()))),
            minimum=-math.inf if kind.get("min") is None else kind["min"],
            maximum=math.inf if kind.get("max") is None else kind["max"],
            is_required=parameter.required,
            is_flag=info.get("is_flag", False),
            may_repeat=parameter.multiple or parameter.nargs < 0,
        )
        names = parameter.opts + parameter.secondary_opts if is_option else [f"argument {position}"]
        settings |= dict.fromkeys(names, setting)
    return settings


def schema_setting(schema: dict[str, Any], is_required: bool = False) -> Setting:
    """Describe a configuration key from its JSON schema."""
    alternatives = schema.get("anyOf", [schema])

    def values(*keywords: str) -> list[Any]:
        return [variant[keyword] for variant in alternatives for keyword in keywords if keyword in variant]

    return Setting(
        default=_default(schema.get("default")),
        types=values("type"),
        choices=[str(choice) for choices in values("enum") for choice in choices],
        minimum=min(values("minimum", "exclusiveMinimum"), default=-math.inf),
        maximum=max(values("maximum", "exclusiveMaximum"), default=math.inf),
        is_required=is_required,
    )


def _default(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return json.loads(json.dumps(value, default=str))
    return value if value is None or isinstance(value, str | int | float) else "computed"
