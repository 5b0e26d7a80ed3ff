"""Selects frozen parameters by patterns: "conv*" for layers of a kind, "0.*" for parameters by name.

Frozen parameters get no gradient, are not updated and are not sent to peers, which makes fine-tuning the last layers
cheap. A frozen batch normalisation uses its initial running statistics and never updates them.
"""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from gossip.builtin.models.layers import Layer
from gossip.builtin.models.layout import parameter_layout
from gossip.errors import SpecError

# An error message lists at most this many parameter names.
NAMES_SHOWN = 12


def frozen_parameters(layers: Sequence[Layer], patterns: Sequence[str]) -> tuple[str, ...]:
    """Return the names of the parameters that match any of the patterns, in the layout's order.

    Args:
        layers: The model's layers.
        patterns: Glob patterns, each matched against a parameter's name and its layer's kind.

    Raises:
        SpecError: If a pattern matches nothing, or if all trainable parameters would be frozen.
    """
    layout = parameter_layout(layers)
    for pattern in patterns:
        if not any(_matches(name, pattern) for name in layout):
            raise SpecError(f"{pattern!r} matches no parameter; there are {_format_names(list(layout))}")
    frozen = tuple(name for name in layout if any(_matches(name, pattern) for pattern in patterns))
    if all(name in frozen for name, slot in layout.items() if not slot.is_statistic):
        raise SpecError("freezes all parameters and leaves nothing to learn; do not freeze the last layer")
    return frozen


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(name.split(".")[1], pattern)


def _format_names(names: list[str]) -> str:
    unlisted_count = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {unlisted_count} more" if unlisted_count > 0 else "")
