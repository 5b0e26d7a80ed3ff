"""Generates reference pages while the site is built: thresholds from comments, and the API from docstrings."""

import ast
import inspect
from collections.abc import Iterator
from dataclasses import is_dataclass
from importlib import import_module
from itertools import takewhile
from typing import Any

from generate import prose, table

THRESHOLDS = {
    "The defence": "gossip.swarm.mixing.config",
    "Exchanges": "gossip.swarm.protocol.exchanging.config",
    "Training": "gossip.builtin.training.config",
}
# Modules, and their public names beyond `__all__`.
API = {
    "gossip": (),
    "gossip.torch": (),
    "gossip.torch.hooks": ("trainer_callback", "lightning_callback"),
    "gossip.arrays": (),
    "gossip.keras": (),
    "gossip.rule": (),
    "gossip.codec": (),
    "gossip.codec.interface": ("Coder",),
    "gossip.errors": ("GossipError", "SpecError", "DataError", "NetworkError", "MissingExtraError", "DataWarning"),
}
# Users get these from a function, and never call their constructors.
HIDDEN_CONSTRUCTORS = {"Swarm", "Experiment", "TrainedModel", "GossipCallback"}
# For these classes, only the listed members are shown. The others are internal.
MEMBERS = {
    "gossip.Conditions": "",
    "gossip.Experiment": "hash, layers, to_toml",
    "gossip.TrainedModel": "predict, evaluate, classes, shape, backbone, columns, parameters, privacy",
    "gossip.arrays.Swarm": "params, step, ticket, folder, progress, total_steps, is_over, members, sampler, log, "
    "status, mean, score, digest, wait_for_end",
    "gossip.keras.GossipCallback": "",
    "gossip.keras.Swarm": "ticket, folder, progress, total_steps, is_over, members, status, mean, score, digest, "
    "wait_for_end",
    "gossip.torch.Swarm": "range, batches, step, ticket, folder, progress, total_steps, is_over, members, sampler, "
    "log, status, mean, score, agree_on, digest, wait_for_end, "
    "rate_scale, scales_rate, step_share, is_non_iid",
}


def fields_of(cls: type) -> list[tuple[str, str, str]]:
    """Return the name, default and comment of each field. A comment above several fields goes to the first."""
    source = inspect.getsource(cls)
    lines, rows = [line.strip() for line in source.splitlines()], []
    for node in ast.iter_child_nodes(ast.parse(source).body[0]):
        if isinstance(node, ast.AnnAssign):
            comments_above = takewhile(lambda line: line.startswith("#"), reversed(lines[: node.lineno - 1]))
            comment = [line.partition("# ")[2] for line in (*reversed(list(comments_above)), lines[node.lineno - 1])]
            default = "" if node.value is None or isinstance(node.value, ast.Call) else f"`{ast.unparse(node.value)}`"
            rows.append((f"`{ast.unparse(node.target)}`", default, prose(" ".join(comment))))
    return rows


def thresholds() -> Iterator[str]:
    """Yield the Markdown blocks of the page of thresholds."""
    yield "A field without a description shares the one above it."
    for title, name in THRESHOLDS.items():
        module = import_module(name)
        yield f"## {title}"
        yield inspect.getdoc(module) or ""
        classes = [cls for cls in vars(module).values() if inspect.isclass(cls) and cls.__module__ == name]
        for cls in classes:
            if rows := [row for row in fields_of(cls) if row[1]]:
                yield f"### {cls.__name__}"
                yield inspect.getdoc(cls) or ""
                yield table(("field", "default", "meaning"), rows)


def api() -> Iterator[str]:
    """Yield the Markdown blocks of the API reference."""
    for name, extra_names in API.items():
        module = import_module(name)
        yield f"## {name}"
        yield f"```{{currentmodule}} {name}\n```"
        members = {
            member_name: getattr(module, member_name) for member_name in (*getattr(module, "__all__", ()), *extra_names)
        }
        for member_name, member in sorted(members.items(), key=lambda item: inspect.isclass(item[1])):
            yield from api_entry(f"{name}.{member_name}", member)


def api_entry(name: str, member: Any) -> Iterator[str]:
    """Yield the autodoc directive for a function or class, and a table of its commented fields."""
    if inspect.isfunction(member):
        yield f"```{{eval-rst}}\n.. autofunction:: {name}\n```"
        return
    signature = "()" if member.__name__ in HIDDEN_CONSTRUCTORS else ""
    options = "   :members:\n   :inherited-members: tuple, BaseException"
    if name in MEMBERS:
        options = f"   :members: {MEMBERS[name]}" if MEMBERS[name] else ""
    yield f"```{{eval-rst}}\n.. autoclass:: {name}{signature}\n{options}\n```"
    if is_dataclass(member) or issubclass(member, tuple):
        rows = fields_of(member)
        if member.__name__ not in HIDDEN_CONSTRUCTORS and any(comment for _, _, comment in rows):
            yield table((f"field of `{member.__name__}`", "default", "meaning"), rows)
