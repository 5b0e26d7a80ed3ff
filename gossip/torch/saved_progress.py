"""Keeps the swarm's progress in an optimizer's state_dict, so that every trainer's own checkpoint has it.

It is an entry of the first parameter group, which `load_state_dict` restores before the member has joined.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch.optim import Optimizer

from gossip.loop.saved_member import SavedMember, SavedProgress

KEY = "gossip_progress"


def loaded_progress(optimizer: Optimizer) -> SavedProgress | None:
    """Return the progress in the checkpoint that this optimizer has loaded, if any."""
    text = optimizer.param_groups[0].get(KEY)
    return None if text is None else SavedProgress.from_text(text)


def save_progress(optimizer: Optimizer, saved: Callable[[], SavedMember | None]) -> ExitStack:
    """Add the progress of the member that `saved` returns to each state_dict, until the returned stack is closed."""

    def add(_: Optimizer, state: dict[str, Any]) -> None:
        if (member := saved()) is not None:
            state["param_groups"][0][KEY] = SavedProgress.of(member).text()

    optimizer.param_groups[0].pop(KEY, None)
    hooks = ExitStack()
    if hasattr(optimizer, "_optimizer_state_dict_post_hooks"):  # a wrapper may have skipped `Optimizer.__init__`
        hooks.enter_context(optimizer.register_state_dict_post_hook(add))
    return hooks


def keep_progress(optimizer: Optimizer, member: SavedMember) -> None:
    """Leave the progress in the optimizer, for a checkpoint that is written after the member has left."""
    optimizer.param_groups[0][KEY] = SavedProgress.of(member).text()
