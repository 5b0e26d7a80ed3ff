"""A user's program that a deployment runs in place of the built-in trainer, and the variables that it is given."""

import os
import re

import msgspec

from gossip.errors import SpecError

VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """The program, as state.json stores it. The variables' values are never stored on this machine."""

    command: tuple[str, ...]
    folder: str  # the project's folder on this machine
    included: tuple[str, ...] = ()  # paths that are sent although they are hidden, ignored or credentials
    variables: tuple[str, ...] = ()  # the names of the environment variables that are passed on

    def variable_values(self) -> dict[str, str]:
        """Read the variables from this process's environment. Raises SpecError, which never quotes a value."""
        for name in self.variables:
            if not VARIABLE_NAME.fullmatch(name):
                raise SpecError(
                    "--env: expected only a variable's name, such as HF_TOKEN, since others can see a command line. "
                    "Set its value with export"
                )
            if name not in os.environ:
                raise SpecError(f"--env {name}: this variable is not set here; export it, and repeat the command")
        return {name: os.environ[name] for name in self.variables}
