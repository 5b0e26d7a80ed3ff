"""The agent that runs on a host. It is sent with every call, never installed, and uses the standard library only.

It reads one request from standard input, a line of JSON, and any files that follow. It writes progress and one answer.
On this machine its parts are ordinary modules. A host receives them concatenated, because the gossip package may
not be installed there yet. It must run on Python 3.11, which is `python3` on Debian 12 and so on rented machines.
"""

import ast
import functools
from pathlib import Path

HERE = Path(__file__).parent
PACKAGE = HERE.parents[2]
# The modules of the agent. Each imports only from earlier modules in this list. After concatenation they share one
# namespace, so no two modules may define the same name.
PARTS = [
    *(PACKAGE / "node" / f"{name}.py" for name in ("thinning", "log_reader", "history")),  # these parse events.jsonl
    *(PACKAGE / "platforms" / f"{name}.py" for name in ("locks", "processes")),
    *(PACKAGE / "platforms" / "process" / f"{name}.py" for name in ("errors", "processes", "logout", "batch_systems")),
    *(HERE / f"{name}.py" for name in ("replies", "files", "folders", "receiving", "projects", "gpus")),
    *(HERE / f"{name}.py" for name in ("commands", "dependencies", "reusing", "installing", "nodes")),
    *(HERE / f"{name}.py" for name in ("job_script", "forwarder", "jobs", "fetching", "measuring", "main")),
]


@functools.cache
def agent_source() -> bytes:
    """Return the concatenated source of all modules in PARTS, without their imports from each other."""
    return "\n\n".join(["from __future__ import annotations", *map(_without_own_imports, PARTS)]).encode()


def _without_own_imports(path: Path) -> str:
    text = path.read_text(encoding="utf-8")
    lines = text.splitlines()
    for node in ast.parse(text).body:
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith(("gossip.", "__future__")):
            for number in range(node.lineno, (node.end_lineno or node.lineno) + 1):
                lines[number - 1] = ""
    return "\n".join(lines)
