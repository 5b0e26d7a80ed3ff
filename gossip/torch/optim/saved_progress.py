"""Keeps the swarm's progress in an optimizer's state_dict, so that every trainer's own checkpoint has it.

The progress is stored as an entry of the first parameter group, because `load_state_dict` restores such entries without
any hook. So a checkpoint can be loaded before this process joins the swarm as a member.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch.optim import Optimizer

from gossip.loop.saving.saved_member import SavedMember, SavedProgress
from gossip.torch.pickling import UnsavedHook

KEY = "gossip_progress"


def loaded_progress(optimizer: Optimizer) -> SavedProgress | None:
    """Return the progress in the checkpoint that this optimizer has loaded, if any."""
    text = optimizer.param_groups[0].get(KEY)
    return None if text is None else SavedProgress.from_text(text)


def add_progress_to_state_dicts(optimizer: Optimizer, saved: Callable[[], SavedMember | None]) -> ExitStack:
    """Add the progress to every state_dict that the optimizer returns.

    Args:
        optimizer: The optimizer to hook into.
        saved: Returns this member's current state, or None once it has left the swarm.

    Returns:
        A stack that removes the hook when it is closed.
    """

    def add_progress(_: Optimizer, state: dict[str, Any]) -> None:
        if (member := saved()) is not None:
            state["param_groups"][0][KEY] = SavedProgress.of(member).text()

    optimizer.param_groups[0].pop(KEY, None)
    hooks = ExitStack()
    if hasattr(optimizer, "_optimizer_state_dict_post_hooks"):  # a wrapper may have skipped `Optimizer.__init__`
        hooks.enter_context(UnsavedHook(optimizer.register_state_dict_post_hook(add_progress)))
    return hooks


def store_progress_in_optimizer(optimizer: Optimizer, member: SavedMember) -> None:
    """Leave the progress in the optimizer, for a checkpoint that is written after the member has left."""
    optimizer.param_groups[0][KEY] = SavedProgress.of(member).text()
