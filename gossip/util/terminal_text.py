"""Turns what a program has written for a terminal into plain text."""

import re

# Control sequences such as colours, commands such as links and titles, and short escapes (ECMA-48).
ESCAPE_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*+[ -/]*+[@-~]|\][^\x07\x1b\n]*+(?:\x07|\x1b\\)|[ -/]*+[0-~])")


def without_escapes(text: str) -> str:
    """Remove colours, cursor movements and backspaces."""
    return ESCAPE_SEQUENCE.sub("", text).replace("\b", "")


def as_displayed(text: str) -> str:
    """Remove the escapes, and keep only the last state of a line that was redrawn, such as a progress bar."""
    return "\n".join(line.rstrip("\r").rpartition("\r")[2] for line in without_escapes(text).split("\n"))
