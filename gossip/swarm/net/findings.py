"""The result type of the checks in `gossip doctor`, the command that diagnoses a machine's setup."""

from dataclasses import dataclass

OK = "ok"
WARN = "warn"
BAD = "bad"
UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one diagnostic check.

    Attributes:
        name: What was checked.
        verdict: OK, WARN (works, with a drawback), BAD (a node would fail) or UNKNOWN (could not be checked).
        found: A description of what the check observed.
        fix: A command or advice that fixes the problem, or "".
    """

    name: str
    verdict: str
    found: str
    fix: str = ""
