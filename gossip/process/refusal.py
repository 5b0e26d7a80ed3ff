"""The error of a place: why a command cannot run there, or does not end."""

from __future__ import annotations


class Refusal(Exception):
    """code: one or two words, for programs. text: a sentence for the user."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(text)
        self.code = code
