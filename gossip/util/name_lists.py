"""Shortens lists of names for messages."""

from collections.abc import Sequence


def join_first_names(names: Sequence[str], count: int) -> str:
    """Join the first `count` names with commas, and say how many more there are."""
    omitted = len(names) - count
    return ", ".join(names[:count]) + (f" and {omitted:,} more" if omitted > 0 else "")
