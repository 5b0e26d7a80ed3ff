"""Runs `gossip` with other values for some of its constants, such as the length of a run that no option changes.

Use it as a prefix of the usual command line: other_constants.py JSON PYTHON -m gossip ...
"""

import json
import sys
from typing import Any

from fork_server import run_python
from pytest import MonkeyPatch


def with_constants(module: str, **values: Any) -> tuple[str, ...]:
    """Return the command prefix that replaces these constants of a module."""
    return sys.executable, __file__, json.dumps({f"{module}.{name}": value for name, value in values.items()})


if __name__ == "__main__":
    for name, value in json.loads(sys.argv[1]).items():
        MonkeyPatch().setattr(name, value)
    run_python(sys.argv[2:])
