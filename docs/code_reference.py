"""The reference that is generated while the site is built: thresholds from comments, the API from docstrings."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Collection, Iterator
from dataclasses import is_dataclass
from importlib import import_module
from itertools import takewhile
from typing import Any

from generate import prose, table

THRESHOLDS = {
    "The defence": "gossip.mixing.config",
    "Exchanges": "gossip.protocol.exchanging.config",
    "Training": "gossip.training.config",
}
# Modules, and their public names beyond `__all__`.
API = {
    "gossip": (),
    "gossip.torch": (),
    "gossip.torch.hooks": ("trainer_callback", "lightning_callback"),
    "gossip.rule": (),
    "gossip.codec": (),
    "gossip.codec.interface": ("Coder",),
    "gossip.errors": ("GossipError", "SpecError", "DataError", "NetworkError", "MissingExtraError", "DataWarning"),
}
# Users get these from a function, and never call their constructors.
RETURNED = {"Swarm", "Experiment", "TrainedModel"}
# The members to show, of classes whose other members only gossip itself uses.
MEMBERS = {
    "gossip.Conditions": "",
    "gossip.Experiment": "hash, layers, to_toml",
    "gossip.TrainedModel": "predict, evaluate, classes, shape, backbone, columns, parameters",
    "gossip.torch.Swarm": "ticket, folder, progress, total_steps, is_over, members, sampler, log, status, mean, "
    "wait_for_end, "
    "rate_scale, scales_rate, step_share, is_non_iid",
}


def fields_of(kind: type) -> list[tuple[str, str, str]]:
    """Name, default and comment of each field. A comment above adjacent fields is given with the first."""
    source = inspect.getsource(kind)
    lines, rows = [line.strip() for line in source.splitlines()], []
    for node in ast.iter_child_nodes(ast.parse(source).body[0]):
        if isinstance(node, ast.AnnAssign):
            above = takewhile(lambda line: line.startswith("#"), reversed(lines[: node.lineno - 1]))
            comment = [line.partition("# ")[2] for line in (*reversed(list(above)), lines[node.lineno - 1])]
            default = "" if node.value is None or isinstance(node.value, ast.Call) else f"`{ast.unparse(node.value)}`"
            rows.append((f"`{ast.unparse(node.target)}`", default, prose(" ".join(comment))))
    return rows


def thresholds() -> Iterator[str]:
    yield "A field without a description shares the one above it."
    for title, name in THRESHOLDS.items():
        module = import_module(name)
        yield f"## {title}"
        yield inspect.getdoc(module) or ""
        own = [kind for kind in vars(module).values() if inspect.isclass(kind) and kind.__module__ == name]
        for kind in own:
            if rows := [row for row in fields_of(kind) if row[1]]:
                yield f"### {kind.__name__}"
                yield inspect.getdoc(kind) or ""
                yield table(("field", "default", "meaning"), rows)


def api() -> Iterator[str]:
    for name, more in API.items():
        module = import_module(name)
        yield f"## {name}"
        yield f"```{{currentmodule}} {name}\n```"
        members = {each: getattr(module, each) for each in (*getattr(module, "__all__", ()), *more)}
        for each, member in sorted(members.items(), key=lambda item: inspect.isclass(item[1])):
            yield from api_entry(f"{name}.{each}", member)


def api_entry(name: str, member: Any) -> Iterator[str]:
    if inspect.isfunction(member):
        yield f"```{{eval-rst}}\n.. autofunction:: {name}\n```"
        return
    signature = "()" if member.__name__ in RETURNED else ""
    options = "   :members:\n   :inherited-members: tuple, BaseException"
    if name in MEMBERS:
        options = f"   :members: {MEMBERS[name]}" if MEMBERS[name] else ""
    yield f"```{{eval-rst}}\n.. autoclass:: {name}{signature}\n{options}\n```"
    if is_dataclass(member) or issubclass(member, tuple):
        rows = fields_of(member)
        if member.__name__ not in RETURNED and any(comment for _, _, comment in rows):
            yield table((f"field of `{member.__name__}`", "default", "meaning"), rows)


def with_argument_list(docstring: str, arguments: Collection[str]) -> str:
    """As reStructuredText, with a list item for each sentence that begins with arguments' names and a colon."""
    name = "(?:" + "|".join([*arguments, "Everything else"]) + ")"
    paragraphs = []
    for paragraph in docstring.split("\n\n"):
        if not paragraph.startswith((" ", ">>>")):
            paragraph = " ".join(paragraph.split()).replace("|", r"\|")
            paragraph = re.sub(rf"(?:^|(?<=\.) )({name}(?:, {name})*): ", r"\n\n- **\1**: ", paragraph)
            paragraph = paragraph.replace(". Raises ", ".\n\nRaises ").strip()
        paragraphs.append(paragraph)
    return "\n\n".join(paragraphs)
