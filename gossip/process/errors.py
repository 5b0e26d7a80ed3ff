"""The error that a machine or its batch system reports."""

from __future__ import annotations


class MachineError(Exception):
    """A command cannot run on a machine, or does not end there.

    code: one or two words, for programs. text: a sentence for the user.
    """

    def __init__(self, code: str, text: str) -> None:
        super().__init__(text)
        self.code = code
