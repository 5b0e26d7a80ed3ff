"""One finding of gossip doctor: a verdict, a line of text, and the command that fixes the problem."""

from __future__ import annotations

from dataclasses import dataclass

OK, WARN, BAD, UNKNOWN = "ok", "warn", "bad", "unknown"


@dataclass(frozen=True, slots=True)
class Finding:
    """verdict: OK, WARN (works, with a price), BAD (a node would fail), UNKNOWN (could not be checked)."""

    name: str
    verdict: str
    found: str
    fix: str = ""
